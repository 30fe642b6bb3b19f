//! Cancelling single tasks that belong to attempts.
//!
//! The replicated state counts a cancelled task as ended. But the task stays in its attempt until
//! the worker has dropped it, so that no concurrency limit is exceeded meanwhile. All unstarted
//! tasks of the attempt are retracted, cancelled or not. The attempt is stopped once only cancelled
//! tasks remain. Orders may be lost, so they are repeated whenever the worker sends its inventory.

use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::time::Instant;
use allhands_common::wire::worker::{ALL_TASKS, Order};

use super::{Attempts, NOT_YET_SENT};
use crate::dispatch::backlog::Backlog;
use crate::dispatch::cancellation_error;
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::workers::Workers;
use crate::{Action, Command, State};

impl Attempts {
    /// Asks workers to return the unstarted tasks among `overdue`. Returns when to ask again.
    pub(in crate::dispatch) fn retract_overdue(
        &mut self,
        workers: &mut Workers,
        backlog: &Backlog,
        now: Instant,
        id: BatchId,
        overdue: &RangeSet,
    ) -> Option<Instant> {
        let attempts: Vec<AttemptId> = backlog.get(&id)?.attempts.iter().copied().collect();
        let mut retry_at = None;
        for attempt in attempts {
            let Some(attempt_state) = self.by_id.get_mut(&attempt) else { continue };
            if attempt_state.open.iter().all(|open| overdue.intersection(open).next().is_none()) {
                continue;
            }
            let should_retract =
                attempt_state.sent_in_message != NOT_YET_SENT && attempt_state.may_retract(now);
            if should_retract {
                attempt_state.retract_sent_at = Some(now);
            }
            let worker = attempt_state.worker;
            retry_at = retry_at.max(Some(attempt_state.next_retract_at(now)));
            if should_retract && !crate::planted("late_not_asked_back") {
                workers.queue_order(worker, Order::Retract { attempt, tasks: ALL_TASKS });
            }
        }
        retry_at
    }
}

impl AttemptHandler<'_> {
    /// Handles cancelled tasks that may belong to attempts.
    pub(in crate::dispatch) fn on_tasks_cancelled(&mut self, id: BatchId, range: TaskRange) {
        if crate::planted("cancellation_not_sent") {
            return;
        }
        let attempts = self.backlog.get(&id).map(|active| active.attempts.clone());
        for attempt in attempts.unwrap_or_default() {
            let Some(attempt_state) = self.attempts.by_id.get_mut(&attempt) else { continue };
            let parts: Vec<TaskRange> = attempt_state
                .tasks_on_worker()
                .map(|it| it.intersection(range))
                .filter(|it| !it.is_empty())
                .collect();
            if parts.is_empty() {
                continue;
            }
            if attempt_state.sent_in_message != NOT_YET_SENT {
                attempt_state.has_cancelled_tasks = true;
                attempt_state.retract_sent_at = None;
                self.stop_cancelled(attempt);
                continue;
            }
            // The attempt's start is still being committed. After the commit, this flag makes the
            // leader requeue the remaining tasks instead of sending them.
            attempt_state.has_cancelled_tasks = true;
            if parts.iter().map(|part| part.len()).sum::<u32>() == attempt_state.open.len() {
                for part in parts {
                    self.remove_from_attempt(attempt, part, false);
                    self.task_handler().return_to_pending(id, part);
                }
            }
        }
    }

    /// Repeats [`Self::stop_cancelled`] for a worker's attempts with cancelled tasks.
    pub(in crate::dispatch) fn stop_all_cancelled(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id) else { return };
        let has_cancelled_tasks =
            |id: &&AttemptId| self.attempts.get(id).is_some_and(|a| a.has_cancelled_tasks);
        let attempts: Vec<AttemptId> =
            worker.attempts.iter().filter(has_cancelled_tasks).copied().collect();
        for attempt in attempts {
            self.stop_cancelled(attempt);
        }
    }

    /// Stops an attempt if all its open tasks were cancelled. If only some were, retracts its
    /// unstarted tasks.
    pub(super) fn stop_cancelled(&mut self, id: AttemptId) {
        let Some(attempt) = self.attempts.by_id.get_mut(&id).filter(|attempt_state| {
            attempt_state.has_cancelled_tasks && attempt_state.sent_in_message != NOT_YET_SENT
        }) else {
            return;
        };
        let Some(batch) = self.state.batches.get(&attempt.batch) else { return };
        let wanted: u32 =
            attempt.tasks_on_worker().map(|range| batch.unfinished(range).len()).sum();
        let order = if wanted == attempt.open.len() + attempt.superseded.len() {
            attempt.has_cancelled_tasks = false;
            return;
        } else if wanted == 0 {
            Order::Cancel { attempt: id }
        } else if attempt.may_retract(self.now) {
            attempt.retract_sent_at = Some(self.now);
            Order::Retract { attempt: id, tasks: ALL_TASKS }
        } else {
            return;
        };
        let worker = attempt.worker;
        self.workers.queue_order(worker, order);
    }

    /// Cancels all attempts of a batch.
    pub(in crate::dispatch) fn cancel_batch_attempts(&mut self, id: BatchId) {
        let attempts = self.backlog.get(&id).map(|active| active.attempts.clone());
        for attempt in attempts.unwrap_or_default() {
            let Some(attempt_state) = self.attempts.get(&attempt) else { continue };
            let worker = attempt_state.worker;
            let open = attempt_state.open.clone();
            if attempt_state.sent_in_message == NOT_YET_SENT {
                for range in open.iter() {
                    self.remove_from_attempt(attempt, range, false);
                }
            } else if attempt_state.tasks_on_worker().next().is_some() {
                self.workers.queue_order(worker, Order::Cancel { attempt });
            }
        }
    }
}

/// Handles a request by a task of `owner` to cancel other tasks.
pub(in crate::dispatch) fn cancel_tasks(
    state: &State,
    owner: &str,
    batch: BatchId,
    range: TaskRange,
    out: &mut Vec<Action>,
) {
    let job = state.batches.get(&batch).and_then(|batch| state.job_of(batch));
    if job.is_some_and(|job| job.owner == owner) {
        let failed = cancellation_error(
            "another task cancelled this one, and no longer needs the result".into(),
        );
        out.push(Action::Propose(Command::CancelTasks { batch, range, failed }));
    }
}
