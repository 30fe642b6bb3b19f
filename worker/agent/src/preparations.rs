//! What the worker is doing for attempts whose tasks cannot compute yet. The leader passes that on
//! to a program that waits for its first result.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::AttemptId;
use allhands_common::time::Instant;
use allhands_common::wire::holdup::Preparation;

use super::Agent;
use super::executors::Executor;
use super::holdings::Attempt;

/// Younger attempts are not reported, so that an ordinary start costs no message.
const REPORT_DELAY: Duration = Duration::from_secs(1);

impl Agent {
    pub(crate) fn preparations(&self, now: Instant) -> Vec<(AttemptId, Preparation)> {
        // There may be thousands of attempts, but usually no executor that prepares.
        let (preparing, ready): (Vec<_>, Vec<_>) =
            self.executors.values().partition(|it| it.preparation().is_some());
        let old = self.attempts.iter().filter(|(_, it)| now.since(it.arrived_at) >= REPORT_DELAY);
        let found = old.filter_map(|(&id, attempt)| {
            let own = preparing.iter().filter(|it| it.has_started_attempt(id));
            let preparation = own.filter_map(|it| it.preparation()).max();
            Some((id, preparation.or_else(|| self.preparation_without_executor(id, attempt))?))
        });
        found.filter(|(id, _)| !ready.iter().any(|it| it.has_started_attempt(*id))).collect()
    }

    fn preparation_without_executor(
        &self,
        id: AttemptId,
        attempt: &Attempt,
    ) -> Option<Preparation> {
        if self.programs.is_fetching(self.batches.get(&attempt.batch)?.data.program.id) {
            return Some(Preparation::FetchingProgram);
        }
        (!attempt.awaiting_arguments.is_empty() || self.residents.inputs.are_missing(id))
            .then_some(Preparation::FetchingArguments)
    }
}

impl Executor {
    fn preparation(&self) -> Option<Preparation> {
        match self.phase.has_started() {
            false => Some(Preparation::StartingProcess),
            true => (self.slow_fetches > 0).then_some(Preparation::FetchingData),
        }
    }
}
