//! Calls that are submitted one by one. Each call becomes a task of a *kept* batch: the cluster
//! keeps the batch's outcomes until this process has dropped all `Execution` handles on its tasks.
//!
//! ```text
//! caller ── submit ──► the open batch of its specification ── events ──► the session's loop
//!   ▲                                                                        │
//!   └─── promise ◄──── deliver, given ◄──────────────────────────────────────┘
//! ```
//! The calling thread picks the task's id, and writes the arguments into the batch's current
//! segment, under a single lock that is rarely contended. The session's loop is woken once for many
//! calls. It finishes the current segments, and takes the queued events in order. The module
//! `open_batches` decides which batch a call joins.

mod batch;
mod holding;
mod open_batches;
mod requested;
mod resident;
mod wanted;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::caller_span::CallerSpan;
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::outbox::TaskArguments;
use allhands_calls::promise::{Promise, PromiseParams, Settled};
use allhands_calls::reads;
use allhands_calls::submission::Submission;
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::BlobId;
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId, SessionId, TaskId};
use allhands_common::limit::UNCOMMITTED_SUBMIT_BYTES_MAX;
use allhands_common::outputs::rows_with_files;
use allhands_common::policy::{BatchSpec, GROUP_NAME_BYTES_MAX};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, Segment};
use allhands_common::sorted::SortedMap;
use allhands_os::sync::{Condvar, Mutex, MutexGuard};
use allhands_protocol::BatchIdGenerator;
use allhands_protocol::{Event, KEPT_BATCHES_MAX};
use batch::KeptBatch;
use bytes::Bytes;

use self::resident::UnfetchedValues;
use super::Session;
use crate::notice::notice;
use crate::thread::report_failures_at_exit;
use allhands_calls::unobserved::{ReadFlag, UnobservedFailures};

pub(super) use batch::copy_or_share;
use holding::Holding;
use open_batches::OpenBatch;
use requested::RequestedOutcomes;

/// The maximum number of uncommitted calls. Each takes about a hundred bytes for its promise and
/// bookkeeping.
const UNCOMMITTED_CALLS_MAX: usize = 1 << 17;

/// The submitted calls of a session.
#[derive(Debug, Default)]
pub struct SubmittedCalls {
    table: Mutex<SubmitTable>,
    /// The spans from which the unfinished calls were made, if the program has a subscriber.
    caller_spans: Mutex<BTreeMap<TaskId, Arc<CallerSpan>>>,
    /// Wakes threads that wait for calls to be committed, or for capacity to submit more calls.
    room_available: Condvar,
    /// Wakes threads that wait for all calls to end, or for cache hits to be committed.
    calls_ended: Condvar,
}

#[derive(Debug, Default)]
struct SubmitTable {
    /// Generates batch ids. It is set when the session begins.
    batch_ids: Option<BatchIdGenerator>,
    /// The batches whose outcomes the cluster keeps for `Execution` handles.
    batches: SortedMap<BatchId, KeptBatch>,
    /// Batches that calls may join, oldest first.
    open_batches: Vec<OpenBatch>,
    /// Events that the loop has not seen, in order.
    events: Vec<Event>,
    /// Whether callers can skip waking the loop, because it was already woken or will poll at
    /// `next_poll_at`.
    is_loop_notified: bool,
    next_poll_at: Option<allhands_common::time::Instant>,
    holding: Holding,
    /// Outcomes that were requested individually.
    requested_outcomes: RequestedOutcomes,
    /// Large results being fetched, and the promises that wait for each.
    fetch_waiters: SortedMap<BlobId, Vec<Weak<Promise>>>,
    unfetched_values: UnfetchedValues,
    unobserved_failures: UnobservedFailures,
    /// Bytes of uncommitted calls.
    uncommitted_bytes: usize,
    uncommitted_calls: usize,
    /// The number of batches that have not ended, which is limited by [`KEPT_BATCHES_MAX`].
    unfinished_batches: usize,
    /// Calls that have not ended.
    running_calls: usize,
    /// The number of calls submitted since the session began.
    total_calls: u64,
    /// The number of threads that wait on `SubmittedCalls::room_available`.
    capacity_waiters: usize,
    /// Whether the user was warned that `submit` blocks because too many batches are unfinished.
    has_warned_of_batch_limit: bool,
    /// The number of threads that wait on `SubmittedCalls::calls_ended` for all calls.
    completion_waiters: usize,
    cache_hit_waiters: usize,
    /// Why the loop has ended. Once this is set, `events` is never read again.
    session_end: Option<BatchEnd>,
}

