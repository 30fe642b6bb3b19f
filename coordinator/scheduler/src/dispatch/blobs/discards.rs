//! Tells a worker to delete the blobs of an execution's value when nobody can ask for them again.
//! The next value then gets their pages of memory, and their bytes are never written to the disk.
//!
//! Two things end independently: the log removes the value after its last user, and the program
//! releases the arrays that it has pinned when it got the outcome. A blob is discarded after both.
//!
//! This is soft state. Any blob that is not discarded stays until its worker needs the room.

use alloc::vec;
use alloc::vec::Vec;

use allhands_common::id::{BlobId, SessionId, TaskId, WorkerId};
use allhands_common::outputs::Outputs;
use allhands_common::range::TaskRange;
use allhands_common::result_refs::required_blobs;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::worker::Order;

use super::Blobs;
use crate::State;
use crate::dispatch::handlers::BlobHandler;
use crate::state::Batch;

/// Some entries never end: those of outcomes that the log has refused, and of arrays that a program
/// does not pin, such as its own. At this many values, or blobs of one session, all are forgotten.
const ENTRIES_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct Discards {
    /// The session and the blobs of each value that the log has not removed yet.
    values: SortedMap<TaskId, (SessionId, Vec<BlobId>)>,
    candidates: SortedMap<SessionId, SortedMap<BlobId, Candidate>>,
}

/// A blob of one value, or of several that have the same bytes.
#[derive(Debug, Default)]
struct Candidate {
    /// How many of those the log has not removed yet.
    value_count: u32,
    /// The workers that have made the removed ones.
    workers: SortedSet<WorkerId>,
    is_released_by_program: bool,
}

impl Discards {
    fn is_full(&self, session: SessionId) -> bool {
        let blobs = self.candidates.get(&session).map_or(0, SortedMap::len);
        self.values.len().max(blobs) >= ENTRIES_MAX
    }

    pub(super) fn forget_session(&mut self, session: SessionId) {
        if self.candidates.remove(&session).is_some() {
            self.values.retain(|_, (owner, _)| *owner != session);
        }
    }
}

impl Blobs {
    /// Notes the blobs in the outcomes that a worker has reported, from the task `first` on.
    pub(in crate::dispatch) fn note_values(
        &mut self,
        state: &State,
        batch: &Batch,
        first: TaskId,
        outcomes: &Segment,
    ) {
        // The cache claims a result only some time after its task has ended.
        let is_of_program = batch.keeps_outcomes && batch.depth() == 0;
        if !is_of_program || batch.spec.policy.caching.is_some() {
            return;
        }
        let Some(job) = state.job_of(batch).filter(|job| job.detached.is_none()) else { return };

        if self.discards.is_full(job.session) {
            self.discards = Discards::default();
        }

        let Discards { values, candidates } = &mut self.discards;
        for row in outcomes.ranges_with_result_refs().flat_map(|rows| rows.start..rows.end) {
            let task = TaskId { index: first.index + row, ..first };

            // Later tasks read output files without being users of the value.
            if values.contains_key(&task) || Outputs::of_row(outcomes, row).is_some() {
                continue;
            }

            let blobs = blobs_of_row(outcomes, row);
            for blob in &blobs {
                let candidate =
                    candidates.entry(job.session).or_default().entry(*blob).or_default();
                candidate.value_count += 1;
                candidate.is_released_by_program = false;
            }
            if !blobs.is_empty() {
                values.insert(task, (job.session, blobs));
            }
        }
    }
}

impl BlobHandler<'_> {
    /// Handles the removal of a value. `sole_holder` is its worker, unless another has read it:
    /// then a lost result there may have to be computed from this copy.
    pub(in crate::dispatch) fn discard_removed_value(
        &mut self,
        state: &State,
        task: TaskId,
        sole_holder: Option<WorkerId>,
    ) {
        let Some((session, blobs)) = self.blobs.discards.values.remove(&task) else { return };

        // A parked session's values leave the state with it, but its program may return for them.
        if !state.sessions.contains_key(&session) {
            return;
        }

        // The worker holds the result until it forgets the batch, which is ordered only later.
        if let Some(worker) = sole_holder.filter(|_| !state.batches.contains_key(&task.batch)) {
            let tasks = vec![TaskRange::new(task.index, task.index + 1)];
            self.workers.queue_order(worker, Order::Fetched { batch: task.batch, tasks });
        }

        for blob in blobs {
            self.update_candidate(session, blob, |candidate| {
                candidate.value_count -= 1;
                candidate.workers.extend(sole_holder);
            });
        }
    }

    /// Handles a program's release of blobs, after its claims on them have ended.
    pub(in crate::dispatch) fn discard_released(&mut self, session: SessionId, blobs: &[BlobId]) {
        for blob in blobs {
            self.update_candidate(session, *blob, |it| it.is_released_by_program = true);
        }
    }

    /// Applies `change`, and discards the blob if that was the last thing to end.
    fn update_candidate(
        &mut self,
        session: SessionId,
        blob: BlobId,
        change: impl FnOnce(&mut Candidate),
    ) {
        let Some(candidates) = self.blobs.discards.candidates.get_mut(&session) else { return };
        let Some(candidate) = candidates.get_mut(&blob) else { return };
        change(candidate);

        let awaits_program = !candidate.is_released_by_program && !candidate.workers.is_empty();
        if candidate.value_count > 0 || awaits_program {
            return;
        }
        let workers = candidates.remove(&blob).unwrap_or_default().workers;

        // The worker that keeps a claimed blob may still have to fetch it from these.
        if !self.blobs.claimed.contains_key(&blob) {
            for worker in workers {
                self.workers.queue_order(worker, Order::Discard { blob });
            }
        }
    }
}

fn blobs_of_row(outcomes: &Segment, row: u32) -> Vec<BlobId> {
    let mut strings = [&[][..]; ARITY_MAX];
    let Some((tag, arity)) = outcomes.row(row, &mut strings) else { return Vec::new() };

    let blobs = required_blobs(tag, &strings[..arity]).unwrap_or_default();
    blobs.into_iter().map(|blob| blob.id).collect()
}
