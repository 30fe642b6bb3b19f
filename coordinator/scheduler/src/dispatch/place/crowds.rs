//! Limits the processes of tasks that keep theirs while they wait ([`Isolation::Task`]).
//!
//! Each such task frees its slot for the next. If all of them wait for the same thing, every queued task would get a process.
//! So a worker with a *crowd* of waiting tasks, of one function and depth, gets more of those only after a growing pause. It
//! cannot refuse them for good: the crowd may wait for one of them.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::WorkerId;
use allhands_common::options::Isolation;
use allhands_common::time::Instant;

use super::Candidate;
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::Worker;
use crate::state::Batch;

/// Waiting tasks for each slot that are no crowd yet.
const WAITING_PER_SLOT: u32 = 2;

/// The pause for a crowd of one more. It grows with the square, so that an hour adds fewer than 50 processes.
const PAUSE: Duration = Duration::from_millis(100);

impl Placer<'_> {
    /// `chosen`, or another worker with room if that has a crowd.
    ///
    /// # Errors
    /// All have one. The error is the end of the first pause.
    pub(super) fn uncrowded(
        &self,
        candidate: Candidate,
        chosen: WorkerId,
    ) -> Result<WorkerId, Instant> {
        let Some(batch) = self.state.batches.get(&candidate.batch) else { return Ok(chosen) };
        let paused = |id| self.paused_until(batch, id).filter(|until| *until > self.now);
        let Some(mut first) = paused(chosen) else { return Ok(chosen) };
        let Some(class) = self.workers.class(candidate.class) else { return Err(first) };
        let has_room =
            |id: &WorkerId| self.workers.has_room(*id, &class.need, candidate.job, candidate.short);
        for other in class.below(Worker::full_load(candidate.short)).filter(has_room) {
            match paused(other) {
                Some(until) => first = first.min(until),
                None => return Ok(other),
            }
        }
        Err(first)
    }

    /// Until when a worker gets no task like those of `batch`, if it has a crowd of them.
    fn paused_until(&self, batch: &Batch, id: WorkerId) -> Option<Instant> {
        let worker = self.workers.get(&id)?;
        if !self.graph.has_blocked() || batch.spec.options.isolation != Some(Isolation::Task) {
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
        let excess = waiting.saturating_sub(WAITING_PER_SLOT * worker.total.cpus);
        let last = alike.iter().map(|attempt| attempt.since).max()?;
        (excess > 0).then(|| last + PAUSE * excess.saturating_mul(excess))
    }
}
