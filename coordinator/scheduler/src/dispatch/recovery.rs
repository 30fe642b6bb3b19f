//! Has lost values computed again, from the lineage in the replicated state.
//!
//! ```text
//! a reader needs a value ──► loss ──► the program says whether ──► the log opens a rerun, whose
//! that no worker has                  it has read the value        inputs may be lost in turn
//! ```
//!
//! Readers wait in the [graph](super::graph) from the loss until the rerun has ended, and hold no
//! slot. Nothing is recomputed before somebody needs it. None of this is replicated: a new leader
//! notices the same losses.
//!
//! | job | where |
//! |---|---|
//! | whether a value is lost, and which tasks that affects | [`detection`] |
//! | spare copies, and those for checkpoints, draining workers and silent programs | [`copies`] |

mod copies;
mod detection;

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::bulk::Bulk;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{AttemptId, BlobId, JobId, SessionId, TaskId};
use allhands_common::limit::{BLOB_UPDATES_MAX, HEARTBEAT_MS};
use allhands_common::lineage::DataId;
use allhands_common::range::TaskRange;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::recovery::{
    RecoveryFromClient, RecoveryToClient, Retained, Usage, UsageQuery,
};

use super::Dispatcher;
use super::timers::Timer;
use crate::state::Batch;
use crate::{Action, Command, LineageChange, State};

/// The most losses of one job that are being decided at a time. Each may bring a megabyte.
const QUERIES_MAX: usize = 32;

/// A query is repeated if it has had no effect after this long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The losses that no log entry has resolved yet.
    losses: HashMap<TaskId, Loss>,
    by_job: SortedMap<JobId, JobLosses>,
    /// The lost values without a recipe, while their worker may still return.
    awaiting_worker: SortedSet<TaskId>,
    /// The callers of which a reader has found a value lost. `None` stands for the job's program.
    affected_callers: SortedSet<(JobId, Option<TaskId>)>,
    unheld_blobs: SortedMap<BlobId, UnheldBlob>,
    /// The checkpoints whose copies are being made.
    copying: SortedSet<TaskId>,
    /// Whether programs have been told of the values that the last lost worker had.
    are_losses_announced: bool,
    /// Until when values get spare copies. It is set when a worker is lost.
    spare_copies_until: Option<Instant>,
    has_timer: bool,
}

#[derive(Debug)]
struct Loss {
    job: JobId,
    query: UsageQuery,
    /// Whether something waits for the value, as opposed to being likely to.
    is_needed: bool,
}

#[derive(Debug, Default)]
struct JobLosses {
    queued: VecDeque<TaskId>,
    /// The losses that wait for the program's response or for the log, with the time to retry.
    in_flight: SortedMap<TaskId, Instant>,
}

/// A blob that was recently asked for while no node had it.
#[derive(Debug)]
struct UnheldBlob {
    first_wanted_at: Instant,
    last_wanted_at: Instant,
    /// Attempts before this one may have missed the blob, even if it exists again by now.
    next_attempt: AttemptId,
    /// How many of the requests were taken to be for a copy, and started no recovery.
    requests_for_copies: u8,
}

impl Recovery {
    pub(super) const fn note_worker_gone(&mut self) {
        self.are_losses_announced = false;
    }
}

fn propose(change: LineageChange, out: &mut Vec<Action>) {
    out.push(Action::Propose(Command::Lineage(change)));
}

