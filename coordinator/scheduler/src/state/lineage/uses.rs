//! Readers never disagree: a rerun may change a value only if nothing that still counts has used
//! the old one.
//!
//! A finished task has used all that it could read, except the results of its calls if it has only
//! submitted them. It stops counting if its own value is lost and may change too. A running task
//! does not count yet: if a value that it could read changes, its outcome is refused, and it runs
//! again. The program says what it has read before each rerun.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use allhands_common::execution::{Dependency, DependencyKind};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::range::TaskRange;

use super::{Lineage, TrackedValue};
use crate::Effect;
use crate::state::large_values::{ALL_TASKS, task_id_range};
use crate::state::{Batch, State, TaskStatus};

impl Lineage {
    pub(super) fn mark_used(&mut self, task: TaskId) {
        if let Some(value) = self.tracked_mut(task).filter(|value| !value.is_void) {
            value.is_used = true;
        }
    }
}

impl State {
    /// The given executions, and those that their outcomes lead to through handles.
    pub(super) fn reachable_from(&self, mut open: Vec<TaskId>) -> BTreeSet<TaskId> {
        let mut found = BTreeSet::new();
        while let Some(task) = open.pop() {
            if !found.insert(task) {
                continue;
            }
            if let TaskStatus::Forwarded(to) = self.task_status(task) {
                open.push(to);
            }
            open.extend(self.lineage.handles.get(&self.value_producer(task)).into_iter().flatten());
        }
        found
    }

    /// The tracked values that an unfinished task can read: through its arguments, or as the
    /// results of its own calls.
    pub fn readable_values(&self, batch: &Batch, index: u32) -> Vec<TaskId> {
        self.values_in_reach(batch, index, true)
    }

    fn values_in_reach(&self, batch: &Batch, index: u32, reads_calls: bool) -> Vec<TaskId> {
        if !self.has_lineage() {
            return Vec::new();
        }
        let mut roots: Vec<TaskId> =
            batch.dependencies_of(index).iter().map(|(on, _)| *on).collect();
        let children = batch.links().and_then(|links| links.children.get(&index));
        for &child in children.filter(|_| reads_calls).into_iter().flatten() {
            roots.extend(self.tracked_values_in(child, ALL_TASKS).map(|(task, _)| task));
            roots.extend(
                self.lineage.handles.range(task_id_range(child, ALL_TASKS)).map(|(task, _)| task),
            );
            let links = self.batches.get(&child).and_then(Batch::links);
            roots.extend(links.into_iter().flat_map(|links| links.forwards.values()));
        }
        let reachable = self.reachable_from(roots).into_iter();
        reachable.filter(|task| self.tracked_value(*task).is_some()).collect()
    }

    /// Each task of `range`, paired with each tracked value that it can read. `named` has the
    /// references of the tasks' results.
    fn possible_reads(
        &self,
        id: BatchId,
        range: TaskRange,
        named: &[Dependency],
    ) -> Vec<(u32, TaskId)> {
        let batch = self.batches.get(&id).filter(|_| self.has_lineage());
        let Some((batch, links)) = batch.zip(batch.and_then(Batch::links)) else {
            return Vec::new();
        };
        let dependants = links.dependencies.range(range.start..range.end).map(|(index, _)| *index);
        let callers = links.children.range(range.start..range.end).map(|(index, _)| *index);
        let readers =
            dependants.chain(callers.filter(|index| !links.dependencies.contains_key(index)));
        // A reference of this kind says that its task has asked for no outcome.
        let unread = named.iter().filter(|it| it.kind == DependencyKind::Completion);
        let submitters: BTreeSet<u32> = unread.map(|it| it.dependent_index).collect();
        let reads = |index| {
            let values = self.values_in_reach(batch, index, !submitters.contains(&index));
            values.into_iter().map(move |it| (index, it))
        };
        readers.flat_map(reads).collect()
    }

    /// Marks the values that these tasks can read as used, unless a task's recipe records the use.
    pub(in crate::state) fn record_uses(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        named: &[Dependency],
    ) {
        for (index, input) in self.possible_reads(batch, range, named) {
            let reader = self.original_of(batch).unwrap_or(TaskId { batch, index });
            let entry = self.lineage.entries.get(&input);
            if entry.is_some_and(|entry| !entry.dependants.contains(&reader)) {
                self.lineage.mark_used(input);
            }
        }
    }

    /// Returns whether the outcomes of `range` must be refused, because `attempt` may have read a
    /// value that has changed since. The tasks then run again, or fail if they must not.
    pub(in crate::state) fn refuse_stale_reader(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        attempt: AttemptId,
        out: &mut Vec<Effect>,
    ) -> bool {
        let has_changed = |input: &TaskId| {
            self.tracked_value(*input).is_some_and(|it| attempt < it.changed_before)
        };
        let mut inputs = self.possible_reads(batch, range, &[]).into_iter().map(|(_, input)| input);
        let Some(changed) = inputs.find(has_changed) else { return false };
        if self.batches.get(&batch).is_some_and(|reader| !reader.spec.policy.idempotent) {
            let message =
                "its result was lost and has changed while this task ran, which is not idempotent"
                    .into();
            let cause = Cause::DependencyFailed { root: changed, message };
            let failed = Failed { cause, worker: None, attempt: Some(attempt), tries: 1 };
            self.fail_tasks(batch, range, &failed, out);
        }
        !crate::planted("stale_reader_accepted")
    }

    /// `task` and the tracked values that were made from it, directly or not.
    pub(crate) fn values_made_from(&self, task: TaskId) -> BTreeSet<TaskId> {
        let mut found = BTreeSet::new();
        let mut open = alloc::vec![task];
        while let Some(next) = open.pop() {
            if let Some(entry) = self.lineage.entries.get(&next)
                && entry.tracked().is_some_and(TrackedValue::counts_as_reader)
                && found.insert(next)
            {
                open.extend(&entry.dependants);
            }
        }
        found
    }

    /// The values that stop counting if that of `task` changes, this one included. Returns `None`
    /// if one of them must not change.
    pub(super) fn values_voided_by(&self, task: TaskId) -> Option<BTreeSet<TaskId>> {
        let voided = self.values_made_from(task);
        // Without a rerun, the program has not promised to leave the value unread.
        let may_change = voided
            .iter()
            .filter_map(|task| self.tracked_value(*task))
            .all(|value| !value.is_used && value.rerun.is_some());
        (may_change || crate::planted("used_value_changes")).then_some(voided)
    }
}
