//! The state's invariants, checked after each entry by tests and the simulator.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use allhands_common::id::{BatchId, TaskId};
use allhands_common::violation::Violation;
use allhands_common::wire::history::Summary;

use super::links::Links;
use super::{Batch, State, TaskStatus};

fn violation(rule: &'static str, what: String) -> Result<(), Violation> {
    Err(Violation { rule, what })
}

impl State {
    /// Checks every invariant that holds between two entries.
    ///
    /// # Errors
    /// Returns the first invariant that does not hold.
    pub fn check(&self) -> Result<(), Violation> {
        if !self.removal_candidates.is_empty() || !self.orphaned_batches.is_empty() {
            let what = format!("{:?}, {:?}", self.removal_candidates, self.orphaned_batches);
            return violation("a command must handle all removable and orphaned batches", what);
        }
        for (id, job) in &self.jobs {
            let key_of = |task: &TaskId| {
                let batch = self.batches.get(&task.batch).filter(|batch| batch.job == *id);
                batch.and_then(Batch::links).and_then(|links| links.call_keys.get(&task.index))
            };
            if let Some((key, task)) =
                job.equal_calls.iter().find(|(key, task)| key_of(task) != Some(key))
            {
                return violation(
                    "a job's index of equal calls must match its batches' keys",
                    format!("{key:?}: {task}"),
                );
            }
        }
        for (id, job) in &self.jobs {
            if job.detached.as_ref().is_some_and(|detached| !detached.blobs.is_consistent()) {
                return violation(
                    "a job's blobs must be needed, correctly counted and within the limit",
                    format!("{id}"),
                );
            }
        }
        for (id, batch) in &self.batches {
            if self.job_of(batch).is_none() {
                return violation("a batch must belong to a known job", format!("{id}"));
            }
            if batch.is_over_without_reader() && batch.links().is_none_or(|links| links.pins == 0) {
                return violation(
                    "an ended batch with no reader and no pin must be removed",
                    format!("{id}"),
                );
            }
            if let Some(links) = batch.links() {
                self.check_links(*id, batch, links)?;
            }
        }
        self.check_summaries()?;
        self.check_lineage()?;
        self.check_pins()
    }

    fn check_summaries(&self) -> Result<(), Violation> {
        for Summary { job, counts, .. } in self.jobs.keys().filter_map(|job| self.summary(*job)) {
            let open = self.batches_of(job).filter(|(_, batch)| batch.stop_reason().is_none());
            let open: u64 =
                open.map(|(_, batch)| u64::from(batch.task_count - batch.ended_count())).sum();
            if counts.tasks != open + counts.done + counts.failed + counts.cancelled {
                return violation(
                    "a job's task count must equal its open and ended tasks",
                    format!("job {job}: {counts:?}, {open} open"),
                );
            }
        }
        Ok(())
    }

