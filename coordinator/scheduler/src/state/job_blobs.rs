//! Blobs that a detached job needs: the inputs of its calls, its large results, and arrays that
//! results hold handles on.
//!
//! The job's program may have exited, so workers must keep these blobs. The list is in the
//! replicated state because a new leader must know it. Inputs are needed as long as calls can still
//! run, and results as long as their batch exists.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BatchId, BlobId, JobId, SessionId};
use allhands_common::limit::{JOB_BLOBS_MAX, JOB_REPLICAS};
use allhands_common::range::RangeSet;
use allhands_common::result_refs::required_blobs;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::PersistRequest;
use serde::{Deserialize, Serialize};

use super::{Job, State};
use crate::Effect;

/// The blobs that workers keep for a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobBlobs {
    blobs: BTreeMap<BlobId, JobBlob>,
    /// The blobs that each batch's outcomes refer to, sorted.
    outcome_blobs: BTreeMap<BatchId, Vec<BlobId>>,
}

/// A blob that a job needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobBlob {
    /// The size of the whole blob.
    pub size_bytes: u64,
    /// The replicas that the client asked for when it persisted the blob. 0 if it did not.
    requested_replicas: u8,
    /// The number of batches whose outcomes refer to the blob.
    referring_batches: u32,
}

impl JobBlob {
    /// How many workers must keep the blob.
    pub fn replicas(&self) -> u8 {
        self.requested_replicas.max(if self.referring_batches > 0 { JOB_REPLICAS } else { 0 })
    }

    const fn is_unneeded(&self) -> bool {
        self.requested_replicas == 0 && self.referring_batches == 0
    }
}

impl JobBlobs {
    pub fn iter(&self) -> impl Iterator<Item = (&BlobId, &JobBlob)> {
        self.blobs.iter()
    }

    pub fn get(&self, blob: &BlobId) -> Option<&JobBlob> {
        self.blobs.get(blob)
    }

    /// The blobs that the outcomes of `batch` refer to.
    pub(super) fn of_batch(&self, batch: &BatchId) -> &[BlobId] {
        self.outcome_blobs.get(batch).map_or(&[], Vec::as_slice)
    }

    /// Finds or creates a blob's entry. Returns `None` if the job has too many blobs.
    fn get_or_insert(&mut self, blob: BlobRef) -> Option<&mut JobBlob> {
        let has_room = self.blobs.len() < JOB_BLOBS_MAX || self.blobs.contains_key(&blob.id);
        let new = JobBlob { size_bytes: blob.bytes, ..JobBlob::default() };
        has_room.then(|| self.blobs.entry(blob.id).or_insert(new))
    }

    /// Records that an outcome of `batch` refers to a blob. Returns whether the reference is new
    /// and there was room for it.
    fn add_reference(&mut self, batch: BatchId, blob: BlobRef) -> bool {
        let named = self.outcome_blobs.entry(batch).or_default();
        let Err(place) = named.binary_search(&blob.id) else { return false };
        let has_room =
            self.get_or_insert(blob).map(|job_blob| job_blob.referring_batches += 1).is_some();
        if has_room {
            self.outcome_blobs.entry(batch).or_default().insert(place, blob.id);
        } else if self.outcome_blobs.get(&batch).is_some_and(Vec::is_empty) {
            self.outcome_blobs.remove(&batch);
        }
        has_room
    }

    /// Drops the references of a batch's outcomes. Returns the affected blobs.
    fn release_batch(&mut self, batch: &BatchId) -> Vec<BlobId> {
        let named = self.outcome_blobs.remove(batch).unwrap_or_default();
        for blob in &named {
            let Some(job_blob) = self.blobs.get_mut(blob) else { continue };
            job_blob.referring_batches -= 1;
            if job_blob.is_unneeded() {
                self.blobs.remove(blob);
            }
        }
        named
    }

    /// Releases the blobs that were kept as arguments, once the job can make no more calls. Returns
    /// the affected blobs.
    fn release_inputs(&mut self) -> Vec<BlobId> {
        let mut released = Vec::new();
        self.blobs.retain(|blob, job_blob| {
            if core::mem::take(&mut job_blob.requested_replicas) > 0 {
                released.push(*blob);
            }
            !job_blob.is_unneeded()
        });
        released
    }

    /// Whether each blob's batch count is right, and every entry is needed.
    pub(super) fn is_consistent(&self) -> bool {
        let mut counts: SortedMap<BlobId, u32> = SortedMap::new();
        for blob in self.outcome_blobs.values().flatten() {
            *counts.entry(*blob).or_default() += 1;
        }
        let mut all = self.blobs.iter();
        let sound = all.all(|(blob, job_blob)| {
            job_blob.referring_batches == counts.remove(blob).unwrap_or(0)
                && !job_blob.is_unneeded()
        });
        sound && counts.is_empty() && self.blobs.len() <= JOB_BLOBS_MAX
    }
}

