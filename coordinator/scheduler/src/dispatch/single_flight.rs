//! Cached calls. The cache is asked for a task's result before the task is assigned. Of several
//! tasks with the same key, only one is computed, whichever jobs they belong to. The others wait
//! for its outcome, as in Go's `singleflight`.
//!
//! All of this is soft state. Keys are stored with the arguments, which only the shell can read, so
//! the shell returns them with each look-up.
//!
//! The waiting tasks get even a failure, unless its reason concerns only the program of the
//! computed task. If that task is cancelled, the next one is dispatched. A task from another batch
//! also takes over if it can start earlier. A new leader starts from the tasks that workers hold,
//! so at worst a key is computed twice.

mod reservations;
mod teams;

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use allhands_common::caching::{CacheKey, CacheSelection};
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::CacheStep;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::teams::team_key;
use allhands_common::time::Instant;

use super::Timer;
use super::attempts::Attempts;
use super::backlog::Backlog;
use super::handlers::TaskHandler;
use super::timers::Timers;
use crate::state::Batch;
use crate::{Action, State};
use reservations::Reservations;
use teams::computation_keys;

/// Maximum number of tasks looked up per step. The shell reads the arguments of all of them.
const LOOKUPS_PER_STEP_MAX: u32 = 1 << 14;

/// Computations in progress, their waiters, and outstanding cache look-ups.
#[derive(Debug, Default)]
pub(super) struct SingleFlight {
    in_progress: BTreeMap<CacheKey, Computation>,
    /// The cache key of each task that computes a result.
    computing_keys: BTreeMap<TaskId, CacheKey>,
    /// Computing tasks that have ever had a waiter from another batch.
    with_cross_batch_waiters: SortedSet<TaskId>,
    /// The cache key of each task that waits for another task's result.
    waiter_keys: HashMap<TaskId, CacheKey>,
    /// Computations that began before the cache was cleared, as a map from the computing task to
    /// its waiters. They accept no new waiters.
    closed_computations: SortedMap<TaskId, Vec<TaskId>>,
    /// Tasks that still have to be looked up.
    queued_lookups: VecDeque<(BatchId, TaskRange)>,
    /// The lookups without a response yet. Maps the first task of each to the lookup's number and
    /// the end of its task range.
    open_lookups: SortedMap<TaskId, (u64, u32)>,
    /// The sequence number of the most recent cache lookup.
    last_lookup_number: u64,
    /// Keys whose computation ended while look-ups were outstanding, with the number of the latest
    /// look-up at that time. Look-ups up to that number may have missed the result.
    recently_ended: SortedMap<CacheKey, u64>,
    reservations: Reservations,
}

/// The cache's response to a look-up.
#[derive(Debug, Clone, Copy)]
pub(super) struct LookupResponse<'a> {
    pub(super) batch: BatchId,
    pub(super) range: TaskRange,
    pub(super) keys: &'a [Option<CacheKey>],
    /// The tasks whose results are in the cache.
    pub(super) hits: &'a RangeSet,
}

/// The computation in progress for one key.
#[derive(Debug)]
struct Computation {
    computing_task: TaskId,
    /// Other tasks with the same key, in order of arrival.
    waiting: Vec<TaskId>,
}

/// What a task does after its key was not found in the cache.
enum Role {
    Computes,
    WaitsFor(TaskId),
}

/// A [`CacheStep`] whose key was not found in the cache.
struct MissedStep {
    task: TaskId,
    step: CacheStep,
    key: CacheKey,
}

/// A task that waits for the computation of a task in another batch.
struct CrossBatchWait {
    waiter: TaskId,
    computing_task: TaskId,
}

impl SingleFlight {
    /// The task that computes what `task` waits for.
    pub(super) fn computing_task_for(&self, task: TaskId) -> Option<TaskId> {
        Some(self.in_progress.get(self.waiter_keys.get(&task)?)?.computing_task)
    }

    /// Whether a computation of `key` has ended after the look-up with this number was sent.
    fn has_ended_since(&self, key: &CacheKey, look_up: u64) -> bool {
        self.recently_ended.get(key).is_some_and(|last_lookup| look_up <= *last_lookup)
    }

