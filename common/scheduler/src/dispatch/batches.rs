//! The leader's soft state of a batch: which of its tasks wait, and which are assigned.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use allhands_common::id::{AttemptId, BatchId};
use allhands_common::policy::Prefer;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::time::ClusterTime;

use super::blobs::unfetched::Unfetched;
use super::place::limits::{could_start, passed};
use super::place::queue::QueuePosition;
use super::place::size::Cost;
use super::workers::classes::ClassId;
use super::{Dispatcher, Timer};
use crate::State;
use crate::state::Batch;

/// The states of a batch's unfinished tasks. Created on demand, such as for the first attempt.
#[derive(Debug)]
pub(super) struct ActiveBatch {
    /// Tasks that may be assigned now.
    pub(super) pending: RangeSet,
    /// Tasks that belong to an attempt.
    pub(super) held: RangeSet,
    /// Tasks that wait for a delay or a retry, with the time at which they are due.
    pub(super) delayed: BTreeMap<u32, ClusterTime>,
    /// Tasks that wait for dependencies, with the number of unmet ones.
    waiting: BTreeMap<u32, u32>,
    /// When tasks that waited for dependencies or the cache became ready. Only recorded for a queue timeout, which counts
    /// from then.
    pub(super) ready: BTreeMap<u32, ClusterTime>,
    /// Whether any of its tasks has ever blocked on another task after starting.
    pub(super) has_blocked: bool,
    /// Tasks that wait until a log entry about them is applied.
    pub(super) deciding: RangeSet,
    /// Tasks that wait for a cache look-up, or for another task with the same key.
    pub(super) awaiting_cache: RangeSet,
    /// Number of attempts that occupy slots.
    pub(super) ranges: u32,
    pub(super) attempts: BTreeSet<AttemptId>,
    /// Measured run time of a task.
    pub(super) cost: Cost,
    /// Its position in the queue, while it is queued.
    pub(super) position: Option<QueuePosition>,
    /// Its long results that are still on workers.
    pub(super) unfetched: Unfetched,
}

impl ActiveBatch {
    fn of(batch: &Batch) -> Self {
        let mut active = Self {
            pending: batch.unfinished(TaskRange::new(0, batch.tasks)),
            held: RangeSet::new(),
            delayed: BTreeMap::new(),
            waiting: BTreeMap::new(),
            ready: BTreeMap::new(),
            has_blocked: false,
            deciding: RangeSet::new(),
            awaiting_cache: RangeSet::new(),
            ranges: 0,
            attempts: BTreeSet::new(),
            cost: Cost::default(),
            position: None,
            unfetched: Unfetched::default(),
        };
        if let Some(progress) = batch.progress() {
            for (index, exception) in &progress.exceptions {
                active.delay(*index, exception.not_before);
            }
            for started in &progress.started {
                active.hold(started.range);
                active.held.remove(started.range);
                active.deciding.insert(started.range);
            }
        }
        active
    }

    /// Marks tasks as belonging to an attempt, whatever their state was.
    pub(super) fn hold(&mut self, range: TaskRange) {
        self.pending.remove(range);
        self.deciding.remove(range);
        self.awaiting_cache.remove(range);
        self.delayed.retain(|index, _| !range.contains(*index));
        self.wait_no_more(range);
        self.held.insert(range);
    }

    /// Makes a pending task wait for `others` dependencies; 0 means that it is about to be failed. Returns whether the task
    /// was pending.
    pub(super) fn hold_back(&mut self, index: u32, others: u32) -> bool {
        let waits = self.pending.contains(index);
        if waits {
            self.pending.remove(TaskRange::new(index, index + 1));
            self.waiting.insert(index, others);
        }
        waits
    }

    /// Whether a task waits for dependencies.
    pub(super) fn waits(&self, index: u32) -> bool {
        self.waiting.contains_key(&index)
    }

    /// Whether a task has exactly one unmet dependency.
    pub(super) fn waits_for_one(&self, index: u32) -> bool {
        self.waiting.get(&index) == Some(&1)
    }

