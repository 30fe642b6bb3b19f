//! A worker on which a function has a [streak](crate::dispatch::health) of failures gets only probes, as long as another worker
//! can do the work. If the function fails everywhere, nobody is held back.

use allhands_common::id::WorkerId;
use allhands_common::range::TaskRange;

use super::affinity::affinity;
use super::{Candidate, Filter, Wait};
use crate::dispatch::handlers::Placer;
use crate::dispatch::health::{Function, Probe};
use crate::dispatch::workers::Worker;

/// What a worker may get of a batch's calls that have not run yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ration {
    Any,
    One(Probe),
    Nothing,
}

impl Placer<'_> {
    /// Refuses a worker whose next probe is not due. Its pause has a timer of its own.
    pub(super) fn without_streak(&self, candidate: Candidate) -> impl Filter {
        let function = self.function(candidate);
        move |worker| match function.map(|function| self.ration(candidate, function, worker)) {
            Some(Ration::Nothing) => Err(Wait(None)),
            Some(Ration::Any | Ration::One(_)) | None => Ok(()),
        }
    }

    /// Narrows `within` to a probe, if that is what the worker gets.
    pub(super) fn probe(
        &self,
        candidate: Candidate,
        worker: WorkerId,
        within: TaskRange,
    ) -> Option<(Probe, TaskRange)> {
        let Ration::One(probe) = self.ration(candidate, self.function(candidate)?, worker) else {
            return None;
        };
        if self.state.batches.get(&candidate.batch)?.spec.policy.batch_size.is_some() {
            return Some((probe, within));
        }
        let run = self.backlog.get(&candidate.batch)?.pending.intersection(within).next()?;
        let further = match probe {
            Probe::Next | Probe::Witness => 0,
            // Multiples of the golden ratio spread evenly.
            Probe::Further => {
                let share = self.attempts.next_number().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                ((share * u64::from(run.len())) >> 32) as u32
            }
        };
        Some((probe, TaskRange::new(run.start + further, run.start + further + 1)))
    }

    /// The batch's function, if it has failed and its calls may go anywhere.
    pub(super) fn function(&self, Candidate { batch, .. }: Candidate) -> Option<&Function> {
        if self.health.is_empty() {
            return None;
        }
        let function = self.health.of(self.state.batches.get(&batch)?)?;
        affinity(self.state, batch).is_none().then_some(function)
    }

    fn ration(&self, candidate: Candidate, function: &Function, worker: WorkerId) -> Ration {
        if !function.has_streak(worker) {
            return Ration::Any;
        }
        let is_excluded = function.is_excluded(worker);
        // For a mere streak, nobody waits for a worker that other jobs keep busy.
        let is_at_it = |other: &Worker| {
            let mut attempts = other.attempts.iter().filter_map(|id| self.attempts.get(id));
            attempts.any(|attempt| attempt.job == candidate.job) || self.has_room(candidate, other)
        };
        let stands_in = |(id, other): (WorkerId, &Worker)| match is_excluded {
            true => !function.is_excluded(id),
            false => !function.has_streak(id) && is_at_it(other),
        };
        if !self.able(candidate).any(stands_in) {
            return Ration::Any;
        }
        // A call that must not run twice would be lost.
        let batch = self.state.batches.get(&candidate.batch);
        let may_probe = !is_excluded || batch.is_some_and(|batch| batch.spec.policy.idempotent);
        function.probe(self.now, worker).filter(|_| may_probe).map_or(Ration::Nothing, Ration::One)
    }
}
