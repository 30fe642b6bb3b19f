//! Draining: a worker that was told to stop returns unstarted tasks and finishes running ones.
//!
//! If all remaining tasks are blocked, they may wait for ever for tasks that only this worker could run. After a while they are
//! returned too, and run again elsewhere. Tasks that must not run twice stay.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::time::Instant;
use allhands_common::wire::worker::{ALL_TASKS, FromWorker};

use super::{Agent, AgentAction};

/// How long a draining worker waits while all its tasks are blocked: the run time of a few tasks.
const BLOCKED_GRACE: Duration = Duration::from_secs(10);

impl Agent {
    /// Starts draining, and returns all unstarted tasks.
    pub(crate) fn drain(&mut self, out: &mut Vec<AgentAction>) {
        if self.draining {
            return;
        }
        self.draining = true;
        if self.registered {
            out.push(AgentAction::Send(FromWorker::Draining));
        }
        let all: Vec<AttemptId> = self.attempts.keys().copied().collect();
        for id in all {
            self.give_back(id, ALL_TASKS, out);
        }
    }

    /// The number of tasks with an uncommitted outcome, and the number of unfinished tasks.
    pub fn left(&self) -> (u64, u64) {
        let owed = self.all_owed().map(|(_, owed)| u64::from(owed.range.len())).sum();
        let open = self.attempts.values().map(|attempt| u64::from(attempt.open.len())).sum();
        (owed, open)
    }

    /// When blocked tasks are returned, if nothing changes.
    pub(crate) fn drain_deadline(&self) -> Option<Instant> {
        self.blocked_since.map(|since| since + BLOCKED_GRACE)
    }

    /// Kills the executors of a draining worker whose remaining tasks have all been blocked for too long.
    pub(crate) fn drain_blocked(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let busy = self.executors.values().any(|executor| executor.is_busy());
        let idle = self.draining && !busy && self.waiting.is_empty() && self.deferred.is_empty();
        let executors = if idle { self.all_blocked() } else { Vec::new() };
        if executors.is_empty() {
            self.blocked_since = None;
            return;
        }
        let since = *self.blocked_since.get_or_insert(now);
        if since + BLOCKED_GRACE <= now {
            // Their `Died` events are on the way: do not kill again at once.
            self.blocked_since = Some(now);
            out.extend(executors.into_iter().map(|executor| AgentAction::Kill { executor }));
        }
    }

    /// Executors with blocked tasks that may all run again.
    fn all_blocked(&self) -> Vec<ExecutorId> {
        let again = |id: &AttemptId| {
            let batch = self.attempts.get(id).and_then(|a| self.batches.get(&a.batch));
            batch.is_some_and(|batch| batch.shared.spec.policy.idempotent)
        };
        let blocked = self.executors.iter().filter(|(_, executor)| {
            let mut tasks = executor.suspended.tasks();
            !executor.suspended.is_empty() && tasks.all(|(attempt, _)| again(attempt))
        });
        blocked.map(|(id, _)| *id).collect()
    }

    /// On a draining worker, returns the pieces that a dead executor left.
    pub(crate) fn drain_rest(&mut self) {
        if self.draining {
            let all: Vec<AttemptId> = self.attempts.keys().copied().collect();
            all.into_iter().for_each(|id| self.give_back_waiting(id));
        }
    }
}