impl SubmittedCalls {
    fn table(&self) -> MutexGuard<'_, SubmitTable> {
        self.table.lock()
    }

    fn caller_spans(&self) -> MutexGuard<'_, BTreeMap<TaskId, Arc<CallerSpan>>> {
        self.caller_spans.lock()
    }

    pub(super) fn caller_span(&self, task: TaskId) -> Option<Arc<CallerSpan>> {
        self.caller_spans().get(&task).cloned()
    }

    /// Closing a span runs the program's subscriber, so call this without the table's lock.
    fn release_caller_spans(&self, batch: BatchId, tasks: TaskRange) {
        let tasks = TaskId { batch, index: tasks.start }..TaskId { batch, index: tasks.end };
        let released: Vec<_> = self.caller_spans().extract_if(tasks, |_, _| true).collect();
        drop(released);
    }

    /// How many calls were submitted so far.
    pub(super) fn total_calls(&self) -> u64 {
        self.table().total_calls
    }

    /// Allocates the next batch's id and sequence number. Returns `None` before `init_batch_ids`.
    pub(super) fn next_batch_id(&self) -> Option<(BatchId, u32)> {
        self.table().batch_ids.as_mut().map(BatchIdGenerator::next_batch)
    }

    /// Waits until there is room for a call of `bytes` bytes, or the session ends.
    fn wait_for_room(&self, bytes: usize) -> MutexGuard<'_, SubmitTable> {
        let mut table = self.table();
        while table.session_end.is_none() && !table.has_room(bytes) {
            if table.unfinished_batches >= KEPT_BATCHES_MAX
                && !std::mem::replace(&mut table.has_warned_of_batch_limit, true)
            {
                notice(format_args!(
                    "`submit` now waits for earlier calls to finish: {KEPT_BATCHES_MAX} batches \
                     of calls are unfinished, which is the limit. Calls are normally batched \
                     together, but only if their functions and options are equal, including the \
                     `defer` key and the `start_at` time"
                ));
            }
            table.capacity_waiters += 1;
            table = self.room_available.wait(table);
            table.capacity_waiters -= 1;
        }
        table
    }

    /// Waits until all accepted calls are committed, for at most `timeout`.
    ///
    /// # Errors
    /// The number of calls that are still uncommitted.
    fn wait_committed(&self, timeout: Duration) -> Result<(), usize> {
        let until = std::time::Instant::now() + timeout;
        let mut table = self.table();
        while table.uncommitted_calls > 0 {
            let left = until.saturating_duration_since(std::time::Instant::now());
            if left.is_zero() || table.session_end.is_some() {
                return Err(table.uncommitted_calls);
            }
            table.capacity_waiters += 1;
            let waited = self.room_available.wait_timeout(table, left);
            table = waited.0;
            table.capacity_waiters -= 1;
        }
        Ok(())
    }

    /// Waits until all submitted calls have ended, or the session ends.
    fn wait_ended(&self) {
        let mut table = self.table();
        table.completion_waiters += 1;
        while table.running_calls > 0 && table.session_end.is_none() {
            table = self.calls_ended.wait(table);
        }
        table.completion_waiters -= 1;
    }

    fn notify_if_room(&self, table: MutexGuard<'_, SubmitTable>) {
        let should_notify = table.capacity_waiters > 0
            && (table.session_end.is_some() || table.has_room(UNCOMMITTED_SUBMIT_BYTES_MAX / 4));
        drop(table);
        if should_notify {
            self.room_available.notify_all();
        }
    }
}

impl SubmitTable {
    /// Whether a call of `bytes` bytes can be accepted. A call larger than
    /// [`UNCOMMITTED_SUBMIT_BYTES_MAX`] is accepted only when no other call is uncommitted.
    const fn has_room(&self, bytes: usize) -> bool {
        let alone = self.uncommitted_calls == 0;
        let fits = self.uncommitted_bytes + bytes <= UNCOMMITTED_SUBMIT_BYTES_MAX
            && self.uncommitted_calls < UNCOMMITTED_CALLS_MAX;
        (alone || fits) && self.unfinished_batches < KEPT_BATCHES_MAX
    }

