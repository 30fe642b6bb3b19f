//! Simulated executors: lanes that take tasks from a cell as real ones do, buffered outcomes, and
//! deaths.
//!
//! Lanes take the tasks of a load one by one, up to its limit. Taking tasks back lowers the limit.
//! Outcomes are flushed at the end of the load or after 10 ms, and at once for tasks that must not
//! run twice. When a process dies, its flushed outcomes survive, and sometimes the others too.

mod outcome;

use std::collections::{BTreeMap, VecDeque};

use allhands_agent::{AgentEvent, ExecutorEvent, Load, SpawnParams, TakeBackAmount};
use allhands_common::execution::OutcomeReply;
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, ExecutorId, TaskId};
use allhands_common::limit::EXECUTOR_RANGES_MAX;
use allhands_common::policy::Prefer;
use allhands_common::program::ProgramId;
use allhands_common::range::TaskRange;
use allhands_common::segment::stub::DROPPED_CODEC;
use allhands_common::segment::{ARITY_MAX, Segment, SegmentBuilder};

use super::Violation;
use super::fault_rates::MS;
use super::oracle::ExecutionId;
use super::scripts::Act;
use super::workload::{Status, argument};
use super::world::{Happening, World};

/// How long outcomes are buffered.
const FLUSH: u64 = 10 * MS;

/// Per mille chance that a task resumes on an extra lane when none is free.
const BEYOND: u32 = 300;

/// An event in an executor.
#[derive(Debug, Clone)]
pub(crate) enum Moment {
    /// A program has arrived in the worker's store.
    Fetched(ProgramId),
    /// The process has started, or failed to.
    Started,
    /// The task of a lane has ended.
    TaskEnds { lane: usize, execution: ExecutionId },
    /// A task of a graph takes its next step.
    Step { execution: ExecutionId },
    /// The task of a lane has run too long.
    TimesOut { lane: usize, execution: ExecutionId, limit_ms: u64 },
    /// Buffered outcomes are due.
    Flush,
    /// An event of the executor reaches the agent.
    News(ExecutorEvent),
}

/// A process that runs a program.
#[derive(Debug)]
pub(crate) struct Executor {
    spawn: SpawnParams,
    ready: bool,
    /// Lanes beyond the number of threads are added for tasks that resume.
    pub(crate) lanes: Vec<Option<Running>>,
    loads: VecDeque<Loaded>,
    /// The progress of the executor's tasks that belong to graphs.
    pub(crate) acts: BTreeMap<ExecutionId, Act>,
    /// Tasks that wait for others. They move to `resuming` when only a lane is missing.
    pub(crate) suspended: Vec<Running>,
    pub(crate) resuming: VecDeque<Running>,
    /// When the executor's last event reaches the agent. This keeps its events in order.
    last_news: u64,
    flush_planned: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Running {
    pub(crate) execution: ExecutionId,
    pub(crate) batch: BatchId,
    pub(crate) attempt: AttemptId,
    pub(crate) index: u32,
    pub(crate) status: Status,
    pub(crate) run_us: u64,
    /// Whether the task has waited for others, and so no longer belongs to a load.
    pub(crate) late: bool,
    pub(crate) made: Made,
    /// For a rerun, the task that is repeated. Otherwise the task itself.
    pub(crate) original: TaskId,
    /// The number in its outcome: see [`crate::oracle::Oracle::outcome_number`].
    pub(crate) outcome_number: ExecutionId,
}

/// What a task returns besides the number of its execution.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Made {
    Nothing,
    /// A value, which may contain a handle on a task.
    Value(u64, Option<TaskId>),
    Forward(TaskId),
}

#[derive(Debug)]
struct Loaded {
    load: Load,
    /// A segment is `None` if the client has dropped those arguments. A real executor would fail
    /// the tasks; here they run, since their outcomes no longer count.
    arguments: Vec<(u32, Option<Segment>)>,
    next: u32,
    limit: u32,
    /// The tasks that have ended, and whose outcomes are not yet flushed.
    ended: Vec<Running>,
    /// In a chain: the outcome that the last task hands to the next.
    last: Option<OutcomeReply>,
    /// In a chain: the tasks that were not started because there was no such outcome.
    closed: TaskRange,
}