    /// Makes `task` the one that computes `key`, or a waiter of the task that already does. Only a
    /// task that `awaits_cache` can wait.
    fn join_computation(
        &mut self,
        state: &State,
        task: TaskId,
        key: CacheKey,
        awaits_cache: bool,
    ) -> Role {
        let computation = match self.in_progress.entry(key) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => {
                vacant.insert(Computation { computing_task: task, waiting: Vec::new() });
                self.computing_keys.insert(task, key);
                return Role::Computes;
            }
        };
        let computing_task = computation.computing_task;

        // A task that an earlier leader assigned just keeps running.
        if computing_task == task || !awaits_cache {
            return Role::Computes;
        }
        // Waiting for an ancestor would deadlock.
        if was_called_by(state, task, computing_task) {
            return Role::Computes;
        }

        // The task may have been looked up twice.
        if self.waiter_keys.insert(task, key).is_none() {
            computation.waiting.push(task);
        }
        if computing_task.batch != task.batch {
            self.with_cross_batch_waiters.insert(computing_task);
        }
        Role::WaitsFor(computing_task)
    }

    /// Removes the computation for a key.
    fn take_computation(&mut self, key: &CacheKey) -> Option<Computation> {
        let computation = self.in_progress.remove(key)?;
        self.computing_keys.remove(&computation.computing_task);
        self.with_cross_batch_waiters.remove(&computation.computing_task);
        for task in &computation.waiting {
            self.waiter_keys.remove(task);
        }
        Some(computation)
    }

    /// Whether the indexes by key and by task agree.
    pub(super) fn is_consistent(&self) -> bool {
        let waiting =
            self.in_progress.values().map(|computation| computation.waiting.len()).sum::<usize>();
        self.computing_keys.len() == self.in_progress.len()
            && self.waiter_keys.len() == waiting
            && self.with_cross_batch_waiters.iter().all(|by| self.computing_keys.contains_key(by))
            && self.in_progress.iter().all(|(key, computation)| {
                self.computing_keys.get(&computation.computing_task) == Some(key)
            })
    }

    /// Queues cache lookups for the tasks that a new leader found running on workers. This reveals
    /// their keys, so that tasks with the same key can wait for them.
    pub(super) fn queue_lookups_for_running(&mut self, attempts: &Attempts, state: &State) {
        let cached = |id: &BatchId| {
            let batch = state.batches.get(id);
            batch.is_some_and(|batch| batch.spec.policy.caching.is_some())
        };
        for attempt in attempts.all().values().filter(|attempt| cached(&attempt.batch)) {
            for open in attempt.open.iter() {
                self.queued_lookups.push_front((attempt.batch, open));
            }
        }
    }

    /// Sends the queued look-ups to the shell.
    pub(super) fn flush_lookups(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        out: &mut Vec<Action>,
    ) {
        let mut room = LOOKUPS_PER_STEP_MAX;
        while let Some((batch, range)) = self.queued_lookups.pop_front() {
            if room == 0 {
                self.queued_lookups.push_front((batch, range));
                return timers.set(now, Timer::Wake);
            }
            let end = range.end.min(range.start.saturating_add(room));
            if end < range.end {
                self.queued_lookups.push_front((batch, TaskRange::new(end, range.end)));
            }
            room -= end - range.start;
            self.last_lookup_number += 1;
            let first = TaskId { batch, index: range.start };
            self.open_lookups.insert(first, (self.last_lookup_number, end));
            out.push(Action::LookUpInCache { batch, range: TaskRange::new(range.start, end) });
        }
    }

    /// Shares the outcomes of tasks that have ended with their waiters.
    pub(super) fn share_outcomes(
        &mut self,
        state: &State,
        backlog: &Backlog,
        id: BatchId,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        for (source, waiting) in self.take_computations(backlog, id, range) {
            // Other identities get a result only from the cache, and no failure at all.
            let (of_teammates, recipients): (Vec<_>, Vec<_>) =
                waiting.into_iter().partition(|task| state.have_other_owners(id, task.batch));
            self.look_up_again(&of_teammates);

            if !recipients.is_empty() {
                out.push(Action::ShareOutcome { source, recipients });
            }
        }
    }

    /// Drops computations that will have no outcome. Their waiters are looked up again, and the
    /// first one computes.
    pub(super) fn abandon_computations(
        &mut self,
        backlog: &Backlog,
        id: BatchId,
        range: TaskRange,
    ) {
        for (_, waiting) in self.take_computations(backlog, id, range) {
            self.look_up_again(&waiting);
        }
    }

    /// After the cache was cleared, stops new waiters from joining the computations whose results
    /// will no longer be cached.
    pub(super) fn close_computations(
        &mut self,
        state: &State,
        which: &CacheSelection,
        is_for_team: bool,
    ) {
        let in_progress = &self.in_progress;
        let is_stale = |computation: &Computation| {
            let progress =
                state.batches.get(&computation.computing_task.batch).and_then(Batch::progress);
            progress
                .is_some_and(|progress| computation.computing_task.index < progress.uncached_below)
        };
        let stale: Vec<CacheKey> = match which {
            CacheSelection::Call { namespace, key, .. } if is_for_team => {
                Vec::from([*key, team_key(namespace, *key)])
            }
            CacheSelection::Call { key, .. } => Vec::from([*key]),
            _ => {
                let stale = in_progress.iter().filter(|(_, computation)| is_stale(computation));
                stale.map(|(key, _)| *key).collect()
            }
        };
        for key in &stale {
            let computation =
                self.take_computation(key).filter(|computation| !computation.waiting.is_empty());
            self.closed_computations.extend(
                computation.map(|computation| (computation.computing_task, computation.waiting)),
            );
        }
    }

    /// Queues another look-up of `tasks`.
    fn look_up_again(&mut self, tasks: &[TaskId]) {
        let one = |index| TaskRange::new(index, index + 1);
        self.queued_lookups.extend(tasks.iter().map(|task| (task.batch, one(task.index))));
    }

    /// Removes the computations of these tasks. Returns those that have waiters, with the waiters.
    fn take_computations(
        &mut self,
        backlog: &Backlog,
        id: BatchId,
        range: TaskRange,
    ) -> Vec<(TaskId, Vec<TaskId>)> {
        if self.computing_keys.is_empty() && self.closed_computations.is_empty() {
            return Vec::new();
        }
        let at = |index| TaskId { batch: id, index };
        let ended = self.computing_keys.range(at(range.start)..at(range.end));
        let ended: Vec<(TaskId, CacheKey)> = ended.map(|(task, key)| (*task, *key)).collect();
        let mut taken = Vec::new();
        for (by, key) in ended {
            if !self.open_lookups.is_empty() {
                self.recently_ended.insert(key, self.last_lookup_number);
            }
            let computation = self.take_computation(&key);
            taken.extend(computation.map(|computation| (by, computation.waiting)));
        }
        let closed = self.closed_computations.range(at(range.start)..at(range.end));
        let closed: Vec<TaskId> = closed.map(|(by, _)| *by).collect();
        for by in closed {
            taken.extend(self.closed_computations.remove(&by).map(|waiting| (by, waiting)));
        }
        // Waiters may have been cancelled in the meantime.
        for (_, waiting) in &mut taken {
            waiting.retain(|task| backlog.awaits_cache(*task));
        }
        taken.retain(|(_, waiting)| !waiting.is_empty());
        taken
    }
}

