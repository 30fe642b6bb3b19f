//! Serves the requests about detached jobs that wait to be collected.

use std::collections::BTreeMap;

use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminResponse, KeptJob, truncate_name};
use allhands_scheduler::{Command, Job};

use crate::shell::Shell;
use crate::shell::proposals::Urgency;

/// So many fit into a response.
const KEPT_JOBS_MAX: usize = 10_000;

pub(super) const OLD_COORDINATOR: &str =
    "some coordinator has a release up to 0.1.5: upgrade and start all coordinators";

impl Shell {
    /// The detached jobs that run or are not collected, of the owners that are visible.
    pub(super) fn kept_jobs(&self, is_visible: impl Fn(&str) -> bool) -> BTreeMap<JobId, KeptJob> {
        let state = &self.state;
        let uncollected = state.uncollected_jobs();
        let blob_bytes = uncollected.values().map(|it| it.blob_bytes).sum();
        let can_rescue = self.dispatcher.as_ref().is_some_and(|it| it.can_rescue(blob_bytes));

        let describe = |(id, job): (&JobId, &Job)| {
            let detached = job.detached.as_ref().filter(|_| is_visible(&job.owner))?;
            let sizes = uncollected.get(id);

            // The job of a named run is detached only so that it can outlive its program.
            let is_running =
                detached.open_batches > 0 && (detached.retention_ms > 0 || !state.is_attached(job));
            let expires_at = detached.expires_at().filter(|_| !state.is_attached(job));

            let kept = KeptJob {
                name: Some(truncate_name(&job.name)),
                owner: Some(truncate_name(&job.owner)),
                is_running: Some(is_running),
                awaits_collection: Some(detached.awaits_collection()),
                retention_end_ms: expires_at
                    .map(|at| at.0.saturating_add(self.recording.clock_offset_ms)),
                fits_coordinators: Some(can_rescue || sizes.is_none_or(|it| it.blob_bytes == 0)),
            };
            (is_running || sizes.is_some()).then_some((*id, kept))
        };
        state.jobs.iter().filter_map(describe).take(KEPT_JOBS_MAX).collect()
    }

    /// Notes that a program's output has reached its owner, and with `has_files` its files too.
    pub(super) fn mark_collected(
        &mut self,
        requester: &str,
        job: JobId,
        has_files: bool,
    ) -> AdminResponse {
        let state = &self.state;
        let is_owner = state.jobs.get(&job).is_some_and(|job| job.owner == requester);
        let is_whole = has_files || !state.has_files_to_collect(job);
        let driver = state.driver(job).filter(|driver| {
            let is_over = state.batches.get(&driver.batch).is_some_and(|batch| batch.is_over());
            is_owner && is_whole && is_over && state.features().collections
        });

        let Some(driver) = driver.filter(|_| !state.is_collected(job)) else {
            return AdminResponse::Done(String::new());
        };
        self.propose_until_applied(Command::CollectJob { job, arrived: vec![(driver.batch, 1)] })
    }

    pub(super) fn discard_job(&mut self, id: JobId) -> AdminResponse {
        let Some(job) = self.state.jobs.get(&id) else { return self.unknown_job_response(id) };

        let obstacle = if self.state.is_attached(job) {
            "a program is attached to it: end that program first".into()
        } else if !self.state.is_finished(job) {
            format!("it still runs: end it first, with `allhands cancel {id}`")
        } else if !self.state.features().collections {
            OLD_COORDINATOR.into()
        } else {
            return self.propose_until_applied(Command::DiscardJob { job: id });
        };
        AdminResponse::Refused(format!("cannot discard job {id}, since {obstacle}"))
    }

    /// The requester asks again until the command has had its effect.
    pub(super) fn propose_until_applied(&mut self, command: Command) -> AdminResponse {
        _ = self.proposals.push(self.now(), command, Urgency::Awaited);
        AdminResponse::InProgress("the coordinators do not commit the change".into())
    }
}