impl Dispatcher {
    /// Ends a step: starts to resolve the losses that it has found.
    pub(super) fn finish_recovery_step(
        &mut self,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) {
        let is_busy = state.has_lineage()
            || !self.recovery.unheld_blobs.is_empty()
            || self.blobs.has_claims()
            || self.blobs.has_rescue_work();
        if is_busy
            && state.features().lineage
            && !core::mem::replace(&mut self.recovery.has_timer, true)
        {
            self.timers.set(now + Duration::from_millis(HEARTBEAT_MS), Timer::Recovery);
        }
        for (job, mut losses) in core::mem::take(&mut self.recovery.by_job) {
            while losses.in_flight.len() < QUERIES_MAX
                && let Some(task) = losses.queued.pop_front()
            {
                if self.recovery.losses.contains_key(&task) {
                    self.start_resolving(now, state, task, out);
                    if !self.recovery.awaiting_worker.contains(&task) {
                        losses.in_flight.insert(task, now + QUERY_TIMEOUT);
                    }
                }
            }
            if !losses.in_flight.is_empty() {
                self.recovery.by_job.insert(job, losses);
            }
        }
    }

    fn start_resolving(
        &mut self,
        now: Instant,
        state: &State,
        task: TaskId,
        out: &mut Vec<Action>,
    ) {
        let Some(&Loss { job, query, is_needed }) = self.recovery.losses.get(&task) else { return };
        let Some((value, job)) = state.tracked_value(task).zip(state.jobs.get(&job)) else {
            return;
        };
        if self.attempt_handler(now, state).is_found(value) {
            propose(LineageChange::Found(query), out);
        } else if job.detached.is_some() {
            // Any program may have attached, and read all that is not private to a running task.
            let parent = state.batches.get(&task.batch).and_then(|batch| batch.links()?.parent);
            let is_read = value.is_held && parent.is_none_or(|parent| parent.is_released);
            self.recompute(now, state, query, is_read, Bulk::default(), out);
        } else {
            let message = RecoveryToClient::QueryUsage {
                query,
                producer: state.task_to_repeat(task),
                data: value.data.ids().collect(),
                is_needed,
            };
            self.clients.send(job.session, ToClient::Recovery(message), out);
        }
    }

    fn recompute(
        &mut self,
        now: Instant,
        state: &State,
        loss: UsageQuery,
        is_read: bool,
        arguments: Bulk,
        out: &mut Vec<Action>,
    ) {
        let Some(value) = state.tracked_value(loss.task) else { return };
        if value.has_recipe()
            || self.attempt_handler(now, state).time_left_to_return(value).is_none()
        {
            return propose(LineageChange::Recompute { loss, is_read, arguments }, out);
        }
        self.recovery.awaiting_worker.insert(loss.task);
        for losses in self.recovery.by_job.values_mut() {
            losses.in_flight.remove(&loss.task);
        }
    }

    pub(super) fn handle_recovery_message(
        &mut self,
        now: Instant,
        state: &State,
        session: SessionId,
        message: RecoveryFromClient,
        out: &mut Vec<Action>,
    ) {
        let is_own =
            |task: &TaskId| state.job_by_batch(&task.batch).is_some_and(|it| it.session == session);
        match message {
            _ if !state.features().lineage => {}
            RecoveryFromClient::KeepLineage(job)
                if state.jobs.get(&job).is_some_and(|it| it.session == session) =>
            {
                self.blobs.allow_adoption(session);
                if !state.keeps_lineage(job) {
                    propose(LineageChange::Keep(job), out);
                }
                // The program has just attached, and may have missed messages.
                let arrays = state.tracked_values().filter_map(|(_, value)| value.call_array);
                for caller in arrays.map(|it| it.caller).filter(is_own).collect::<SortedSet<_>>() {
                    self.request_arguments(state, caller, out);
                }
                self.recovery.are_losses_announced = false;
                if let Some(JobLosses { queued, in_flight }) = self.recovery.by_job.get_mut(&job) {
                    queued.extend(core::mem::take(in_flight).into_keys());
                }
            }
            RecoveryFromClient::Usage(query, usage) if is_own(&query.task) => {
                self.on_usage(now, state, query, usage, out);
            }
            RecoveryFromClient::KeepLineage(_) | RecoveryFromClient::Usage(..) => {}
            RecoveryFromClient::CheckRetained(mut items) => {
                items.retain(|item| !self.needs_retained(state, *item));
                self.clients.send(
                    session,
                    ToClient::Recovery(RecoveryToClient::Unneeded(items)),
                    out,
                );
            }
            RecoveryFromClient::FindLost(mut blobs) => {
                blobs.retain(|it| {
                    !self.workers.is_resuming() && !self.blobs.has_source(&self.workers, *it)
                });
                self.clients.send(
                    session,
                    ToClient::Recovery(RecoveryToClient::FoundLost(blobs)),
                    out,
                );
            }
            RecoveryFromClient::DropLineage(mut tasks) => {
                tasks.retain(|it| is_own(it) || state.arrays_passed_by(*it).any(|it| is_own(&it)));
                propose(LineageChange::DropRecipes(tasks), out);
            }
        }
    }

