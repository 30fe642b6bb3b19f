//! The loop's requests to the result cache, and the handling of the responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allhands_common::caching::{CacheLimits, CacheRequest, CacheResponse, CacheSelection, Caching};
use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, SegmentId, TaskId, WorkerId};
use allhands_common::options::CacheStep;
use allhands_common::policy::{BatchSpec, Policy};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::reads::Reads;
use allhands_common::result_refs::required_blobs;
use allhands_common::segment::{ARITY_MAX, DONE, ERROR, FAILED, STORED, Segment, SegmentBuilder};
use allhands_common::teams::Members;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_scheduler::{Command, Event, OutcomeSegment};
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use super::proposals::Urgency;
use crate::cache::{
    Checked, LookupResult, Owner, Request, Responder, Rows, ServiceEvent, Teammates, wall_clock_ms,
};
use crate::extent::Extent;
use crate::shell::Shell;

/// No further cache lookups start while this many bytes of commands wait to be proposed.
const PENDING_HIT_BYTES_MAX: usize = 64 << 20;

/// Cache hits are sent before the commit only for messages with at most this many tasks. In larger
/// messages, the latency of a single task does not matter.
const PEEK_TASKS_MAX: u32 = 64;

/// Finished tasks whose results are to be cached, from an `Effect::PublishToCache`.
#[derive(Debug)]
pub(crate) struct FinishedTasks<'a> {
    pub(crate) batch: BatchId,
    pub(crate) tasks: TaskRange,
    /// The argument segment, and the index of the task in its first row.
    pub(crate) arguments: (SegmentId, u32),
    /// The outcome segment, and the index of the task in its first row.
    pub(crate) outcomes: &'a (Bytes, u32),
    /// The position of the outcome segment in the log's files.
    pub(crate) extent: Option<Extent>,
    pub(crate) task_us: u32,
    pub(crate) finished_at_ms: u64,
}

/// Whose results a request about one identity covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only those that the identity has computed.
    Owner,
    /// Also those of its teammates, in the namespaces that are open to both.
    Teams,
}

/// The results with a record that the tasks of a batch may get at once.
fn checked_in_advance(spec: &BatchSpec) -> Checked {
    Checked {
        by_caller: spec.cache_step().is_some(),
        variables: spec.options.inputs.variables_digest,
        ..Checked::default()
    }
}

impl Shell {
    /// Asks the cache to send a client the hits for its new executions at once, before they are
    /// committed. If the client's previous calls were all hits, the commit may be delayed.
    pub(crate) fn peek_cache(
        &mut self,
        owner: &str,
        message: &FromClient,
        client: &UnboundedSender<ToClient>,
        all_hits: Arc<AtomicBool>,
    ) {
        let kept_batch = |batch: &BatchId| {
            self.state.batches.get(batch).filter(|batch_state| batch_state.keeps_outcomes)
        };
        let (batch, first_task, segment, spec) = match message {
            FromClient::OpenBatch { batch, segment, spec, keeps_outcomes: true, .. } => {
                (batch, 0, segment, Some(spec))
            }
            FromClient::Append { batch, first_task, segment, .. } => (
                batch,
                *first_task,
                segment,
                kept_batch(batch).map(|batch_state| &batch_state.spec),
            ),
            _ => return,
        };
        // Do not peek for a call that reserves its key on a miss. If the result were evicted before
        // the commit, the caller would hold a reservation without knowing it.
        let spec = spec.filter(|spec| spec.cache_step() != Some(CacheStep::Reserve));
        let checked = spec.map(|spec| checked_in_advance(spec)).unwrap_or_default();
        let caching = spec.and_then(|spec| spec.policy.caching.clone());
        let Some(caching) = caching.filter(|caching| !caching.refresh) else { return };
        let Ok(segment) = Segment::parse(segment.bytes.clone()) else { return };
        let tasks = segment.task_count();
        if tasks == 0 || tasks > PEEK_TASKS_MAX {
            return;
        }
        // The client's message is not validated yet.
        let Some(end) = first_task.checked_add(tasks) else { return };
        let arguments = Rows { segment, rows: TaskRange::new(0, tasks), first_task };
        let batch = *batch;
        let range = TaskRange::new(first_task, end);
        let teammates = self.teammates_in(owner, &caching);
        let owner = owner.to_owned();
        let now_ms = wall_clock_ms();
        let client = client.clone();
        if all_hits.load(Ordering::Relaxed) {
            self.cache.expected_hits.insert((batch, first_task));
        }
        self.cache.send(Request::Peek {
            batch,
            range,
            arguments,
            owner,
            teammates,
            caching,
            checked,
            now_ms,
            client,
            all_hits,
        });
    }

