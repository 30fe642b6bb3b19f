//! Draining: a worker that was told to stop returns unstarted tasks and finishes running ones.
//!
//! If all remaining tasks are blocked, they may wait for ever for tasks that only this worker could
//! run. After a grace period the blocked tasks are returned too, and run again elsewhere. Tasks
//! that must not run twice stay.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::time::Instant;
use allhands_common::wire::worker::{ALL_TASKS, FromWorker};

use super::{Agent, AgentAction};

/// How long a draining worker waits while all its tasks are blocked: the run time of a few tasks.
const BLOCKED_GRACE: Duration = Duration::from_secs(10);

/// The progress of the worker's graceful shutdown.
#[derive(Debug, Default)]
pub(crate) struct DrainState {
    is_active: bool,
    leaving: Option<bool>,
    /// Since when all remaining tasks have been blocked.
    blocked_since: Option<Instant>,
}

impl DrainState {
    /// Whether the worker was told to stop, and so accepts no tasks.
    pub(crate) const fn is_active(&self) -> bool {
        self.is_active
    }

    const fn start(&mut self) {
        self.is_active = true;
    }

    /// The last [`Leaving`](crate::AgentEvent::Leaving) event. Each heartbeat repeats it.
    pub(crate) const fn leaving(&self) -> Option<bool> {
        self.leaving
    }

    pub(crate) const fn set_leaving(&mut self, leaving: bool) {
        self.leaving = Some(leaving);
    }

    /// When blocked tasks are returned, if nothing changes.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.blocked_since.map(|since| since + BLOCKED_GRACE)
    }

    /// Tracks how long all remaining tasks have been blocked. Returns `true` when their executors
    /// must be killed.
    fn poll_blocked(&mut self, now: Instant, are_all_blocked: bool) -> bool {
        if !are_all_blocked {
            self.blocked_since = None;
            return false;
        }
        let since = self.blocked_since.get_or_insert(now);
        let is_overdue = *since + BLOCKED_GRACE <= now;
        if is_overdue {
            // The `Died` events take a moment, so the executors must not be killed again at once.
            *since = now;
        }
        is_overdue
    }
}

impl Agent {
    /// Starts draining, and returns all unstarted tasks.
    pub(crate) fn drain(&mut self, out: &mut Vec<AgentAction>) {
        if self.draining.is_active() {
            return;
        }
        self.draining.start();
        if self.registration.is_accepted() {
            out.push(AgentAction::SendToLeader(FromWorker::Draining));
        }
        let all: Vec<AttemptId> = self.attempts.keys().copied().collect();
        for id in all {
            self.return_unstarted_tasks(id, ALL_TASKS, out);
        }
    }

    /// The number of tasks with an uncommitted outcome, and the number of unfinished tasks.
    pub fn remaining_task_counts(&self) -> (u64, u64) {
        let unacknowledged = self
            .all_unacknowledged()
            .map(|(_, unacknowledged)| u64::from(unacknowledged.range.len()))
            .sum();
        let open = self.attempts.values().map(|attempt| u64::from(attempt.unfinished.len())).sum();
        (unacknowledged, open)
    }

    /// Kills the executors of a draining worker whose remaining tasks have all been blocked for too
    /// long.
    pub(crate) fn kill_blocked_if_draining(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let busy = self.executors.values().any(|executor| executor.is_busy());
        let idle = self.draining.is_active()
            && !busy
            && self.waiting_pieces.is_empty()
            && self.deferred_outcomes.is_empty();
        let executors = if idle { self.restartable_blocked_executors() } else { Vec::new() };
        if self.draining.poll_blocked(now, !executors.is_empty()) {
            out.extend(executors.into_iter().map(|executor| AgentAction::Kill { executor }));
        }
    }

    /// Executors with blocked tasks that may all run again.
    fn restartable_blocked_executors(&self) -> Vec<ExecutorId> {
        let is_idempotent = |id: &AttemptId| {
            let batch = self.attempts.get(id).and_then(|a| self.batches.get(&a.batch));
            batch.is_some_and(|batch| batch.data.spec.policy.idempotent)
        };
        let blocked = self.executors.iter().filter(|(_, executor)| {
            let mut tasks = executor.suspended.tasks();
            !executor.suspended.is_empty() && tasks.all(|(attempt, _)| is_idempotent(attempt))
        });
        blocked.map(|(id, _)| *id).collect()
    }

    /// On a draining worker, returns the pieces that a dead executor left.
    pub(crate) fn return_pieces_if_draining(&mut self) {
        if self.draining.is_active() {
            let all: Vec<AttemptId> = self.attempts.keys().copied().collect();
            for id in all {
                self.return_waiting_pieces(id);
            }
        }
    }
}
