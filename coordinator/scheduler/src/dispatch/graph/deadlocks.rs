//! Resource deadlocks: blocked tasks hold memory or custom resources that the tasks they wait for
//! need.
//!
//! A blocked task releases its slots but keeps its other resources, so the awaited task may never
//! fit on a worker. The check runs on a timer, and only while some task is blocked and tasks that
//! need such resources are queued.
//!
//! All blocked ranges are first assumed to be stuck. A range is removed if its tasks can continue
//! without resources of stuck ranges. Its own resources then count as free, and the search repeats.
//! The remaining ranges are deadlocked. Memory is then overcommitted, for one range at a time.
//! Custom resources never are: the awaited tasks fail with an error that names the holders.
//!
//! The leader never assigns a blocked task's resources twice, not even to a prefetched range.
//! Counting them per range is enough: a range with such needs is not split among executors, and a
//! range with custom resources has its own executor.
//!
//! A task may wait for the first of several executions while it holds a resource that another of
//! them needs. That one may fail as deadlocked if the check runs just as the first one ends.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::admin::truncate_name;

use crate::dispatch::attempts::ResourceHold;
use crate::dispatch::handlers::{Placer, TaskHandler, WaitSearch};
use crate::dispatch::place::FULL_RANGE;
use crate::dispatch::place::threads::Assignment;
use crate::dispatch::workers::classes::ClassId;
use crate::dispatch::workers::identities::Tenant;
use crate::dispatch::{Dispatcher, Timer};
use crate::{Action, State};

/// Minimum and maximum delay before a deadlock check. Each check that finds nothing doubles the
/// delay, so detection at most doubles the time that tasks have waited.
const CHECK_DELAY_BOUNDS: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];

/// Maximum number of rounds of one search. The next check tries again.
const SEARCH_ROUNDS_MAX: usize = 16;

/// Maximum number of resource-holding tasks that a deadlock error lists.
const HOLDERS_IN_ERROR_MAX: usize = 4;

/// The schedule of deadlock checks.
#[derive(Debug)]
pub(in crate::dispatch) struct DeadlockCheck {
    is_scheduled: bool,
    delay: Duration,
}

impl Default for DeadlockCheck {
    fn default() -> Self {
        Self { is_scheduled: false, delay: CHECK_DELAY_BOUNDS[0] }
    }
}

/// Deadlocked ranges: they transitively wait for work that needs their resources.
struct Deadlock {
    attempts: Vec<AttemptId>,
    /// The resources that the deadlocked attempts hold on each worker.
    held_resources: SortedMap<WorkerId, Resources>,
    /// The result of [`WaitSearch::count_stuck_waits`] for the blocked tasks of `attempts`.
    stuck_waits: SortedMap<TaskId, usize>,
}

impl Dispatcher {
    /// Searches for deadlocks, and breaks one.
    pub(in crate::dispatch) fn check_for_deadlock(
        &mut self,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) {
        let should_check = !self.workers.is_resuming() && !crate::planted("deadlock_not_found");
        let stuck = if should_check { self.wait_search(state).find_deadlock() } else { None };
        let is_broken = stuck.is_some_and(|stuck| self.break_deadlock(now, state, &stuck, out));
        let delay =
            if is_broken { CHECK_DELAY_BOUNDS[0] } else { self.graph.deadlock_check.delay * 2 };
        self.graph.deadlock_check =
            DeadlockCheck { is_scheduled: false, delay: delay.min(CHECK_DELAY_BOUNDS[1]) };
    }

