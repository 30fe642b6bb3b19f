//! Handles what workers report about ranges: outcomes, executor crashes, and tasks that they return
//! unstarted.
//!
//! A report may be a duplicate, or come from an attempt that the leader has abandoned. It is fully
//! handled only for tasks that still belong to the attempt. For any other task, only a successful
//! outcome is accepted, and only if the task is unfinished.

mod range_end;

use alloc::vec::Vec;

use allhands_common::bulk::Bulk;
use allhands_common::execution::{Awaited, Dependency};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::Segment;
use allhands_common::wire::worker::{Order, RangeEnd, RangeReport};
use bytes::Bytes;

use super::Attempt;
use super::outcomes::ranges_with_values;
use crate::dispatch::Timer;
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::place::retries::PROVEN_WORKER_TIMEOUT;
use crate::{Action, Command, RerunReason};

/// The attempt that a report or log entry is about.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct ReportOrigin {
    pub(in crate::dispatch) batch: BatchId,
    pub(in crate::dispatch) attempt: AttemptId,
    pub(in crate::dispatch) worker: WorkerId,
}

/// Outcomes that a worker has reported for `range`, although some of these tasks no longer belong
/// to its attempt.
#[derive(Clone, Copy)]
struct LateReport<'a> {
    range: TaskRange,
    outcome_bytes: &'a Bulk,
    run_info: RunInfo<'a>,
}

