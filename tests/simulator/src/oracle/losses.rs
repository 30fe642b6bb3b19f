//! The rule for lost values: they are computed again, and readers that count never disagree.
//!
//! A rerun is modelled as a batch of its own with the original's plan. The oracle records what each
//! execution has really read, so it does not rely on the lineage's idea of what is used.
//!
//! A value may change only if no program has read it or anything made from it, and if all that was
//! made from it stayed on workers. It may be given up only if its task is not idempotent, or if it
//! differs and may have been used. No task may fail for an input that can be recomputed. In a calm
//! climate nothing is recomputed, unless a session was parked.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::lineage::Unrecoverable;
use allhands_common::resident::{Replica, ResidentRef};
use allhands_scheduler::State;

use super::{ExecutionId, Oracle, broken};
use crate::Violation;
use crate::committed_outcomes::Truth;
use crate::graph::Seen;
use crate::workload::Status;

const AGREE: &str = "all readers whose results count must have seen the same value";

#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// The task that each rerun repeats.
    originals: BTreeMap<BatchId, TaskId>,
    /// The changed values that reruns have given each task, oldest first.
    changes: BTreeMap<TaskId, Vec<Truth>>,
    reads: BTreeMap<ExecutionId, Vec<(TaskId, Seen)>>,
    /// The finished tasks that have read the current value of each task.
    readers: BTreeMap<TaskId, BTreeSet<TaskId>>,
    read_by_programs: BTreeSet<TaskId>,
    /// The values that were made from a value that has changed since.
    stale: BTreeSet<TaskId>,
    /// The tasks whose first outcomes refer to values on workers.
    resident: BTreeSet<TaskId>,
    /// The replicas of the values that were made before the cluster kept lineage.
    without_lineage: BTreeMap<TaskId, [Replica; 2]>,
    pub(crate) dead_workers: BTreeSet<Replica>,
    /// The values whose readers may get an error, for a reason that has been checked.
    given_up: BTreeSet<TaskId>,
    /// The reruns that have returned another value, whether or not it was accepted.
    differing: BTreeSet<BatchId>,
    /// The reruns that a leader has failed for a reason that could hit any task.
    unlucky: BTreeSet<BatchId>,
}

impl Oracle {
    /// The task that `task` repeats, or `task` itself.
    pub(crate) fn original(&self, task: TaskId) -> TaskId {
        self.losses.originals.get(&task.batch).copied().unwrap_or(task)
    }

    pub(crate) fn is_rerun(&self, batch: BatchId) -> bool {
        self.losses.originals.contains_key(&batch)
    }

    pub(crate) fn was_parked(&self, batch: BatchId) -> bool {
        self.batches.get(&batch).is_some_and(|model| model.was_parked)
    }

    /// All outcomes that a task has had, oldest first.
    pub(crate) fn versions(&self, task: TaskId) -> impl Iterator<Item = &Truth> {
        self.truth(task).into_iter().chain(self.losses.changes.get(&task).into_iter().flatten())
    }

    /// How many values have changed, and how many were given up.
    pub(crate) fn loss_counts(&self) -> (usize, usize) {
        (self.losses.changes.len(), self.losses.given_up.len())
    }

    /// Whether a reader may get an error in place of the value that `task` leads to.
    pub(crate) fn may_be_lost(&self, task: TaskId) -> bool {
        let Some(end) = self.end_of(task) else { return false };
        let Losses { given_up, without_lineage, dead_workers, originals, .. } = &self.losses;
        // A value without lineage cannot be recomputed, and is not kept for a rerun or for a parked
        // session.
        given_up.contains(&end)
            || without_lineage.get(&end).is_some_and(|replicas| {
                replicas.iter().all(|it| dead_workers.contains(it))
                    || !originals.is_empty()
                    || self.was_parked(end.batch)
            })
    }

    /// Whether a task may get an error for its argument `input`. A task of a wild client (see
    /// `graph`) may refer to an execution that is removed when another program ends.
    pub(crate) fn may_be_lacking(&self, input: TaskId) -> bool {
        let was_gone = |it: TaskId| self.forgotten.contains(&it.batch) || self.was_parked(it.batch);
        self.may_be_lost(input)
            || self.truths.wild && (was_gone(input) || self.end_of(input).is_some_and(was_gone))
    }