    /// Tasks that wait for dependencies, with the number of unmet ones.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.waiting.iter().map(|(index, others)| (*index, *others))
    }

    /// The tasks of `range` that neither belong to an attempt nor wait for a log entry.
    pub(super) fn idle(&self, range: TaskRange) -> impl Iterator<Item = TaskRange> + '_ {
        let waiting = self.waiting.range(range.start..range.end).map(|(index, _)| *index);
        let delayed = self.delayed.range(range.start..range.end).map(|(index, _)| *index);
        let single = waiting.chain(delayed).map(|index| TaskRange::new(index, index + 1));
        let here = self.pending.intersection(range).chain(self.awaiting_cache.intersection(range));
        here.chain(single)
    }

    /// Counts one dependency of a task as met. Returns whether it was the last.
    pub(super) fn dependency_met(&mut self, index: u32) -> bool {
        let Some(others) = self.waiting.get_mut(&index) else { return false };
        *others = others.saturating_sub(1);
        let last = *others == 0;
        if last {
            self.waiting.remove(&index);
            self.pending.insert(TaskRange::new(index, index + 1));
        }
        last
    }

    /// Marks a task whose dependency cannot be met as waiting for its failure to be committed.
    pub(super) fn give_up(&mut self, index: u32) {
        self.waiting.remove(&index);
        self.deciding.insert(TaskRange::new(index, index + 1));
    }

    /// Moves a pending, delayed or waiting task to `deciding`. Returns whether it was in one of those states.
    pub(super) fn take_unbegun(&mut self, index: u32) -> bool {
        let one = TaskRange::new(index, index + 1);
        let here = self.pending.contains(index)
            || self.delayed.contains_key(&index)
            || self.waiting.contains_key(&index);
        if here {
            self.pending.remove(one);
            self.delayed.remove(&index);
            self.waiting.remove(&index);
            self.deciding.insert(one);
        }
        here
    }

    /// Forgets the dependencies of tasks, such as those that have ended or were assigned.
    pub(super) fn wait_no_more(&mut self, range: TaskRange) {
        let gone: Vec<u32> =
            self.waiting.range(range.start..range.end).map(|(index, _)| *index).collect();
        gone.iter().for_each(|index| _ = self.waiting.remove(index));
    }

    pub(super) fn delay(&mut self, index: u32, until: ClusterTime) {
        let one = TaskRange::new(index, index + 1);
        if self.pending.contains(index) {
            self.pending.remove(one);
            self.delayed.insert(index, until);
        }
    }
}

impl Dispatcher {
    /// Inserts, moves or removes a batch's queue entry to match its current state.
    pub(super) fn requeue(&mut self, state: &State, id: BatchId) {
        let Some(batch) = state.batches.get(&id) else { return self.unqueue(id) };
        let Some(job) = state.job_of(batch) else { return };
        let class = self.workers.class_of(job, &batch.spec.policy);
        let place = self.queue_position(id, batch, class);
        let Some(active) = self.active.get_mut(&id) else {
            match place {
                Some(place) => self.queues.insert(place, id),
                None => self.queues.remove(untouched(batch, class), id),
            }
            return;
        };
        let old = core::mem::replace(&mut active.position, place);
        if let Some(old) = old.filter(|old| place != Some(*old)) {
            self.queues.remove(old, id);
            if place.is_none() && batch.spec.policy.caching.is_some() {
                self.hand_over_stuck(state, id);
            }
        }
        if let Some(place) = place {
            self.queues.insert(place, id);
        }
    }

    /// The queue position of a batch. `None` if it has no range to assign, or may not have more attempts now.
    pub(super) fn queue_position(
        &self,
        id: BatchId,
        batch: &Batch,
        class: ClassId,
    ) -> Option<QueuePosition> {
        let policy = &batch.spec.policy;
        let unread = batch.progress().map_or(0, |progress| progress.unread_bytes);
        let is_full = self.active.get(&id).is_some_and(|active| active.unfetched.is_full());
        if batch.over() || unread > self.config.unread_bytes_max || is_full {
            return None;
        }
        let fixed = policy.batch_size;
        let place = untouched(batch, class);
        // With threads the cap depends on the worker, so `assignment` checks it.
        if policy.n_jobs != -1 && policy.prefer == Prefer::Processes {
            let cap = policy.cap(self.workers.slots());
            let most = cap.saturating_add(u32::from(crate::planted("cap_off_by_one")));
            if cap < self.workers.slots() && self.call_usage(batch).tasks() >= most {
                return None;
            }
        }
        let Some(active) = self.active.get(&id) else {
            // No task was ever assigned, so all are pending.
            let all = RangeSet::of(TaskRange::new(0, batch.tasks));
            return enough(&all, fixed, batch).then_some(place);
        };
        // Batches called by a task keep their order, because the task may wait for the first one.
        let running = if batch.depth() == 0 { active.ranges } else { 0 };
        enough(&active.pending, fixed, batch).then_some(QueuePosition { running, ..place })
    }

    /// Removes a batch from the queue.
    fn unqueue(&mut self, id: BatchId) {
        if let Some(active) = self.active.get_mut(&id)
            && let Some(place) = active.position.take()
        {
            self.queues.remove(place, id);
        }
    }

    /// Returns the [`ActiveBatch`] of a batch, creating it if needed. The queue position is preserved.
    pub(super) fn activate(&mut self, state: &State, id: BatchId) -> Option<&mut ActiveBatch> {
        let batch = state.batches.get(&id)?;
        if !self.active.contains_key(&id) {
            let mut active = ActiveBatch::of(batch);
            if let Some(job) = state.job_of(batch) {
                let place = untouched(batch, self.workers.class_of(job, &batch.spec.policy));
                active.position = self.queues.contains(place, id).then_some(place);
            }
            self.active.insert(id, active);
        }
        self.active.get_mut(&id)
    }