impl AttemptHandler<'_> {
    /// Handles one item of a worker's report.
    pub(in crate::dispatch) fn handle_report(
        &mut self,
        worker: WorkerId,
        ended: RangeReport,
        out: &mut Vec<Action>,
    ) {
        let RangeReport { attempt, batch, range, end } = ended;
        let origin = ReportOrigin { batch, attempt, worker };
        if self.attempts.get(&attempt).is_some_and(|it| it.worker == worker) {
            self.forget_original_runs(attempt, range);
        }
        match end {
            RangeEnd::Blocked { awaited, run_us } => {
                return self.on_blocked(origin, range.start, awaited, run_us);
            }
            RangeEnd::Resumed => return self.on_resumed(origin, range.start),
            RangeEnd::Delivering => return self.on_delivering(origin, range),
            RangeEnd::Ran { .. }
            | RangeEnd::Returned
            | RangeEnd::Cancelled
            | RangeEnd::Killed { .. }
            | RangeEnd::Bystander
            | RangeEnd::Interrupted
            | RangeEnd::Refused { .. } => {}
        }
        let is_mine = |attempt_state: &&Attempt| {
            attempt_state.worker == worker && attempt_state.batch == batch
        };
        let known_attempt = self.attempts.get(&attempt).filter(is_mine);
        let is_known_attempt = known_attempt.is_some();
        let mut newly_ended = RangeSet::new();
        let mut duplicates = RangeSet::new();
        if let Some(known_attempt) = known_attempt {
            let here = known_attempt
                .open
                .intersection(range)
                .chain(known_attempt.unreported.intersection(range));
            for part in here {
                newly_ended.insert(part);
            }
            let known_here = newly_ended.iter().chain(known_attempt.committing.intersection(range));
            for part in known_here {
                duplicates.insert(part);
            }
        }
        if let RangeEnd::Ran { segment, dependencies, run_us } = &end {
            let run_info =
                RunInfo { is_known_attempt, ..RunInfo::new(dependencies, *run_us, range) };
            let late: Vec<TaskRange> = duplicates.gaps(range).collect();
            let report = LateReport { range, outcome_bytes: segment, run_info };
            for part in late {
                self.handle_late_outcomes(origin, report, part, out);
            }
            // Tell the worker again to forget the removed batch, because it remembers only a
            // limited number of such orders.
            if !self.state.batches.contains_key(&batch) {
                self.workers.queue_order(worker, Order::Forget { batch });
            }
        }
        for part in newly_ended.iter() {
            self.handle_range_end(origin, part, restrict_report(&end, range, part), out);
        }
        self.stop_cancelled(attempt);
    }

    /// Removes `range` from an attempt's open and unreported tasks. If `has_outcomes` is set, they
    /// move to `committing`.
    pub(in crate::dispatch) fn remove_from_attempt(
        &mut self,
        id: AttemptId,
        range: TaskRange,
        has_outcomes: bool,
    ) {
        let Some(attempt) = self.attempts.by_id.get_mut(&id) else { return };
        let batch = attempt.batch;
        attempt.open.remove(range);
        attempt.blocked.remove(range);
        attempt.unreported.remove(range);
        attempt.retract_sent_at = None;
        self.task_messages.forget_progress(self.state.listed_job(attempt.job), batch, range);
        if has_outcomes {
            attempt.committing.insert(range);
        } else {
            self.records.note_abandoned(id, range);
        }
        self.graph.unblock(batch, range);
        self.update_hold(id);
        self.remove_if_finished(id);
        self.backlog.deactivate_if_finished(self.state, batch);
    }

    /// Handles a task that has blocked, which frees its slot.
    fn on_blocked(
        &mut self,
        origin: ReportOrigin,
        index: u32,
        on: Vec<Awaited>,
        run_us: Option<u64>,
    ) {
        let ReportOrigin { batch, attempt, worker } = origin;
        let known_attempt = self
            .attempts
            .by_id
            .get_mut(&attempt)
            .filter(|attempt_state| attempt_state.worker == worker);
        let Some(attempt_state) =
            known_attempt.filter(|attempt_state| attempt_state.open.contains(index))
        else {
            return;
        };
        attempt_state.blocked.insert(TaskRange::new(index, index + 1));
        if let Some(active) = self.backlog.get_mut(&batch) {
            active.has_blocked = true;
        }
        self.records.note_blocked(attempt, index, &on, 0, run_us);
        self.update_hold(attempt);
        self.task_handler().record_blocked_task(worker, TaskId { batch, index }, on);
    }

    /// Handles a blocked task that has resumed, even if the worker's slots are all taken.
    fn on_resumed(&mut self, origin: ReportOrigin, index: u32) {
        let ReportOrigin { batch, attempt, worker } = origin;
        let task_range = TaskRange::new(index, index + 1);
        let known_attempt = self
            .attempts
            .by_id
            .get_mut(&attempt)
            .filter(|attempt_state| attempt_state.worker == worker);
        let Some(attempt_state) = known_attempt else { return };
        attempt_state.blocked.remove(task_range);
        self.records.note_resumed(attempt, index);
        self.graph.unblock(batch, task_range);
        self.update_hold(attempt);
    }

    /// Handles tasks that have run, and whose outcomes are on their way to the client. That frees
    /// their slot.
    fn on_delivering(&mut self, origin: ReportOrigin, range: TaskRange) {
        let ReportOrigin { batch, attempt, worker } = origin;
        let known_attempt = self
            .attempts
            .by_id
            .get_mut(&attempt)
            .filter(|attempt_state| attempt_state.worker == worker);
        let Some(attempt_state) = known_attempt else { return };
        for part in attempt_state.open.intersection(range).collect::<Vec<_>>() {
            attempt_state.open.remove(part);
            attempt_state.blocked.remove(part);
            attempt_state.unreported.insert(part);
            self.graph.unblock(batch, part);
        }
        attempt_state.retract_sent_at = None;
        self.update_hold(attempt);
    }

    /// Removes an attempt if it has no tasks left.
    pub(super) fn remove_if_finished(&mut self, id: AttemptId) {
        if !self.attempts.get(&id).is_some_and(Attempt::is_finished) {
            return;
        }
        let Some(attempt) = self.attempts.by_id.remove(&id) else { return };
        self.records.close_attempt(id);
        self.workers.remove_attempt(attempt.worker, id);
        if let Some(active) = self.backlog.get_mut(&attempt.batch) {
            active.attempts.remove(&id);
        }
    }

    /// Handles the outcomes of the tasks in `part`, which do not belong to the reporting attempt,
    /// or no longer do.
    fn handle_late_outcomes(
        &mut self,
        origin: ReportOrigin,
        report: LateReport<'_>,
        part: TaskRange,
        out: &mut Vec<Action>,
    ) {
        let LateReport { range, outcome_bytes, run_info } = report;
        let ReportOrigin { batch, attempt, worker } = origin;
        let live_batch = self
            .state
            .batches
            .get(&batch)
            .filter(|batch_state| batch_state.stop_reason().is_none());
        let wanted = live_batch.map(|batch_state| batch_state.unfinished(part)).unwrap_or_default();
        let mut kept = RangeSet::new();
        if let Ok(segment) = Segment::parse(outcome_bytes.bytes.clone())
            && segment.task_count() == range.len()
        {
            for values in ranges_with_values(&segment, range)
                .flat_map(|run| wanted.intersection(run).collect::<Vec<_>>())
            {
                let rows = TaskRange::new(values.start - range.start, values.end - range.start);
                if let Ok(slice) = segment.slice(rows) {
                    kept.insert(values);
                    propose_finish(origin, values, slice, run_info, out);
                }
            }
        }
        for range in kept.gaps(part) {
            self.workers.queue_order(worker, Order::Committed { attempt, range });
        }
    }

    /// Makes unstarted tasks pending again. For a non-idempotent batch, the log must first record
    /// their return.
    pub(in crate::dispatch) fn requeue_unstarted(
        &mut self,
        origin: ReportOrigin,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        let batch_state = self.state.batches.get(&origin.batch);
        if batch_state.is_some_and(|batch| !batch.spec.policy.idempotent) {
            for index in range.start..range.end {
                self.propose_retry(origin, index, RerunReason::ReturnedUnstarted, 0, out);
            }
        } else {
            self.task_handler().return_to_pending(origin.batch, range);
        }
    }

    /// Proposes a log entry that counts one try of a task. Once the entry is applied, the task runs
    /// again, at the earliest `wait_ms` from now.
    pub(in crate::dispatch) fn propose_retry(
        &mut self,
        origin: ReportOrigin,
        index: u32,
        reason: RerunReason,
        wait_ms: u64,
        out: &mut Vec<Action>,
    ) {
        let ReportOrigin { batch, attempt, worker } = origin;
        let task_range = TaskRange::new(index, index + 1);
        let Some(active) = self.backlog.get_mut(&batch) else { return };
        active.assigned.remove(task_range);
        let unfinished = self.state.batches.get(&batch).filter(|it| !it.has_ended(index));
        let Some(batch_state) = unfinished else { return };
        active.awaiting_commit.insert(task_range);
        match reason {
            RerunReason::Failure | RerunReason::KilledExecutor => {
                let streak = self.health.track(batch_state).and_then(|it| it.streak_number(worker));
                active.tried_tasks.mark_tried(index).record_try(
                    worker,
                    streak,
                    self.now + PROVEN_WORKER_TIMEOUT,
                );
            }
            RerunReason::NextRound => active.tried_tasks.remove(task_range),
            RerunReason::WorkerLost
            | RerunReason::SuspectedOfCrash
            | RerunReason::ReturnedUnstarted => {}
        }
        let not_before = self.timers.cluster_time(self.now).plus_ms(wait_ms);
        let command = Command::CountTry { batch, index, attempt, reason, not_before };
        out.push(Action::Propose(command));
    }

    /// Proposes a log entry that ends the tasks of `range` with the error `cause`.
    pub(in crate::dispatch) fn propose_failure(
        &mut self,
        origin: ReportOrigin,
        range: TaskRange,
        cause: Cause,
        out: &mut Vec<Action>,
    ) {
        let ReportOrigin { batch, attempt, worker } = origin;
        let Some(batch_state) = self.state.batches.get(&batch) else { return };
        if let Some(active) = self.backlog.get_mut(&batch) {
            active.assigned.remove(range);
            for part in batch_state.unfinished(range).iter() {
                active.awaiting_commit.insert(part);
            }
        }
        let tries = batch_state.next_try_number(range.start);
        let failed = Failed { cause, worker: Some(worker), attempt: Some(attempt), tries };
        out.push(Action::Propose(Command::Fail { batch, range, failed }));
    }

    /// Makes a task pending, or delays it for its backoff, once the log entry for its retry is
    /// applied.
    pub(in crate::dispatch) fn on_retry_applied(&mut self, batch: BatchId, index: u32) {
        let Some(batch_state) = self.state.batches.get(&batch) else { return };
        let not_before = batch_state.try_counts(index).not_before;
        let task_range = TaskRange::new(index, index + 1);
        let time = self.timers.cluster_time(self.now);
        let at = self.timers.instant_of(not_before);
        let Some(active) = self.backlog.activate(self.state, batch) else { return };
        if !active.awaiting_commit.contains(index) || batch_state.has_ended(index) {
            return;
        }
        active.awaiting_commit.remove(task_range);
        if not_before <= time {
            active.pending.insert(task_range);
            self.task_handler().register_dependencies(batch, task_range);
            self.timers.schedule_queue_timeout_check(batch_state, batch);
        } else {
            active.delayed.insert(index, not_before);
            self.timers.set(at, Timer::BatchTimeLimit(batch));
        }
        let ready = self.records.now.max(self.timers.cluster_time_us(at));
        self.records.note_ready(batch, task_range, ready);
        self.task_handler().requeue(batch);
    }
}

