//! The detached jobs that a cluster keeps for their owners: until when, and `allhands discard`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::{Duration, SystemTime};

use allhands_common::frame::COLLECTION_VERSION;
use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest, KeptJob};
use anyhow::ensure;
use serde::Serialize;

use crate::operator::{AdminClient, AdminError};
use crate::output::{self, Table};

/// Returns `None` if the leader is of a release up to 0.1.5.
pub(crate) async fn fetch(
    client: &AdminClient,
) -> Result<Option<BTreeMap<JobId, KeptJob>>, AdminError> {
    let request = InspectRequest { kept_jobs: Some(true), ..InspectRequest::default() };
    Ok(client.inspect(request).await?.kept_jobs)
}

/// What makes a cluster end although it keeps jobs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClusterEnd {
    pub(crate) is_rented: bool,
    /// When Slurm deletes a coordinator, in milliseconds since 1970.
    pub(crate) deleted_ms: Option<u64>,
}

/// A finished job that is not collected.
#[derive(Debug, Serialize)]
struct UncollectedJob {
    job: u64,
    name: String,
    /// When its results are lost, in milliseconds since 1970. `None` if they wait to be collected.
    kept_until_ms: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct UncollectedView {
    uncollected: Vec<UncollectedJob>,
}

impl UncollectedView {
    pub(crate) fn new(jobs: BTreeMap<JobId, KeptJob>, end: ClusterEnd) -> Self {
        let finished = jobs.into_iter().filter(|(_, job)| job.is_running != Some(true));
        let view = |(id, job): (JobId, KeptJob)| {
            // Rented workers do not stay on beyond the retention for what only they have room for.
            let can_wait = job.awaits_collection == Some(true)
                && (!end.is_rented || job.fits_coordinators == Some(true));
            let expiry = job.retention_end_ms.filter(|_| !can_wait);
            let kept_until_ms = expiry.into_iter().chain(end.deleted_ms).min();
            UncollectedJob { job: id.0, name: job.name.unwrap_or_default(), kept_until_ms }
        };
        Self { uncollected: finished.map(view).collect() }
    }
}

impl Display for UncollectedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.uncollected.is_empty() {
            return Ok(());
        }

        let mut table = Table::new(["job", "name", "kept until"]);
        for job in &self.uncollected {
            let until = job.kept_until_ms.map_or_else(|| "it is collected".into(), format_date);
            table.add_row([job.job.to_string(), job.name.clone(), until]);
        }
        write!(f, "\nnot collected:\n{table}")
    }
}

pub(crate) fn format_date(ms: u64) -> String {
    // A later year has no such form.
    const LAST_MS: u64 = 253_402_300_799_000;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(ms.min(LAST_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Tells the leader that a finished program's output has arrived, and with `has_files` its files.
pub(crate) async fn mark_collected(
    client: &AdminClient,
    job: JobId,
    has_files: bool,
) -> anyhow::Result<()> {
    if !knows_collections(client).await? {
        return Ok(());
    }
    match client.repeat_until_done(&AdminRequest::MarkCollected { job, has_files }).await {
        // It has expired meanwhile.
        Err(error) if is_not_found(&error) => Ok(()),
        marked => marked.map(drop),
    }
}

pub(crate) async fn discard(
    client: &AdminClient,
    jobs: &[JobId],
    json: bool,
) -> anyhow::Result<()> {
    ensure!(
        knows_collections(client).await?,
        "the cluster cannot discard jobs, because some coordinator is down or has a release up \
         to 0.1.5: upgrade and start all coordinators"
    );

    for &job in jobs {
        // Later, a job that is not found is one that is gone as wished.
        client.request(&AdminRequest::Job(job)).await?;
        match client.repeat_until_done(&AdminRequest::DiscardJob(job)).await {
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => output::print_json_or_text(
                &BTreeMap::from([("discarded", job.0)]),
                &format_args!("job {job} is discarded\n"),
                json,
            )?,
        }
    }
    Ok(())
}

async fn knows_collections(client: &AdminClient) -> anyhow::Result<bool> {
    match client.request(&AdminRequest::Status).await? {
        AdminResponse::Status(status) => Ok(status.protocol >= COLLECTION_VERSION),
        _ => Err(AdminError::Unexpected.into()),
    }
}

fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(AdminError::NotFound { .. }))
}