    /// Queues a cache lookup. It starts once the backlog of proposals and lookups is small enough.
    pub(crate) fn queue_cache_lookup(&mut self, batch: BatchId, range: TaskRange) {
        self.cache.queue_lookup(batch, range, false);
        self.start_queued_lookups();
    }

    /// Starts queued lookups while there is room. Returns whether it started any.
    pub(crate) fn start_queued_lookups(&mut self) -> bool {
        let mut any = false;
        while self.proposals.queued_bytes() < PENDING_HIT_BYTES_MAX
            && let Some((batch, range)) = self.cache.next_lookup()
        {
            self.start_lookup(batch, range);
            any = true;
        }
        any
    }

    /// Starts one lookup. The arguments are read here, because they may be gone when the service
    /// gets to them.
    fn start_lookup(&mut self, batch: BatchId, range: TaskRange) {
        let Some((owner, caching)) = self.cache_settings_of(batch) else {
            // The batch is gone, but the dispatcher expects a response.
            let keys = vec![None; range.len() as usize];
            let hits = RangeSet::new();
            return self.events.push(Event::CacheResponse { batch, range, keys, hits });
        };
        let batch_state = self.state.batches.get(&batch);
        let segments =
            batch_state.into_iter().flat_map(|batch_state| batch_state.arguments_of(range));
        let arguments = segments.filter_map(|argument| {
            let tasks = argument.tasks.intersection(range);
            self.read_rows(argument.segment, argument.tasks.start, tasks)
        });
        let arguments = arguments.collect();

        let checked = Checked {
            records: self.cache.checks.passed(batch, range),
            ..batch_state.map(|it| checked_in_advance(&it.spec)).unwrap_or_default()
        };
        let now_ms = wall_clock_ms();
        self.cache.send(Request::LookUp {
            batch,
            range,
            arguments,
            teammates: self.teammates_in(&owner, &caching),
            owner,
            caching,
            checked,
            now_ms,
        });
    }

    /// The owner and the cache settings of a batch, if it is cached.
    fn cache_settings_of(&self, batch: BatchId) -> Option<(String, Caching)> {
        let batch_state = self.state.batches.get(&batch)?;
        let caching = batch_state.spec.policy.caching.clone()?;
        Some((self.state.job_of(batch_state)?.owner.clone(), caching))
    }

    /// Whose results `owner` may use for a function with these settings, besides their own.
    fn teammates_in(&self, owner: &str, caching: &Caching) -> Teammates {
        let team = self.state.teams().team(owner, &caching.namespace);
        Teammates::new(owner, team.map(|team| (caching.namespace.as_str(), team)))
    }

    /// The teammates of `owner` in all namespaces, as far as a request reaches them.
    fn all_teammates(&self, owner: Option<&str>, reach: Reach) -> Teammates {
        let (Some(owner), Reach::Teams) = (owner, reach) else { return Teammates::default() };
        let teams = self.state.teams().iter().filter(|(_, team)| team.contains(owner));
        Teammates::new(owner, teams.map(|(namespace, team)| (namespace.as_str(), team)))
    }

    pub(crate) fn handle_cache_response(&mut self, response: ServiceEvent) {
        match response {
            ServiceEvent::LookedUp(found) => self.handle_lookup_result(found),
            ServiceEvent::BlobsChanged { blobs, released } => {
                self.events.push(Event::CacheBlobsChanged { blobs, released });
            }
            ServiceEvent::CatchUpFrom(from) => self.request_cache_page(from),
            ServiceEvent::PeekMissed => self.proposals.mark_awaited(),
        }
    }