impl State {
    /// Records inputs that a detached job's client asks workers to keep.
    pub(super) fn persist_inputs(
        &mut self,
        session: SessionId,
        job: JobId,
        blobs: Vec<PersistRequest>,
        out: &mut Vec<Effect>,
    ) {
        let job_state = self.jobs.get_mut(&job).filter(|job_state| job_state.session == session);
        let detached = job_state.and_then(|job_state| job_state.detached.as_mut());
        let Some(detached) = detached.filter(|detached| !detached.was_attached) else { return };
        for PersistRequest { blob, replicas } in &blobs {
            if let Some(job_blob) = detached.blobs.get_or_insert(*blob) {
                job_blob.requested_replicas = job_blob.requested_replicas.max(*replicas).max(1);
            }
        }
        let blobs = blobs.into_iter().map(|persisted| persisted.blob.id).collect();
        out.push(Effect::PersistRequested { session, job, blobs });
    }

    /// Records the blobs that accepted outcomes of a detached job refer to, so that workers keep
    /// them.
    pub(super) fn retain_outcome_blobs(
        &mut self,
        batch: BatchId,
        first: u32,
        accepted: &RangeSet,
        outcomes: &Segment,
        out: &mut Vec<Effect>,
    ) {
        let Some(job) = self.batches.get(&batch).map(|batch_state| batch_state.job) else { return };
        let detached = self.jobs.get_mut(&job).and_then(|job_state| job_state.detached.as_mut());
        let Some(detached) = detached else { return };
        let mut blobs = Vec::new();
        let rows = outcomes.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end);
        for row in rows.filter(|row| accepted.contains(first + row)) {
            let mut strings = [&[][..]; ARITY_MAX];
            let Some((tag, arity)) = outcomes.row(row, &mut strings) else { continue };
            for blob in required_blobs(tag, &strings[..arity]).unwrap_or_default() {
                if detached.blobs.add_reference(batch, blob) {
                    blobs.push(blob.id);
                }
            }
        }
        emit_blobs_changed(job, blobs, out);
    }

    /// Makes `blobs` the only ones that a job keeps under `key`.
    pub(super) fn replace_job_blobs(
        &mut self,
        job: JobId,
        key: BatchId,
        blobs: &[BlobRef],
        out: &mut Vec<Effect>,
    ) {
        let Some(detached) = self.jobs.get_mut(&job).and_then(|it| it.detached.as_mut()) else {
            return;
        };
        let mut changed = detached.blobs.release_batch(&key);
        let added = blobs.iter().filter(|blob| detached.blobs.add_reference(key, **blob));
        changed.extend(added.map(|blob| blob.id));
        emit_blobs_changed(job, changed, out);
    }

    /// Lets the blobs that a job keeps under `from` take the place of those under `to`.
    pub(super) fn move_job_blobs(
        &mut self,
        job: JobId,
        from: BatchId,
        to: BatchId,
        out: &mut Vec<Effect>,
    ) {
        let Some(detached) = self.jobs.get_mut(&job).and_then(|it| it.detached.as_mut()) else {
            return;
        };
        let released = detached.blobs.release_batch(&to);
        let moved = detached.blobs.outcome_blobs.remove(&from);
        detached.blobs.outcome_blobs.extend(moved.map(|blobs| (to, blobs)));
        emit_blobs_changed(job, released, out);
    }

    /// Releases the blobs of a forgotten batch's outcomes.
    pub(super) fn release_outcome_blobs(
        &mut self,
        job: JobId,
        batch: &BatchId,
        out: &mut Vec<Effect>,
    ) {
        let detached_state =
            self.jobs.get_mut(&job).and_then(|job_state| job_state.detached.as_mut());
        let blobs =
            detached_state.map(|detached| detached.blobs.release_batch(batch)).unwrap_or_default();
        emit_blobs_changed(job, blobs, out);
    }

    /// Releases a detached job's inputs, if no batch is open and no client can submit more.
    pub(super) fn release_inputs_if_over(&mut self, job: JobId, out: &mut Vec<Effect>) {
        let Some(job_state) = self.jobs.get(&job).filter(|_| !self.has_listed_part(job)) else {
            return;
        };
        let can_grow = self.is_attached(job_state) && !job_state.was_attached();
        let detached = self.jobs.get_mut(&job).and_then(|job_state| job_state.detached.as_mut());
        let Some(detached) = detached.filter(|detached| detached.open_batches == 0 && !can_grow)
        else {
            return;
        };
        emit_blobs_changed(job, detached.blobs.release_inputs(), out);
    }
}

/// Releases all blobs of a job that was removed.
pub(super) fn release_all_blobs(id: JobId, job: &Job, out: &mut Vec<Effect>) {
    let detached = job.detached.iter();
    let blobs = detached.flat_map(|detached| detached.blobs.blobs.keys().copied()).collect();
    emit_blobs_changed(id, blobs, out);
}

fn emit_blobs_changed(job: JobId, blobs: Vec<BlobId>, out: &mut Vec<Effect>) {
    if !blobs.is_empty() {
        out.push(Effect::JobBlobsChanged { job, blobs });
    }
}
