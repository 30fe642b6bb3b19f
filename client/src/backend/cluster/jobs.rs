//! A session of its own for a job that outlives its program.

use std::time::Duration;

use allhands_calls::error::{Error, ErrorKind, Result, error_of_end};
use allhands_calls::notice::notice;
use allhands_calls::outputs::collection::Collection;
use allhands_calls::promise::Settled;
use allhands_common::id::{BatchId, JobId, TaskId};
use allhands_common::wire::admin::JobSummary;
use allhands_common::wire::client::JobBatch;
use allhands_os::exit_status;
use allhands_protocol::{AttachedJob, JobKind};
use allhands_session::detached::{JobRequestError, PlacementError};
use allhands_session::thread::{self, JobSpec, LEADER_TIMEOUT};

use super::link::Link;

/// How long a program that has not called `leave` waits for the cluster to take over the job.
const DROP_HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct JobLink {
    link: Link,
    job: AttachedJob,
}

impl JobLink {
    /// Opens a detached job on the cluster of `link`.
    pub(crate) fn open(link: &Link, name: String, retention_ms: u64) -> Result<Self> {
        let job_kind = JobKind::Detached { retention_ms };
        Self::start(link, JobSpec { name: Some(name), job_kind, collection: None })
    }

    /// With a `collection`, the job is a whole program, and that says where its files may go.
    pub(crate) fn attach(link: &Link, id: JobId, collection: Option<Collection>) -> Result<Self> {
        Self::start(link, JobSpec { name: None, job_kind: JobKind::Attach(id), collection })
    }

    fn start(link: &Link, spec: JobSpec) -> Result<Self> {
        let link = link.open_session(spec)?;
        let job = link.session().wait_for_job_open(LEADER_TIMEOUT).map_err(job_request_error)?;
        Ok(Self { link, job })
    }

    pub(crate) const fn link(&self) -> &Link {
        &self.link
    }

    pub(crate) const fn id(&self) -> JobId {
        self.job.job
    }

    pub(crate) fn name(&self) -> &str {
        &self.job.name
    }

    pub(crate) fn batches(&self) -> &[JobBatch] {
        &self.job.batches
    }

    pub(crate) fn summary(&self) -> Result<JobSummary> {
        self.link.session().job_summary(LEADER_TIMEOUT).map_err(job_request_error)
    }

    /// Asks for the outcomes of these batches, each with its number of tasks.
    pub(crate) fn read_batches(&self, batches: impl Iterator<Item = (BatchId, u32)>) {
        self.link.session().read_batches(batches);
    }

    pub(crate) fn next_outcome(&self) -> Option<(TaskId, Settled)> {
        self.link.session().next_job_outcome()
    }

    pub(crate) fn stop_reading(&self) {
        self.link.session().stop_reading();
    }

    /// Waits until the job needs nothing more of this process.
    pub(crate) fn hand_over(&self) -> Result<()> {
        while let Some(_coming) = self.wait_for_handover(LEADER_TIMEOUT)? {
            // Keep waiting only while a leader is reachable, because only a leader can report that
            // a transfer has failed.
            self.summary()?;
        }
        Ok(())
    }

    /// Like [`hand_over`](Self::hand_over), where no error can be returned.
    pub(crate) fn hand_over_or_fail(&self) {
        if let Err(error) | Ok(Some(error)) = self.wait_for_handover(DROP_HANDOVER_TIMEOUT) {
            notice(error);
            exit_status::fail_at_exit();
        }
    }

    /// Waits until the cluster no longer needs this process. Returns `Ok(Some(error))` if transfers
    /// to workers are still running after `timeout`.
    fn wait_for_handover(&self, timeout: Duration) -> Result<Option<Error>> {
        let job = self.id();
        let session = self.link.session();
        let committed = session.wait_committed(timeout);
        committed.map_err(|calls| Error::new(ErrorKind::Uncommitted { job, calls }))?;
        session.wait_for_program_stored(timeout).map_err(job_request_error)?;
        let unplaced = |blobs| Error::new(ErrorKind::Unplaced { job, blobs });
        match session.wait_for_blobs_stored(timeout) {
            Ok(()) => Ok(None),
            Err(PlacementError::InTransit(blobs)) => Ok(Some(unplaced(blobs))),
            Err(PlacementError::Stuck(blobs)) => Err(unplaced(blobs)),
            Err(PlacementError::Unknown(why)) => Err(job_request_error(why)),
        }
    }
}

/// Does for each detached job of this process what dropping its `Detached` does.
pub(crate) fn hand_over_all() {
    for link in thread::running_sessions().into_iter().map(Link) {
        let session = link.session();
        if matches!(session.job_kind(), JobKind::Detached { .. })
            && !session.has_ended()
            && let Ok(job) = session.wait_for_job_open(Duration::ZERO)
        {
            JobLink { link, job }.hand_over_or_fail();
        }
    }
}

/// Converts the failure of a request about a job into an [`Error`].
pub(super) fn job_request_error(unknown: JobRequestError) -> Error {
    match unknown {
        JobRequestError::Refused(reason) => Error::new(ErrorKind::Refused { reason }),
        JobRequestError::Ended(end) => {
            error_of_end(&end).unwrap_or_else(|| Error::new(ErrorKind::Closed))
        }
        JobRequestError::TimedOut => Error::new(ErrorKind::Leaderless {
            waited: LEADER_TIMEOUT,
            reached: true,
            fatal_error: None,
        }),
    }
}