impl Executor {
    pub(crate) fn running(&self) -> impl Iterator<Item = Running> + '_ {
        self.lanes.iter().flatten().copied()
    }

    /// The executor's tasks that have begun and have not ended.
    pub(crate) fn begun(&self) -> impl Iterator<Item = Running> + '_ {
        self.running().chain(self.suspended.iter().chain(&self.resuming).copied())
    }

    /// A lane for a task that resumes: a free one, or sometimes a new one.
    fn lane_ahead(&mut self, beyond: impl FnOnce() -> bool) -> Option<usize> {
        let free = self.lanes.iter().position(Option::is_none);
        if free.is_none() && beyond() {
            self.lanes.push(None);
            return Some(self.lanes.len() - 1);
        }
        free
    }

    /// A lane for a new task, if fewer tasks run than there are threads.
    fn lane(&self) -> Option<usize> {
        let has_room = self.running().count() < usize::from(self.spawn.threads);
        self.lanes.iter().position(Option::is_none).filter(|_| has_room)
    }

    pub(crate) const fn cpus(&self) -> u32 {
        self.spawn.cpus
    }

    /// Removes the unstarted tasks from a load, and returns them.
    pub(crate) fn give_up_rest(&mut self, attempt: AttemptId) -> TaskRange {
        let load = self.loads.iter_mut().find(|loaded| loaded.load.attempt == attempt);
        let Some(loaded) = load else { return TaskRange::default() };
        let rest = TaskRange::new(loaded.next, loaded.limit);
        loaded.limit = loaded.next;
        rest
    }
}

impl Loaded {
    /// The first argument of a task, unless it was dropped.
    fn strings(&self, index: u32) -> Option<Vec<u8>> {
        let at = self.arguments.iter().rfind(|(first, _)| *first <= index);
        let Some((first, segment)) = at else { return Some(Vec::new()) };
        let mut strings = [&[][..]; ARITY_MAX];
        segment.as_ref()?.row(index - first, &mut strings);
        Some(strings[0].to_vec())
    }

    /// Hands an outcome to the next task of a chain. `None` cuts the chain.
    fn hand_on(&mut self, last: Option<OutcomeReply>) {
        if last.is_none() {
            self.closed = TaskRange::new(self.next, self.limit);
            self.limit = self.next;
        }
        self.last = last;
    }

    fn flush_each(&self) -> bool {
        !self.load.batch_data.spec.policy.idempotent
    }
}

impl World {
    pub(crate) fn spawn(&mut self, number: usize, spawn: SpawnParams) {
        self.stats.count("executors");
        let id = spawn.executor;
        let lanes = vec![None; usize::from(spawn.threads)];
        let executor = Executor {
            spawn,
            ready: false,
            lanes,
            loads: VecDeque::new(),
            acts: BTreeMap::new(),
            suspended: Vec::new(),
            resuming: VecDeque::new(),
            last_news: 0,
            flush_planned: false,
        };
        let start = self.workers[number].start;
        self.workers[number].executors.insert(id, executor);
        // Some executors install their dependencies first, and lend their slots meanwhile.
        let takes = if self.rng.chance(100) { 500 * MS..3000 * MS } else { MS..100 * MS };
        let at = self.now + self.rng.skewed(takes);
        self.plan(at, Happening::Executor(number, start, id, Moment::Started));
    }

    /// Handles an event of an executor, unless its worker has ended or restarted since.
    pub(crate) fn moment(
        &mut self,
        number: usize,
        start: u32,
        id: ExecutorId,
        moment: Moment,
    ) -> Result<(), Violation> {
        if self.workers[number].start != start || self.workers[number].agent.is_none() {
            return Ok(());
        }
        self.trace.mix(&[self.now, number as u64, id.0.into()]);
        match moment {
            Moment::Fetched(program) => self.work(number, AgentEvent::ProgramReady(program)),
            Moment::News(event) => {
                self.trace.say(
                    self.now,
                    format_args!("executor {id} of worker {}: {event:?}", number + 1),
                );
                self.work(number, AgentEvent::Executor(id, event))
            }
            Moment::Started => {
                self.started(number, id);
                Ok(())
            }
            Moment::Step { execution } => self.step(number, id, execution),
            Moment::TaskEnds { lane, execution } => self.task_ends(number, id, lane, execution),
            Moment::TimesOut { lane, execution, limit_ms } => {
                let executor = self.workers[number].executors.get(&id);
                let running = executor.and_then(|executor| executor.lanes[lane]);
                if let Some(running) = running.filter(|running| running.execution == execution) {
                    let Running { attempt, index, .. } = running;
                    let culprit = Some((attempt, index));
                    // Only every second task reports a stack trace, so that both cases are covered.
                    if index % 2 == 0 {
                        let text = "here".into();
                        self.news(number, id, ExecutorEvent::Stack { attempt, index, text });
                    }
                    self.kill(number, id, culprit, Cause::TimedOut { limit_ms });
                }
                Ok(())
            }
            Moment::Flush => {
                if let Some(executor) = self.workers[number].executors.get_mut(&id) {
                    executor.flush_planned = false;
                    self.flush(number, id);
                    self.finish_loads(number, id, false);
                }
                Ok(())
            }
        }
    }