    /// Counts `calls` calls as ended. Returns whether waiting threads must be woken.
    const fn record_ended_calls(&mut self, calls: usize) -> bool {
        self.running_calls -= calls;
        self.running_calls == 0 && self.completion_waiters > 0 || self.cache_hit_waiters > 0
    }

    /// Lets the cluster delete a sealed batch's outcomes once all its promises are dropped. The
    /// batch is removed from the table when it has also ended.
    fn release_if_unused(&mut self, id: BatchId) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        if batch.is_open || batch.live_promises > 0 {
            return;
        }
        if !batch.is_released {
            batch.is_released = true;
            self.events.push(Event::ReleaseBatch { batch: id });
        }
        if batch.has_ended {
            self.batches.remove(&id);
        }
    }
}

impl Session {
    /// Waits until all submitted calls are committed, for at most `timeout`.
    ///
    /// # Errors
    /// The number of calls that are still uncommitted.
    pub fn wait_committed(&self, timeout: Duration) -> Result<(), usize> {
        self.submits.wait_committed(timeout)
    }

    /// Whether a call of `bytes` bytes would be accepted without waiting.
    pub fn has_room_for_call(&self, bytes: usize) -> bool {
        self.submits.table().has_room(bytes)
    }

    /// Waits until all calls that were submitted one by one have ended.
    pub(super) fn wait_for_submitted_calls(&self) {
        self.submits.wait_ended();
    }

    /// Waits until the cache hits that were delivered early are committed too. Returns `false`
    /// after `timeout`.
    pub(super) fn wait_for_cache_hit_commits(&self, timeout: Duration) -> bool {
        let mut table = self.submits.table();
        let early = table
            .batches
            .iter()
            .flat_map(|(id, of)| of.uncommitted_hits.iter().map(|run| (*id, run)));
        let early: Vec<(BatchId, TaskRange)> = early.collect();
        let is_open = |table: &mut SubmitTable| {
            early.iter().any(|(id, run)| {
                table
                    .batches
                    .get(id)
                    .is_some_and(|of| of.uncommitted_hits.intersection(*run).next().is_some())
            })
        };
        table.cache_hit_waiters += 1;
        let waited = self.submits.calls_ended.wait_timeout_while(table, timeout, is_open);
        let (mut table, waited) = waited;
        table.cache_hit_waiters -= 1;
        !waited.timed_out()
    }

    /// The number of submitted calls that have neither ended nor been cancelled by this process.
    pub(super) fn count_running(&self) -> usize {
        let table = self.submits.table();
        table.batches.values().filter(|batch| !batch.has_ended).map(KeptBatch::count_running).sum()
    }

    /// Marks all submitted calls as cancelled.
    pub(super) fn mark_submits_cancelled(&self) {
        for batch in self.submits.table().batches.values_mut() {
            batch.mark_all_cancelled();
        }
    }

    /// Sets the cluster and session ids from which batch ids are derived. This must happen before
    /// anything is submitted. Repeating it has no effect.
    pub(super) fn init_batch_ids(&self, cluster: ClusterId, session: SessionId) {
        self.submits
            .table()
            .batch_ids
            .get_or_insert_with(|| BatchIdGenerator::new(cluster, session));
    }

    /// Wakes the loop, unless it was already woken.
    fn notify_loop(&self, mut table: MutexGuard<'_, SubmitTable>) {
        let first = !std::mem::replace(&mut table.is_loop_notified, true);
        drop(table);
        if first {
            self.wake_loop.notify_one();
        }
    }

