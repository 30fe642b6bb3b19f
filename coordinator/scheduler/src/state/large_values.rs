//! Large task results that are stored outside their segments: where each is, and what still refers
//! to it.
//!
//! A batch stays as long as anything refers to any of its tasks. A large value is removed sooner,
//! when its own last reference goes, be that the program's handle or an unfinished task. So a
//! pipeline needs room only for the values that are in use.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;

use allhands_common::blob::BlobRef;
use allhands_common::execution::Dependency;
use allhands_common::id::{BatchId, SegmentId, TaskId, WorkerId};
use allhands_common::lineage::rows_with_remote_data;
use allhands_common::range::TaskRange;
use allhands_common::resident::{Replica, ResidentRef, ValueId};
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{STORED, Segment};
use allhands_common::time::ClusterTime;
use allhands_common::wire::resident::Value;
use serde::{Deserialize, Serialize};

use super::{Batch, State};
use crate::Effect;

pub(super) const ALL_TASKS: TaskRange = TaskRange::new(0, u32::MAX);

/// All large values and their reference counts. The state has this table with
/// [`resident_values`](super::Features::resident_values).
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct ValueTable {
    /// When this table was created. References from outcomes to the tasks of older batches may be
    /// missing from it.
    tracked_since: ClusterTime,
    by_task: BTreeMap<TaskId, LargeValue>,
    /// The number of references to each task, from unfinished tasks and from
    /// [`LargeValue::inputs`].
    reference_counts: BTreeMap<TaskId, u32>,
    /// The tasks whose handles were returned in outcomes. Their values stay as long as their batch.
    returned_handles: BTreeSet<TaskId>,
}

/// An outcome whose bytes are not in its segment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LargeValue {
    pub size_bytes: u64,
    pub location: ValueLocation,
    /// Whether the program has dropped all its handles on this value.
    handles_dropped: bool,
    /// The tasks whose values this value was computed from, if the job has no lineage. A program of
    /// an earlier release needs them to recompute lost blobs, until it drops its handles.
    inputs: Vec<TaskId>,
}

/// Where the bytes of a [`LargeValue`] are.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum ValueLocation {
    /// The value is in the memory of two workers.
    Resident(ResidentRef),
    /// The value was in workers' memory, and has since been moved to a segment on the coordinators.
    Stored(ValueId, SegmentId),
    /// The value consists of blobs that this worker has made: a result that became a blob, or
    /// shared arrays.
    Blobs(WorkerId),
}

impl ValueLocation {
    const fn resident(self) -> Option<ResidentRef> {
        match self {
            Self::Resident(resident) => Some(resident),
            Self::Stored(..) | Self::Blobs(_) => None,
        }
    }

    /// The workers that have the value's bytes, according to the replicated state.
    pub fn workers(&self) -> impl Iterator<Item = WorkerId> + use<> {
        let workers = match self {
            Self::Resident(resident) => resident.replicas.map(|replica| Some(replica.worker)),
            Self::Stored(..) => [None; 2],
            Self::Blobs(worker) => [Some(*worker), None],
        };
        workers.into_iter().flatten()
    }
}

/// The rows of a segment whose outcomes are large values, with the length and the location of each.
pub(crate) fn large_values(outcomes: &Segment) -> impl Iterator<Item = (u32, u64, ValueLocation)> {
    rows_with_remote_data(outcomes).filter_map(|row| {
        let (tag, string) = outcomes.tag_and_value(row)?;
        if let Some(resident) = ResidentRef::from_outcome(tag, string) {
            return Some((row, resident.value_bytes.into(), ValueLocation::Resident(resident)));
        }
        let names = ResultRefs::decode(outcomes.result_refs(row)?).ok()?;
        let stored = BlobRef::from_bytes(string).filter(|_| tag == STORED).map(|blob| blob.bytes);
        // An array that the task received and merely returned counts as 0 bytes. The outcome is
        // still tracked, because the worker keeps the array for it.
        let arrays =
            names.referenced_data.iter().map(|(it, made)| if *made { it.bytes() } else { 0 });
        Some((
            row,
            arrays.chain(stored).reduce(u64::saturating_add)?,
            ValueLocation::Blobs(names.worker?),
        ))
    })
}