    /// Sends an executor's event to its agent.
    pub(crate) fn news(&mut self, number: usize, id: ExecutorId, event: ExecutorEvent) {
        let delay = self.rng.skewed(5..200);
        let worker = &mut self.workers[number];
        let Some(executor) = worker.executors.get_mut(&id) else { return };
        executor.last_news = (executor.last_news + 1).max(self.now + delay);
        let at = executor.last_news;
        let start = worker.start;
        self.plan(at, Happening::Executor(number, start, id, Moment::News(event)));
    }

    fn started(&mut self, number: usize, id: ExecutorId) {
        let faults = self.now < self.climate.faults_end;
        let false_start = faults && self.rng.chance(self.climate.false_start);
        let worker = &mut self.workers[number];
        let Some(executor) = worker.executors.get_mut(&id) else { return };
        let program = executor.spawn.program.id;
        // At most one false start in a row per worker and program: after two, the agent would
        // conclude that the program cannot run there.
        if false_start && worker.doubtful.insert(program) {
            self.stats.count("fault: false starts of executors");
            return self.kill(number, id, None, Cause::Program { message: "bad luck".into() });
        }
        executor.ready = true;
        self.news(number, id, ExecutorEvent::Ready);
    }

    pub(crate) fn load(
        &mut self,
        number: usize,
        id: ExecutorId,
        load: Load,
    ) -> Result<(), Violation> {
        let policy = &load.batch_data.spec.policy;
        if let Some(size) = policy.batch_size.filter(|_| policy.prefer == Prefer::Processes)
            && load.range.start / size != (load.range.end - 1) / size
        {
            let what = format!("{} of {}, size {size}", load.range, load.batch_data.batch);
            return Err(Violation {
                rule: "an executor must get one fixed-size batch at a time",
                what,
            });
        }
        let mut arguments = Vec::new();
        let mut first = load.range.start;
        for bytes in &load.segments {
            let Ok(segment) = Segment::parse(bytes.clone()) else { continue };
            let tasks = segment.task_count();
            let is_dropped = segment.codec() == DROPPED_CODEC;
            if is_dropped {
                self.stats.count("tasks whose arguments the client has dropped");
                self.check_unneeded(load.batch_data.batch, TaskRange::new(first, first + tasks))?;
            }
            arguments.push((first, (!is_dropped).then_some(segment)));
            first += tasks;
        }
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return Ok(()) };
        if executor.loads.len() >= EXECUTOR_RANGES_MAX || !executor.ready {
            let what = format!("executor {id} of worker {}", number + 1);
            return Err(Violation {
                rule: "an executor must be ready and have room for each load",
                what,
            });
        }
        let next = load.range.start;
        let limit = load.range.end;
        if load.chained {
            self.stats.count("chains");
        }
        let ended = Vec::new();
        let last = None;
        let closed = TaskRange::default();
        executor.loads.push_back(Loaded { load, arguments, next, limit, ended, last, closed });
        self.take_tasks(number, id)
    }

    /// Lets every free lane take a task, as long as tasks are left.
    pub(crate) fn take_tasks(&mut self, number: usize, id: ExecutorId) -> Result<(), Violation> {
        loop {
            let worker = &mut self.workers[number];
            let Some(executor) = worker.executors.get_mut(&id) else { return Ok(()) };
            if let Some(one) = executor.resuming.front().copied() {
                let rng = &mut self.rng;
                let Some(lane) = executor.lane_ahead(|| rng.chance(BEYOND)) else { return Ok(()) };
                executor.resuming.pop_front();
                self.resume(number, id, lane, one);
                continue;
            }
            let Some(lane) = executor.lane() else { return Ok(()) };
            let Some(loaded) = executor.loads.iter_mut().find(|loaded| loaded.next < loaded.limit)
            else {
                break;
            };
            let index = loaded.next;
            loaded.next += 1;
            let batch = loaded.load.batch_data.batch;
            let attempt = loaded.load.attempt;
            let original = self.oracle.original(TaskId { batch, index });
            let equal = self.oracle.plan_of(batch).map_or(index, |plan| plan.first_equal(index));
            if let Some(strings) = loaded.strings(index)
                && strings.get(..8) != Some(&argument(original.batch, equal).to_le_bytes()[..])
            {
                let what = format!("task {batch}:{index} got {strings:?}");
                return Err(Violation { rule: "a task must get its own argument", what });
            }
            let shared = loaded.load.batch_data.clone();
            let handed = loaded.last.clone();
            let is_sick = number == 0 && self.now < self.climate.faults_end;
            let sickness = self.climate.sickness.filter(|_| is_sick);
            if sickness.is_some() {
                self.stats.count("fault: tasks on a bad worker");
            }
            let (execution, status, run_us) =
                self.oracle.start(self.now, &shared, index, attempt, &self.climate, sickness)?;
            let task = TaskId { batch, index };
            self.oracle.check_start(task, execution, handed.as_ref())?;
            self.stats.count("executions");
            if status == Status::Again {
                self.stats.count("rounds");
            }
            if shared.spec.policy.delay_ms.is_some() {
                self.stats.count("tasks that were delayed");
            }
            let late = false;
            let made = Made::Nothing;
            let running = Running {
                execution,
                batch,
                attempt,
                index,
                status,
                run_us,
                late,
                made,
                original,
                outcome_number: execution,
            };
            let given = loaded.load.inputs.clone();
            let start = worker.start;
            executor.lanes[lane] = Some(running);
            self.oracle.check_worker(worker)?;
            if self.climate.is_calm() {
                self.oracle.check_cap(batch)?;
            }
            self.check_arrays(batch)?;
            if shared.spec.options.speculates && self.runs_of(task) > 1 {
                self.stats.count("copies of stragglers");
            }
            if let Some(node) = self.oracle.node(task) {
                self.begin(number, id, running, node, (&given, handed))?;
                continue;
            }
            let timeout = shared.spec.policy.timeout_ms;
            if let Some(limit_ms) =
                timeout.filter(|limit| *limit * MS <= run_us || status == Status::Hang)
            {
                let moment = Moment::TimesOut { lane, execution, limit_ms };
                self.plan(self.now + limit_ms * MS, Happening::Executor(number, start, id, moment));
            } else {
                let moment = Moment::TaskEnds { lane, execution };
                self.plan(self.now + run_us, Happening::Executor(number, start, id, moment));
            }
        }
        let planned = self.workers[number].executors.get(&id).is_some_and(|e| e.flush_planned);
        let waits = planned && self.rng.chance(500);
        self.finish_loads(number, id, waits);
        Ok(())
    }

    /// How many executors run a task now.
    fn runs_of(&self, TaskId { batch, index }: TaskId) -> usize {
        let all = self.workers.iter().flat_map(|worker| worker.executors.values());
        all.flat_map(Executor::running).filter(|it| (it.batch, it.index) == (batch, index)).count()
    }

    pub(crate) fn task_ends(
        &mut self,
        number: usize,
        id: ExecutorId,
        lane: usize,
        execution: ExecutionId,
    ) -> Result<(), Violation> {
        let worker_id = self.workers[number].id;
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return Ok(()) };
        let Some(running) = executor.lanes[lane].filter(|running| running.execution == execution)
        else {
            return Ok(());
        };
        if running.status == Status::Death {
            self.stats.count("fault: executors killed by their task");
            let signal = Some(11);
            let exit = None;
            let cause = Cause::ExecutorDied { signal, exit, stderr_tail: String::new(), deaths: 1 };
            self.kill(number, id, None, cause);
            return Ok(());
        }
        executor.lanes[lane] = None;
        self.oracle.gone(std::iter::once(running));
        if running.late {
            self.late_outcome(number, id, running);
            return self.take_tasks(number, id);
        }
        let mut flush = false;
        for loaded in &mut executor.loads {
            if loaded.load.attempt == running.attempt {
                loaded.ended.push(running);
                flush = loaded.flush_each();
                if loaded.load.chained {
                    loaded.hand_on(running.handed_on(worker_id));
                }
            }
        }
        if flush {
            self.flush(number, id);
        } else if !std::mem::replace(&mut executor.flush_planned, true) {
            let at = self.now + FLUSH;
            let start = self.workers[number].start;
            self.plan(at, Happening::Executor(number, start, id, Moment::Flush));
        }
        self.take_tasks(number, id)
    }

    /// Sends buffered outcomes to the agent, one segment per run of neighbouring tasks.
    pub(crate) fn flush(&mut self, number: usize, id: ExecutorId) {
        let worker_id = self.workers[number].id;
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return };
        let mut news = Vec::new();
        for loaded in &mut executor.loads {
            let mut ended = std::mem::take(&mut loaded.ended);
            ended.sort_by_key(|running| running.index);
            for run in ended.chunk_by(|one, next| one.index + 1 == next.index) {
                let range = TaskRange::new(run[0].index, run[0].index + run.len() as u32);
                let mut builder = SegmentBuilder::new(1);
                let mut dependencies = Vec::new();
                for running in run {
                    running.write(&mut builder, worker_id);
                }
                for running in run {
                    dependencies.extend(running.dependency());
                }
                news.push(ExecutorEvent::Outcomes {
                    attempt: loaded.load.attempt,
                    range,
                    segment: builder.finish(),
                    run_us: run.iter().map(|running| running.run_us).sum(),
                    dependencies,
                });
            }
        }
        for event in news {
            self.news(number, id, event);
        }
    }

    /// Reports finished loads. With `waits`, the report is put off while another load follows.
    fn finish_loads(&mut self, number: usize, id: ExecutorId, waits: bool) {
        loop {
            let Some(executor) = self.workers[number].executors.get(&id) else { return };
            let Some(front) = executor.loads.front() else { return };
            let attempt = front.load.attempt;
            let mut running = executor.running();
            let busy = running.any(|running| running.attempt == attempt && !running.late);
            drop(running);
            if front.next < front.limit || busy || waits && executor.loads.len() > 1 {
                return;
            }
            self.flush(number, id);
            let executor = self.workers[number].executors.get_mut(&id);
            let gone = executor.and_then(|executor| executor.loads.pop_front());
            // If a chain was cut, this is the range of its tasks that never started.
            let rest = gone.map_or_else(TaskRange::default, |gone| gone.closed);
            if !rest.is_empty() {
                self.stats.count("chains that were cut");
                self.news(number, id, ExecutorEvent::TakenBack { attempt, range: rest });
            }
            self.news(number, id, ExecutorEvent::Finished { attempt });
        }
    }

    pub(crate) fn take(
        &mut self,
        number: usize,
        id: ExecutorId,
        attempt: AttemptId,
        share: TakeBackAmount,
    ) {
        self.stats.count("takes");
        let Some(executor) = self.workers[number].executors.get_mut(&id) else { return };
        let mut range = TaskRange::default();
        if let Some(loaded) = executor.loads.iter_mut().find(|l| l.load.attempt == attempt) {
            let left = loaded.limit - loaded.next;
            let tasks = match share {
                TakeBackAmount::All => left,
                TakeBackAmount::Half => left.div_ceil(2),
            };
            range = TaskRange::new(loaded.limit - tasks, loaded.limit);
            loaded.limit -= tasks;
        }
        self.news(number, id, ExecutorEvent::TakenBack { attempt, range });
        self.finish_loads(number, id, false);
    }

    /// Kills an executor. Sometimes its unflushed outcomes survive.
    pub(crate) fn kill(
        &mut self,
        number: usize,
        id: ExecutorId,
        culprit: Option<(AttemptId, u32)>,
        cause: Cause,
    ) {
        if self.rng.chance(500) {
            self.flush(number, id);
        }
        let Some(executor) = self.workers[number].executors.get(&id) else { return };
        let running: Vec<Running> = executor.running().collect();
        let ended = executor.loads.iter().flat_map(|loaded| &loaded.ended);
        for one in ended.chain(&executor.suspended).chain(&executor.resuming) {
            self.oracle.lost(one.execution);
        }
        for one in &running {
            let timed_out = culprit == Some((one.attempt, one.index));
            self.oracle.killed(one.execution, timed_out);
        }
        self.oracle.gone(running.iter().copied());
        let running = running.iter().map(|one| (one.attempt, one.index)).collect();
        self.news(number, id, ExecutorEvent::Died { running, culprit, cause });
        self.workers[number].executors.remove(&id);
    }

    pub(crate) fn stop_executor(&mut self, number: usize, id: ExecutorId) {
        let signal = None;
        let exit = Some(0);
        let cause = Cause::ExecutorDied { signal, exit, stderr_tail: String::new(), deaths: 1 };
        self.kill(number, id, None, cause);
    }
}
