//! The lineage of the arrays that tasks pass to their calls.
//!
//! Such an array is in no outcome, and the call may need it long after its caller has ended. So it
//! gets an entry of its own, under an id that no task has, with the caller's recipe. The rerun
//! repeats the caller. Its outcome and its calls are discarded, and only the array counts.

use alloc::boxed::Box;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{AttemptId, BatchId, BlobId, JobId, TaskId, WorkerId};
use allhands_common::lineage::{DataId, Unrecoverable};
use allhands_common::resident::Replica;
use serde::{Deserialize, Serialize};

use super::checkpoints::Checkpoint;
use super::{EntryKind, FIRST_TASK, Lineage, TrackedValue, ValueData};
use crate::Effect;
use crate::state::{Batch, Parent, State};

/// What distinguishes the entry of an array from that of a task's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallArray {
    /// The first task that has passed the array to a call.
    pub caller: TaskId,
    /// The caller's latest attempt that has done so.
    pub passed_in: AttemptId,
    /// The latest attempt that had the array's bytes when it made a call.
    made_in: AttemptId,
}

/// The index is the caller's, because a rerun finds its arguments by it.
fn entry_id(caller: TaskId, array: BlobId) -> TaskId {
    TaskId { batch: BatchId::of_task(caller, &array.0, 0), ..caller }
}

impl Lineage {
    /// Notes that a call is over, and needs its arrays no longer.
    pub(in crate::state) fn release_call(&mut self, call: BatchId) {
        for source in self.array_sources.remove(&call).unwrap_or_default() {
            if let Some(value) = self.tracked_mut(source) {
                value.open_calls -= 1;
            }
            self.check_later(source);
        }
    }
}

impl State {
    /// The entries of the arrays that `caller` was the first to pass to a call.
    pub fn arrays_passed_by(&self, caller: TaskId) -> impl Iterator<Item = TaskId> {
        let rest = self.lineage.arrays_by_caller.range((caller, FIRST_TASK)..);
        rest.take_while(move |(other, _)| *other == caller).map(|(_, array)| *array)
    }

    /// The task that runs again if the value of an entry is lost.
    pub fn task_to_repeat(&self, entry: TaskId) -> TaskId {
        self.call_array(entry).map_or(entry, |array| array.caller)
    }

    pub fn call_array(&self, entry: TaskId) -> Option<CallArray> {
        self.tracked_value(entry)?.call_array
    }

    /// Keeps the lineage of the `arrays` of a call that a task on `worker` has made or repeated.
    /// Each comes with whether that worker has all of it.
    pub(in crate::state) fn track_call_arrays(
        &mut self,
        call: BatchId,
        is_new: bool,
        worker: WorkerId,
        arrays: &[(BlobRef, bool)],
        out: &mut Vec<Effect>,
    ) {
        let batch = self.batches.get(&call).filter(|batch| self.keeps_lineage(batch.job));
        let parent = batch.and_then(Batch::links).and_then(|links| links.parent);
        let Some((job, parent)) = batch.map(|batch| batch.job).zip(parent) else { return };
        for &(blob, is_whole) in arrays {
            let source = match self.source_of_array(job, parent.task, blob.id) {
                Some(source) => source,
                None if is_new => self.add_call_array(parent, worker, blob, out),
                None => continue,
            };
            let Some(value) = self.lineage.tracked_mut(source) else { continue };
            if let Some(array) = &mut value.call_array {
                if array.caller == parent.task {
                    array.passed_in = parent.attempt;
                }
                if is_whole {
                    array.made_in = array.made_in.max(parent.attempt);
                }
            }
            if is_new {
                value.open_calls += 1;
                self.lineage.array_sources.entry(call).or_default().push(source);
            }
        }
    }

    /// The entry of an array that `caller` passes to a call: its own, or another of `job` whose
    /// rerun would make the array again.
    fn source_of_array(&self, job: JobId, caller: TaskId, blob: BlobId) -> Option<TaskId> {
        let first_run = self.original_of(caller.batch).map(|it| self.task_to_repeat(it));
        let mut own = first_run.into_iter().chain([caller]).map(|it| entry_id(it, blob));
        if let Some(entry) = own.find(|it| self.call_array(*it).is_some()) {
            return Some(entry);
        }
        let has_blob = |value: &TrackedValue| {
            value.has_recipe() && value.data.blobs.iter().any(|it| it.id == blob)
        };
        self.producers_of(DataId::Blob(blob)).find(|entry| {
            self.lineage.job_of(&entry.batch) == Some(job)
                && self.tracked_value(*entry).is_some_and(has_blob)
        })
    }

    fn add_call_array(
        &mut self,
        Parent { task: caller, attempt, .. }: Parent,
        worker: WorkerId,
        blob: BlobRef,
        out: &mut Vec<Effect>,
    ) -> TaskId {
        let entry = entry_id(caller, blob.id);
        let holder = self.workers.get(&worker).map(|it| Replica { worker, boot: it.boot });
        let workers = Vec::from_iter(holder);
        let data = ValueData {
            digest: None,
            resident: None,
            blobs: alloc::vec![blob],
            archive: None,
            worker_names: self.describe_workers(&workers),
            workers,
        };
        let recipe = self.keep_recipe(entry, caller);
        let array = CallArray { caller, passed_in: attempt, made_in: AttemptId::default() };
        let mut value = TrackedValue { call_array: Some(array), ..self.new_value(data, recipe) };
        if value.depth >= self.chain_steps_max() {
            value.checkpoint = Checkpoint::Copying;
        }
        if self.arrays_passed_by(caller).next().is_none() {
            out.push(Effect::CallerTracked { caller });
        }
        self.lineage.arrays_by_caller.insert((caller, entry));
        self.lineage.producers.insert((DataId::Blob(blob.id), entry));
        self.add_entry(entry, caller, EntryKind::Tracked(Box::new(value)));
        out.push(Effect::LineageChanged { task: entry });
        entry
    }

    /// Ends the rerun for an array, whose task has an outcome. `error` is how that task has failed.
    pub(super) fn finish_array_rerun(
        &mut self,
        entry: TaskId,
        error: Option<Unrecoverable>,
        out: &mut Vec<Effect>,
    ) {
        let Some(lost_before) = self.tracked_value(entry).map(|it| it.lost_before) else { return };
        let is_remade =
            |it: &TaskId| self.call_array(*it).is_some_and(|it| it.made_in >= lost_before);
        if is_remade(&entry) {
            self.cancel_rerun(entry, out);
            return out.push(Effect::LineageChanged { task: entry });
        }
        // Otherwise the caller would run once more for each of its arrays.
        let siblings = self.arrays_passed_by(self.task_to_repeat(entry));
        let unmade: Vec<TaskId> = siblings.filter(|it| !is_remade(it)).collect();
        let why = error.unwrap_or(Unrecoverable::ArrayDiffers);
        for sibling in unmade {
            self.drop_recipe(sibling, out);
            if let Some(value) = self.lineage.tracked_mut(sibling) {
                value.recipe = Err(why.clone());
            }
        }
        self.stop_batch(self.latest_run(entry).batch, self.loss_error(entry, &why), out);
    }
}