    /// Breaks the deadlock of the first stuck attempt. Returns whether anything was done.
    fn break_deadlock(
        &mut self,
        now: Instant,
        state: &State,
        stuck: &Deadlock,
        out: &mut Vec<Action>,
    ) -> bool {
        // Otherwise the task of another identity might fail for a deadlock that is not its own.
        let stuck_tasks = stuck.stuck_waits.iter().filter(|(_, left)| **left > 0);
        let of_teams: Vec<TaskId> = stuck_tasks
            .map(|(task, _)| *task)
            .filter(|task| self.single_flight.waits_for_teammate(state, *task))
            .collect();
        if !of_teams.is_empty() {
            for task in of_teams {
                self.task_handler(state).compute_independently(task);
            }
            return true;
        }

        let mut needed = stuck
            .attempts
            .iter()
            .map(|id| self.wait_search(state).starved_dependencies(*id, stuck));
        let needed = needed.find(|needed| !needed.is_empty()).unwrap_or_default();
        let mut is_broken = false;
        let mut has_overcommitted = false;
        for (task, class) in needed {
            let Some(class_state) = self.workers.class(class) else { continue };
            let need = Resources { memory_bytes: 0, ..class_state.required_resources.clone() };
            let workers = class_state.eligible_workers();
            let lacking = |id: &WorkerId| {
                self.wait_search(state).missing_resource(&need, *id, &stuck.held_resources)
            };
            let able: Vec<WorkerId> = workers.clone().filter(|id| lacking(id).is_none()).collect();
            let range = match task.segment_number() {
                Some(_) => FULL_RANGE,
                None => TaskRange::new(task.index, task.index + 1),
            };
            let lacking = workers.clone().find_map(|id| lacking(&id));
            drop(workers);
            if able.is_empty() {
                let Some((name, count)) = lacking else { continue };
                let need = format!("{count} {name}");
                let holders = self.wait_search(state).describe_holders(name, stuck, task.batch);
                let cause = Cause::ResourceDeadlock { need, holders };
                self.task_handler(state).fail_pending(
                    task.batch,
                    &RangeSet::from_range(range),
                    &cause,
                    out,
                );
                is_broken = true;
            } else if !has_overcommitted
                && let Some(assignment) =
                    self.placer(now, state).overcommit(class, task.batch, &able, &need)
            {
                self.attempt_handler(now, state).assign(assignment, false, range, out);
                is_broken = true;
                has_overcommitted = true;
            }
        }
        is_broken
    }
}

