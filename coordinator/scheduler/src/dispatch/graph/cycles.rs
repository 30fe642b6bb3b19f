//! Cycle detection: tasks that would wait for themselves through arguments, forwarded outcomes or
//! blocking. Each new edge is checked when it appears. The task that closes a cycle gets an error,
//! which breaks the cycle.
//!
//! This is soft state: a new leader finds the edges again, and the cycles with them.

use alloc::format;
use alloc::vec::Vec;

use allhands_common::execution::Awaited;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId, WorkerId};
use allhands_common::limit::BLOCKED_ON_OUTCOMES_MAX;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::sorted::SortedMap;

use super::{BlockedTask, Graph};
use crate::State;
use crate::dispatch::handlers::{TaskHandler, WaitSearch};
use crate::dispatch::workers::Workers;
use crate::state::{Batch, TaskStatus};

/// Maximum number of tasks that one search visits. Longer cycles are not found.
const VISITED_TASKS_TOTAL_MAX: usize = 1 << 16;

/// Maximum number of tasks of one batch that a search visits. A search runs whenever an outcome
/// segment arrives.
const VISITED_TASKS_PER_BATCH_MAX: usize = 1 << 10;

impl Graph {
    /// Ends all waits of a blocked task that is part of a cycle. The task gets a cycle error
    /// instead of the outcomes.
    pub(super) fn report_cycle(
        &mut self,
        workers: &mut Workers,
        state: &State,
        worker: WorkerId,
        task: TaskId,
    ) {
        let Some(blocked) = self.blocked.get_mut(&task) else { return };
        blocked.is_in_cycle = true;
        for awaited in blocked.awaited.clone() {
            if !workers.is_outcome_in_flight(worker, awaited) {
                workers.send_outcome(state, worker, awaited);
            }
        }
    }
}