    /// Adds a call to a kept batch. Blocks while too many calls are uncommitted.
    pub(super) fn submit_call(
        self: &Arc<Self>,
        mut call: Submission<'_>,
        spec: &dyn Fn() -> BatchSpec,
    ) -> Result<Arc<Promise>, BatchEnd> {
        let bytes = call.encoded_bytes();
        let caller_span = CallerSpan::capture();
        let mut table = self.submits.wait_for_room(bytes);
        if let Some(end) = table.session_end.clone() {
            return Err(end);
        }
        let cluster = table.batch_ids.as_ref().ok_or(BatchEnd::Closed)?.cluster();
        let task = table.add_call(&mut call, spec, true)?;
        if let Some(span) = caller_span {
            self.submits.caller_spans().insert(task, span);
        }
        let batch = table.batches.get_mut(&task.batch).ok_or(BatchEnd::Closed)?;
        let promise = Promise::new(PromiseParams {
            awaited: Awaited { task, follow: false },
            cluster,
            source: Arc::clone(self) as _,
            function: call.function,
            return_type: None,
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: true,
            is_outcome_expected: true,
        });
        batch.push_call(&promise, bytes, call.dependencies, call.keep_alives);
        for named in call.dependencies {
            table.cancel_prefetch(named.promise.awaited().task);
        }
        table.uncommitted_calls += 1;
        table.uncommitted_bytes += bytes;
        table.running_calls += 1;
        table.total_calls += 1;
        if !table.holding.hold(bytes) {
            self.notify_loop(table);
        }
        Ok(promise)
    }

    /// Returns the arguments of a submitted task that has no outcome yet, if they are still in
    /// memory.
    pub(super) fn submitted_arguments(&self, task: TaskId) -> Option<TaskArguments> {
        self.submits.table().batches.get(&task.batch)?.arguments_of(task.index)
    }

    /// The arrays and large arguments of a submitted task that has no outcome yet.
    pub(super) fn keep_alives_of(&self, task: TaskId) -> Vec<KeepAlive> {
        self.submits
            .table()
            .batches
            .get(&task.batch)
            .map(|it| it.keep_alives_of(task.index))
            .unwrap_or_default()
    }

    /// Those of `tasks` on which this program has no handle.
    pub(super) fn without_handles(&self, tasks: impl Iterator<Item = TaskId>) -> Vec<TaskId> {
        let table = self.submits.table();
        tasks
            .filter(|task| {
                !table.batches.get(&task.batch).is_some_and(|it| it.has_promise(task.index))
            })
            .collect()
    }

    /// Counts a further handle on a task that has one, to be released by [`Self::release_promise`].
    /// Returns `false` if the task has none.
    pub(super) fn add_handle(&self, task: TaskId) -> bool {
        let mut table = self.submits.table();
        let batch = table.batches.get_mut(&task.batch).filter(|it| it.has_promise(task.index));
        batch.map(|batch| batch.add_promise(task.index)).is_some()
    }

    /// Whether `id` is a batch of this session's `submit` calls.
    pub(super) fn is_kept_batch(&self, id: BatchId) -> bool {
        self.submits.table().batches.contains_key(&id)
    }

    /// Records that the first `tasks` tasks of a batch are committed.
    pub(super) fn on_submits_committed(&self, id: BatchId, tasks: u32) {
        let mut table = self.submits.table();
        let Some(batch) = table.batches.get_mut(&id) else { return };
        let committed = batch.commit(tasks);
        table.uncommitted_calls -= committed.call_count;
        table.uncommitted_bytes -= committed.argument_bytes;
        self.submits.notify_if_room(table);
        // Drop this only after unlocking: it may hold the last reference to a promise, whose drop
        // takes the table's lock.
        drop(committed);
    }

    /// Settles promises with cached outcomes, before their tasks are committed.
    pub(super) fn settle_cache_hits(&self, id: BatchId, range: TaskRange, segment: Bytes) {
        let Ok(segment) = Segment::parse(segment) else { return };
        // Cache hits with output files are not delivered early, because the files are written only
        // when the committed outcomes arrive.
        if rows_with_files(&segment).next().is_some() {
            return;
        }
        reads::include_outcomes(&segment);

        let mut table = self.submits.table();
        let hits = table.batches.get_mut(&id).map(|batch| batch.record_cache_hits(range, &segment));

        // These calls count as running until their commit, though they keep no slot busy. A program
        // that asks for one hit after the other would have each call held.
        match table.holding.on_outcomes() {
            true => self.notify_loop(table),
            false => drop(table),
        }

        for (promise, settled) in hits.into_iter().flatten() {
            promise.settle(settled);
        }
    }

