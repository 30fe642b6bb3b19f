//! Tasks that would wait for themselves, along whatever edges: arguments, forwarded outcomes, tasks that have
//! begun and wait. Each new edge is looked at when it comes; who closes a circle is told, and so it opens.
//!
//! Soft like all of the graph: a new leader finds the edges again, and the circles with them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId, WorkerId};
use allhands_common::limit::BLOCKED_ON_MAX;
use allhands_common::range::{RangeSet, TaskRange};

use crate::State;
use crate::dispatch::Dispatcher;
use crate::dispatch::graph::Waits;
use crate::state::{Batch, Fate};

/// Tasks that are looked at for a circle, at most: one that is longer is not found.
const CYCLE_TASKS_MAX: usize = 1 << 16;

/// Tasks of one batch that are looked at for one, at most: this is done for each stretch that ends.
const STRETCH_TASKS_MAX: usize = 1 << 10;

impl Dispatcher {
    /// A dependant waits for another task than before: it may be itself, or one that waits for it. Where
    /// nobody waits for it there is no circle.
    pub(in crate::dispatch) fn look_for_cycle(&mut self, state: &State, task: TaskId) {
        if self.graph.watchers.contains_key(&task) && self.stays_stuck(state, task) {
            let message = format!("execution {task} depends on itself, by way of its arguments");
            self.fail_dependant(task, Cause::Cycle { message });
        }
    }

    /// Blocked tasks wait for an outcome that has changed: perhaps it leads to themselves now.
    pub(in crate::dispatch) fn answer_again(
        &mut self,
        state: &State,
        worker: WorkerId,
        awaited: Awaited,
    ) {
        self.answer_worker(state, worker, awaited);
        let Some((end, _)) = self.graph.wait_at(state, None, awaited) else { return };
        if !self.stays_stuck(state, end) {
            return;
        }
        let theirs = self.graph.blocked.iter().filter(|(_, known)| known.on.contains(&awaited));
        let tasks: Vec<TaskId> = theirs.map(|(task, _)| *task).collect();
        for task in tasks {
            if self.holds(worker, task) && self.stays_stuck(state, task) {
                self.tell_stuck(state, worker, task);
            }
        }
    }

    /// Whether a task has begun on a worker and waits.
    fn holds(&self, worker: WorkerId, task: TaskId) -> bool {
        let attempts = self.active.get(&task.batch).into_iter().flat_map(|active| &active.attempts);
        let mut known = attempts.filter_map(|id| self.attempts.get(id));
        known.any(|attempt| attempt.worker == worker && attempt.blocked.contains(task.index))
    }

    /// A task would wait for itself: instead of the outcomes it is given that.
    pub(in crate::dispatch) fn tell_stuck(
        &mut self,
        state: &State,
        worker: WorkerId,
        task: TaskId,
    ) {
        let Some(known) = self.graph.blocked.get_mut(&task) else { return };
        known.stuck = true;
        for awaited in known.on.clone() {
            if !self.was_given(worker, awaited) {
                self.give_worker(state, worker, awaited);
            }
        }
    }

    /// Whether `task` can never go on, because all that it waits for wait for it in the end. Before that is said, those of them
    /// that only wait because others compute the same are made to do so themselves.
    pub(in crate::dispatch) fn stays_stuck(&mut self, state: &State, task: TaskId) -> bool {
        loop {
            let left = self.unmet_waits(state, alloc::vec![task], &|_| false);
            if left.get(&task).is_none_or(|left| *left == 0) || crate::planted("circle_not_found") {
                return false;
            }
            let mut stuck = left.iter().filter(|(_, left)| **left > 0).map(|(one, _)| *one);
            let Some(shares) = stuck.find(|one| self.single_flight.awaited_by(*one).is_some())
            else {
                return true;
            };
            self.compute_itself(state, shares);
        }
    }

    /// For how many more each of `tasks` waits, and of those that they wait for, than can ever end.
    ///
    /// Of all tasks that they wait for, and those that these wait for, and so on, those are free that run or
    /// have ended, and those that wait for free ones: a dependant for all of what it names, one that has
    /// begun for any. Whoever is left waits in a circle, or for one that waits for a worker and is of a batch that
    /// `has_no_room`. What was told so before is free.
    pub(in crate::dispatch) fn unmet_waits(
        &self,
        state: &State,
        tasks: Vec<TaskId>,
        has_no_room: &dyn Fn(BatchId) -> bool,
    ) -> BTreeMap<TaskId, usize> {
        let mut waits: BTreeMap<TaskId, usize> = BTreeMap::new();
        let mut waited_for_by: BTreeMap<TaskId, Vec<TaskId>> = BTreeMap::new();
        let (mut open, mut free) = (tasks, Vec::new());
        while let Some(next) = open.pop() {
            if waits.contains_key(&next) {
                continue;
            }
            if waits.len() >= CYCLE_TASKS_MAX {
                return BTreeMap::new();
            }
            let (on, enough) = self.waits_of(state, next, has_no_room);
            waits.insert(next, enough);
            if enough == 0 {
                free.push(next);
            }
            for other in on {
                waited_for_by.entry(other).or_default().push(next);
                open.push(other);
            }
        }
        while let Some(one) = free.pop() {
            for waiting in waited_for_by.remove(&one).unwrap_or_default() {
                if let Some(left) = waits.get_mut(&waiting).filter(|left| **left > 0) {
                    *left -= 1;
                    if *left == 0 {
                        free.push(waiting);
                    }
                }
            }
        }
        waits
    }