    /// Proposes the hits of a lookup as outcomes.
    fn handle_lookup_result(&mut self, response: LookupResult) {
        let LookupResult {
            batch,
            range,
            remaining,
            mut keys,
            mut hits,
            outcomes,
            unchecked,
            needed_blobs,
            held_blobs,
        } = response;
        let Some(dispatcher) = &self.dispatcher else { return };
        if !remaining.is_empty() {
            self.cache.queue_lookup(batch, remaining, true);
        }
        // A result whose blobs no worker has is computed again, and replaces the cached one.
        for (index, _) in needed_blobs.iter().filter(|(_, blobs)| !dispatcher.has_all_blobs(blobs))
        {
            hits.remove(TaskRange::new(*index, *index + 1));
        }

        self.cache.checks.remove(batch, range);
        if self.state.batches.contains_key(&batch) {
            self.cache.hold_for_batch(batch, held_blobs);
            for (index, record) in unchecked {
                // Each call needs its own check, so waiting for an equal call would gain nothing.
                keys[(index - range.start) as usize] = None;
                self.cache.checks.add(batch, index, record);
            }
        }

        for (tasks, segment) in outcomes {
            for part in hits.intersection(tasks) {
                let rows = TaskRange::new(part.start - tasks.start, part.end - tasks.start);
                match Segment::parse(segment.clone()).and_then(|segment| segment.slice(rows)) {
                    Ok(segment) => {
                        self.propose_for_cache(Command::CacheHit {
                            batch,
                            range: part,
                            segment: segment.into(),
                        });
                    }
                    Err(error) => {
                        tracing::error!(%error, "the result cache returned malformed data");
                    }
                }
            }
        }
        self.events.push(Event::CacheResponse { batch, range, keys, hits });
    }

    /// Passes the outcomes of tasks to the cache. Every coordinator does this when it applies their
    /// entry.
    pub(crate) fn publish_to_cache(&mut self, finished: FinishedTasks<'_>) {
        let FinishedTasks {
            batch,
            tasks,
            arguments: (arguments, first_argument_task),
            outcomes: (outcomes, first),
            extent,
            task_us,
            finished_at_ms,
        } = finished;
        let Some((owner, caching)) = self.cache_settings_of(batch) else { return };
        let step =
            self.state.batches.get(&batch).and_then(|batch_state| batch_state.spec.cache_step());
        let task_us = step.and_then(CacheStep::task_us).unwrap_or(task_us);
        let argument_segment = arguments;
        let Some(arguments) = self.read_rows(arguments, first_argument_task, tasks) else { return };
        let Ok(segment) = Segment::parse(outcomes.clone()) else { return };
        let rows = TaskRange::new(tasks.start - first, tasks.end - first);
        let outcomes = Rows { segment, rows, first_task: tasks.start };
        let held_blobs = self.cache.hold_blobs(&outcomes);
        let pending_refresh = self.cache.mark_pending_refresh(&arguments, &owner, &caching);
        self.cache.send(Request::Publish {
            arguments,
            outcomes,
            extent,
            held_blobs,
            pending_refresh,
            teammates: self.teammates_in(&owner, &caching),
            owner,
            caching,
            argument_segment,
            at_ms: finished_at_ms,
            task_us,
        });
    }

    /// The rows for `tasks` in a stored segment whose first task is `first_task`.
    fn read_rows(&self, segment: SegmentId, first_task: u32, tasks: TaskRange) -> Option<Rows> {
        let segment = Segment::parse(self.segments.read(segment).ok()?).ok()?;
        let rows = TaskRange::new(tasks.start - first_task, tasks.end - first_task);
        Some(Rows { segment, rows, first_task: tasks.start })
    }