pub(super) fn task_id_range(batch: BatchId, tasks: TaskRange) -> Range<TaskId> {
    TaskId { batch, index: tasks.start }..TaskId { batch, index: tasks.end.max(tasks.start) }
}

impl ValueTable {
    pub(super) fn add_reference(&mut self, task: TaskId) {
        *self.reference_counts.entry(task).or_default() += 1;
    }

    pub(super) fn remove_reference(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let Some(users) = self.reference_counts.get_mut(&task) else { return };
        *users -= 1;
        if *users == 0 {
            self.reference_counts.remove(&task);
            self.remove_if_unused(task, out);
        }
    }

    fn remove_if_unused(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let is_dropped = self.by_task.get(&task).is_some_and(|value| value.handles_dropped);
        let is_used = self.reference_counts.contains_key(&task)
            && !crate::planted("value_goes_with_its_handle");
        if is_dropped && !is_used && !self.returned_handles.contains(&task) {
            self.remove(task, out);
        }
    }

    /// Removes a value and releases its inputs. The recursion is at most one level deep, because an
    /// input is removed only after its own inputs were released.
    pub(super) fn remove(&mut self, task: TaskId, out: &mut Vec<Effect>) {
        let Some(LargeValue { location, inputs, .. }) = self.by_task.remove(&task) else { return };
        if let ValueLocation::Stored(_, segment) = location {
            out.push(Effect::DeleteSegment { segment });
        }
        out.push(Effect::ValueRemoved { task, place: location });
        for input in inputs {
            self.remove_reference(input, out);
        }
    }

    fn tasks_with_values(&self, batch: BatchId, tasks: TaskRange) -> Vec<TaskId> {
        self.by_task.range(task_id_range(batch, tasks)).map(|(task, _)| *task).collect()
    }

    /// The segments of the values that the coordinators store, with their sizes.
    pub(super) fn stored_segments(&self) -> impl Iterator<Item = (SegmentId, u64)> {
        self.by_task.values().filter_map(|value| match value.location {
            ValueLocation::Stored(_, segment) => Some((segment, value.size_bytes)),
            ValueLocation::Resident(_) | ValueLocation::Blobs(_) => None,
        })
    }

    /// Copies the values of some batches, without reference counts.
    pub(super) fn copy_of(&self, batches: impl Iterator<Item = BatchId>) -> Self {
        let mut copy = Self::default();
        for tasks in batches.map(|batch| task_id_range(batch, ALL_TASKS)) {
            copy.returned_handles.extend(self.returned_handles.range(tasks.clone()));
            for (task, value) in self.by_task.range(tasks) {
                copy.by_task.insert(*task, LargeValue { inputs: Vec::new(), ..*value });
            }
        }
        copy
    }

    /// Adds the values that [`Self::copy_of`] has returned.
    pub(super) fn restore(&mut self, copy: Self, out: &mut Vec<Effect>) {
        let residents = copy.by_task.values().filter_map(|value| value.location.resident());
        out.extend(residents.map(Effect::ResidentValueAdded));
        self.by_task.extend(copy.by_task);
        self.returned_handles.extend(copy.returned_handles);
    }

    /// Removes the values of a batch that leaves the state.
    pub(super) fn remove_batch(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        for task in self.tasks_with_values(batch, ALL_TASKS) {
            self.remove(task, out);
        }
        self.returned_handles.extract_if(task_id_range(batch, ALL_TASKS), |_| true).for_each(drop);
    }
}

impl State {
    fn has_large_values(&self) -> bool {
        self.value_table.as_ref().is_some_and(|values| !values.by_task.is_empty())
    }