    /// Drops the [`ActiveBatch`] of a finished batch without attempts. A running task may have made a million such calls.
    pub(super) fn deactivate(&mut self, state: &State, id: BatchId) {
        let idle = |active: &ActiveBatch| active.attempts.is_empty() && active.unfetched.is_empty();
        if self.active.get(&id).is_some_and(idle) && state.batches.get(&id).is_some_and(Batch::over)
        {
            self.active.remove(&id);
        }
    }

    /// Starts tracking a batch that is new to this leader.
    pub(super) fn watch_batch(&mut self, state: &State, id: BatchId) {
        let Some(batch) = state.batches.get(&id) else { return };
        if batch.stopped().is_some() {
            return;
        }
        self.cap(id, batch);
        let policy = &batch.spec.policy;
        let limits = [policy.deadline_ms, policy.queue_timeout_ms, policy.task_deadline_ms];
        let waits = limits.into_iter().flatten().min();
        if let Some(wait) = waits {
            self.timers.set_at(passed(batch.opened, wait), Timer::Batch(id));
        }
        let all = TaskRange::new(0, batch.tasks);
        let is_cached = self.ask_first(state, id, all);
        if batch.progress().is_some() || policy.delay_ms.is_some() || is_cached {
            self.activate(state, id);
            if !is_cached {
                if !crate::planted("new_leader_forgets_dependants") || !self.workers.is_resuming() {
                    self.depend(state, id, all);
                }
                self.apply_delay(state, id, all);
            }
            let delayed = self.active.get(&id).map(|active| active.delayed.values().min().copied());
            if let Some(Some(until)) = delayed {
                self.timers.set_at(until, Timer::Batch(id));
            }
        }
        self.requeue(state, id);
    }

    /// Delays the pending tasks of `range` until their policy's `delay_ms` is over.
    pub(super) fn apply_delay(&mut self, state: &State, id: BatchId, range: TaskRange) {
        // A batch that was stopped before this leader saw it is not tracked.
        let Some(batch) = state.batches.get(&id).filter(|batch| batch.stopped().is_none()) else {
            return;
        };
        if batch.spec.policy.delay_ms.is_none() || crate::planted("delay_ignored") {
            return;
        }
        let Some(active) = self.activate(state, id) else { return };
        let mut first = None;
        for argument in batch.arguments_of(range) {
            let until = could_start(batch, argument);
            let tasks = argument.tasks.intersection(range);
            (tasks.start..tasks.end).for_each(|index| active.delay(index, until));
            first = first.min(Some(until)).or(Some(until));
        }
        if let Some(until) = first {
            self.timers.set_at(until, Timer::Batch(id));
        }
    }

    /// Starts the queue timeout of a task whose wait for other tasks is over: now, or when its delay ends. The log does not
    /// say when the wait ended, so it also starts now under a new leader.
    pub(super) fn note_ready(&mut self, state: &State, id: BatchId, index: u32) {
        let Some(batch) = state.batches.get(&id) else { return };
        let policy = &batch.spec.policy;
        if policy.queue_timeout_ms.is_none() {
            return;
        }
        let one = TaskRange::new(index, index + 1);
        let Some(argument) = batch.arguments_of(one).next() else { return };
        let due = could_start(batch, argument);
        if let Some(active) = self.activate(state, id) {
            active.ready.insert(index, due.max(state.at));
            self.check_queue_timeout(batch, id);
        }
    }

    /// Makes the unfinished tasks of `range` pending again after their attempt has dropped them.
    pub(super) fn put_back(&mut self, state: &State, id: BatchId, range: TaskRange) {
        let Some(batch) = state.batches.get(&id) else { return };
        let Some(active) = self.active.get_mut(&id) else { return };
        active.held.remove(range);
        if batch.stopped().is_none() {
            for part in batch.unfinished(range).iter() {
                active.pending.insert(part);
                self.records.became_ready(id, part, self.records.now);
            }
            // All tasks of a chain but the first had an unmet dependency when they were assigned.
            self.depend(state, id, range);
            self.check_queue_timeout(batch, id);
        }
        self.requeue(state, id);
    }
}

/// The queue position of a batch without attempts.
fn untouched(batch: &Batch, class: ClassId) -> QueuePosition {
    let (priority, sequence) = (batch.spec.policy.priority, batch.sequence);
    let depth = Reverse(batch.depth());
    QueuePosition { priority, class, job: batch.job, depth, running: 0, sequence }
}

/// Whether a range can be cut. With a `fixed` length, the first range must be complete or the batch sealed.
fn enough(pending: &RangeSet, fixed: Option<u32>, batch: &Batch) -> bool {
    match (pending.first(), fixed) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(first), Some(size)) => {
            batch.sealed || first.start - first.start % size + size <= batch.tasks
        }
    }
}