impl WaitSearch<'_> {
    /// The deadlocked ranges, if there are any.
    fn find_deadlock(&self) -> Option<Deadlock> {
        let waits = self
            .attempts
            .all()
            .iter()
            .filter(|(_, attempt)| attempt.resource_hold == ResourceHold::AllButSlots);
        let keeps = waits.filter(|(_, attempt)| !attempt.required_resources.is_plain());
        let mut attempts: Vec<AttemptId> = keeps.map(|(id, _)| *id).collect();
        for _ in 0..SEARCH_ROUNDS_MAX {
            let mut held_resources: SortedMap<WorkerId, Resources> = SortedMap::new();
            for attempt in attempts.iter().filter_map(|id| self.attempts.get(id)) {
                held_resources
                    .entry(attempt.worker)
                    .or_insert(Resources::cpus(0))
                    .add(&attempt.held_resources());
            }
            let tasks = attempts.iter().flat_map(|id| self.attempts.blocked_tasks(*id)).collect();
            let stuck_waits = self.count_stuck_waits(tasks, &|batch| {
                self.starved_class(batch, &held_resources).is_some()
            });
            let before = attempts.len();
            let is_stuck = |task: &TaskId| stuck_waits.get(task).is_some_and(|left| *left > 0);
            attempts.retain(|id| self.attempts.blocked_tasks(*id).any(|task| is_stuck(&task)));
            if attempts.is_empty() {
                return None;
            }
            if attempts.len() == before {
                return Some(Deadlock { attempts, held_resources, stuck_waits });
            }
        }
        None
    }

    /// The class of a batch, if it fits on no worker while `held` is held, even if all other work
    /// ends.
    fn starved_class(&self, id: BatchId, held: &SortedMap<WorkerId, Resources>) -> Option<ClassId> {
        let batch = self.state.batches.get(&id)?;
        let need = Some(&batch.spec.policy.resources).filter(|need| !need.is_plain())?;
        let class = self.workers.find_class(Tenant::of(self.state, batch)?, need)?;
        let mut workers = self.workers.class(class)?.eligible_workers().peekable();
        // A class without suitable workers is handled by `unplaceable`.
        workers.peek()?;
        workers.all(|id| self.missing_resource(need, id, held).is_some()).then_some(class)
    }

    /// The name and needed amount of a resource that a worker lacks for `need`, counting only
    /// `kept` as occupied.
    fn missing_resource<'a>(
        &self,
        need: &'a Resources,
        id: WorkerId,
        kept: &SortedMap<WorkerId, Resources>,
    ) -> Option<(&'a str, u64)> {
        let worker = self.workers.get(&id)?;
        let mut rest = worker.capacity.clone();
        if let Some(kept) = kept.get(&id) {
            rest.subtract(kept);
        }
        need.missing(&rest).map(|(name, need, _)| (name, need))
    }

    /// The pending tasks that an attempt transitively waits for and that fit on no worker, each
    /// with its class.
    fn starved_dependencies(&self, id: AttemptId, stuck: &Deadlock) -> Vec<(TaskId, ClassId)> {
        let full = |batch| self.starved_class(batch, &stuck.held_resources);
        let mut open: VecDeque<TaskId> = self.attempts.blocked_tasks(id).collect();
        let mut seen = SortedSet::new();
        let mut needed = Vec::new();
        while let Some(task) = open.pop_front() {
            let is_stuck = stuck.stuck_waits.get(&task).is_some_and(|left| *left > 0);
            if !is_stuck || !seen.insert(task) {
                continue;
            }
            let class = full(task.batch).filter(|_| self.backlog.is_pending(self.state, task));
            needed.extend(class.map(|class| (task, class)));
            open.extend(self.tasks_awaited_by(task, &|batch| full(batch).is_some()).0);
        }
        needed
    }

    /// Lists the stuck tasks that hold a resource, for an error message to the batch `reader`.
    /// Those of other identities are only counted.
    fn describe_holders(&self, name: &str, stuck: &Deadlock, reader: BatchId) -> String {
        let has = |id: &&AttemptId| {
            let need = self
                .attempts
                .get(id)
                .and_then(|attempt| attempt.required_resources.custom.get(name));
            need.is_some_and(|count| *count > 0)
        };
        let is_foreign = |id: &&AttemptId| {
            self.attempts.get(id).is_some_and(|it| self.state.have_other_owners(reader, it.batch))
        };
        let (foreign, holders): (Vec<&AttemptId>, Vec<&AttemptId>) =
            stuck.attempts.iter().filter(has).partition(is_foreign);

        let more = holders.len().saturating_sub(HOLDERS_IN_ERROR_MAX);
        let named = holders.into_iter().take(HOLDERS_IN_ERROR_MAX).filter_map(|id| {
            let task = self.attempts.blocked_tasks(*id).next()?;
            let attempt = self.attempts.get(id)?;
            let spec = &self.state.batches.get(&task.batch)?.spec;
            let function = match spec.functions.as_slice() {
                [only] => &only.label,
                _ => &spec.name,
            };
            let worker = self.state.worker_name(attempt.worker);
            Some(format!("{} (execution {task}, on {worker})", truncate_name(function)))
        });
        let mut named: Vec<String> = named.collect();
        if more > 0 {
            named.push(format!("{more} more"));
        }
        if !foreign.is_empty() {
            named.push(format!("{} task(s) of other users", foreign.len()));
        }
        named.join(", ")
    }
}

impl TaskHandler<'_> {
    /// Schedules a deadlock check if a deadlock could explain why the tasks of `class` fit on no
    /// worker.
    pub(in crate::dispatch) fn schedule_deadlock_check(&mut self, now: Instant, class: ClassId) {
        let class = self.workers.class(class);
        let is_plain = class.is_none_or(|class| class.required_resources.is_plain());
        if !is_plain && self.graph.has_blocked_tasks() && !self.graph.deadlock_check.is_scheduled {
            self.graph.deadlock_check.is_scheduled = true;
            self.timers.set(now + self.graph.deadlock_check.delay, Timer::Deadlock);
        }
    }
}

impl Placer<'_> {
    /// Assigns a batch to one of the `candidates` that has room for `need`. `need` excludes memory,
    /// which is overcommitted.
    fn overcommit(
        &self,
        class: ClassId,
        id: BatchId,
        candidates: &[WorkerId],
        need: &Resources,
    ) -> Option<Assignment> {
        let batch = self.state.batches.get(&id)?;
        self.backlog.queue_position(self.workers, self.attempts, id, batch, class)?;
        let has_room = |id: &&WorkerId| self.workers.has_room(**id, need, batch.job, false);
        let worker = candidates.iter().find(has_room);
        self.assignment(class, id, *worker?)
    }
}