    pub(super) fn learn_of_value(&mut self, value: ResidentRef, state: &State) {
        let task = value.id.task;
        let job = state.job_id_by_batch(&task.batch);
        if self.losses.resident.insert(task) && job.is_some_and(|job| !state.keeps_lineage(job)) {
            self.losses.without_lineage.insert(task, value.replicas);
        }
    }

    pub(super) fn learn_of_rerun(
        &mut self,
        now: u64,
        rerun: TaskId,
        original: TaskId,
        calm: bool,
    ) -> Result<(), Violation> {
        let Some(model) = self.batches.get(&original.batch).filter(|_| !self.is_rerun(rerun.batch))
        else {
            return Ok(());
        };
        if !model.plan.spec.policy.idempotent {
            return Err(broken("a non-idempotent task must not be rerun", original.to_string()));
        }
        if calm && !self.truths.wild && !self.batches.values().any(|it| it.was_parked) {
            return Err(broken("no value may be lost without a fault", original.to_string()));
        }
        self.submit(
            now,
            rerun.batch,
            &Rc::new(model.plan.for_rerun(original.batch)),
            model.call,
            model.owner,
        );
        self.losses.originals.insert(rerun.batch, original);
        if let Some(model) = self.batches.get_mut(&rerun.batch) {
            model.committed = rerun.index + 1;
            model.sealed = true;
        }
        Ok(())
    }

    /// Records that a batch is back after its attempts were cancelled with its session.
    pub(super) fn learn_of_resumption(&mut self, now: u64, batch: BatchId) {
        self.forgotten.remove(&batch);
        let Some(model) = self.batches.get_mut(&batch) else { return };
        model.was_parked = true;
        model.bereaved = true;
        model.committed_at = now;
        for task in &mut model.tasks {
            task.lost += 1;
        }
    }

    /// Records that an execution ends before its function starts.
    pub(crate) fn lacks_input(&mut self, execution: ExecutionId) {
        let execution = &self.executions[execution.0 as usize];
        let Some(model) = self.batches.get_mut(&execution.batch) else { return };
        let task = &mut model.tasks[execution.index as usize];
        task.starts -= 1;
        task.failures -= u32::from(matches!(execution.status, Status::Panic | Status::Err));
    }

    /// The number that an execution writes before `value`. A rerun that has the same value repeats
    /// the old number, so that all its bytes are the same.
    pub(crate) fn outcome_number(
        &mut self,
        task: TaskId,
        execution: ExecutionId,
        value: u64,
    ) -> ExecutionId {
        if !self.is_rerun(task.batch) {
            return execution;
        }
        let old = self.versions(self.original(task)).last();
        let same = old.filter(|old| old.seen == Seen::Value(value)).and_then(|old| old.execution);
        // The id of a call is part of a handle, so a value with a handle never repeats.
        let same = same.filter(|_| self.node(task).is_some_and(|node| !node.returns_handle()));
        if same.is_none() {
            self.losses.differing.insert(task.batch);
        }
        same.unwrap_or(execution)
    }

    /// The last execution of a rerun in `attempt`.
    pub(crate) fn execution_of_rerun(
        &self,
        batch: BatchId,
        attempt: AttemptId,
    ) -> Option<ExecutionId> {
        let at = self.executions.iter().rposition(|it| it.batch == batch && it.attempt == attempt);
        at.map(|at| ExecutionId(at as u64))
    }

    pub(crate) fn task_reads(&mut self, execution: ExecutionId, task: TaskId, seen: Seen) {
        if let (Some(end), Seen::Value(_), None) = (self.end_of(task), seen, task.segment_number())
        {
            self.losses.reads.entry(execution).or_default().push((end, seen));
        }
    }

    pub(crate) fn program_reads(&mut self, task: TaskId, seen: Seen) -> Result<(), Violation> {
        let Some(end) = self.end_of(task) else { return Ok(()) };
        self.losses.read_by_programs.insert(end);
        self.check_current(end, seen, "a program")
    }

    fn check_current(&self, task: TaskId, seen: Seen, by: &str) -> Result<(), Violation> {
        let current = self.versions(task).last().map(|truth| truth.seen);
        if current == Some(seen) && !self.losses.stale.contains(&task) {
            return Ok(());
        }
        Err(broken(AGREE, format!("{by} has read {seen:?} of {task}, which is out of date")))
    }

