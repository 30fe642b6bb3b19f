//! Describes the programs of `allhands run` for `allhands jobs`, `allhands job` and the dashboard.

use std::collections::BTreeMap;

use allhands_common::id::JobId;
use allhands_common::wire::admin::{InspectRequest, JOBS_SHOWN_MAX, ProgramDetails, truncate_name};
use allhands_common::wire::driver::COMMAND_BYTES_MAX;
use allhands_common::wire::history::without_middle;
use allhands_common::wire::printout::Printout;
use allhands_scheduler::{Batch, Driver};

use super::Shell;

/// The length of a command in a list, so that [`JOBS_SHOWN_MAX`] programs fit in a response.
const LISTED_COMMAND_BYTES_MAX: usize = 256;

/// How much of its output a program comes with. An open page asks for it every second.
const TAIL_BYTES_MAX: usize = 16 << 10;

/// How many printouts are read for that. Each is a read from the disk, in the core loop.
const TAIL_PRINTOUTS_MAX: usize = 32;

impl Shell {
    /// The programs that `selection` asks for, of the owners that are visible to `requester`.
    pub(super) fn inspect_programs(
        &self,
        requester: &str,
        selection: &InspectRequest,
        is_visible: impl Fn(&str) -> bool,
    ) -> Option<BTreeMap<JobId, ProgramDetails>> {
        let (jobs, command_bytes) = match (selection.program_of, selection.programs) {
            (Some(job), _) => (vec![job], COMMAND_BYTES_MAX),
            (None, Some(true)) => {
                (self.state.jobs.keys().copied().collect(), LISTED_COMMAND_BYTES_MAX)
            }
            (None, _) => return None,
        };
        let has_output = selection.program_of.is_some() && selection.program_output == Some(true);
        let describe = |id| {
            let (driver, job) = (self.state.driver(id)?, self.state.jobs.get(&id)?);
            is_visible(&job.owner).then_some(())?;
            let batch = self.state.batches.get(&driver.batch);
            let command =
                batch.and_then(|batch| batch.spec.options.surroundings.driver.command.as_deref());
            let command = command.filter(|_| job.owner == requester);
            let supervision = self.state.supervision(id);
            let end = supervision.and_then(|it| it.end.as_ref());
            let attempt = self.dispatcher.as_ref()?.driver_attempt(&self.state, id);
            let details = ProgramDetails {
                batch: Some(driver.batch),
                command: command.map(|text| without_middle(text, command_bytes)),
                started_ms: supervision.and_then(|it| it.started_ms),
                worker: attempt.map(|(_, worker)| truncate_name(&self.state.worker_name(worker))),
                status: end.map(|end| end.status).or(driver.status),
                signal: end.and_then(|end| end.signal),
                is_over: Some(batch.is_none_or(Batch::is_over)),
                is_cancelled: Some(job.cancelled.is_some()),
                output_tail: has_output.then(|| self.output_tail(driver)),
            };
            Some((id, details))
        };
        Some(jobs.into_iter().rev().filter_map(describe).take(JOBS_SHOWN_MAX).collect())
    }

    /// A printout that cannot be read ends the tail. `allhands logs` says what is wrong with it.
    fn output_tail(&self, driver: &Driver) -> Vec<u8> {
        let newest = driver.output.printouts.iter().rev().take(TAIL_PRINTOUTS_MAX);
        let printouts = newest.map_while(|(segment, _)| {
            Printout::decode(&self.segments.read(*segment).ok()?.into()).ok()
        });
        let pieces = printouts.flat_map(|pieces| pieces.into_iter().rev());
        let bytes = pieces.flat_map(|(_, bytes)| Vec::from(bytes).into_iter().rev());
        let mut tail: Vec<u8> = bytes.take(TAIL_BYTES_MAX).collect();
        tail.reverse();
        tail
    }
}
