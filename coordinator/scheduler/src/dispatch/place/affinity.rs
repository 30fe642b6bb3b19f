//! Keeps calls with the same [affinity](allhands_common::options::BatchOptions::affinity) on one
//! worker, for as long as that worker can run them. A new leader chooses again.

use allhands_common::id::{BatchId, JobId, WorkerId};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{CandidateBatch, WaitUntil, is_eligible};
use crate::State;
use crate::dispatch::workers::Workers;

/// The worker to which each affinity of each job is pinned.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct Affinities(SortedMap<(JobId, u64), WorkerId>);

impl Affinities {
    /// Returns the worker to which the batch's affinity is pinned, and pins it to `chosen` if there
    /// is none. The range waits if the pinned worker has no room.
    pub(super) fn pinned_worker(
        &mut self,
        now: Instant,
        state: &State,
        workers: &mut Workers,
        candidate: CandidateBatch,
        chosen: WorkerId,
    ) -> Result<WorkerId, WaitUntil> {
        let Some(key) = affinity(state, candidate.batch) else { return Ok(chosen) };
        let pinned = self.0.entry(key).or_insert_with(|| chosen);
        // Only this worker has the state that earlier calls left behind, so use it even if it is
        // quarantined for a faulty disk.
        workers.reinstate(now, *pinned);
        let class = workers.class(candidate.class).ok_or(WaitUntil(None))?;
        if !workers.get(pinned).is_some_and(|worker| is_eligible(class, worker)) {
            *pinned = chosen;
        }
        (*pinned == chosen
            || workers.has_room(
                *pinned,
                class.required_resources,
                candidate.job,
                candidate.is_short,
            ))
        .then_some(*pinned)
        .ok_or(WaitUntil(None))
    }

    pub(in crate::dispatch) fn forget_job(&mut self, job: JobId) {
        self.0.retain(|(of, _), _| *of != job);
    }
}

/// The job and affinity of a batch. `None` for a child batch of a task, which inherits the option
/// but may run anywhere.
pub(in crate::dispatch) fn affinity(state: &State, batch: BatchId) -> Option<(JobId, u64)> {
    let batch = state.batches.get(&batch).filter(|batch| batch.depth() == 0)?;
    Some((batch.job, batch.spec.options.affinity?))
}