    /// Tells the program to keep the arguments of `caller`, if that is one of its own calls.
    pub(super) fn request_arguments(
        &mut self,
        state: &State,
        caller: TaskId,
        out: &mut Vec<Action>,
    ) {
        let batch = state.batches.get(&caller.batch).filter(|batch| batch.depth() == 0);
        if let Some(job) = batch.and_then(|batch| state.job_of(batch))
            && self.blobs.can_adopt(job.session)
        {
            let message = RecoveryToClient::RetainArguments(caller);
            self.clients.send(job.session, ToClient::Recovery(message), out);
        }
    }

    fn on_usage(
        &mut self,
        now: Instant,
        state: &State,
        query: UsageQuery,
        usage: Usage,
        out: &mut Vec<Action>,
    ) {
        if self.recovery.losses.get(&query.task).is_none_or(|loss| loss.query != query) {
            return;
        }
        match usage {
            Usage::Missing { is_read, arguments } => {
                self.recompute(now, state, query, is_read, arguments, out)
            }
            Usage::Present(None) => propose(LineageChange::Found(query), out),
            Usage::Present(Some(value)) => {
                let resident = state.resident_value(state.value_producer(query.task));
                if resident.is_none_or(|resident| resident.id != value.id) {
                    return self.recompute(now, state, query, true, Bulk::default(), out);
                }
                out.push(Action::Propose(Command::StoreValue(value)));
                propose(LineageChange::Found(query), out);
            }
        }
    }

    fn needs_retained(&self, state: &State, item: Retained) -> bool {
        match item {
            Retained::Arguments(task) => {
                let entries = state.arrays_passed_by(task).chain([task]);
                entries.filter_map(|it| state.tracked_value(it)).any(|it| it.has_recipe())
            }
            Retained::Usage(data) => state.producers_of(data).next().is_some(),
            Retained::Blob(blob) => {
                let is_wanted =
                    state.producers_of(DataId::Blob(blob)).any(|it| state.is_wanted(it));
                (is_wanted || self.blobs.is_claimed_for_program(&blob))
                    && self.blobs.staying_replicas(&self.workers, &blob) == 0
            }
        }
    }

    /// Handles a log entry that has resolved a loss, or has changed which copies a value needs.
    pub(super) fn on_lineage_changed(&mut self, state: &State, task: TaskId) {
        self.update_copies(state, task);
        if !self.graph.is_lost(state, task)
            && let Some(loss) = self.recovery.losses.remove(&task)
        {
            self.recovery.awaiting_worker.remove(&task);
            if let Some(losses) = self.recovery.by_job.get_mut(&loss.job) {
                losses.in_flight.remove(&task);
            }
            self.graph.clear_loss(task);
            self.task_handler(state)
                .wake_waiters(task.batch, TaskRange::new(task.index, task.index + 1));
        }
    }

    /// Schedules a rerun. Its lost inputs are recomputed at once, even if no slot is free yet.
    pub(super) fn on_rerun_opened(&mut self, now: Instant, state: &State, rerun: TaskId) {
        let Some(batch) = state.batches.get(&rerun.batch) else { return };
        self.attempt_handler(now, state).recover_inputs(batch, rerun.index);
        self.task_handler(state)
            .track_batch(rerun.batch, TaskRange::new(rerun.index, rerun.index + 1));
    }

