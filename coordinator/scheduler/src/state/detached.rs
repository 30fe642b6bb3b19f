//! Detached jobs, which outlive their client. Any client of the same user can attach to such a job.
//! The job's outcomes are retained for a while after it has ended.
//!
//! The log gives the job to one session at a time. That session must ask for the outcomes of each
//! batch, so an unread batch blocks nothing. The retention starts when all tasks have ended and no
//! session is attached, and is measured in cluster time.

use alloc::vec::Vec;

use allhands_common::id::{BatchId, JobId, RequestId, SessionId};
use allhands_common::time::ClusterTime;
use allhands_common::wire::client::AWAITS_COLLECTION;
use serde::{Deserialize, Serialize};

use super::job_blobs::release_all_blobs;
use super::{Job, JobBlobs, State};
use crate::Effect;

/// The extra state of a detached job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detached {
    /// How long outcomes stay once the job is over and no client is attached, in milliseconds.
    /// It may have the bit [`AWAITS_COLLECTION`].
    pub retention_ms: u64,
    /// The number of the job's batches that have not ended.
    pub open_batches: u32,
    /// When the last batch ended or the last client left, whichever is later.
    pub retention_start: ClusterTime,
    /// Whether a client has attached with `AttachJob`, as opposed to opening the job.
    pub was_attached: bool,
    /// The blobs that workers must keep for the job.
    pub blobs: JobBlobs,
}

impl Detached {
    pub(super) fn new(retention_ms: u64) -> Self {
        let retention_start = ClusterTime(0);
        let blobs = JobBlobs::default();
        Self { retention_ms, open_batches: 0, retention_start, was_attached: false, blobs }
    }

    /// When the job expires, unless a client attaches or it awaits collection.
    /// `None` while batches are open.
    pub const fn expires_at(&self) -> Option<ClusterTime> {
        match self.open_batches {
            0 => Some(self.retention_start.plus_ms(self.retention_ms & !AWAITS_COLLECTION)),
            _ => None,
        }
    }
}

impl Job {
    /// Counts one more open batch, or one fewer.
    pub(super) fn adjust_open_batches(&mut self, increment: bool) {
        if let Some(detached) = &mut self.detached {
            detached.open_batches = if increment {
                detached.open_batches + 1
            } else {
                detached.open_batches.saturating_sub(1)
            };
        }
    }

    /// Whether a client has attached with `AttachJob`, as opposed to opening the job.
    pub fn was_attached(&self) -> bool {
        self.detached.as_ref().is_some_and(|detached| detached.was_attached)
    }

    /// Restarts the retention period at `at`.
    pub(super) fn restart_retention(&mut self, at: ClusterTime) {
        if let Some(detached) = &mut self.detached
            && !crate::planted("retention_counts_from_opening")
        {
            detached.retention_start = at;
        }
    }
}

impl State {
    /// Whether a client is attached to a job.
    pub fn is_attached(&self, job: &Job) -> bool {
        self.sessions.contains_key(&job.session)
    }

    /// Whether the job only waits for a client to collect its results.
    pub fn is_finished(&self, job: &Job) -> bool {
        job.detached.as_ref().is_some_and(|it| it.open_batches == 0) && !self.is_attached(job)
    }

    pub fn are_jobs_finished(&self) -> bool {
        self.jobs.values().all(|job| self.is_finished(job))
    }

    /// Handles a client's departure from its detached jobs: seals their batches, since no more
    /// tasks can come.
    pub(super) fn leave_detached_jobs(&mut self, session: SessionId, out: &mut Vec<Effect>) {
        let theirs = |job: &&mut Job| {
            let prolongs = !job.was_attached() || !crate::planted("attaching_does_not_prolong");
            job.session == session && job.detached.is_some() && prolongs
        };
        let at = self.applied_at;
        for job in self.jobs.values_mut().filter(theirs) {
            job.restart_retention(at);
        }
        let left = |job: &JobId| {
            let job = self.jobs.get(job);
            job.is_some_and(|job| job.session == session && job.detached.is_some())
        };
        let open = self.batches.iter().filter(|(_, batch)| !batch.sealed && left(&batch.job));
        let open = open.filter(|_| !crate::planted("left_batches_stay_open"));
        let open: Vec<(BatchId, u32)> = open.map(|(id, batch)| (*id, batch.task_count)).collect();
        for (id, tasks) in open {
            self.seal(id, tasks, out);
        }
        let theirs = self.jobs.iter().filter(|(_, job)| job.session == session);
        let theirs: Vec<JobId> = theirs.map(|(id, _)| *id).collect();
        for job in theirs {
            self.release_inputs_if_over(job, out);
        }
    }

    /// Attaches a client to a detached job, or refuses the request.
    pub(super) fn attach_job(
        &mut self,
        session: SessionId,
        request: RequestId,
        job: JobId,
        out: &mut Vec<Effect>,
    ) {
        let Some(session_state) = self.sessions.get_mut(&session) else { return };
        let mut refuse = |reason| {
            let request = Some(request);
            out.push(Effect::Refused { session, batch: None, request, reason });
        };
        let lets_in = |job_state: &&mut Job| {
            job_state.owner == session_state.owner || crate::planted("any_owner_attaches")
        };
        let Some(job_state) = self.jobs.get_mut(&job).filter(lets_in) else {
            let what =
                if job < self.next_job { "is over and no longer kept" } else { "does not exist" };
            return refuse(alloc::format!(
                "job {job} {what}, or belongs to another identity: `allhands jobs` lists the jobs"
            ));
        };
        if job_state.detached.is_none() {
            return refuse(alloc::format!(
                "job {job} is not detached: only a detached job can be attached to"
            ));
        }
        session_state.replies.insert(request, job);
        let before = job_state.session;
        if before != session && self.sessions.contains_key(&before) {
            if let Some(who) = self.sessions.get_mut(&session) {
                who.replies.remove(&request);
            }
            return refuse(alloc::format!(
                "job {job} is attached to another client: stop that client first (a dead \
                 client times out after 15 s by default)"
            ));
        }
        if let Some(job_state) = self.jobs.get_mut(&job) {
            job_state.session = session;
            job_state.request = request;
            if let Some(detached) = &mut job_state.detached {
                detached.was_attached = true;
            }
        }
        out.push(Effect::JobAttached { session, request, job });
    }

    /// Removes a detached job whose retention has passed.
    pub(super) fn expire_job(&mut self, job: JobId, out: &mut Vec<Effect>) {
        let Some(job_state) = self.jobs.get(&job) else { return };
        let expires = job_state.detached.as_ref().and_then(Detached::expires_at);
        // A client may have attached and left since the command was proposed.
        let late = |at| at <= self.applied_at || crate::planted("attached_job_expires");
        if !expires.is_some_and(late) || self.is_attached(job_state) {
            return;
        }
        if !self.hold_if_uncollected(job) {
            self.remove_detached_job(job, out);
        }
    }

    pub(super) fn remove_detached_job(&mut self, job: JobId, out: &mut Vec<Effect>) {
        self.collections.remove(&job);
        self.close_summary(job, out);
        self.forget_lineage(job, out);
        self.forget_driver(job, out);
        if let Some(gone) = self.jobs.remove(&job) {
            release_all_blobs(job, &gone, out);
        }
        let batches: Vec<BatchId> =
            self.batches.iter().filter(|(_, batch)| batch.job == job).map(|(id, _)| *id).collect();
        for batch in batches {
            self.forget_batch(batch, out);
        }
        self.forget_shrunk_of_jobs(|gone| *gone == job, out);
    }
}
