//! Limits the number of processes for tasks that keep their own process while they wait
//! ([`Isolation::Task`]).
//!
//! When such a task blocks, it frees its slot for the next task. If all of them wait for the same
//! thing, every queued task would get a process. So a worker with a *crowd* (many blocked tasks of
//! one function and nesting depth) gets more such tasks only after a growing pause. They cannot be
//! withheld for good, because the crowd may be waiting for one of them.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::WorkerId;
use allhands_common::options::Isolation;
use allhands_common::time::Instant;

use super::{CandidateBatch, WaitUntil, WorkerFilter};
use crate::dispatch::handlers::Placer;
use crate::state::Batch;

/// How many waiting tasks per slot a worker may have before they count as a crowd.
const BLOCKED_PER_SLOT_MAX: u32 = 2;

/// The pause for one task above the limit. It grows with the square of the excess, so that an hour
/// adds fewer than 50 processes.
const BASE_PAUSE: Duration = Duration::from_millis(100);

impl Placer<'_> {
    /// Rejects a worker that has too many blocked tasks of this function, until its pause is over.
    pub(super) fn crowd_filter(&self, candidate: CandidateBatch) -> impl WorkerFilter {
        let batch = self.state.batches.get(&candidate.batch);
        move |worker| match batch.and_then(|batch| self.paused_until(batch, worker)) {
            Some(until) if until > self.now => Err(WaitUntil(Some(until))),
            _ => Ok(()),
        }
    }

    /// If a worker has too many blocked tasks of the same function and depth as `batch`, returns
    /// when it may get the next such task.
    fn paused_until(&self, batch: &Batch, id: WorkerId) -> Option<Instant> {
        let worker = self.workers.get(&id)?;
        if !self.graph.has_blocked_tasks() || batch.spec.options.isolation != Some(Isolation::Task)
        {
            return None;
        }
        let is_alike = |other: &Batch| {
            (other.job, other.depth(), other.spec.label())
                == (batch.job, batch.depth(), batch.spec.label())
        };
        let attempts = worker.attempts.iter().filter_map(|attempt| self.attempts.get(attempt));
        let alike: Vec<_> = attempts
            .filter(|one| self.state.batches.get(&one.batch).is_some_and(is_alike))
            .collect();
        let waiting: u32 = alike.iter().map(|attempt| attempt.blocked.len()).sum();
        let excess = waiting.saturating_sub(BLOCKED_PER_SLOT_MAX * worker.capacity.cpus);
        let last = alike.iter().map(|attempt| attempt.assigned_at).max()?;
        (excess > 0).then(|| last + BASE_PAUSE * excess.saturating_mul(excess))
    }
}
