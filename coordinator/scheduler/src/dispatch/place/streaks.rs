//! Throttles a worker on which a function has a [streak](crate::dispatch::health) of failures. The
//! worker gets only single test calls (probes), as long as another worker can do the work. If the
//! function fails everywhere, no worker is throttled.

use allhands_common::id::WorkerId;
use allhands_common::range::TaskRange;

use super::affinity::affinity;
use super::{CandidateBatch, WaitUntil, WorkerFilter};
use crate::dispatch::handlers::Placer;
use crate::dispatch::health::{FunctionHealth, Probe};
use crate::dispatch::workers::Worker;

/// How many of a batch's untried calls a worker may be assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallAllowance {
    Unlimited,
    OneProbe(Probe),
    Nothing,
}

impl Placer<'_> {
    /// Rejects a failing worker until its next probe is due. No retry time is returned, because a
    /// timer is already set for that probe.
    pub(super) fn streak_filter(&self, candidate: CandidateBatch) -> impl WorkerFilter {
        let function = self.function_health(candidate);
        move |worker| match function.map(|function| self.allowance(candidate, function, worker)) {
            Some(CallAllowance::Nothing) => Err(WaitUntil(None)),
            Some(CallAllowance::Unlimited | CallAllowance::OneProbe(_)) | None => Ok(()),
        }
    }

    /// If the worker may get only a probe, picks the task from `within` to use for it.
    pub(super) fn choose_probe(
        &self,
        candidate: CandidateBatch,
        worker: WorkerId,
        within: TaskRange,
    ) -> Option<(Probe, TaskRange)> {
        let CallAllowance::OneProbe(probe) =
            self.allowance(candidate, self.function_health(candidate)?, worker)
        else {
            return None;
        };
        if self.state.batches.get(&candidate.batch)?.spec.policy.batch_size.is_some() {
            return Some((probe, within));
        }
        let run = self.backlog.get(&candidate.batch)?.pending.intersection(within).next()?;
        let further = match probe {
            Probe::Next | Probe::Control => 0,
            // Pick a pseudo-random offset. Multiples of the golden ratio are spread evenly over the
            // range.
            Probe::SkipAhead => {
                let share = self.attempts.next_number().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                ((share * u64::from(run.len())) >> 32) as u32
            }
        };
        Some((probe, TaskRange::new(run.start + further, run.start + further + 1)))
    }

    /// The success and failure history of the batch's function. `None` if the function has never
    /// failed, or if an affinity pins the batch to a worker.
    pub(super) fn function_health(
        &self,
        CandidateBatch { batch, .. }: CandidateBatch,
    ) -> Option<&FunctionHealth> {
        if self.health.is_empty() {
            return None;
        }
        let function = self.health.get(self.state.batches.get(&batch)?)?;
        affinity(self.state, batch).is_none().then_some(function)
    }

    fn allowance(
        &self,
        candidate: CandidateBatch,
        function: &FunctionHealth,
        worker: WorkerId,
    ) -> CallAllowance {
        if !function.has_streak(worker) {
            return CallAllowance::Unlimited;
        }
        let is_excluded = function.is_excluded(worker);
        // Unless this worker is excluded, tasks do not wait for another one that is busy with other
        // jobs.
        let is_available = |other: &Worker| {
            let mut attempts = other.attempts.iter().filter_map(|id| self.attempts.get(id));
            attempts.any(|attempt| attempt.job == candidate.job) || self.has_room(candidate, other)
        };
        let can_substitute = |(id, other): (WorkerId, &Worker)| match is_excluded {
            true => !function.is_excluded(id),
            false => !function.has_streak(id) && is_available(other),
        };
        if !self.eligible_workers(candidate).any(can_substitute) {
            return CallAllowance::Unlimited;
        }
        // An excluded worker gets no call that must not run twice, because it would probably fail
        // and could not be retried.
        let batch = self.state.batches.get(&candidate.batch);
        let may_probe = !is_excluded || batch.is_some_and(|batch| batch.spec.policy.idempotent);
        function
            .due_probe(self.now, worker)
            .filter(|_| may_probe)
            .map_or(CallAllowance::Nothing, CallAllowance::OneProbe)
    }
}