    /// Runs with each heartbeat while values are on workers.
    pub(super) fn on_recovery_timer(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        self.recovery.has_timer = false;
        if self.workers.is_resuming() {
            return;
        }
        self.recovery.unheld_blobs.retain(|_, blob| now < blob.last_wanted_at + QUERY_TIMEOUT);
        for JobLosses { queued, in_flight } in self.recovery.by_job.values_mut() {
            queued.extend(
                in_flight.extract_if(.., |_, retry_at| *retry_at <= now).map(|(task, _)| task),
            );
        }
        if !core::mem::replace(&mut self.recovery.are_losses_announced, true) {
            self.announce_losses(now, state, out);
        }
        self.recover_related_values(now, state);
        self.check_returned_workers(now, state, out);
        self.check_copies(now, state, out);
    }

    /// Tells programs which of their values are lost, so that they do not try to fetch them.
    fn announce_losses(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        let handler = self.attempt_handler(now, state);
        let mut lost = SortedMap::<SessionId, Vec<DataId>>::new();
        for (task, value) in state.tracked_values().filter(|(_, value)| value.is_held) {
            let mut missing = handler.missing_data(task, value).peekable();
            if let Some(job) = missing.peek().and_then(|_| state.job_by_batch(&task.batch)) {
                lost.entry(job.session).or_default().extend(missing);
            }
        }
        for (session, data) in lost {
            for some in data.chunks(BLOB_UPDATES_MAX) {
                self.clients.send(
                    session,
                    ToClient::Recovery(RecoveryToClient::Lost(some.to_vec())),
                    out,
                );
            }
        }
    }

    /// Once a reader has found one value lost, recomputes the other lost values that the job will
    /// need. Otherwise a loop over results would have them recomputed one after the other.
    fn recover_related_values(&mut self, now: Instant, state: &State) {
        let callers = core::mem::take(&mut self.recovery.affected_callers);
        if callers.is_empty() {
            return;
        }
        let jobs: SortedSet<JobId> = callers.iter().map(|(job, _)| *job).collect();
        let mut handler = self.attempt_handler(now, state);
        let results = state.tracked_values().filter(|(_, value)| value.call_array.is_none());
        for (task, value) in results.filter(|(_, value)| value.has_recipe()) {
            let Some(job) = state.job_id_by_batch(&task.batch).filter(|job| jobs.contains(job))
            else {
                continue;
            };
            let caller = state.batches.get(&task.batch).and_then(Batch::parent);
            let is_needed = state.has_unfinished_dependants(task);
            let is_expected = value.is_held && !value.is_used && callers.contains(&(job, caller));
            if (is_needed || is_expected) && handler.is_missing(task, value) {
                handler.note_loss(task, is_needed);
            }
        }
    }

    /// Ends the recovery of values whose worker has returned, or will not return.
    fn check_returned_workers(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        let handler = self.attempt_handler(now, state);
        // A caller that has made one array again goes on, since its others are lost too.
        let may_cancel = |task: &TaskId| {
            state.call_array(*task).is_none() || state.final_loss_error(*task).is_some()
        };
        for task in state.tasks_with_reruns().filter(may_cancel) {
            if let Some(value) = state.tracked_value(task).filter(|value| handler.is_found(value)) {
                propose(LineageChange::Found(handler.usage_query(task, value)), out);
            }
        }
        for task in core::mem::take(&mut handler.recovery.awaiting_worker) {
            let Some((value, loss)) =
                state.tracked_value(task).zip(handler.recovery.losses.get(&task))
            else {
                continue;
            };
            if handler.is_found(value) || handler.time_left_to_return(value).is_none() {
                handler.recovery.by_job.entry(loss.job).or_default().queued.push_back(task);
            } else {
                handler.recovery.awaiting_worker.insert(task);
            }
        }
    }
}
