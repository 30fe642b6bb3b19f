//! Why pools cannot start workers. A program whose tasks wait for such a pool is told once, and
//! `allhands explain` has the latest reason.

use alloc::format;
use alloc::string::String;
use core::time::Duration;

use allhands_common::id::{AttemptId, BatchId, JobId, TaskId};
use allhands_common::resources::Resources;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;

use crate::State;
use crate::dispatch::Dispatcher;

/// How long a report holds. A pool repeats it twice a second while its failure lasts.
const REPORT_TTL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(in crate::dispatch) struct PoolFailures {
    /// The latest report for each kind of worker, by its resources and architecture.
    reports: SortedMap<(Resources, Option<String>), FailureReport>,
    notified_jobs: SortedSet<JobId>,
}

#[derive(Debug)]
struct FailureReport {
    text: String,
    waiting_batches: SortedSet<BatchId>,
    expires_at: Instant,
}

impl Dispatcher {
    /// Records why a pool cannot start workers with `offer` and `arch`.
    pub fn note_pool_failure(
        &mut self,
        now: Instant,
        state: &State,
        offer: &Resources,
        arch: Option<&str>,
        text: &str,
    ) {
        let mut waiting_batches = SortedSet::new();
        self.estimate_demand(state, offer, arch, |batch| _ = waiting_batches.insert(batch));
        let PoolFailures { reports, notified_jobs } = &mut self.pool_failures;
        reports.retain(|_, report| now < report.expires_at);
        notified_jobs.retain(|job| state.jobs.contains_key(job));
        for &batch in &waiting_batches {
            if let Some(job) = state.batches.get(&batch).map(|batch| batch.job)
                && notified_jobs.insert(job)
            {
                let notice = format!("tasks of job {job} wait for workers, and {text}");
                let task = TaskId { batch, index: 0 };
                self.task_messages.queue_notice(job, task, AttemptId::default(), &notice);
            }
        }
        let report =
            FailureReport { text: text.into(), waiting_batches, expires_at: now + REPORT_TTL };
        reports.insert((offer.clone(), arch.map(Into::into)), report);
    }

    /// The failures of the pools whose workers could run the waiting tasks of `batch`.
    pub fn pool_failures(&self, now: Instant, batch: BatchId) -> impl Iterator<Item = &str> {
        let reports = self.pool_failures.reports.values();
        reports
            .filter(move |report| {
                now < report.expires_at && report.waiting_batches.contains(&batch)
            })
            .map(|report| report.text.as_str())
    }
}
