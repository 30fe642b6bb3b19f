//! Cancelling tasks. A task that several callers want ends only when all of them have cancelled.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::{RangeSet, TaskRange};

use super::{State, TaskStatus};
use crate::Effect;

impl State {
    /// Cancels the tasks in `range` on behalf of their caller, along with the tasks from which they
    /// take their outcomes. A task that other callers still want keeps running.
    pub(super) fn cancel_tasks(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        failed: &Failed,
        out: &mut Vec<Effect>,
    ) {
        let Some(batch_state) = self.batches.get(&batch) else { return };
        // Only an explicit cancellation respects other callers. A missed deadline ends the task for
        // all of them.
        let links = batch_state.links().filter(|_| matches!(failed.cause, Cause::Cancelled { .. }));
        let shared: BTreeSet<u32> = links.map_or_else(BTreeSet::new, |links| {
            let led = links.forwards.range(range.start..range.end).map(|(index, _)| *index);
            led.chain(links.wanted_by.range(range.start..range.end).map(|(index, _)| *index))
                .collect()
        });
        let mut alone = RangeSet::from_range(range);
        for index in &shared {
            alone.remove(TaskRange::new(*index, *index + 1));
        }
        for part in alone.iter() {
            self.fail_and_cancel(batch, part, failed, out);
        }
        for index in shared {
            if let Some(TaskId { batch, index }) = self.withdraw_interest(TaskId { batch, index }) {
                self.fail_and_cancel(batch, TaskRange::new(index, index + 1), failed, out);
            }
        }
    }

    fn fail_and_cancel(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        failed: &Failed,
        out: &mut Vec<Effect>,
    ) {
        self.fail_tasks(batch, range, failed, out);
        out.push(Effect::TasksCancelled { batch, range });
    }

    /// Withdraws the caller's interest in `task`. If no other caller wants the result, returns the
    /// task to cancel: `task` itself, the equal call that it was merged into, or the child call
    /// whose handle it returned.
    fn withdraw_interest(&mut self, task: TaskId) -> Option<TaskId> {
        let (end, status) = self.follow_forwards(task);
        if status != TaskStatus::Unfinished {
            return None;
        }
        let is_owned = end == task || self.is_descendant_of(end, task);
        let wanted = self.batches.get(&end.batch)?.links().map(|links| &links.wanted_by);
        let Some(wanted) = wanted.and_then(|wanted| wanted.get(&end.index)) else {
            return is_owned.then_some(end);
        };
        let withdrawn: Vec<TaskId> = match wanted.contains(&task) {
            true => [task].into(),
            // `task` itself was not merged into `end`, but one of its descendants may have been.
            false => {
                wanted.iter().copied().filter(|one| self.is_descendant_of(*one, task)).collect()
            }
        };
        let left = self.batches.get_mut(&end.batch)?.links_mut().wanted_by.get_mut(&end.index)?;
        for one in &withdrawn {
            left.remove(one);
        }
        left.is_empty().then_some(end)
    }

    /// Whether `task` descends from `caller` with no detached call in between, so that it is
    /// cancelled with `caller`.
    pub(super) fn is_descendant_of(&self, task: TaskId, caller: TaskId) -> bool {
        let mut next = task;
        // The loop ends, because a child is always younger than its parent.
        while let Some(batch) = self.batches.get(&next.batch) {
            let parent = batch.links().and_then(|links| links.parent);
            match parent.filter(|_| !batch.spec.policy.detached) {
                Some(parent) if parent.task == caller => return true,
                Some(parent) => next = parent.task,
                None => return false,
            }
        }
        false
    }
}
