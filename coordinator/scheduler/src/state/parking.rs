//! Parks the session of a program that has been silent for longer than its lease.
//!
//! Nobody can tell a closed laptop from a killed program. So the job ends like that of a killed
//! program, which frees all that it holds on workers. But the coordinators keep its batches and its
//! lineage, and put them back if the program returns.

use alloc::vec::Vec;

use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, JobId, SegmentId, SessionId};
use allhands_common::wire::history::Summary;
use serde::{Deserialize, Serialize};

use super::ended_calls::ShrunkCall;
use super::large_values::ValueTable;
use super::lineage::Lineage;
use super::{Batch, Job, Session, StartedRange, State};
use crate::Effect;

/// The most parked sessions of one user, and the most bytes that all users' parked sessions take on
/// a coordinator's disk and in its memory. Beyond these limits, the oldest session is discarded.
const SESSIONS_PER_OWNER_MAX: usize = 32;
const DISK_BYTES_MAX: u64 = 4 << 30;
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// The approximate memory of a batch, and of each record of a segment or a dependant in it.
const BATCH_BYTES: u64 = 1024;
const RECORD_BYTES: u64 = 96;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ParkedSession {
    id: SessionId,
    session: Session,
    lease_ms: Option<u32>,
    job_id: JobId,
    job: Job,
    summary: Option<Summary>,
    batches: Vec<(BatchId, Batch)>,
    shrunk_calls: Vec<(BatchId, ShrunkCall)>,
    values: ValueTable,
    lineage: Lineage,
}

impl ParkedSession {
    /// The segments that the session owns, once for each reference.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> {
        let of_batches = self.batches.iter().flat_map(|(_, batch)| batch.segments());
        let of_calls = self.shrunk_calls.iter().map(|(_, call)| call.segment());
        let of_values = self.values.stored_segments().map(|(segment, _)| segment);
        of_batches.chain(of_calls).chain(of_values).chain(self.lineage.segments())
    }

    fn disk_bytes(&self) -> u64 {
        let of_batches = self.batches.iter().flat_map(|(_, batch)| {
            let outcomes = batch.progress().into_iter().flat_map(|progress| &progress.outcomes);
            outcomes.map(|it| it.size_bytes).chain(batch.arguments.iter().map(|it| it.size_bytes))
        });
        of_batches.map(u64::from).chain(self.values.stored_segments().map(|(_, bytes)| bytes)).sum()
    }

    fn memory_bytes(&self) -> u64 {
        let links = self.batches.iter().filter_map(|(_, batch)| batch.links());
        let records =
            self.segments().count() + links.map(|it| it.dependencies.len()).sum::<usize>();
        self.batches.len() as u64 * BATCH_BYTES
            + records as u64 * RECORD_BYTES
            + self.lineage.weight()
    }
}

impl State {
    /// The job that parking `session` would keep. A session without executions is closed instead,
    /// since its program can resubmit all that it needs.
    pub fn job_to_park(&self, session: SessionId) -> Option<JobId> {
        let (&id, job) = self.jobs.iter().find(|(_, job)| job.session == session)?;
        let can_resume =
            self.keeps_lineage(id) && job.detached.is_none() && job.cancelled.is_none();
        let is_of_executions = |(_, batch): (_, &Batch)| batch.keeps_outcomes && batch.depth() == 0;
        (can_resume && self.batches_of(id).any(is_of_executions)).then_some(id)
    }

    /// The job and the owner of a parked session.
    pub fn parked_job(&self, session: SessionId) -> Option<(JobId, &str)> {
        let parked = self.parked.iter().find(|parked| parked.id == session)?;
        Some((parked.job_id, &parked.session.owner))
    }

    pub(super) fn park_session(&mut self, id: SessionId, out: &mut Vec<Effect>) {
        let parked = self.copy_session(id).map(|mut parked| {
            for segment in parked.segments() {
                self.shared_segments.add_owner(segment);
            }
            parked.lineage = self.take_lineage(parked.job_id, out);
            parked
        });
        self.close_session(id, out);
        if let Some(parked) = parked {
            self.parked.push(parked);
            while let Some(oldest) = self.session_over_limit() {
                self.discard_parked(oldest, out);
            }
        }
    }