    /// For whom the next stretch of a batch waits: any of the tasks that are left, where all of these wait themselves.
    fn waits_of_batch(
        &self,
        state: &State,
        id: BatchId,
        has_no_room: bool,
    ) -> (Vec<TaskId>, usize) {
        let Some(batch) = state.batches.get(&id) else { return (Vec::new(), 0) };
        let all = batch.unfinished(TaskRange::new(0, batch.tasks));
        let left = match self.active.get(&id) {
            _ if !has_no_room => all,
            Some(active) => all.iter().flat_map(|part| active.pending.gaps(part)).collect(),
            // Nothing of it was ever given out.
            None => RangeSet::new(),
        };
        let left = left.iter().flat_map(|range| range.start..range.end);
        let mut all = Vec::new();
        for task in left.map(|index| TaskId { batch: id, index }) {
            let depends = self.active.get(&id).is_some_and(|active| active.waits(task.index));
            let waits = depends || self.graph.blocked.contains_key(&task);
            if !waits || all.len() >= STRETCH_TASKS_MAX {
                return (Vec::new(), 0);
            }
            all.push(task);
        }
        (all, 1)
    }

    /// Whether a task waits for a worker and for nothing else, or any of a batch of which a stretch is meant.
    pub(in crate::dispatch) fn is_pending(&self, state: &State, task: TaskId) -> bool {
        let Some(batch) = state.batches.get(&task.batch) else { return false };
        match (self.active.get(&task.batch), task.stretch()) {
            (Some(active), Some(_)) => !active.pending.is_empty(),
            (Some(active), None) => active.pending.contains(task.index),
            // Nothing of it was ever given out.
            (None, Some(_)) => !batch.over(),
            (None, None) => task.index < batch.tasks && !batch.has_ended(task.index),
        }
    }

    /// For whom a task waits, and how many of them let it go on.
    pub(in crate::dispatch) fn waits_of(
        &self,
        state: &State,
        task: TaskId,
        has_no_room: &dyn Fn(BatchId) -> bool,
    ) -> (Vec<TaskId>, usize) {
        match state.fate(task) {
            Fate::Forwarded(_) => {
                let end = self.graph.end_of(state, Awaited { task, follow: true });
                (alloc::vec![end], 1)
            }
            Fate::Unfinished if task.stretch().is_some() => {
                self.waits_of_batch(state, task.batch, has_no_room(task.batch))
            }
            Fate::Unfinished => match self.graph.blocked.get(&task) {
                Some(Waits { on, stuck }) => {
                    // One that is there has not come to it yet.
                    let there = |of: &Awaited| self.graph.wait_at(state, None, *of).is_none();
                    // With so many there may be others, which it watches.
                    let lacks_room = || on.iter().any(|of| has_no_room(of.task.batch));
                    let is_all = on.len() < BLOCKED_ON_MAX || lacks_room();
                    if *stuck || on.is_empty() || !is_all || on.iter().any(there) {
                        return (Vec::new(), 0);
                    }
                    (on.iter().map(|of| self.graph.end_of(state, *of)).collect(), 1)
                }
                None if self.active.get(&task.batch).is_some_and(|a| a.waits(task.index)) => {
                    let links = state.batches.get(&task.batch).and_then(Batch::links);
                    let named = links.and_then(|links| links.mentions.get(&task.index));
                    let waits = named.into_iter().flatten().filter(|(_, need)| need.waits());
                    let on: Vec<TaskId> = waits.map(|(on, _)| *on).collect();
                    let all = on.len();
                    (on, all)
                }
                None => match self.single_flight.awaited_by(task) {
                    // Another with the same key is computed for it.
                    Some(by) => (alloc::vec![by], 1),
                    None if !has_no_room(task.batch) => (Vec::new(), 0),
                    None => (Vec::new(), usize::from(self.is_pending(state, task))),
                },
            },
            Fate::Unknown | Fate::Value | Fate::Fault(_) | Fate::Stopped(_) => (Vec::new(), 0),
        }
    }
}