/// The metadata of reported outcomes.
#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct RunInfo<'a> {
    dependencies: &'a [Dependency],
    /// Mean run time of a task, in microseconds.
    mean_task_us: u32,
    /// Whether the leader tracks this attempt as assigned to the reporting worker.
    is_known_attempt: bool,
}

impl<'a> RunInfo<'a> {
    /// Metadata for tasks that ran for `run_us` together.
    fn new(dependencies: &'a [Dependency], run_us: u64, range: TaskRange) -> Self {
        let task_us = run_us / u64::from(range.len().max(1));
        let mean_task_us = u32::try_from(task_us).unwrap_or(u32::MAX);
        Self { dependencies, mean_task_us, is_known_attempt: true }
    }
}

pub(in crate::dispatch) fn propose_finish(
    origin: ReportOrigin,
    range: TaskRange,
    segment: Bytes,
    RunInfo { dependencies, mean_task_us, is_known_attempt }: RunInfo<'_>,
    out: &mut Vec<Action>,
) {
    let ReportOrigin { batch, attempt, worker } = origin;
    let segment = segment.into();
    let dependencies =
        dependencies.iter().filter(|m| range.contains(m.dependent_index)).copied().collect();
    // The shell fills in the wall-clock time.
    let at_ms = 0;
    out.push(Action::Propose(Command::Finish {
        batch,
        attempt,
        worker,
        range,
        segment,
        dependencies,
        task_us: mean_task_us,
        at_ms,
        is_known_attempt,
    }));
}

/// Restricts a report about `range` to `part`.
fn restrict_report(how: &RangeEnd, range: TaskRange, part: TaskRange) -> RangeEnd {
    match how {
        RangeEnd::Ran { segment, run_us, dependencies } if part != range => {
            let rows = TaskRange::new(part.start - range.start, part.end - range.start);
            let slice = Segment::parse(segment.bytes.clone()).and_then(|all| all.slice(rows));
            let run_us = run_us * u64::from(part.len()) / u64::from(range.len().max(1));
            let dependencies = dependencies.clone();
            RangeEnd::Ran { segment: slice.unwrap_or_default().into(), run_us, dependencies }
        }
        whole => whole.clone(),
    }
}
