//! Time limits of a batch: deadlines, the queue timeout, and the delays of retries.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::failure::{Cause, Failed};
use allhands_common::id::BatchId;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::time::{ClusterTime, Instant};

use crate::dispatch::Timer;
use crate::dispatch::handlers::{AttemptHandler, TaskHandler};
use crate::dispatch::timers::Timers;
use crate::state::{ArgumentSegment, Batch};
use crate::{Action, Command};

impl Timers {
    /// Schedules a check of a batch's queue timeout for the current step, before any tasks are
    /// assigned.
    pub(in crate::dispatch) fn schedule_queue_timeout_check(&mut self, batch: &Batch, id: BatchId) {
        if batch.spec.policy.queue_timeout_ms.is_some() {
            self.set_immediate(Timer::BatchTimeLimit(id));
        }
    }
}

impl TaskHandler<'_> {
    /// Moves the tasks whose delay is over to pending. Returns when the next delay ends.
    fn release_due_tasks(&mut self, id: BatchId, time: ClusterTime) -> Option<ClusterTime> {
        let active = self.backlog.get_mut(&id)?;
        let due = active.delayed.extract_if(.., |_, until| *until <= time);
        let due: Vec<u32> = due.map(|(index, _)| index).collect();
        let next = active.delayed.values().min().copied();
        for index in due {
            let one = TaskRange::new(index, index + 1);
            if let Some(active) = self.backlog.get_mut(&id) {
                active.pending.insert(one);
            }
            self.register_dependencies(id, one);
        }
        next
    }

    /// Proposes to fail the pending tasks in `among`.
    pub(in crate::dispatch) fn fail_pending(
        &mut self,
        id: BatchId,
        among: &RangeSet,
        cause: &Cause,
        out: &mut Vec<Action>,
    ) {
        let Some(batch) = self.state.batches.get(&id).filter(|_| !among.is_empty()) else { return };
        let Some(active) = self.backlog.activate(self.state, id) else { return };
        let waiting: Vec<TaskRange> =
            among.iter().flat_map(|part| active.pending.intersection(part)).collect();
        for range in waiting {
            active.pending.remove(range);
            active.awaiting_commit.insert(range);
            let tries = batch.next_try_number(range.start) - 1;
            let failed = Failed { cause: cause.clone(), worker: None, attempt: None, tries };
            out.push(Action::Propose(Command::Fail { batch: id, range, failed }));
        }
        self.requeue(id);
    }
}

impl AttemptHandler<'_> {
    /// Enforces a batch's time limits, and releases delayed tasks that are due.
    pub(in crate::dispatch) fn enforce_time_limits(&mut self, id: BatchId, out: &mut Vec<Action>) {
        let Some(batch) = self.state.batches.get(&id).filter(|batch| !batch.is_over()) else {
            return;
        };
        let time = self.timers.cluster_time(self.now);
        let policy = &batch.spec.policy;
        let deadline = policy.deadline_ms.map(|limit| deadline_after(batch.opened_at, limit));
        if let Some(limit_ms) = policy.deadline_ms
            && deadline.is_some_and(|deadline| deadline <= time)
        {
            let cause = Cause::DeadlinePassed { limit_ms };
            let remaining_failure = Failed { cause, worker: None, attempt: None, tries: 0 };
            out.push(Action::Propose(Command::Stop { batch: id, remaining_failure }));
            return;
        }
        let late = policy
            .queue_timeout_ms
            .and_then(|limit_ms| self.enforce_queue_timeout(id, batch, limit_ms, out));
        let ends = cancel_overdue(id, batch, time, out);
        let deadline = deadline.into_iter().chain(ends).min();
        let retry = self.task_handler().release_due_tasks(id, time);
        let moments =
            deadline.into_iter().chain(retry).map(|at| self.timers.instant_of(at)).chain(late);
        if let Some(next) = moments.min() {
            // Cluster time counts whole milliseconds. Never fire again in the same instant.
            self.timers
                .set(next.max(self.now + Duration::from_millis(1)), Timer::BatchTimeLimit(id));
        }
        self.task_handler().requeue(id);
    }

    /// Enforces the queue timeout: fails late pending tasks, and retracts late tasks queued on
    /// workers. Returns when to check again.
    fn enforce_queue_timeout(
        &mut self,
        id: BatchId,
        batch: &Batch,
        limit_ms: u64,
        out: &mut Vec<Action>,
    ) -> Option<Instant> {
        if self.workers.is_resuming() {
            // This leader does not know yet what is running.
            return Some(self.now + self.config.resume_wait);
        }
        let time = self.timers.cluster_time(self.now);
        let mut late = RangeSet::new();
        let mut next = None;
        for argument in &batch.arguments {
            let limit = earliest_start(batch, argument).plus_ms(limit_ms);
            if limit > time {
                next = Some(self.timers.instant_of(limit));
                break;
            }
            late.insert(argument.tasks);
        }
        // The timeout of a task that waited for others counts from when it became ready.
        let ready = self.backlog.get(&id).into_iter().flat_map(|active| &active.ready_at);
        for (index, since) in ready {
            let limit = since.plus_ms(limit_ms.saturating_add(1));
            if limit > time && late.contains(*index) {
                late.remove(TaskRange::new(*index, *index + 1));
                next = next.into_iter().chain([self.timers.instant_of(limit)]).min();
            }
        }
        // The queue timeout does not apply to retries, because their first try got a slot in time.
        let try_counts = batch.progress().into_iter().flat_map(|progress| &progress.try_counts);
        for (index, _) in try_counts.filter(|(_, counts)| counts.was_tried()) {
            late.remove(TaskRange::new(*index, *index + 1));
        }
        self.task_handler().fail_pending(id, &late, &Cause::QueueTimedOut { limit_ms }, out);
        self.attempts
            .retract_overdue(self.workers, self.backlog, self.now, id, &late)
            .into_iter()
            .chain(next)
            .min()
    }
}

