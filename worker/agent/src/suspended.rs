//! An executor's blocked tasks, indexed by the outcomes that they wait for. Nested calls can block
//! thousands.

use alloc::vec::Vec;
use core::ops::Bound;

use allhands_common::execution::Awaited;
use allhands_common::id::{AttemptId, Term};
use allhands_common::range::TaskRange;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;

use super::executors::TaskKey;

/// The blocked tasks of one executor.
#[derive(Debug, Default)]
pub(crate) struct SuspendedTasks {
    tasks: SortedMap<TaskKey, Wait>,
    /// The blocked tasks that must not run twice.
    non_idempotent: SortedSet<TaskKey>,
    /// Index by outcome, so that an arriving outcome touches only its waiters.
    by_outcome: SortedSet<(Awaited, TaskKey)>,
}

/// What a task waits for.
#[derive(Debug)]
pub(crate) struct Wait {
    /// The outcomes that have not arrived yet.
    pub(crate) awaited: SortedSet<Awaited>,
    pub(crate) since: Instant,
}

impl SuspendedTasks {
    pub(crate) fn insert(&mut self, task: TaskKey, on: &[Awaited], since: Instant) {
        self.remove(task);
        self.add_awaited(task, on, since);
    }

    /// Adds outcomes to those that a task waits for.
    pub(crate) fn add_awaited(&mut self, task: TaskKey, on: &[Awaited], since: Instant) {
        self.by_outcome.extend(on.iter().map(|awaited| (*awaited, task)));
        let wait =
            self.tasks.entry(task).or_insert_with(|| Wait { awaited: SortedSet::new(), since });
        wait.awaited.extend(on.iter().copied());
    }

    /// Marks a blocked task as one that must not run twice.
    pub(crate) fn mark_non_idempotent(&mut self, task: TaskKey) {
        self.non_idempotent.insert(task);
    }

    /// Whether any blocked task must not run twice.
    pub(crate) fn has_non_idempotent(&self) -> bool {
        !self.non_idempotent.is_empty()
    }

    /// Removes a task. Returns whether it was blocked.
    pub(crate) fn remove(&mut self, task: TaskKey) -> bool {
        self.non_idempotent.remove(&task);
        let Some(wait) = self.tasks.remove(&task) else { return false };
        for awaited in &wait.awaited {
            self.by_outcome.remove(&(*awaited, task));
        }
        true
    }

    /// Removes the tasks in `range` of an attempt.
    pub(crate) fn remove_range(&mut self, attempt: AttemptId, range: TaskRange) {
        let theirs = self.tasks.range((attempt, range.start)..(attempt, range.end));
        let theirs: Vec<TaskKey> = theirs.map(|(task, _)| *task).collect();
        for task in theirs {
            self.remove(task);
        }
    }

    /// Notes that an outcome has arrived. Returns whether any task waited for it.
    pub(crate) fn mark_arrived(&mut self, of: Awaited) -> bool {
        let first = (of, (AttemptId::default(), 0));
        let theirs = self.by_outcome.range(first..).take_while(|(awaited, _)| *awaited == of);
        let theirs: Vec<TaskKey> = theirs.map(|(_, task)| *task).collect();
        for task in &theirs {
            self.by_outcome.remove(&(of, *task));
            if let Some(wait) = self.tasks.get_mut(task) {
                wait.awaited.remove(&of);
            }
        }
        !theirs.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// All blocked tasks, in order.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &TaskKey> {
        self.tasks.keys()
    }

    /// The distinct awaited outcomes after `last`, in order.
    pub(crate) fn awaited_after(&self, last: Option<Awaited>) -> impl Iterator<Item = Awaited> {
        let end = last.map(|last| (last, (AttemptId { term: Term(u64::MAX), number: 0 }, 0)));
        let from = end.map_or(Bound::Unbounded, Bound::Excluded);
        let mut before = None;
        let outcomes = self.by_outcome.range((from, Bound::Unbounded)).map(|(of, _)| *of);
        outcomes.filter(move |of| before.replace(*of) != Some(*of))
    }

    /// The blocked tasks of an attempt.
    pub(crate) fn tasks_of_attempt(
        &self,
        attempt: AttemptId,
    ) -> impl Iterator<Item = (u32, &Wait)> {
        let theirs = self.tasks.range((attempt, 0)..=(attempt, u32::MAX));
        theirs.map(|((_, index), wait)| (*index, wait))
    }

    /// Whether the index `by_outcome` agrees with `tasks`.
    pub(crate) fn is_consistent(&self) -> bool {
        let awaited =
            self.tasks.iter().flat_map(|(task, wait)| wait.awaited.iter().map(|of| (*of, *task)));
        awaited.collect::<SortedSet<_>>() == self.by_outcome
    }
}