    /// Settles promises with outcomes. Returns how many outcome segments of the batch have arrived
    /// in total.
    pub(super) fn settle_outcomes(
        &self,
        id: BatchId,
        range: TaskRange,
        segment: &Segment,
        arrays: Vec<Arc<Mapping>>,
    ) -> u32 {
        self.submits.release_caller_spans(id, range);
        let first = TaskId { batch: id, index: range.start };
        self.record_faults(first, segment, |_| Some(ReadFlag::default()));
        let mut table = self.submits.table();
        let Some(batch) = table.batches.get_mut(&id) else { return 0 };
        batch.delivered_segments += 1;
        let delivered = batch.delivered_segments;
        let mut arrived = batch.record_outcomes(id, range, segment, &arrays);
        let excused: Vec<TaskRange> = batch.excused.intersection(range).collect();
        let is_awaited = table.record_ended_calls(range.len() as usize);
        table.unobserved_failures.record(first, segment, &excused, report_failures_at_exit);
        let events = table.events.len();
        table.events.append(&mut arrived.drop_events);
        for (promise, settled) in &arrived.to_settle {
            table.register_unfetched_value(promise, settled, !promise.is_passed_to_call());
        }
        match table.holding.on_outcomes() || table.events.len() > events {
            true => self.notify_loop(table),
            false => drop(table),
        }
        for promise in &arrived.take_merged_promises() {
            self.await_outcome(promise);
        }
        arrived.settle();
        if is_awaited {
            self.submits.calls_ended.notify_all();
        }
        delivered
    }

    /// Records the failures in `segment` that allhands has caused, in case nobody reads them. See
    /// [`UnobservedFailures::record_faults`].
    pub(super) fn record_faults(
        &self,
        first: TaskId,
        segment: &Segment,
        flag_of: impl Fn(u32) -> Option<ReadFlag>,
    ) {
        if segment.tag_ranges().any(|(tag, _)| tag == ERROR) {
            self.submits.table().unobserved_failures.record_faults(
                first,
                segment,
                flag_of,
                report_failures_at_exit,
            );
        }
    }

    /// Takes the list of failed calls that the program has not seen.
    pub(super) fn take_unobserved_failures(&self) -> UnobservedFailures {
        std::mem::take(&mut self.submits.table().unobserved_failures)
    }

    /// Ends a batch, and settles its remaining promises with `end`.
    pub(super) fn end_kept_batch(&self, id: BatchId, end: &BatchEnd) {
        let mut table = self.submits.table();
        table.remove_open_batch(id);
        let Some(batch) = table.batches.get_mut(&id) else { return };
        let first = !batch.has_ended;
        let without_outcome =
            if first { (batch.task_count - batch.ended_tasks) as usize } else { 0 };
        let uncancelled = if first { batch.count_running() } else { 0 };
        let ended = batch.end();
        table.unobserved_failures.record_end(id, uncancelled, end, report_failures_at_exit);
        table.unfinished_batches -= usize::from(first);
        table.uncommitted_calls -= ended.committed.call_count;
        table.uncommitted_bytes -= ended.committed.argument_bytes;
        table.release_if_unused(id);
        let was_notified = std::mem::replace(&mut table.is_loop_notified, true);
        let is_awaited = table.record_ended_calls(without_outcome);
        self.submits.notify_if_room(table);
        if is_awaited {
            self.submits.calls_ended.notify_all();
        }
        if !was_notified {
            self.wake_loop.notify_one();
        }
        self.submits.release_caller_spans(id, TaskRange::new(0, u32::MAX));
        ended.settle(end);
    }

    /// Switches to a new session id after the lease has expired. All unfinished batches end as
    /// `Expired`.
    pub(super) fn replace_session_id(&self, session: SessionId) {
        let mut table = self.submits.table();
        if let Some(names) = &mut table.batch_ids {
            names.set_session(session);
        }
        // Drop all other queued events, because their batch ids belong to the expired session.
        table
            .events
            .retain(|event| matches!(event, Event::AwaitOutcomes(_) | Event::StopAwaiting(_)));
        let open = table.batches.iter().filter(|(_, batch)| !batch.has_ended);
        let open: Vec<BatchId> = open.map(|(id, _)| *id).collect();
        drop(table);
        for id in open {
            self.end_kept_batch(id, &BatchEnd::Expired);
        }
    }