/// The time at which `ms` milliseconds have certainly passed since `from`, which was rounded down.
pub(in crate::dispatch) const fn deadline_after(from: ClusterTime, ms: u64) -> ClusterTime {
    from.plus_ms(ms.saturating_add(1))
}

/// The earliest start of a segment's tasks, given their submission time and delay.
pub(in crate::dispatch) fn earliest_start(
    batch: &Batch,
    argument: &ArgumentSegment,
) -> ClusterTime {
    let delay_ms = batch.spec.policy.delay_ms.unwrap_or(0);
    deadline_after(batch.opened_at, u64::from(argument.appended_after_ms).saturating_add(delay_ms))
}

/// The deadlines of the tasks in `range`, per argument segment: its first task, and the
/// milliseconds left.
pub(in crate::dispatch) fn time_until_deadlines(
    batch: &Batch,
    range: TaskRange,
    time: ClusterTime,
) -> Vec<(u32, u64)> {
    let policy = &batch.spec.policy;
    let whole = policy.deadline_ms.map(|limit| deadline_after(batch.opened_at, limit));
    if whole.is_none() && policy.task_deadline_ms.is_none() {
        return Vec::new();
    }
    let ends = batch.arguments_of(range).filter_map(|argument| {
        let own = policy.task_deadline_ms.map(|limit| task_deadline(batch, argument, limit));
        let end = own.into_iter().chain(whole).min()?;
        Some((argument.tasks.start, end.0.saturating_sub(time.0)))
    });
    ends.collect()
}

/// The deadline of a segment's tasks, each of which may take `limit_ms`.
fn task_deadline(batch: &Batch, argument: &ArgumentSegment, limit_ms: u64) -> ClusterTime {
    deadline_after(batch.opened_at, u64::from(argument.appended_after_ms).saturating_add(limit_ms))
}

/// Cancels the tasks that have passed their own deadline, in whatever state. Returns the next
/// deadline.
fn cancel_overdue(
    id: BatchId,
    batch: &Batch,
    time: ClusterTime,
    out: &mut Vec<Action>,
) -> Option<ClusterTime> {
    let limit_ms = batch.spec.policy.task_deadline_ms?;
    for argument in &batch.arguments {
        let limit = task_deadline(batch, argument, limit_ms);
        if limit > time {
            return Some(limit);
        }
        for range in batch.unfinished(argument.tasks).iter() {
            let cause = Cause::DeadlinePassed { limit_ms };
            let failed = Failed { cause, worker: None, attempt: None, tries: 0 };
            out.push(Action::Propose(Command::CancelTasks { batch: id, range, failed }));
        }
    }
    None
}