    /// Copies all that belongs to a session, except its lineage.
    fn copy_session(&self, id: SessionId) -> Option<ParkedSession> {
        let job_id = self.job_to_park(id)?;
        let batches: Vec<_> =
            self.batches_of(job_id).map(|(id, batch)| (*id, batch.clone())).collect();
        Some(ParkedSession {
            id,
            session: self.sessions.get(&id)?.clone(),
            lease_ms: self.leases.get(&id).copied(),
            job_id,
            job: self.jobs.get(&job_id)?.clone(),
            summary: self.summary(job_id),
            values: self.value_table.as_ref()?.copy_of(batches.iter().map(|(id, _)| *id)),
            batches,
            shrunk_calls: self.ended_calls.of_job(job_id).collect(),
            lineage: Lineage::default(),
        })
    }

    /// The parked session to discard so that the newest has room.
    fn session_over_limit(&self) -> Option<SessionId> {
        let (newest, older) = self.parked.split_last()?;
        let mut same_owner = older.iter().filter(|it| it.session.owner == newest.session.owner);
        let is_full = same_owner.clone().count() >= SESSIONS_PER_OWNER_MAX
            || self.parked.iter().map(ParkedSession::disk_bytes).sum::<u64>() > DISK_BYTES_MAX
            || self.parked.iter().map(ParkedSession::memory_bytes).sum::<u64>() > MEMORY_BYTES_MAX;
        same_owner.next().or_else(|| older.first()).filter(|_| is_full).map(|oldest| oldest.id)
    }

    fn take_parked(&mut self, id: SessionId) -> Option<ParkedSession> {
        let at = self.parked.iter().position(|parked| parked.id == id)?;
        Some(self.parked.remove(at))
    }

    pub(super) fn discard_parked(&mut self, id: SessionId, out: &mut Vec<Effect>) {
        if let Some(parked) = self.take_parked(id) {
            out.extend(parked.segments().map(|segment| Effect::DeleteSegment { segment }));
        }
    }

    /// Puts a parked session back, as it was.
    pub(super) fn resume_session(&mut self, id: SessionId, out: &mut Vec<Effect>) {
        let Some(parked) = self.take_parked(id) else { return };
        let ParkedSession {
            session,
            lease_ms,
            job_id,
            job,
            summary,
            batches,
            shrunk_calls,
            values,
            lineage,
            ..
        } = parked;
        self.sessions.insert(id, session);
        self.leases.extend(lease_ms.map(|ms| (id, ms)));
        self.jobs.insert(job_id, job);
        self.reopen_summary(summary);
        out.push(Effect::SessionResumed { session: id });
        // Pins are counted anew, because those of other jobs have changed meanwhile.
        for links in batches.iter().filter_map(|(_, batch)| batch.links()) {
            for pinned in links.all_pinned_batches() {
                self.pin(pinned);
            }
            if let Some(table) = &mut self.value_table {
                for (input, _) in links.dependencies.values().flatten() {
                    table.add_reference(*input);
                }
            }
        }
        self.restore_lineage(lineage, out);
        if let Some(table) = &mut self.value_table {
            table.restore(values, out);
        }
        for (id, call) in shrunk_calls {
            self.restore_shrunk_call(id, call, out);
        }
        let mut interrupted = Vec::new();
        for (id, mut batch) in batches {
            let started =
                batch.progress().into_iter().flat_map(|progress| &progress.started_ranges);
            interrupted.extend(started.map(|started| (id, *started)));
            let links = batch.links_mut();
            links.pins = 0;
            let arrays = links.arrays.to_vec();
            out.push(Effect::BatchResumed {
                batch: id,
                session: parked.id,
                tasks: batch.task_count,
                arrays,
            });
            self.batches.insert(id, batch);
            self.take_early_pins(id);
            self.removal_candidates.push(id);
        }
        // These tasks were stopped half way, and must not start again.
        for (batch, StartedRange { attempt, worker, range }) in interrupted {
            let failed = Failed {
                cause: Cause::Abandoned,
                worker: Some(worker),
                attempt: Some(attempt),
                tries: 1,
            };
            self.fail_tasks(batch, range, &failed, out);
        }
    }
}