impl TaskHandler<'_> {
    /// Makes new tasks wait for a cache look-up if their batch reads the cache. Returns whether it
    /// does.
    pub(super) fn queue_cache_lookup(&mut self, id: BatchId, range: TaskRange) -> bool {
        // A batch that was stopped before this leader saw it is not tracked.
        let caching = |batch: &Batch| {
            let caching = batch.spec.policy.caching.as_ref();
            // A `CacheStep` (a cache operation of a caller that computes the result itself) is
            // always looked up, because only the lookup reveals its key.
            let needs_lookup = caching.is_some_and(|caching| !caching.refresh)
                || batch.spec.cache_step().is_some();
            needs_lookup && batch.stop_reason().is_none()
        };
        if !self.state.batches.get(&id).is_some_and(caching) || crate::planted("cache_not_asked") {
            return false;
        }
        let Some(active) = self.backlog.activate(self.state, id) else {
            return false;
        };
        let waiting: Vec<TaskRange> = active.pending.intersection(range).collect();
        for part in &waiting {
            active.pending.remove(*part);
            active.awaiting_cache.insert(*part);
        }
        self.single_flight.queued_lookups.extend(waiting.into_iter().map(|part| (id, part)));
        true
    }

    /// Looks up assigned tasks again, which have [checked](allhands_common::reads) their stored
    /// results.
    pub(super) fn return_to_cache_lookup(&mut self, id: BatchId, range: TaskRange) {
        let Some(batch) = self.state.batches.get(&id) else { return };
        let Some(active) = self.backlog.get_mut(&id) else { return };

        active.assigned.remove(range);
        for part in batch.unfinished(range).iter() {
            active.awaiting_cache.insert(part);
            self.single_flight.queued_lookups.push_back((id, part));
        }
        self.requeue(id);
    }

    /// Handles the response to a lookup. Tasks in `hits` end with the cached result. The others are
    /// computed, unless their key has a computation in progress.
    pub(super) fn on_lookup_response(
        &mut self,
        now: Instant,
        response: LookupResponse<'_>,
        out: &mut Vec<Action>,
    ) {
        let LookupResponse { batch: id, range, .. } = response;
        let first = TaskId { batch: id, index: range.start };
        let (look_up, end) = self.single_flight.open_lookups.remove(&first).unwrap_or_default();
        if range.end < end {
            let rest = TaskId { batch: id, index: range.end };
            self.single_flight.open_lookups.insert(rest, (look_up, end));
        }
        for MissedStep { task, step, key } in self.handle_misses(response, look_up) {
            self.run_cache_step(now, (task, step), key, out);
        }
        let SingleFlight { open_lookups, recently_ended, .. } = &mut self.single_flight;
        match open_lookups.values().map(|(look_up, _)| look_up).min() {
            None => recently_ended.clear(),
            Some(oldest) => recently_ended.retain(|_, last| *last >= *oldest),
        }
    }

    /// Makes each task that missed the cache either compute its result or wait for another task's.
    /// Misses that are `CacheStep`s are returned instead, because their callers compute the
    /// results.
    fn handle_misses(&mut self, response: LookupResponse<'_>, look_up: u64) -> Vec<MissedStep> {
        let LookupResponse { batch: id, range, keys, hits } = response;
        let Some(batch) = self.state.batches.get(&id).filter(|batch| batch.stop_reason().is_none())
        else {
            return Vec::new();
        };
        let Some(active) = self.backlog.get(&id) else { return Vec::new() };
        let cache_step = batch.spec.cache_step();
        // A delayed task must not make other tasks wait.
        let is_shared = batch.spec.policy.delay_ms.is_none();
        let computation_key = computation_keys(self.state, id);

        let mut steps = Vec::new();
        let mut to_compute = RangeSet::new();
        let mut cross_batch_waits = Vec::new();
        for (index, key) in (range.start..range.end).zip(keys) {
            if hits.contains(index) || batch.has_ended(index) {
                continue;
            }
            let task = TaskId { batch: id, index };
            let awaits_cache = active.awaiting_cache.contains(index);

            let role = match key.filter(|_| is_shared).map(&computation_key) {
                Some(key) => {
                    // The result may have reached the cache just after this look-up, and would be
                    // computed a second time.
                    if awaits_cache && self.single_flight.has_ended_since(&key, look_up) {
                        self.single_flight.look_up_again(&[task]);
                        continue;
                    }
                    if awaits_cache && let Some(step) = cache_step {
                        steps.push(MissedStep { task, step, key });
                        continue;
                    }
                    self.single_flight.join_computation(self.state, task, key, awaits_cache)
                }
                None => Role::Computes,
            };

            match role {
                Role::Computes if awaits_cache => {
                    to_compute.insert(TaskRange::new(index, index + 1));
                }
                Role::WaitsFor(computing_task) if computing_task.batch != id => {
                    cross_batch_waits.push(CrossBatchWait { waiter: task, computing_task });
                }
                Role::Computes | Role::WaitsFor(_) => {}
            }
        }

        for part in to_compute.iter() {
            self.make_pending(id, part);
        }
        self.requeue(id);

        for wait in cross_batch_waits {
            self.keep_waiter_from_stalling(wait);
        }
        steps
    }

    /// Keeps a task from waiting for a computation that would start later than its own, or that can
    /// never end.
    fn keep_waiter_from_stalling(&mut self, wait: CrossBatchWait) {
        let CrossBatchWait { waiter, computing_task } = wait;
        if self.backlog.starts_after(self.state, computing_task, waiter) {
            self.transfer_computation(computing_task, waiter);
        } else if self.graph.blocked_on(computing_task).is_some() {
            // The computing task may be blocked on this waiter, directly or not. The search breaks
            // such a cycle, so its verdict is not needed.
            self.is_in_unbreakable_cycle(waiter);
        }
    }

    /// Makes a waiter leave its computation and compute the result itself.
    pub(super) fn compute_independently(&mut self, task: TaskId) {
        let SingleFlight { in_progress, waiter_keys, .. } = &mut self.single_flight;
        let computation = waiter_keys.remove(&task).and_then(|key| in_progress.get_mut(&key));
        let Some(computation) = computation else { return };
        computation.waiting.retain(|other| *other != task);
        self.stop_awaiting_cache(task);
    }

    /// Makes a task pending, if it still waits for the cache.
    fn stop_awaiting_cache(&mut self, task: TaskId) {
        if self.backlog.awaits_cache(task) {
            self.make_pending(task.batch, TaskRange::new(task.index, task.index + 1));
            self.requeue(task.batch);
        }
    }

    /// Moves tasks from waiting for the cache, or for another task's result, to pending. Their
    /// queue timeout starts now.
    fn make_pending(&mut self, id: BatchId, range: TaskRange) {
        let Some(active) = self.backlog.get_mut(&id) else { return };
        active.awaiting_cache.remove(range);
        active.pending.insert(range);
        self.register_dependencies(id, range);
        self.apply_delay(id, range);
        let batch = self.state.batches.get(&id);
        if batch.is_some_and(|batch| batch.spec.policy.queue_timeout_ms.is_some()) {
            for index in range.start..range.end {
                self.start_queue_timeout(id, index);
            }
        }
    }

    /// Swaps the roles of the computing task `by` and its waiter `to`.
    fn transfer_computation(&mut self, by: TaskId, to: TaskId) {
        let SingleFlight {
            in_progress, computing_keys, with_cross_batch_waiters, waiter_keys, ..
        } = &mut self.single_flight;
        let Some(key) = computing_keys.get(&by).copied() else { return };
        let Some(computation) =
            in_progress.get_mut(&key).filter(|computation| computation.waiting.contains(&to))
        else {
            return;
        };
        computation.waiting.retain(|task| *task != to);
        computation.waiting.push(by);
        computation.computing_task = to;
        computing_keys.remove(&by);
        computing_keys.insert(to, key);
        with_cross_batch_waiters.remove(&by);
        with_cross_batch_waiters.insert(to);
        waiter_keys.remove(&to);
        waiter_keys.insert(by, key);
        let one = |task: TaskId| TaskRange::new(task.index, task.index + 1);
        if let Some(active) = self.backlog.get_mut(&by.batch) {
            active.pending.remove(one(by));
            active.forget_dependencies(one(by));
            active.awaiting_cache.insert(one(by));
        }
        self.make_pending(to.batch, one(to));
        self.requeue(by.batch);
        self.requeue(to.batch);
    }

    /// Hands the unstarted computations of a paused batch over to waiters from other batches.
    pub(super) fn transfer_paused_computations(&mut self, id: BatchId) {
        let Some(active) = self.backlog.get(&id).filter(|active| !active.pending.is_empty()) else {
            return;
        };
        let at = |index| TaskId { batch: id, index };
        let theirs = self.single_flight.with_cross_batch_waiters.range(at(0)..=at(u32::MAX));
        let theirs = theirs.filter(|by| active.pending.contains(by.index));
        let stuck = theirs.filter_map(|by| {
            let computation =
                self.single_flight.in_progress.get(self.single_flight.computing_keys.get(by)?)?;
            let waiter = computation
                .waiting
                .iter()
                .find(|task| task.batch != id && self.backlog.awaits_cache(**task))?;
            Some((*by, *waiter))
        });
        let stuck: Vec<(TaskId, TaskId)> = stuck.collect();
        for (by, waiter) in stuck {
            self.transfer_computation(by, waiter);
        }
    }

    /// Handles waiters with which an outcome could not be shared. If the reason was specific to the
    /// computing task (`is_task_specific`), the first waiter takes over. Otherwise such outcomes
    /// are never shared, and all waiters compute.
    pub(super) fn on_sharing_failed(&mut self, tasks: &[TaskId], is_task_specific: bool) {
        if is_task_specific {
            return self.single_flight.look_up_again(tasks);
        }
        for task in tasks {
            self.stop_awaiting_cache(*task);
        }
    }
}

/// Whether `task` was called by `ancestor`, directly or indirectly.
fn was_called_by(state: &State, task: TaskId, ancestor: TaskId) -> bool {
    let callers = core::iter::successors(parent_of(state, task), |task| parent_of(state, *task));
    callers.into_iter().any(|caller| caller == ancestor)
}

/// The task that has called `task`.
fn parent_of(state: &State, task: TaskId) -> Option<TaskId> {
    Some(state.batches.get(&task.batch)?.links()?.parent?.task)
}