    /// Checks a batch's references to other tasks. Each must belong to an unfinished task or, if
    /// the batch keeps its outcomes, to an outcome.
    fn check_links(&self, id: BatchId, batch: &Batch, links: &Links) -> Result<(), Violation> {
        let named = links.dependencies.keys().chain(links.children.keys());
        let waits = |index: &&u32| {
            **index < batch.task_count && !batch.has_ended(**index) && batch.stop_reason().is_none()
        };
        if let Some(index) = named.clone().find(|index| !waits(index)) {
            return violation(
                "only an unfinished task may have dependencies or children",
                format!("{id}:{index}"),
            );
        }
        for (index, children) in &links.children {
            let task = TaskId { batch: id, index: *index };
            let theirs = |child: &&BatchId| {
                let links = self.batches.get(child).and_then(Batch::links);
                let parent = links.and_then(|links| links.parent);
                parent.is_some_and(|parent| parent.task == task) || self.ended_calls.contains(child)
            };
            if let Some(child) = children.iter().find(|child| !theirs(child)) {
                return violation(
                    "a child call must name its caller as its parent",
                    format!("{child} of {task}"),
                );
            }
        }
        if let Some(parent) = links.parent {
            let above = self.batches.get(&parent.task.batch).and_then(Batch::links);
            let children = above.and_then(|above| above.children.get(&parent.task.index));
            let listed = children.is_some_and(|children| children.contains(&id));
            let waits = self.task_status(parent.task) == TaskStatus::Unfinished;
            if (waits && !parent.is_released) != listed {
                return violation(
                    "a parent must list a child exactly while the parent is unfinished and has \
                     not released the child",
                    format!("{id}: {parent:?}"),
                );
            }
        }
        if !links.arrays.is_empty() && (batch.is_over() || links.parent.is_none()) {
            return violation(
                "only an unfinished child call may need arrays",
                format!("{id}: {links:?}"),
            );
        }
        let outcomes = !links.outcome_positions.is_empty() || !links.faults.is_empty();
        let pins = !links.pinned_batches.is_empty() && !self.features.returned_executions;
        if !batch.keeps_outcomes && (outcomes || !links.forwards.is_empty() || pins) {
            return violation(
                "only a kept batch may have records of its outcomes",
                format!("{id}: {links:?}"),
            );
        }
        let ended = batch.progress().into_iter().flat_map(|progress| progress.ended.iter());
        let mut kept = ended
            .filter(|_| batch.keeps_outcomes && !batch.is_rerun())
            .flat_map(|range| range.start..range.end);
        if let Some(index) = kept.find(|index| batch.outcome_of(*index).is_none()) {
            return violation(
                "an ended task of a kept batch must have an outcome",
                format!("{id}:{index}"),
            );
        }
        if let Some(index) = links.merged.iter().find(|index| !links.forwards.contains_key(index)) {
            return violation(
                "a merged task must be forwarded to its equal call",
                format!("{id}:{index}"),
            );
        }
        let open = |index: &&u32| !waits(index);
        if let Some(index) = links.wanted_by.keys().find(open) {
            return violation(
                "only an unfinished task may be wanted by merged calls",
                format!("{id}:{index}"),
            );
        }
        for index in links.forwards.keys() {
            let task = TaskId { batch: id, index: *index };
            if matches!(self.follow_forwards(task).1, TaskStatus::Forwarded(_)) {
                return violation("a chain of forwarded tasks must have an end", format!("{task}"));
            }
        }
        Ok(())
    }

    /// Checks that each batch's pin count equals the references to it, whether the batch exists or
    /// not.
    fn check_pins(&self) -> Result<(), Violation> {
        let mut pins: BTreeMap<BatchId, u32> = BTreeMap::new();
        let links = self.batches.values().filter_map(Batch::links);
        for named in links.flat_map(Links::all_pinned_batches).chain(self.lineage.pinned_batches())
        {
            *pins.entry(named).or_default() += 1;
        }
        for (id, batch) in &self.batches {
            let recorded = batch.links().map_or(0, |links| links.pins);
            let named = pins.remove(id).unwrap_or(0);
            if named != recorded {
                return violation(
                    "a batch's pin count must equal the references to it",
                    format!("{id}: counted {named}, recorded {recorded}"),
                );
            }
        }
        for (id, recorded) in self.ended_calls.pin_counts() {
            // References to a call that awaits removal are counted in `absent_batch_pins`.
            let named = if recorded > 0 { pins.remove(id).unwrap_or(0) } else { 0 };
            let goes = recorded > 0 || self.ended_calls.awaits_removal(id);
            if named != recorded || !goes || self.batches.contains_key(id) {
                return violation(
                    "a compacted call must have no batch, must have a correct pin count, and must \
                     await removal if it has no pins",
                    format!("{id}: counted {named}, recorded {recorded}"),
                );
            }
        }
        if pins != self.absent_batch_pins {
            let what = format!("counted {pins:?}, recorded {:?}", self.absent_batch_pins);
            return violation(
                "the pin counts of absent batches must equal the references to them",
                what,
            );
        }
        Ok(())
    }
}