    /// Ends all batches, promises and waits, because the loop has ended.
    pub(super) fn close_submits(&self, end: &BatchEnd) {
        let mut table = self.submits.table();
        table.session_end = Some(end.clone());
        table.events.clear();
        let ids: Vec<BatchId> = table.batches.keys().copied().collect();
        let foreign = table.requested_outcomes.take_all();
        let fetching = std::mem::take(&mut table.fetch_waiters).into_values().flatten();
        let fetching = fetching.chain(table.unfetched_values.take_all());
        drop(table);
        self.submits.room_available.notify_all();
        self.submits.calls_ended.notify_all();
        for id in ids {
            self.end_kept_batch(id, end);
        }
        for promise in foreign.iter().filter_map(Weak::upgrade) {
            promise.settle(Settled::Ended(end.clone()));
        }
        for promise in fetching.filter_map(|promise| promise.upgrade()) {
            promise.set_large_result(Err("this program has disconnected from the cluster".into()));
        }
    }

    /// Returns a promise that nobody settles. Dropping it releases the `Parallel`'s `batch`.
    pub(super) fn promise_for_batch(
        self: &Arc<Self>,
        cluster: ClusterId,
        batch: BatchId,
    ) -> Arc<Promise> {
        Promise::new(PromiseParams {
            awaited: Awaited { task: TaskId { batch, index: 0 }, follow: false },
            cluster,
            source: Arc::clone(self) as _,
            function: None,
            return_type: None,
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: true,
            is_outcome_expected: false,
        })
    }

    /// Records that a promise for `task` was dropped, which releases one reference to the task's
    /// batch.
    pub fn release_promise(&self, task: TaskId) {
        let mut table = self.submits.table();
        if let Some(batch) = table.batches.get_mut(&task.batch) {
            let dropped = batch.remove_promise(task);
            let events = table.events.len();
            table.events.extend(dropped);
            table.cancel_prefetch(task);
            table.release_if_unused(task.batch);
            if table.events.len() > events {
                self.notify_loop(table);
            }
        } else if table.session_end.is_none() {
            // A batch that is not in the table has only the promise from `promise_for_batch`.
            table.events.push(Event::ReleaseBatch { batch: task.batch });
            self.notify_loop(table);
        }
    }

    /// Cancels a task, unless it has ended.
    pub fn cancel_task(&self, task: TaskId) {
        let mut table = self.submits.table();
        table.flush_segment(task.batch);
        let range = TaskRange::new(task.index, task.index + 1);
        if let Some(batch) = table.batches.get_mut(&task.batch) {
            batch.settled_tasks.insert(range);
        }
        table.events.push(Event::CancelTasks { batch: task.batch, range });
        self.notify_loop(table);
    }

    /// Cancels the unfinished calls of a group, including those that tasks have made.
    pub fn cancel_group(&self, group: &str) {
        // No group has such a name, which might not fit into a message.
        if group.len() > GROUP_NAME_BYTES_MAX {
            return;
        }
        let mut table = self.submits.table();
        let theirs =
            table.batches.iter().filter(|(_, batch)| batch.group.as_deref() == Some(group));
        let theirs: Vec<BatchId> = theirs.map(|(id, _)| *id).collect();
        for id in theirs {
            // Cancelling the group misses calls that the cluster has not received yet, so also
            // cancel this batch's tasks explicitly.
            table.cancel_batch(id);
        }
        table.events.push(Event::CancelGroup { group: group.into() });
        self.notify_loop(table);
    }

    /// Returns the existing promise for the awaited outcome. If there is none, the caller must
    /// create one. `Err(true)` means that the new promise was already counted as a reference to its
    /// batch, and must be released later.
    pub fn find_promise(&self, awaited: Awaited) -> Result<Arc<Promise>, bool> {
        let mut table = self.submits.table();
        let Some(batch) = table.batches.get_mut(&awaited.task.batch) else { return Err(false) };
        match batch.pending_promise(awaited) {
            Some(promise) => Ok(promise),
            None if batch.is_released => Err(false),
            None => {
                batch.add_promise(awaited.task.index);
                Err(true)
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