    /// Checks the inputs of a newly committed outcome, and what a rerun's outcome changes.
    pub(crate) fn check_agreement(&mut self, task: TaskId, truth: &Truth) -> Result<(), Violation> {
        let original = self.original(task);
        if original != task {
            if self.versions(original).last().map(|old| old.seen) != Some(truth.seen)
                || self.node(task).is_some_and(|node| node.returns_handle())
            {
                self.invalidate(original)?;
                self.losses.changes.entry(original).or_default().push(truth.clone());
            }
            self.losses.stale.remove(&original);
        }
        let reads = truth.execution.and_then(|execution| self.losses.reads.remove(&execution));
        for (input, seen) in reads.unwrap_or_default() {
            self.check_current(input, seen, &format!("task {task}"))?;
            self.losses.readers.entry(input).or_default().insert(original);
        }
        Ok(())
    }

    /// Marks a value and all that was made from it as stale. Nobody may have seen any of that.
    fn invalidate(&mut self, changed: TaskId) -> Result<(), Violation> {
        let Losses { read_by_programs, resident, stale, readers, .. } = &mut self.losses;
        let mut open = vec![changed];
        while let Some(task) = open.pop() {
            if read_by_programs.contains(&task) || !resident.contains(&task) {
                return Err(broken(
                    AGREE,
                    format!("{changed} has changed, but {task} was read or stored"),
                ));
            }
            stale.insert(task);
            open.extend(readers.remove(&task).unwrap_or_default());
        }
        Ok(())
    }

    /// Records a leader's proposal to fail tasks of `batch`.
    pub(crate) fn leader_fails(&mut self, batch: BatchId, cause: &Cause) {
        let is_unlucky = match cause {
            Cause::Lost { .. } | Cause::Unplaceable { .. } | Cause::ResourceDeadlock { .. } => true,
            Cause::Expired { .. } | Cause::Cycle { .. } => self.truths.wild,
            _ => false,
        };
        if is_unlucky && self.is_rerun(batch) {
            self.losses.unlucky.insert(batch);
        }
    }

    /// Checks the reason for each value that the state has given up.
    pub(super) fn check_given_up(&mut self, state: &State) -> Result<(), Violation> {
        let errors =
            state.tasks_with_reruns().filter_map(|it| Some((it, state.final_loss_error(it)?)));
        let new: Vec<_> = errors.filter(|(task, _)| self.losses.given_up.insert(*task)).collect();
        for (task, error) in new {
            let message = error.cause.to_string();
            if !message.contains("`replicas`")
                || !self.may_give_up(task, state.latest_run(task), &message)
            {
                return Err(broken(
                    "a lost value must be recomputed if that is possible",
                    format!("{task}: {message}"),
                ));
            }
        }
        Ok(())
    }

    fn may_give_up(&self, task: TaskId, rerun: TaskId, message: &str) -> bool {
        let says = |why: Unrecoverable| message.ends_with(&why.to_string());
        let Some(model) = self.batches.get(&rerun.batch) else {
            let is_idempotent =
                self.plan_of(task.batch).is_some_and(|it| it.spec.policy.idempotent);
            return !is_idempotent && says(Unrecoverable::NotIdempotent);
        };
        if says(Unrecoverable::Differs) && message.contains(&format!("{task})")) {
            return self.losses.differing.contains(&rerun.batch) && self.may_be_used(task);
        }
        let runs = model.tasks[rerun.index as usize];
        let names = &model.plan.nodes[rerun.index as usize].names;
        runs.failures + runs.deaths > 0
            || self.losses.unlucky.contains(&rerun.batch)
            || names.iter().any(|it| !it.sure || !self.surely(it.on) || self.may_be_lost(it.on))
    }

    /// Whether a program has read a value, or a task that cannot be undone had access to it.
    fn may_be_used(&self, value: TaskId) -> bool {
        let caller = self.batches.get(&value.batch).and_then(|model| model.parent);
        self.losses.read_by_programs.contains(&value)
            || self.batches.iter().any(|(&batch, model)| {
                (0..).zip(&model.plan.nodes).any(|(index, node)| {
                    let task = TaskId { batch, index };
                    let has_access = caller == Some(task)
                        || node.names.iter().any(|it| self.merge_target(it.on) == value);
                    has_access && (self.truths.has(task) || !model.plan.spec.policy.idempotent)
                })
            })
    }
}
