//! Loads the jobs that ran at the same time as a given job, to show when they occupied the slots
//! that it waited for.

use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::history::{LiveJob, Summary};
use allhands_history::concurrent_job::{ConcurrentJob, overlap};
use allhands_history::{Run, StoredJob};

use crate::site::{Site, Viewer};

/// Limit on the finished jobs that are considered, newest first.
const FINISHED_JOBS_MAX: usize = 1000;

/// Limit on the running jobs that are read. Each is a request to the leader.
const RUNNING_JOBS_MAX: usize = 16;

/// The maximum size of the history records that are read for all concurrent jobs together. It is a
/// quarter of one job's limit.
const DETAILS_BYTES_MAX: u64 = 8 << 20;

/// The summary of each concurrent job, and the location of its attempts if they are to be read.
#[derive(Debug, Default)]
pub(crate) struct ConcurrentJobs(Vec<(Summary, Option<AttemptSources>)>);

type AttemptSources = (StoredJob, Option<LiveJob>);

impl ConcurrentJobs {
    pub(crate) async fn find(site: &Site, viewer: &Viewer, job: JobId) -> Self {
        let history = site.history();
        let mut all = match site.ask_leader(viewer, AdminRequest::RunningJobs).await {
            Ok(AdminResponse::Summaries(running)) => running.jobs,
            _ => Vec::new(),
        };
        let own = match all.iter().find(|one| one.job == job) {
            Some(own) => Some(own.clone()),
            None => history.finished_jobs(1, move |one| one.job == job).await.jobs.pop(),
        };
        let Some(own) = own.filter(|own| viewer.can_see(own)) else { return Self::default() };
        all.retain(|other| overlap(&own, other));
        let mut lives = Vec::new();
        for other in all.iter().take(RUNNING_JOBS_MAX) {
            lives.push(
                site.ask_leader(viewer, AdminRequest::LiveJob(other.job))
                    .await
                    .ok()
                    .and_then(AdminResponse::into_live_job),
            );
        }
        if !lives.is_empty() {
            site.sync_history().await;
        }
        let running: Vec<_> = all.iter().map(|one| one.job).collect();
        let unasked = lives.len()..running.len();
        let is_wanted =
            move |other: &Summary| overlap(&own, other) && !running.contains(&other.job);
        all.extend(history.finished_jobs(FINISHED_JOBS_MAX, is_wanted).await.jobs);
        let mut found = Vec::new();
        let mut lives = lives.into_iter();
        let mut room = DETAILS_BYTES_MAX;
        for (place, other) in all.into_iter().enumerate() {
            let stored = history.locate_job(other.job).await;
            let live = lives.next().flatten();
            let is_read = stored.details_bytes() <= room && !unasked.contains(&place);
            room -= if is_read { stored.details_bytes() } else { 0 };
            found.push((other, is_read.then_some((stored, live))));
        }
        Self(found)
    }

    /// Reads the jobs' attempts from disk, and computes when each job occupied slots.
    pub(crate) fn read_slot_usage(self, run: &Run, viewer: &Viewer) -> Vec<ConcurrentJob> {
        let each = self.0.into_iter().map(|(summary, attempts)| {
            let mut neighbour = match attempts.and_then(|(stored, live)| stored.load_run(live)) {
                Some(other) => ConcurrentJob::from_run(&other, run),
                None => ConcurrentJob::estimated(&summary, run),
            };
            neighbour.name.take_if(|_| !viewer.can_see(&summary));
            neighbour
        });
        each.collect()
    }
}
