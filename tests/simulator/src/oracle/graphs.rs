//! The oracle's record of tasks of graphs: their parents, scripts and progress.

use std::rc::Rc;

use allhands_common::id::{AttemptId, BatchId, TaskId};

use super::{Execution, ExecutionId, Oracle};
use crate::graph::Node;
use crate::workload::Plan;

impl Oracle {
    /// A task calls another.
    pub(crate) fn called(
        &mut self,
        now: u64,
        (parent, attempt): (TaskId, AttemptId),
        batch: BatchId,
        plan: &Rc<Plan>,
    ) {
        let model = self.batches.get(&parent.batch).map(|model| (model.call, model.owner));
        let Some((call, owner)) = model else { return };
        self.submit(now, batch, plan, call, owner);
        self.claims.insert((attempt, batch));
        if let Some(model) = self.batches.get_mut(&batch) {
            model.parent = Some(parent);
        }
    }

    /// The script of a task, if it belongs to a graph.
    pub(crate) fn node(&self, task: TaskId) -> Option<Rc<Node>> {
        self.batches.get(&task.batch)?.plan.nodes.get(task.index as usize).cloned()
    }

    /// The plan of a batch that was submitted or called.
    pub(crate) fn plan_of(&self, batch: BatchId) -> Option<Rc<Plan>> {
        self.batches.get(&batch).map(|model| model.plan.clone())
    }

    pub(crate) fn is_graph(&self, batch: BatchId) -> bool {
        self.batches.get(&batch).is_some_and(|model| !model.plan.nodes.is_empty())
    }

    /// Whether a task has called the batch.
    pub(crate) fn is_child(&self, batch: BatchId) -> bool {
        self.batches.get(&batch).is_some_and(|model| model.parent.is_some())
    }

    /// Whether a batch was stopped before all its tasks had ended.
    pub(crate) fn is_cut(&self, batch: BatchId) -> bool {
        self.batches.get(&batch).is_some_and(|model| model.cut)
    }

    /// Whether a task's call is not in the log.
    pub(crate) fn is_unheard(&self, child: BatchId, parent: TaskId) -> bool {
        let model = self.batches.get(&child);
        model.is_some_and(|model| model.parent == Some(parent) && model.committed == 0)
    }

    /// Whether the cluster never heard of a batch, because its deadline had passed before anybody
    /// led.
    pub(crate) fn was_never_there(&self, batch: BatchId) -> bool {
        let model = self.batches.get(&batch);
        model.is_some_and(|model| model.cancel_asked && model.committed == 0)
    }

    /// How many tasks of a batch are in the log.
    pub(crate) fn tasks_of(&self, batch: BatchId) -> u32 {
        self.batches.get(&batch).map_or(0, |model| model.committed)
    }

    /// Whether a planned task will never exist, because its batch was sealed without it.
    pub(crate) fn never_comes(&self, task: TaskId) -> bool {
        let model = self.batches.get(&task.batch);
        model.is_some_and(|model| model.sealed && task.index >= model.committed)
    }

    /// Whether all of a batch is in the log.
    pub(crate) fn is_whole(&self, batch: BatchId) -> bool {
        let model = self.batches.get(&batch);
        model.is_some_and(|model| model.committed == model.plan.tasks())
    }

    /// Whether a task's inputs no longer matter: it has ended, or its batch was stopped or
    /// forgotten.
    pub(crate) fn is_moot(&self, task: TaskId) -> bool {
        self.truth(task).is_some()
            || self.is_cut(task.batch)
            || self.forgotten.contains(&task.batch)
    }

    pub(crate) fn attempt_of(&self, execution: ExecutionId) -> Option<AttemptId> {
        self.executions.get(execution.0 as usize).map(|execution| execution.attempt)
    }

    /// Whether a task was started once so far.
    pub(crate) fn is_first(&self, task: TaskId) -> bool {
        let model = self.batches.get(&task.batch);
        model.is_some_and(|model| model.tasks[task.index as usize].starts == 1)
    }

    /// Records that a waiting task resumes.
    pub(crate) fn goes_on(&mut self, batch: BatchId) {
        if let Some(model) = self.batches.get_mut(&batch) {
            model.running += 1;
        }
    }

    /// Records that an execution's outcome was lost with its executor.
    pub(crate) fn lost(&mut self, execution: ExecutionId) {
        let Execution { batch, index, .. } = self.executions[execution.0 as usize];
        let Some(model) = self.batches.get_mut(&batch) else { return };
        model.bereaved = true;
        model.tasks[index as usize].lost += 1;
    }
}
