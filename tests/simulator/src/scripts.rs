//! Runs tasks of graphs in an executor. A task that waits gives up its lane. It resumes when it has
//! the outcomes and a lane.

use std::collections::BTreeMap;
use std::rc::Rc;

use allhands_agent::ExecutorEvent;
use allhands_common::bulk::Bulk;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::id::{ExecutorId, TaskId};
use allhands_common::lineage::LOSSES_PER_READ_MAX;
use allhands_common::range::TaskRange;
use allhands_common::wire::worker::ChildCall;

use super::executor::{Made, Moment, Running};
use super::graph::{Node, Seen, Step, child_of};
use super::oracle::ExecutionId;
use super::workload::{Status, arguments};
use super::world::{Happening, World};
use super::{Violation, committed_outcomes};

/// Per mille of waits before which a task polls for the outcomes.
const POLL_PER_MILLE: u32 = 200;

/// The progress of a running task of a graph.
#[derive(Debug)]
pub(crate) struct Act {
    node: Rc<Node>,
    task: TaskId,
    /// Whether this is the task's first try.
    first: bool,
    step: usize,
    /// Time from step to step.
    pace: u64,
    seen: BTreeMap<Awaited, Seen>,
    /// The outcomes that the task waits for.
    waiting: Vec<Awaited>,
    /// How often each outcome has arrived without its value, by the number of leaders so far. Each
    /// new leader has to find the loss anew.
    losses: BTreeMap<(Awaited, usize), u8>,
}

impl World {
    /// Starts a task of a graph, and checks that it was given the outcomes that its arguments need.
    pub(crate) fn begin(
        &mut self,
        number: usize,
        id: ExecutorId,
        running: Running,
        node: Rc<Node>,
        (given, handed): (&[OutcomeReply], Option<OutcomeReply>),
    ) -> Result<(), Violation> {
        let task = TaskId { batch: running.batch, index: running.index };
        let mut seen = BTreeMap::new();
        for named in node.names.iter().filter(|named| named.need.takes_value()) {
            let of = Awaited { task: named.on, follow: true };
            if let Some(handed) = handed.as_ref().filter(|handed| handed.awaited == of) {
                seen.extend(
                    committed_outcomes::outcome(&handed.outcome.bytes)
                        .map(|truth| (of, truth.seen)),
                );
                continue;
            }
            let Some(given) = given.iter().find(|given| given.awaited == of) else {
                let what = format!("{task} lacks the outcome of {}", named.on);
                return Err(Violation {
                    rule: "a task must be given the outcomes that its arguments refer to",
                    what,
                });
            };
            if committed_outcomes::outcome(&given.outcome.bytes)
                .is_some_and(|it| it.cause.is_some())
            {
                self.fail_for_input(number, id, running.execution, named.on);
                return Ok(());
            }
            seen.insert(of, self.see(task, &node, given)?);
        }
        let pace = running.run_us / (node.steps.len() as u64 + 1);
        let first = self.oracle.is_first(task);
        let waiting = Vec::new();
        let act = Act { node, task, first, step: 0, pace, seen, waiting, losses: BTreeMap::new() };
        if let Some(executor) = self.workers[number].executors.get_mut(&id) {
            executor.acts.insert(running.execution, act);
        }
        self.plan_step(number, id, running.execution, pace);
        Ok(())
    }

