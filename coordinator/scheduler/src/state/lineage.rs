//! The [lineage](allhands_common::lineage) of executions: what is needed to compute a value again
//! after the workers that had it are lost.
//!
//! A value on workers has an entry with its [`Recipe`], and each of its inputs has an entry too.
//! Entries outlive their batches and the bytes of their values. An entry goes when its value is no
//! longer *wanted* (by a handle or an unfinished task), and no other recipe names it.
//!
//! | job | where |
//! |---|---|
//! | adding entries as tasks end | [`record`] |
//! | who has used a value, and so whether it may change | [`uses`] |
//! | starting a rerun, and judging its outcome | [`reruns`] |
//! | bounding long chains by copies | [`checkpoints`] |
//! | arrays that tasks pass to their calls | [`call_arrays`] |

mod call_arrays;
mod checkpoints;
mod invariants;
mod record;
mod reruns;
mod uses;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::execution::DependencyKind;
use allhands_common::id::{AttemptId, BatchId, JobId, SegmentId, TaskId};
use allhands_common::lineage::{DataId, Unrecoverable};
use allhands_common::policy::BatchSpec;
use allhands_common::range::TaskRange;
use allhands_common::resident::{Replica, ResidentRef};
use allhands_common::value_digest::ValueDigest;
use serde::{Deserialize, Serialize};

pub use self::call_arrays::CallArray;
use self::checkpoints::Checkpoint;
use super::large_values::{ALL_TASKS, task_id_range};
use super::{ArgumentSegment, FaultKind, OutcomeSegment, State, TaskStatus};
use crate::{Effect, LineageChange};

/// The approximate memory of an entry with its indexes, and of each input of a recipe.
const ENTRY_BYTES: u64 = 1024;
const INPUT_BYTES: u64 = 96;

/// Segments are on disk, so only this fraction of their size counts as memory.
const DISK_BYTES_DIVISOR: u64 = 16;

/// No task id sorts before this one.
const FIRST_TASK: TaskId = TaskId { batch: BatchId([0; _]), index: 0 };

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Lineage {
    /// The jobs that have lineage. A program of an earlier release recomputes values by itself.
    jobs: BTreeSet<JobId>,
    entries: BTreeMap<TaskId, Entry>,
    /// What the entries of each batch share.
    origins: BTreeMap<BatchId, Origin>,
    /// The values that refer to each piece of data, or did so before a rerun.
    producers: BTreeSet<(DataId, TaskId)>,
    /// For each rerun that has not delivered a value, the task that it repeats.
    reruns: BTreeMap<BatchId, TaskId>,
    /// The executions that each outcome has handles on. Its readers may read those too.
    handles: BTreeMap<TaskId, Vec<TaskId>>,
    /// For each unfinished call of a task, the entries whose values contain its arrays.
    array_sources: BTreeMap<BatchId, Vec<TaskId>>,
    /// Each [`CallArray`]'s caller and entry.
    arrays_by_caller: BTreeSet<(TaskId, TaskId)>,
    /// The sum of [`Entry::weight`].
    weight: u64,
    /// Tasks whose entries may have become unneeded. Checked at the end of each command.
    #[serde(skip)]
    to_check: Vec<TaskId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Origin {
    job: JobId,
    call_number: u32,
    /// `None` while the batch has only plain entries.
    spec: Option<Arc<BatchSpec>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    /// The outcome that counts: the task's own, or that of its last successful rerun.
    /// A [`CallArray`] has none.
    outcome: Option<OutcomeSegment>,
    /// The tasks whose recipes name this one.
    dependants: BTreeSet<TaskId>,
    /// What the entry counts towards the limit on the lineage's memory, in bytes.
    weight: u64,
    kind: EntryKind,
}

/// Only a tracked value can be lost. The other, *plain* entries keep an input's outcome.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum EntryKind {
    Tracked(Box<TrackedValue>),
    Value,
    Fault(FaultKind),
    Forwarded(TaskId),
    Merged(TaskId),
}

/// A value with bytes on workers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrackedValue {
    pub data: ValueData,
    /// All data that the value has ever referred to.
    indexed_data: Vec<DataId>,
    recipe: Result<Recipe, Unrecoverable>,
    /// The pinned batch of the rerun that has made `data`.
    finished_rerun: Option<BatchId>,
    /// The pinned batch of a rerun that is unfinished, or has failed. Readers get its outcome.
    pub rerun: Option<BatchId>,
    /// How many losses of the value have been resolved.
    pub loss_count: u32,
    /// Attempts before this one may have found the value lost.
    pub lost_before: AttemptId,
    /// Attempts before this one may have read a value that no longer counts.
    changed_before: AttemptId,
    /// Whether a handle on the task may exist.
    pub is_held: bool,
    /// Whether something that cannot be undone has used the value.
    pub is_used: bool,
    /// Whether an input has changed, so that `data` no longer counts.
    pub is_void: bool,
    /// The length of the longest chain of recipes that ends here and has no checkpoint.
    depth: u32,
    checkpoint: Checkpoint,
    /// Whether the bytes are kept for the sake of the dependants' recipes.
    is_retained: bool,
    /// How many unfinished calls of tasks have one of the value's arrays as an argument.
    pub open_calls: u32,
    pub call_array: Option<CallArray>,
    /// Whether its task has run for much longer than a copy of its blobs takes.
    pub is_worth_copying: bool,
}