    /// Gives `duplicates` the outcome of the task `original`, which has the same key. Consecutive
    /// tasks share one command.
    pub(crate) fn share_outcome(&mut self, original: TaskId, mut duplicates: Vec<TaskId>) {
        let (outcome, timeout_ms) = match self.shareable_outcome(original) {
            Ok(outcome) => outcome,
            Err(is_task_specific) => {
                return self
                    .events
                    .push(Event::OutcomeSharingFailed { tasks: duplicates, is_task_specific });
            }
        };
        let needs = self.cache.hold_blobs(&outcome);
        let segment = &outcome.segment;
        let row = outcome.rows.start;
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings).unwrap_or_default();
        // Do not share a failure with tasks that have retries left, or a timeout with tasks that
        // have a longer one.
        let should_run_itself = |task: &mut TaskId| {
            let batch = self.state.batches.get(&task.batch);
            batch.is_some_and(|batch| {
                let Policy { retries, timeout_ms: own_ms, .. } = batch.spec.policy;
                let has_more = |limit_ms| own_ms.is_none_or(|own_ms| own_ms > limit_ms);
                timeout_ms.is_some_and(has_more) || retries > batch.try_counts(task.index).failures
            })
        };
        let mut not_shared: Vec<TaskId> = match tag {
            DONE | STORED => Vec::new(),
            _ => duplicates.extract_if(.., should_run_itself).collect(),
        };
        // If many tasks wait for a large result, those beyond the byte limit get it from the cache,
        // a few at a time.
        let bytes: usize = strings[..arity].iter().map(|string| string.len()).sum();
        let most = (PENDING_HIT_BYTES_MAX / bytes.max(1)).max(1);
        not_shared.extend(duplicates.drain(most.min(duplicates.len())..));
        if !not_shared.is_empty() {
            self.events
                .push(Event::OutcomeSharingFailed { tasks: not_shared, is_task_specific: true });
        }
        for tasks in duplicates.chunk_by(|a, b| a.batch == b.batch && a.index + 1 == b.index) {
            let (Some(first), Some(last)) = (tasks.first(), tasks.last()) else { continue };
            let range = TaskRange::new(first.index, last.index + 1);
            let strings = &strings[..arity];
            let shared = SegmentBuilder::repeated(segment.codec(), tag, strings, range.len());
            self.cache.hold_for_batch(first.batch, needs.clone());
            self.propose_for_cache(Command::CacheHit {
                batch: first.batch,
                range,
                segment: shared.into(),
            });
        }
    }

    /// Ends `task` with its first argument as its value.
    pub(crate) fn finish_with_argument(&mut self, task: TaskId, is_cached: bool) {
        let batch = task.batch;
        let range = TaskRange::new(task.index, task.index + 1);
        let read = || {
            let (segment, rows) = self.argument_rows(batch, range).pop()?;
            let arguments = Segment::parse(self.segments.read(segment).ok()?).ok()?;
            let mut strings = [&[][..]; ARITY_MAX];
            arguments.row(rows.start, &mut strings)?;
            Some(SegmentBuilder::repeated(arguments.codec(), DONE, &strings[..1], 1).into())
        };
        let Some(segment) = read() else {
            // Workers then report the unreadable arguments.
            return self
                .events
                .push(Event::OutcomeSharingFailed { tasks: vec![task], is_task_specific: false });
        };
        self.propose_for_cache(match is_cached {
            false => Command::CacheHit { batch, range, segment },
            true => Command::Finish {
                batch,
                // No worker ran the task, so use placeholder ids that no real attempt or worker
                // has.
                attempt: AttemptId::default(),
                worker: WorkerId::default(),
                range,
                segment,
                dependencies: Vec::new(),
                task_us: 0,
                at_ms: wall_clock_ms(),
                is_known_attempt: true,
            },
        });
    }

    /// The outcome of `task`, if tasks with the same key may share it: a value, or a failure caused
    /// by the function. If the task timed out, its time limit is returned too.
    ///
    /// `Err(true)` means that the outcome is specific to this task, for example a failure caused by
    /// its caller or worker. `Err(false)` means that no task with this key can share its result,
    /// because the result refers to data that only its program has.
    fn shareable_outcome(&self, task: TaskId) -> Result<(Rows, Option<u64>), bool> {
        let batch = self.state.batches.get(&task.batch);
        if batch
            .and_then(|batch| batch.links())
            .is_some_and(|links| !links.pinned_batches.is_empty())
        {
            // The result may contain handles on executions.
            return Err(false);
        }
        let outcome = || {
            // The task has just ended, so search from the back.
            let outcomes = batch.and_then(|batch| batch.progress()).map(|it| &it.outcomes);
            let has_it = |outcome: &&OutcomeSegment| outcome.tasks.contains(task.index);
            let outcome = outcomes.and_then(|all| all.iter().rev().find(has_it)).copied();
            let outcome = outcome.or_else(|| self.state.outcome_of(task))?;
            let segment = Segment::parse(self.segments.read(outcome.segment).ok()?).ok()?;
            Some((segment, task.index - outcome.first_task))
        };
        let (segment, row) = outcome().ok_or(true)?;
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings).ok_or(true)?;
        let reads = Reads::of_row(&segment, row);
        let mut timeout_ms = None;
        match tag {
            // The other tasks may see other files. They get this result from the cache, once they
            // have checked it.
            DONE | STORED
                if reads.is_some() && required_blobs(tag, &strings[..arity]).is_some() =>
            {
                return Err(true);
            }
            _ if reads.is_some_and(|reads| reads.variables.is_none()) => return Err(false),
            DONE | STORED if required_blobs(tag, &strings[..arity]).is_some() => {}
            FAILED => {}
            ERROR => match codec::decode::<Failed>(strings[0]).map(|failed| failed.cause) {
                Ok(
                    Cause::Panicked { .. } | Cause::ExecutorDied { .. } | Cause::BadResult { .. },
                ) => {}
                Ok(Cause::TimedOut { limit_ms }) => timeout_ms = Some(limit_ms),
                _ => return Err(true),
            },
            _ => return Err(false),
        }
        let rows = TaskRange::new(row, row + 1);
        Ok((Rows { segment, rows, first_task: task.index }, timeout_ms))
    }

    /// Answers a request about the cache. It covers the results of `owner` as far as `reach` goes,
    /// and all without an owner. Changes go through the log to all coordinators, and are answered
    /// when they are applied.
    pub(crate) fn handle_cache_request(
        &mut self,
        owner: Option<String>,
        reach: Reach,
        request: CacheRequest,
        responder: Responder,
    ) {
        let now_ms = wall_clock_ms();
        let teammates = self.all_teammates(owner.as_deref(), reach);
        match (request, owner) {
            (CacheRequest::Functions, owner) => {
                self.cache.send(Request::Statistics { owner, teammates, now_ms, responder });
            }
            (CacheRequest::Find(keys), Some(owner)) => {
                self.cache.send(Request::Find { owner, teammates, keys, now_ms, responder });
            }
            (CacheRequest::Find(_), None) => responder.respond(CacheResponse::Found(Vec::new())),
            (CacheRequest::Reduce { mut selection, limits }, owner) => {
                if let (CacheSelection::Call { key, .. }, Some(owner)) = (&mut selection, &owner) {
                    *key = Owner::from_name(owner).table_key(key);
                }
                let request_id = self.next_cache_request_id();
                self.cache.pending_reductions.insert(request_id, responder);

                let is_open = selection.namespace().is_some_and(|name| teammates.share(name));
                self.propose_for_cache(match owner {
                    Some(member) if is_open => {
                        Command::ReduceTeamCache { member, selection, limits, request_id }
                    }
                    owner => Command::ReduceCache { owner, selection, limits, request_id },
                });
            }
        }
    }

    /// An id for a request that is answered when its log entry is applied.
    pub(super) const fn next_cache_request_id(&mut self) -> u64 {
        self.cache.requests_proposed += 1;
        // The coordinator's id in the high bits makes the request id unique in the cluster.
        self.id.0 << 48 | self.cache.requests_proposed
    }

    /// Applies a `ReduceCache` entry. Every coordinator does this.
    pub(crate) fn reduce_cache(
        &mut self,
        owner: Option<String>,
        team: &Members,
        selection: CacheSelection,
        limits: CacheLimits,
        request_id: u64,
        next_segment: SegmentId,
    ) {
        let now_ms = wall_clock_ms();
        let responder = self.cache.pending_reductions.remove(&request_id);
        let team = selection.namespace().filter(|_| !team.is_empty()).map(|name| (name, team));
        self.cache.send(Request::Reduce {
            teammates: Teammates::new(owner.as_deref().unwrap_or_default(), team),
            owner,
            selection,
            limits,
            now_ms,
            next_segment,
            responder,
        });
    }

    /// Proposes a command on behalf of the cache.
    fn propose_for_cache(&mut self, command: Command) {
        if self.proposals.push(self.now(), command, Urgency::Awaited).is_err() {
            tracing::error!("cannot deliver a cached result: it is too large for a Raft log entry");
        }
    }
}