    /// Ends an execution that was given an error in place of an argument.
    fn fail_for_input(
        &mut self,
        number: usize,
        id: ExecutorId,
        execution: ExecutionId,
        input: TaskId,
    ) {
        self.stats.count("tasks that lacked an input");
        self.oracle.lacks_input(execution);
        let start = self.workers[number].start;
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return };
        let mut lanes = executor.lanes.iter_mut().enumerate();
        if let Some((lane, Some(running))) =
            lanes.find(|(_, it)| it.is_some_and(|it| it.execution == execution))
        {
            running.status = Status::LacksInput(input);
            let moment = Moment::TaskEnds { lane, execution };
            self.plan(self.now + 1, Happening::Executor(number, start, id, moment));
        }
    }

    /// Checks an outcome that a task is given against the committed one, unless the task no longer
    /// matters.
    fn see(&self, task: TaskId, node: &Node, given: &OutcomeReply) -> Result<Seen, Violation> {
        let by = format!("task {task}");
        if given.awaited.task.segment_number().is_some() {
            let seen = self.oracle.check_outcome_segment(given, &by);
            return if self.oracle.is_moot(task) { Ok(Seen::Failed) } else { seen };
        }
        let sure = node.is_sure(given.awaited.task);
        let seen = self.oracle.check_given(given.awaited, &given.outcome.bytes, sure, &by);
        match seen {
            Err(_) if self.oracle.is_moot(task) => Ok(Seen::Failed),
            seen => seen,
        }
    }

    fn plan_step(&mut self, number: usize, id: ExecutorId, execution: ExecutionId, after: u64) {
        let at = self.now + after.max(1);
        let start = self.workers[number].start;
        let moment = Moment::Step { execution };
        self.plan(at, Happening::Executor(number, start, id, moment));
    }

    /// Runs a task's script up to its next call or wait, or to its end.
    pub(crate) fn step(
        &mut self,
        number: usize,
        id: ExecutorId,
        execution: ExecutionId,
    ) -> Result<(), Violation> {
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return Ok(()) };
        let on_lane = |one: &Option<Running>| one.is_some_and(|one| one.execution == execution);
        let Some(lane) = executor.lanes.iter().position(on_lane) else { return Ok(()) };
        let Some(act) = executor.acts.get_mut(&execution) else { return Ok(()) };
        let node = act.node.clone();
        let pace = act.pace;
        while let Some(step) = node.steps.get(act.step) {
            let called = match step {
                Step::Call(child) => Some(*child),
                Step::CallOnce(child) => Some(*child).filter(|_| act.first),
                Step::Wait { whom, follow, all } => {
                    let mut awaited = node.awaited(act.task, whom, *follow);
                    if *all {
                        awaited.extend(node.first_segments(act.task, whom));
                    }
                    let missing: Vec<Awaited> =
                        awaited.iter().copied().filter(|of| !act.seen.contains_key(of)).collect();
                    if !missing.is_empty() && (*all || missing.len() == awaited.len()) {
                        act.waiting = missing;
                        if self.rng.chance(POLL_PER_MILLE) {
                            self.poll_outcomes(number, id, execution);
                        }
                        return self.suspend(number, id, lane);
                    }
                    None
                }
            };
            act.step += 1;
            if let Some(child) = called {
                self.call(number, id, lane, child);
                self.plan_step(number, id, execution, pace);
                return Ok(());
            }
        }
        self.end_script(number, id, lane, execution)
    }

    /// Lets a task poll for the outcomes that it is about to wait for.
    fn poll_outcomes(&mut self, number: usize, id: ExecutorId, execution: ExecutionId) {
        self.stats.count("tasks that looked");
        let executor = self.workers[number].executors.get(&id);
        let act = executor.and_then(|executor| executor.acts.get(&execution));
        for awaited in act.map(|act| act.waiting.clone()).unwrap_or_default() {
            self.news(number, id, ExecutorEvent::Polls { awaited });
        }
    }

    /// The task of a lane calls another.
    fn call(&mut self, number: usize, id: ExecutorId, lane: usize, child: u32) {
        let Some(executor) = self.workers[number].executors.get(&id) else { return };
        let Some(running) = executor.lanes[lane] else { return };
        let Some(act) = executor.acts.get(&running.execution) else { return };
        let parent = act.task;
        let attempt = running.attempt;
        let batch = child_of(parent, child).batch;
        let node = act.node.child(child, parent);
        let dependencies = node.dependencies(0).collect();
        let Some(plan) = self.oracle.plan_of(parent.batch) else { return };
        let plan = Rc::new(plan.child(node));
        self.oracle.called(self.now, (parent, attempt), batch, &plan);
        self.stats.count("calls of tasks");
        let spec = plan.spec.clone().into();
        let tasks = plan.tasks();
        let segment = arguments(batch, &plan, 0, tasks).into();
        let arrays = self.give_arrays(number, (parent, attempt), batch);
        let child = ChildCall {
            parent,
            attempt,
            batch,
            call_number: 1 << 31 | child,
            spec,
            context: Bulk::default(),
            tasks,
            segment,
            dependencies,
            arrays,
        };
        self.news(number, id, ExecutorEvent::Called(child));
    }

    /// Suspends the task of a lane. Flushes outcomes, and returns the unstarted rest of its load to
    /// the agent.
    fn suspend(&mut self, number: usize, id: ExecutorId, lane: usize) -> Result<(), Violation> {
        self.stats.count("tasks that waited");
        self.flush(number, id);
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return Ok(()) };
        let Some(running) = executor.lanes[lane].take() else { return Ok(()) };
        self.oracle.gone(std::iter::once(running));
        let Running { attempt, index, execution, .. } = running;
        let mut returned = TaskRange::default();
        if !running.late {
            returned = executor.give_up_rest(attempt);
        }
        let awaited =
            executor.acts.get(&execution).map(|act| act.waiting.clone()).unwrap_or_default();
        executor.suspended.push(Running { late: true, ..running });
        self.news(
            number,
            id,
            ExecutorEvent::Blocked { attempt, index, awaited, returned, run_us: None },
        );
        self.take_tasks(number, id)
    }

    /// Hands an outcome to the tasks of an executor that wait for it.
    pub(crate) fn give(
        &mut self,
        number: usize,
        id: ExecutorId,
        given: &OutcomeReply,
    ) -> Result<(), Violation> {
        let Some(executor) = self.workers[number].executors.get(&id) else { return Ok(()) };
        let waits = |one: &&Running| {
            executor
                .acts
                .get(&one.execution)
                .is_some_and(|act| act.waiting.contains(&given.awaited))
        };
        let theirs: Vec<Running> = executor.suspended.iter().filter(waits).copied().collect();
        for one in theirs {
            let executor = self.workers[number].executors.get(&id);
            let act = executor.and_then(|executor| executor.acts.get(&one.execution));
            let Some((node, task)) = act.map(|act| (act.node.clone(), act.task)) else { continue };
            let seen = self.see(task, &node, given);
            let Some(executor) = self.workers[number].executors.get_mut(&id) else { continue };
            let Some(act) = executor.acts.get_mut(&one.execution) else { continue };
            let losses = act.losses.entry((given.awaited, self.leaders.len())).or_default();
            if committed_outcomes::has_failed_fetch(&given.outcome.bytes)
                && *losses < LOSSES_PER_READ_MAX
            {
                // The task resumes, and waits for the outcome again.
                *losses += 1;
                self.stats.count("lost values that tasks asked for again");
            } else {
                act.seen.insert(given.awaited, seen?);
            }
            act.waiting.retain(|of| *of != given.awaited);
            let all = matches!(node.steps.get(act.step), Some(Step::Wait { all: true, .. }));
            if !all || act.waiting.is_empty() {
                act.waiting.clear();
                executor.suspended.retain(|other| other.execution != one.execution);
                executor.resuming.push_back(one);
            }
        }
        self.take_tasks(number, id)
    }

    /// Resumes a task on a free lane.
    pub(crate) fn resume(&mut self, number: usize, id: ExecutorId, lane: usize, one: Running) {
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return };
        executor.lanes[lane] = Some(one);
        self.oracle.goes_on(one.batch);
        let Running { attempt, index, execution, .. } = one;
        self.news(number, id, ExecutorEvent::Resumed { attempt, index });
        self.plan_step(number, id, execution, 1);
    }

    /// Ends a task whose script is done, and computes what it returns.
    fn end_script(
        &mut self,
        number: usize,
        id: ExecutorId,
        lane: usize,
        execution: ExecutionId,
    ) -> Result<(), Violation> {
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return Ok(()) };
        let Some(act) = executor.acts.remove(&execution) else { return Ok(()) };
        let value = act.node.value(act.task, &mut |of| act.seen.get(&of).copied());
        let forward = act.node.forward.map(|whom| act.node.task_of(act.task, whom));
        let holds = act.node.returns_handle();
        let value = value.map(|value| value ^ act.node.noise(execution));
        for (of, seen) in &act.seen {
            self.oracle.task_reads(execution, of.task, *seen);
        }
        if let Some(running) = &mut executor.lanes[lane] {
            let forward = forward.filter(|_| running.status == Status::Value);
            if let Some(value) = value {
                running.outcome_number = self.oracle.outcome_number(act.task, execution, value);
            }
            running.made = match (forward, value) {
                (Some(to), _) => Made::Forward(to),
                (None, Some(value)) => Made::Value(value, holds.then(|| child_of(act.task, 0))),
                (None, None) => {
                    let what = format!("{} has seen {:?}", act.task, act.seen);
                    return Err(Violation {
                        rule: "a task must have seen all outcomes that it waited for",
                        what,
                    });
                }
            };
        }
        self.task_ends(number, id, lane, execution)
    }

    /// Sends the outcome of a task that has waited, in a segment of its own.
    pub(crate) fn late_outcome(&mut self, number: usize, id: ExecutorId, running: Running) {
        let worker = self.workers[number].id;
        let (segment, dependencies) = running.outcome(worker);
        let Running { attempt, index, run_us, .. } = running;
        let range = TaskRange::new(index, index + 1);
        let event = ExecutorEvent::Outcomes { attempt, range, segment, run_us, dependencies };
        self.news(number, id, event);
    }
}