/// The bytes that one run of a task has left on workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueData {
    /// `None` if a worker of an earlier release has made the value.
    digest: Option<ValueDigest>,
    pub resident: Option<ResidentRef>,
    /// The result's blob, and the arrays in the result.
    pub blobs: Vec<BlobRef>,
    /// The archive of the task's output files, which only the task's caller needs.
    pub archive: Option<BlobRef>,
    /// The workers that had the bytes when the task ended.
    pub workers: Vec<Replica>,
    /// Their names, which the roster forgets when they are lost.
    worker_names: String,
}

/// How to call a task again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Recipe {
    arguments: ArgumentSegment,
    context: Option<SegmentId>,
    dependencies: Vec<(TaskId, DependencyKind)>,
    /// The entries of the dependencies, and of the executions that those lead to.
    inputs: Vec<TaskId>,
}

impl ValueData {
    pub fn ids(&self) -> impl Iterator<Item = DataId> {
        let blobs = self.all_blobs().map(|blob| DataId::Blob(blob.id));
        blobs.chain(self.resident.map(|resident| DataId::Resident(resident.id)))
    }

    pub fn all_blobs(&self) -> impl Iterator<Item = &BlobRef> {
        self.blobs.iter().chain(&self.archive)
    }
}

impl TrackedValue {
    pub const fn has_recipe(&self) -> bool {
        self.recipe.is_ok()
    }

    /// Whether the value has used its inputs. For an array, it is the caller's outcome that has.
    const fn counts_as_reader(&self) -> bool {
        !self.is_void && self.call_array.is_none()
    }

    /// The batches that this value of `task` pins.
    fn pinned_batches(&self, task: TaskId) -> impl Iterator<Item = BatchId> {
        [self.finished_rerun, self.rerun, self.is_retained.then_some(task.batch)]
            .into_iter()
            .flatten()
    }
}

impl Recipe {
    fn segments(&self) -> impl Iterator<Item = SegmentId> + use<> {
        self.context.into_iter().chain([self.arguments.segment])
    }
}

impl Entry {
    fn tracked(&self) -> Option<&TrackedValue> {
        if let EntryKind::Tracked(value) = &self.kind { Some(value) } else { None }
    }
}

impl Lineage {
    fn tracked_mut(&mut self, task: TaskId) -> Option<&mut TrackedValue> {
        let entry = self.entries.get_mut(&task)?;
        if let EntryKind::Tracked(value) = &mut entry.kind { Some(value) } else { None }
    }

    fn tracked_values(&self) -> impl Iterator<Item = (TaskId, &TrackedValue)> {
        self.entries.iter().filter_map(|(task, entry)| Some((*task, entry.tracked()?)))
    }

    pub(super) fn job_of(&self, batch: &BatchId) -> Option<JobId> {
        self.origins.get(batch).map(|origin| origin.job)
    }

    pub(super) fn outcome_of(&self, task: TaskId) -> Option<OutcomeSegment> {
        self.entries.get(&task)?.outcome
    }