    pub fn large_value(&self, task: TaskId) -> Option<&LargeValue> {
        self.value_table.as_ref()?.by_task.get(&task)
    }

    /// How many unfinished tasks and retained checkpoints refer to a task.
    pub(super) fn reference_count(&self, task: TaskId) -> u32 {
        self.value_table
            .as_ref()
            .and_then(|it| it.reference_counts.get(&task))
            .copied()
            .unwrap_or(0)
    }

    /// The locations of all large values.
    pub fn value_locations(&self) -> impl Iterator<Item = &ValueLocation> {
        self.value_table
            .iter()
            .flat_map(|values| values.by_task.values())
            .map(|value| &value.location)
    }

    /// The large values that a task depends on, each with the task that produced it.
    pub fn large_inputs<'a>(
        &'a self,
        batch: &'a Batch,
        index: u32,
    ) -> impl Iterator<Item = (TaskId, &'a LargeValue)> {
        let links = batch.links().filter(|_| self.has_large_values());
        let named = links.and_then(|links| links.dependencies.get(&index)).into_iter().flatten();
        let inputs = named
            .filter(|(_, need)| need.delays_start())
            .map(|(on, _)| self.value_producer(self.follow_forwards(*on).0));
        inputs.filter_map(|task| Some((task, self.large_value(task)?)))
    }

    fn large_values_of(
        &self,
        batch: BatchId,
        tasks: TaskRange,
    ) -> impl Iterator<Item = &LargeValue> {
        self.value_table
            .iter()
            .flat_map(move |values| values.by_task.range(task_id_range(batch, tasks)))
            .map(|(_, value)| value)
    }

    /// The total size of the values that the `RESIDENT` outcomes of these tasks refer to.
    pub fn resident_bytes(&self, batch: BatchId, tasks: TaskRange) -> usize {
        let residents = self
            .large_values_of(batch, tasks)
            .filter(|it| !matches!(it.location, ValueLocation::Blobs(_)));
        residents.map(|value| value.size_bytes as usize).sum()
    }

    /// A task's value, if it is currently held in workers' memory.
    pub(crate) fn resident_value(&self, task: TaskId) -> Option<ResidentRef> {
        self.large_value(task)?.location.resident()
    }

    /// The values in workers' memory that a reader of this batch gets: the batch's own results, and
    /// those of the tasks whose handles it has returned.
    pub(crate) fn resident_values_of(&self, batch: BatchId) -> impl Iterator<Item = ResidentRef> {
        let own = self.large_values_of(batch, ALL_TASKS);
        let links = self.batches.get(&batch).and_then(Batch::links).into_iter();
        // Always check task 0, because a finished call that was compacted has just that task, and
        // no links.
        let forwarding = links.flat_map(|links| links.forwards.keys().copied()).chain([0]);
        let returned = forwarding.filter_map(move |index| {
            self.resident_value(self.follow_forwards(TaskId { batch, index }).0)
        });
        own.filter_map(|value| value.location.resident()).chain(returned)
    }

    /// Whether the worker that held a replica has left the cluster or has restarted.
    pub(crate) fn is_replica_gone(&self, replica: Replica) -> bool {
        self.workers.get(&replica.worker).is_none_or(|worker| worker.boot != replica.boot)
    }

    /// Whether a value has lost both replicas, and has no lineage.
    pub(crate) fn is_value_lost(&self, value: ResidentRef) -> bool {
        self.tracked_value(value.id.task).is_none()
            && value.replicas.into_iter().all(|replica| self.is_replica_gone(replica))
    }

    /// Creates the table of large values, with reference counts for the dependencies that already
    /// exist.
    pub(super) fn start_tracking_values(&mut self) {
        let mut values = ValueTable { tracked_since: self.applied_at, ..ValueTable::default() };
        let links = self.batches.values().filter_map(Batch::links);
        let named = links.flat_map(|links| links.dependencies.values()).flatten();
        for (on, _) in named {
            values.add_reference(*on);
        }
        self.value_table = Some(values);
    }

    /// Records the large values of the `accepted` tasks, and the task handles that they have
    /// returned. `first` is the task of row 0.
    pub(super) fn record_values(
        &mut self,
        first: TaskId,
        accepted: TaskRange,
        outcomes: &Segment,
        named: &[Dependency],
        out: &mut Vec<Effect>,
    ) {
        let has_lineage =
            self.batches.get(&first.batch).is_some_and(|it| self.keeps_lineage(it.job));
        let Some(values) = &mut self.value_table else { return };
        let returned = named
            .iter()
            .filter(|it| !it.kind.takes_value() && accepted.contains(it.dependent_index));
        let is_of_program =
            |task: &TaskId| self.batches.get(&task.batch).is_some_and(|it| it.depth() == 0);
        for task in returned.map(|it| it.target).filter(is_of_program) {
            values.returned_handles.insert(task);
            self.lineage.add_handle(task);
        }
        let Some(batch) = self.batches.get(&first.batch).filter(|batch| batch.keeps_outcomes)
        else {
            return;
        };
        for (row, size_bytes, location) in large_values(outcomes) {
            let task = TaskId { index: first.index + row, ..first };
            let mut inputs = Vec::new();
            match location {
                _ if !accepted.contains(task.index) => continue,
                ValueLocation::Resident(resident) if resident.id.task != task => continue,
                ValueLocation::Resident(resident) => out.push(Effect::ResidentValueAdded(resident)),
                ValueLocation::Blobs(_) | ValueLocation::Stored(..) if has_lineage => {}
                ValueLocation::Blobs(_) | ValueLocation::Stored(..) => {
                    let named = batch.links().and_then(|links| links.dependencies.get(&task.index));
                    inputs.extend(named.into_iter().flatten().map(|(on, _)| *on));
                }
            }
            for input in &inputs {
                values.add_reference(*input);
            }
            values
                .by_task
                .insert(task, LargeValue { size_bytes, location, handles_dropped: false, inputs });
        }
    }

    /// Notes that the program has no handle on these tasks any more.
    pub(super) fn drop_values(&mut self, id: BatchId, tasks: &[TaskRange], out: &mut Vec<Effect>) {
        let (Some(values), Some(batch)) = (&mut self.value_table, self.batches.get(&id)) else {
            return;
        };
        // Keep the values if a program that attaches later, or a later equal call, may still ask
        // for them.
        let is_detached = self.jobs.get(&batch.job).is_none_or(|job| job.detached.is_some());
        if is_detached
            || batch.spec.policy.equal_calls.is_some()
            || batch.opened_at < values.tracked_since
        {
            return;
        }
        for tasks in tasks {
            self.lineage.drop_handles(id, *tasks, |task| values.returned_handles.contains(task));
        }
        for task in
            tasks.iter().flat_map(|tasks| values.tasks_with_values(id, *tasks)).collect::<Vec<_>>()
        {
            let Some(value) = values.by_task.get_mut(&task) else { continue };
            value.handles_dropped = true;
            for it in core::mem::take(&mut value.inputs) {
                values.remove_reference(it, out);
            }
            values.remove_if_unused(task, out);
        }
    }

    /// Moves a value from workers' memory into a segment, so that its replicas can drop it.
    pub(super) fn store_value(&mut self, value: &Value, out: &mut Vec<Effect>) {
        let task = value.id.task;
        let segment = self.next_segment;
        if let Some(large) =
            self.value_table.as_mut().and_then(|values| values.by_task.get_mut(&task))
            && matches!(large.location, ValueLocation::Resident(resident) if resident.id == value.id)
            && let Some(bytes) = value.bytes()
        {
            let place =
                core::mem::replace(&mut large.location, ValueLocation::Stored(value.id, segment));
            self.next_segment.0 += 1;
            out.extend([
                Effect::StoreSegment { segment, bytes },
                Effect::ValueRemoved { task, place },
            ]);
        }
    }
}