impl WaitSearch<'_> {
    /// Finds the stuck tasks among `tasks` and everything that they transitively wait for. Maps
    /// each task to the number of its waits that can never end, so 0 means that it is not stuck.
    ///
    /// Running and finished tasks can make progress, as can a task that was already sent a cycle
    /// error. An unstarted task can if all its dependencies can, and a blocked task if any task
    /// that it awaits can. The remaining tasks wait in a cycle, or for a pending task of a batch
    /// for which `has_no_room` holds.
    pub(super) fn count_stuck_waits(
        &self,
        tasks: Vec<TaskId>,
        has_no_room: &dyn Fn(BatchId) -> bool,
    ) -> SortedMap<TaskId, usize> {
        let mut waits: SortedMap<TaskId, usize> = SortedMap::new();
        let mut waited_for_by: SortedMap<TaskId, Vec<TaskId>> = SortedMap::new();
        let mut open = tasks;
        let mut free = Vec::new();
        while let Some(next) = open.pop() {
            if waits.contains_key(&next) {
                continue;
            }
            if waits.len() >= VISITED_TASKS_TOTAL_MAX {
                return SortedMap::new();
            }
            let (on, enough) = self.tasks_awaited_by(next, has_no_room);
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

    /// The tasks that a batch's next outcome segment waits for, and how many must end. Any one
    /// unfinished task suffices, so the list is empty unless all of them are waiting too.
    fn tasks_awaited_by_batch(&self, id: BatchId, has_no_room: bool) -> (Vec<TaskId>, usize) {
        let Some(batch) = self.state.batches.get(&id) else { return (Vec::new(), 0) };
        let all = batch.unfinished(TaskRange::new(0, batch.task_count));
        let left = match self.backlog.get(&id) {
            _ if !has_no_room => all,
            Some(active) => all.iter().flat_map(|part| active.pending.gaps(part)).collect(),
            // No task was ever assigned.
            None => RangeSet::new(),
        };
        let left = left.iter().flat_map(|range| range.start..range.end);
        let mut all = Vec::new();
        for task in left.map(|index| TaskId { batch: id, index }) {
            let depends = self.backlog.has_unmet_dependencies(task);
            let waits = depends || self.graph.blocked.contains_key(&task);
            if !waits || all.len() >= VISITED_TASKS_PER_BATCH_MAX {
                return (Vec::new(), 0);
            }
            all.push(task);
        }
        (all, 1)
    }

    /// The tasks that a task waits for, and how many of them must end for it to continue.
    pub(super) fn tasks_awaited_by(
        &self,
        task: TaskId,
        has_no_room: &dyn Fn(BatchId) -> bool,
    ) -> (Vec<TaskId>, usize) {
        match self.state.task_status(task) {
            TaskStatus::Forwarded(_) => {
                let end = self.graph.watched_task(self.state, Awaited { task, follow: true });
                (alloc::vec![end], 1)
            }
            TaskStatus::Value if self.state.latest_run(task) != task => {
                (alloc::vec![self.state.latest_run(task)], 1)
            }
            TaskStatus::Unfinished if task.segment_number().is_some() => {
                self.tasks_awaited_by_batch(task.batch, has_no_room(task.batch))
            }
            TaskStatus::Unfinished => match self.graph.blocked.get(&task) {
                Some(BlockedTask { awaited, is_in_cycle }) => {
                    // If an awaited outcome already exists, it is on its way, and the task will
                    // resume.
                    let there =
                        |of: &Awaited| self.graph.pending_target(self.state, None, *of).is_none();
                    // A list of the maximum length may be truncated, so the task may also wait for
                    // outcomes that are not in it.
                    let lacks_room = || awaited.iter().any(|of| has_no_room(of.task.batch));
                    let is_all = awaited.len() < BLOCKED_ON_OUTCOMES_MAX || lacks_room();
                    if *is_in_cycle || awaited.is_empty() || !is_all || awaited.iter().any(there) {
                        return (Vec::new(), 0);
                    }
                    (awaited.iter().map(|of| self.graph.watched_task(self.state, *of)).collect(), 1)
                }
                None if self.backlog.has_unmet_dependencies(task) => {
                    let links = self.state.batches.get(&task.batch).and_then(Batch::links);
                    let named = links.and_then(|links| links.dependencies.get(&task.index));
                    let waits = named.into_iter().flatten().filter(|(_, need)| need.delays_start());
                    let on: Vec<TaskId> = waits.map(|(on, _)| *on).collect();
                    let all = on.len();
                    (on, all)
                }
                None => match self.single_flight.computing_task_for(task) {
                    // The task waits for another task that has the same cache key.
                    Some(by) => (alloc::vec![by], 1),
                    None if !has_no_room(task.batch) => (Vec::new(), 0),
                    None => (Vec::new(), usize::from(self.backlog.is_pending(self.state, task))),
                },
            },
            TaskStatus::Unknown
            | TaskStatus::Value
            | TaskStatus::Fault(_)
            | TaskStatus::Stopped(_) => (Vec::new(), 0),
        }
    }
}

impl TaskHandler<'_> {
    /// Fails an unstarted task if its new dependency closes a cycle. A task that nobody waits for
    /// cannot be in a cycle.
    pub(super) fn fail_if_in_cycle(&mut self, task: TaskId) {
        if self.graph.watchers.contains_key(&task) && self.is_in_unbreakable_cycle(task) {
            let message = format!("execution {task} depends on itself, through its arguments");
            self.fail_dependant(task, Cause::Cycle { message });
        }
    }

    /// Rechecks a worker's wait after the awaited task has ended, or has forwarded its outcome to
    /// another task. Forwarding may close a cycle.
    pub(super) fn recheck_worker_wait(&mut self, worker: WorkerId, awaited: Awaited) {
        self.graph.respond_to_worker(self.workers, self.state, worker, awaited);
        let Some((end, _)) = self.graph.pending_target(self.state, None, awaited) else { return };
        if !self.is_in_unbreakable_cycle(end) {
            return;
        }
        let theirs =
            self.graph.blocked.iter().filter(|(_, blocked)| blocked.awaited.contains(&awaited));
        let tasks: Vec<TaskId> = theirs.map(|(task, _)| *task).collect();
        for task in tasks {
            if self.attempts.is_blocked_on_worker(self.backlog, worker, task)
                && self.is_in_unbreakable_cycle(task)
            {
                self.graph.report_cycle(self.workers, self.state, worker, task);
            }
        }
    }

    /// Whether `task` can never continue because its waits lead into a cycle. First tries to break
    /// the cycle: a task that waits for another with the same cache key is made to compute the
    /// result itself.
    pub(in crate::dispatch) fn is_in_unbreakable_cycle(&mut self, task: TaskId) -> bool {
        loop {
            let left = self.wait_search().count_stuck_waits(alloc::vec![task], &|_| false);
            if left.get(&task).is_none_or(|left| *left == 0) || crate::planted("circle_not_found") {
                return false;
            }
            let mut stuck = left.iter().filter(|(_, left)| **left > 0).map(|(one, _)| *one);
            let Some(shares) =
                stuck.find(|one| self.single_flight.computing_task_for(*one).is_some())
            else {
                return true;
            };
            self.compute_independently(shares);
        }
    }
}