    /// The status of a task whose batch is gone.
    pub(super) fn status_of(&self, task: TaskId) -> TaskStatus<'_> {
        match self.entries.get(&task).map(|entry| &entry.kind) {
            None => TaskStatus::Unknown,
            Some(EntryKind::Tracked(_) | EntryKind::Value) => TaskStatus::Value,
            Some(EntryKind::Fault(fault)) => TaskStatus::Fault(fault),
            Some(EntryKind::Forwarded(to) | EntryKind::Merged(to)) => TaskStatus::Forwarded(*to),
        }
    }

    /// The equal call that a task was merged into.
    pub(super) fn merged_into(&self, task: TaskId) -> Option<TaskId> {
        if let EntryKind::Merged(to) = self.entries.get(&task)?.kind { Some(to) } else { None }
    }

    /// The segments of all entries, once for each reference.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> {
        let recipes = self.tracked_values().flat_map(|(_, value)| &value.recipe);
        let outcomes = self.entries.values().filter_map(|entry| Some(entry.outcome?.segment));
        outcomes.chain(recipes.flat_map(Recipe::segments))
    }

    /// The batches that entries pin, once for each pin.
    pub(super) fn pinned_batches(&self) -> impl Iterator<Item = BatchId> {
        self.tracked_values().flat_map(|(task, value)| value.pinned_batches(task))
    }

    pub(super) const fn weight(&self) -> u64 {
        self.weight
    }

    /// Notes that a reference to `task` is gone.
    pub(super) fn check_later(&mut self, task: TaskId) {
        if self.entries.contains_key(&task) {
            self.to_check.push(task);
        }
    }

    pub(super) fn next_to_check(&mut self) -> Option<TaskId> {
        self.to_check.pop()
    }

    /// Notes that an outcome has a handle on `task`, even if the program has dropped its own.
    pub(super) fn add_handle(&mut self, task: TaskId) {
        if let Some(value) = self.tracked_mut(task) {
            value.is_held = true;
        }
    }

    /// Notes that no handle is left on these tasks, except on those for which `is_held` is true.
    pub(super) fn drop_handles(
        &mut self,
        batch: BatchId,
        tasks: TaskRange,
        is_held: impl Fn(&TaskId) -> bool,
    ) {
        for (task, entry) in self.entries.range_mut(task_id_range(batch, tasks)) {
            if let EntryKind::Tracked(value) = &mut entry.kind
                && value.is_held
                && !is_held(task)
            {
                value.is_held = false;
                self.to_check.push(*task);
            }
        }
    }

    /// Notes that a batch leaves the state.
    pub(super) fn forget_batch(&mut self, batch: BatchId) {
        self.drop_handles(batch, ALL_TASKS, |_| false);
        self.handles.extract_if(task_id_range(batch, ALL_TASKS), |_, _| true).for_each(drop);
    }
}

impl State {
    pub fn keeps_lineage(&self, job: JobId) -> bool {
        self.lineage.jobs.contains(&job)
    }

    pub fn has_lineage(&self) -> bool {
        !self.lineage.entries.is_empty()
    }

    pub fn tracked_value(&self, task: TaskId) -> Option<&TrackedValue> {
        self.lineage.entries.get(&task)?.tracked()
    }

    pub fn tracked_values(&self) -> impl Iterator<Item = (TaskId, &TrackedValue)> {
        self.lineage.tracked_values()
    }

    pub fn tracked_values_in(
        &self,
        batch: BatchId,
        tasks: TaskRange,
    ) -> impl Iterator<Item = (TaskId, &TrackedValue)> {
        let entries = self.lineage.entries.range(task_id_range(batch, tasks));
        entries.filter_map(|(task, entry)| Some((*task, entry.tracked()?)))
    }

    /// The tracked values that refer to `data`, or did so before a rerun.
    pub fn producers_of(&self, data: DataId) -> impl Iterator<Item = TaskId> {
        let rest = self.lineage.producers.range((data, FIRST_TASK)..);
        rest.take_while(move |(other, _)| *other == data).map(|(_, task)| *task)
    }

    /// Whether anything may still read a tracked value.
    pub fn is_wanted(&self, task: TaskId) -> bool {
        self.tracked_value(task).is_some_and(|value| {
            value.is_held || value.open_calls > 0 || self.reference_count(task) > 0
        })
    }

    /// Whether an unfinished task refers to a tracked value.
    pub fn has_unfinished_dependants(&self, task: TaskId) -> bool {
        self.tracked_value(task)
            .is_some_and(|it| self.reference_count(task) > u32::from(it.is_retained))
    }

    pub(super) fn change_lineage(&mut self, change: LineageChange, out: &mut Vec<Effect>) {
        match change {
            LineageChange::Keep(job) => {
                if self.jobs.contains_key(&job) {
                    self.lineage.jobs.insert(job);
                }
            }
            LineageChange::Recompute { loss, is_read, arguments } => {
                self.open_rerun(loss, is_read, arguments.bytes, out);
            }
            LineageChange::Found(loss) => self.keep_found_value(loss, out),
            LineageChange::MarkUsed(task) => self.lineage.mark_used(task),
            LineageChange::SecureCheckpoint(task) => self.secure_checkpoint(task, out),
            LineageChange::DropRecipes(tasks) => self.replace_recipes_by_copies(tasks, out),
        }
    }

    /// Releases what an entry no longer needs, and the entry itself if nothing needs it.
    pub(super) fn check_entry(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        self.update_retention(task, out);
        if self.is_wanted(task) {
            return;
        }
        if let Some(value) = self.lineage.tracked_mut(task) {
            if let Some(batch) = value.finished_rerun.take() {
                self.unpin(batch);
            }
            self.cancel_rerun(task, out);
            out.push(Effect::LineageChanged { task });
        }
        let is_unnamed = self.lineage.entries.get(&task).is_some_and(|it| it.dependants.is_empty());
        if is_unnamed && self.reference_count(task) == 0 {
            self.remove_entry(task, out);
        }
    }

