//! Cancelling single tasks that belong to attempts.
//!
//! A cancelled task has ended in the state. It stays in its attempt until the worker has dropped it, so that no cap is
//! exceeded meanwhile. All unstarted tasks of the attempt are retracted, cancelled or not. The attempt is stopped once only
//! cancelled tasks remain. Orders may be lost, so they are repeated on each inventory.

use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{ALL_TASKS, Order};

use crate::dispatch::attempt::UNSENT;
use crate::dispatch::{Dispatcher, cancelled};
use crate::{Action, Command, State};

impl Dispatcher {
    /// Handles cancelled tasks that may belong to attempts.
    pub(in crate::dispatch) fn call_off(
        &mut self,
        now: Instant,
        state: &State,
        id: BatchId,
        range: TaskRange,
    ) {
        if crate::planted("cancelled_not_called_off") {
            return;
        }
        let attempts = self.active.get(&id).map(|active| active.attempts.clone());
        for attempt in attempts.unwrap_or_default() {
            let Some(known) = self.attempts.get_mut(&attempt) else { continue };
            let parts: Vec<TaskRange> = known.open.intersection(range).collect();
            if parts.is_empty() {
                continue;
            }
            if known.sent != UNSENT {
                known.called_off = true;
                known.retract_sent = None;
                self.stop_called_off(now, state, attempt);
                continue;
            }
            // The attempt's start is still being committed. The rest of its range will not be sent as it is.
            known.called_off = true;
            if parts.iter().map(|part| part.len()).sum::<u32>() == known.open.len() {
                for part in parts {
                    self.withdraw(state, attempt, part, false);
                    self.put_back(state, id, part);
                }
            }
        }
    }

    /// Repeats [`Self::stop_called_off`] for a worker's attempts with cancelled tasks.
    pub(in crate::dispatch) fn stop_all_called_off(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
    ) {
        let Some(worker) = self.workers.get(&id) else { return };
        let called_off = |id: &&AttemptId| self.attempts.get(id).is_some_and(|a| a.called_off);
        let attempts: Vec<AttemptId> = worker.attempts.iter().filter(called_off).copied().collect();
        attempts.into_iter().for_each(|attempt| self.stop_called_off(now, state, attempt));
    }

    /// Stops an attempt if all its open tasks were cancelled. If only some were, retracts its unstarted tasks.
    pub(in crate::dispatch) fn stop_called_off(
        &mut self,
        now: Instant,
        state: &State,
        id: AttemptId,
    ) {
        let Some(attempt) =
            self.attempts.get_mut(&id).filter(|known| known.called_off && known.sent != UNSENT)
        else {
            return;
        };
        let Some(batch) = state.batches.get(&attempt.batch) else { return };
        let wanted: u32 = attempt.open.iter().map(|range| batch.unfinished(range).len()).sum();
        let order = if wanted == attempt.open.len() {
            attempt.called_off = false;
            return;
        } else if wanted == 0 {
            Order::Cancel { attempt: id }
        } else if attempt.may_retract(now) {
            attempt.retract_sent = Some(now);
            Order::Retract { attempt: id, tasks: ALL_TASKS }
        } else {
            return;
        };
        let worker = attempt.worker;
        self.workers.order(worker, order);
    }
}

/// Handles a request by a task of `owner` to cancel other tasks.
pub(super) fn cancel_tasks(
    state: &State,
    owner: &str,
    batch: BatchId,
    range: TaskRange,
    out: &mut Vec<Action>,
) {
    let job = state.batches.get(&batch).and_then(|batch| state.job_of(batch));
    if job.is_some_and(|job| job.owner == owner) {
        let failed = cancelled("a task that has a handle on it wants no more of it".into());
        out.push(Action::Propose(Command::CancelTasks { batch, range, failed }));
    }
}
