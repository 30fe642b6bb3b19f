//! Shared arrays that a task passes to its child calls. A child call may start after its parent has
//! ended, when the parent's arrays would normally be released. So the state lists each call's
//! arrays until the call has ended.

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BatchId, JobId, SessionId, WorkerId};

use super::{Batch, State};
use crate::Effect;

impl State {
    /// The session that holds the arrays which a job's program has shared. `None` for a detached
    /// job.
    pub fn array_holder(&self, job: JobId) -> Option<SessionId> {
        self.jobs.get(&job).filter(|job| job.detached.is_none()).map(|job| job.session)
    }

    /// Records that a task on `worker` has passed `arrays` to the child call `batch`. A repeated
    /// call emits the effect too, because the retried parent may have recreated the arrays. That
    /// applies even if the call has ended, since it may have passed the arrays on to its own
    /// children.
    pub(super) fn record_call_arrays(
        &mut self,
        batch: BatchId,
        is_new: bool,
        worker: WorkerId,
        mut arrays: Vec<(BlobRef, bool)>,
        out: &mut Vec<Effect>,
    ) {
        if arrays.is_empty() {
            return;
        }
        arrays.sort_unstable();
        arrays.dedup_by_key(|(blob, _)| blob.id);
        if is_new {
            let Some(batch_state) = self.batches.get_mut(&batch).filter(|it| !it.is_over()) else {
                return;
            };
            *batch_state.links_mut().arrays = arrays.iter().map(|(blob, _)| *blob).collect();
        }
        let holder =
            self.batches.get(&batch).and_then(|batch_state| self.array_holder(batch_state.job));
        self.track_call_arrays(batch, is_new, worker, &arrays, out);
        out.push(Effect::CalledWithArrays { holder, worker, arrays, is_new });
    }

    /// Releases the arrays of a call that is over.
    pub(super) fn release_arrays(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        if batch_state.links().is_none_or(|links| links.arrays.is_empty()) {
            return;
        }
        let arrays = core::mem::take(&mut batch_state.links_mut().arrays);
        let arrays = arrays.iter().map(|blob| blob.id).collect();
        let holder =
            self.batches.get(&batch).and_then(|batch_state| self.array_holder(batch_state.job));
        self.lineage.release_call(batch);
        out.push(Effect::CallArraysReleased { holder, arrays });
    }

    /// The arrays of all unfinished calls, once per call, each with its job's
    /// [holder](Self::array_holder).
    pub fn arrays_of_calls(&self) -> impl Iterator<Item = (Option<SessionId>, &BlobRef)> {
        self.batches.values().flat_map(|batch: &Batch| {
            let arrays = batch.links().into_iter().flat_map(|links| links.arrays.iter());
            arrays.map(|blob| (self.array_holder(batch.job), blob))
        })
    }
}