    fn remove_entry(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        self.drop_recipe(task, out);
        let lineage = &mut self.lineage;
        let Some(entry) = lineage.entries.remove(&task) else { return };
        lineage.weight -= entry.weight;
        out.extend(entry.outcome.map(|it| Effect::DeleteSegment { segment: it.segment }));
        if let Some(array) = entry.tracked().and_then(|value| value.call_array) {
            lineage.arrays_by_caller.remove(&(array.caller, task));
        }
        for data in entry.tracked().into_iter().flat_map(|value| &value.indexed_data) {
            lineage.producers.remove(&(*data, task));
        }
        if lineage.entries.range(task_id_range(task.batch, ALL_TASKS)).next().is_none() {
            lineage.origins.remove(&task.batch);
        }
    }

    /// Forgets how a value was made. Its inputs may not change after that.
    fn drop_recipe(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let Some(value) = self.lineage.tracked_mut(task).filter(|it| it.has_recipe()) else {
            return;
        };
        let Ok(recipe) = core::mem::replace(&mut value.recipe, Err(Unrecoverable::NoLineage))
        else {
            return;
        };
        let counts = value.counts_as_reader();
        out.extend(recipe.segments().map(|segment| Effect::DeleteSegment { segment }));
        for input in recipe.inputs {
            if let Some(entry) = self.lineage.entries.get_mut(&input) {
                entry.dependants.remove(&task);
            }
            if counts {
                self.lineage.mark_used(input);
            }
            self.lineage.check_later(input);
        }
    }

    /// Takes a job's lineage out of the state. The result owns its segments.
    pub(super) fn take_lineage(&mut self, job: JobId, out: &mut Vec<Effect>) -> Lineage {
        let mut taken = Lineage::default();
        let all = &mut self.lineage;
        if !all.jobs.remove(&job) {
            return taken;
        }
        taken.jobs.insert(job);
        taken.origins.extend(all.origins.extract_if(.., |_, origin| origin.job == job));
        for batch in taken.origins.keys() {
            taken
                .entries
                .extend(all.entries.extract_if(task_id_range(*batch, ALL_TASKS), |_, _| true));
        }
        for (task, entry) in &taken.entries {
            taken.weight += entry.weight;
            let Some(value) = entry.tracked() else { continue };
            taken.reruns.extend(value.rerun.and_then(|batch| all.reruns.remove_entry(&batch)));
            let by_caller = value.call_array.map(|array| (array.caller, *task));
            taken.arrays_by_caller.extend(by_caller.and_then(|it| all.arrays_by_caller.take(&it)));
            let indexed = value.indexed_data.iter();
            taken.producers.extend(indexed.filter_map(|data| all.producers.take(&(*data, *task))));
        }
        all.weight -= taken.weight;
        let is_of_job = |id: &BatchId| self.batches.get(id).is_some_and(|it| it.job == job);
        taken.handles.extend(all.handles.extract_if(.., |task, _| is_of_job(&task.batch)));
        taken.array_sources.extend(all.array_sources.extract_if(.., |call, _| is_of_job(call)));
        for (task, value) in taken.tracked_values() {
            for batch in value.pinned_batches(task) {
                self.unpin(batch);
            }
            if let Some(values) = self.value_table.as_mut().filter(|_| value.is_retained) {
                values.remove_reference(task, out);
            }
            out.push(Effect::LineageChanged { task });
        }
        taken
    }

    /// Removes the lineage of a job that ends.
    pub(super) fn forget_lineage(&mut self, job: JobId, out: &mut Vec<Effect>) {
        let lineage = self.take_lineage(job, out);
        out.extend(lineage.segments().map(|segment| Effect::DeleteSegment { segment }));
    }

    /// Reverses [`Self::take_lineage`].
    pub(super) fn restore_lineage(&mut self, taken: Lineage, out: &mut Vec<Effect>) {
        for (task, value) in taken.tracked_values() {
            for batch in value.pinned_batches(task) {
                self.pin(batch);
            }
            if let Some(values) = self.value_table.as_mut().filter(|_| value.is_retained) {
                values.add_reference(task);
            }
            out.push(Effect::LineageChanged { task });
        }
        let Lineage {
            jobs,
            entries,
            origins,
            producers,
            reruns,
            handles,
            array_sources,
            arrays_by_caller,
            weight,
            to_check: _,
        } = taken;
        let all = &mut self.lineage;
        // Tasks of other jobs may have ended meanwhile, and released their inputs.
        all.to_check.extend(entries.keys());
        all.jobs.extend(jobs);
        all.entries.extend(entries);
        all.origins.extend(origins);
        all.producers.extend(producers);
        all.reruns.extend(reruns);
        all.handles.extend(handles);
        all.array_sources.extend(array_sources);
        all.arrays_by_caller.extend(arrays_by_caller);
        all.weight += weight;
    }
}
