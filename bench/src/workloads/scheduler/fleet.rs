//! A large cluster in virtual time: the real state, dispatcher and agents. Executors are simulated,
//! and a round trip takes a millisecond. It shows what a leader would have to do, without the costs
//! of its links, log and history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant as Clock};

use allhands_agent::{Agent, AgentAction, AgentConfig, AgentEvent, ExecutorEvent, TakeBackAmount};
use allhands_common::id::{AttemptId, BootId, ExecutorId, WorkerId};
use allhands_common::limit::RANGE_TARGET_MS;
use allhands_common::policy::Policy;
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{FromWorker, Order, ToWorker};
use allhands_scheduler::Event;

use super::leader::{EmptySegments, Leader, TERM, World, platform};
use crate::Arguments;
use crate::measure::Line;

/// The work for each slot.
const WORK: Duration = Duration::from_secs(10);

const TICK: Duration = Duration::from_millis(1);

/// How often the client acknowledges outcomes, which is a command too.
const TICKS_PER_READ: u32 = 20;

/// How the program makes its calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Parallel,
    /// A `Parallel` that leaves one slot free.
    NJobs,
    BatchSize,
    Submit,
}

impl Way {
    fn policy(self) -> Policy {
        match self {
            Self::Parallel | Self::Submit => Policy::default(),
            Self::NJobs => Policy { n_jobs: -2, ..Policy::default() },
            Self::BatchSize => Policy { batch_size: Some(2), ..Policy::default() },
        }
    }

    const fn suffix(self) -> &'static str {
        match self {
            Self::Parallel => "",
            Self::NJobs => " with n_jobs",
            Self::BatchSize => " with batch_size",
            Self::Submit => " with submit",
        }
    }
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    for rep in 0..arguments.repeats {
        let plain = [1000, 100, 10].map(|task_ms| (Way::Parallel, task_ms));
        let others = [Way::NJobs, Way::BatchSize, Way::Submit].map(|way| (way, 100));
        for (way, task_ms) in plain.into_iter().chain(others) {
            measure(arguments.workers, arguments.slots, way, Duration::from_millis(task_ms), rep)?;
        }
    }
    Ok(())
}

fn measure(workers: u32, slots: u32, way: Way, task: Duration, rep: u32) -> anyhow::Result<()> {
    let mut leader = Leader::new(Fleet::default());
    for id in 0..workers {
        leader.world.join(WorkerId(id.into()), slots, task);
        // So their heartbeats are spread.
        if id % workers.div_ceil(250) == 0 {
            tick(&mut leader);
        }
    }
    tick(&mut leader);
    let tasks = workers * slots * WORK.div_duration_f64(task).round() as u32;
    let begun = leader.world.now;
    let commands_before = leader.applied_commands;
    leader.open_job(tasks, &way.policy(), way == Way::Submit);
    let mut spent = Duration::ZERO;
    while !leader.is_over() {
        anyhow::ensure!(leader.world.now < begun + 10 * WORK, "the batch does not end");
        spent += (0..TICKS_PER_READ).map(|_| tick(&mut leader)).sum::<Duration>();
        leader.acknowledge();
    }
    let commands = (leader.applied_commands - commands_before) as f64;
    let mut line = Line::new("allhands", "fleet", tasks.into(), rep, spent);
    line.run = Some(format!("tasks of {task:?}{}", way.suffix()));
    line.workers = Some(workers);
    line.busy_ratio = Some(WORK.div_duration_f64(leader.world.now.since(begun)));
    line.per_range_us = Some(spent.as_secs_f64() * 1e6 / commands);
    line.commands_per_slot_s = Some(commands / (WORK * workers * slots).as_secs_f64());
    line.print()
}

/// Returns the real time that the leader has spent.
fn tick(leader: &mut Leader<Fleet>) -> Duration {
    let messages = leader.world.advance();
    let begun = Clock::now();
    for (worker, message) in messages {
        leader.step(Event::Worker { worker, message });
    }
    leader.commit();
    begun.elapsed()
}

#[derive(Default)]
struct Fleet {
    now: Instant,
    workers: Vec<Worker>,
    wakes: BTreeSet<(Instant, WorkerId)>,
    segments: EmptySegments,
}

impl World for Fleet {
    fn now(&self) -> Instant {
        self.now
    }

    fn send(&mut self, worker: WorkerId, mut message: ToWorker) {
        if let ToWorker::Orders { orders, .. } = &mut message {
            for order in orders {
                if let Order::Run(run) = order {
                    run.segments = vec![self.segments.of(run.range.len()).into()];
                }
            }
        }
        self.workers[worker.0 as usize].events.push(AgentEvent::Leader(message));
        self.wakes.insert((self.now, worker));
    }
}

impl Fleet {
    fn join(&mut self, worker: WorkerId, slots: u32, task: Duration) {
        let config = AgentConfig {
            worker,
            boot: BootId([1; 16]),
            name: format!("worker-{worker}"),
            resources: Resources::cpus(slots),
            platform: platform(),
        };
        let agent = Agent::new(config, self.now);
        let events = vec![AgentEvent::Connected { term: TERM }];
        self.workers.push(Worker { agent, task, events, executors: BTreeMap::new() });
        self.wakes.insert((self.now, worker));
    }

    /// Lets a tick pass. Returns the workers' messages.
    fn advance(&mut self) -> Vec<(WorkerId, FromWorker)> {
        self.now = self.now + TICK;
        let later = self.wakes.split_off(&(self.now, WorkerId(u64::MAX)));
        let mut messages = Vec::new();
        for (_, id) in std::mem::replace(&mut self.wakes, later) {
            let worker = &mut self.workers[id.0 as usize];
            worker.step(self.now, &mut self.segments, |message| messages.push((id, message)));
            let reports = worker.executors.values().filter_map(Executor::next_report);
            let next = reports.map(|(at, _)| at).chain(worker.agent.next_deadline()).min();
            self.wakes.extend(next.map(|at| (at, id)));
        }
        messages
    }
}

struct Worker {
    agent: Agent,
    task: Duration,
    events: Vec<AgentEvent>,
    executors: BTreeMap<ExecutorId, Executor>,
}

impl Worker {
    fn step(
        &mut self,
        now: Instant,
        segments: &mut EmptySegments,
        mut send: impl FnMut(FromWorker),
    ) {
        for (id, executor) in &mut self.executors {
            let events = std::iter::from_fn(|| executor.report(now, segments));
            self.events.extend(events.map(|event| AgentEvent::Executor(*id, event)));
        }
        self.events.push(AgentEvent::Tick);
        while !self.events.is_empty() {
            let mut actions = Vec::new();
            self.agent.handle(now, self.events.drain(..), &mut actions);
            let responses =
                actions.into_iter().filter_map(|action| self.act(now, action, &mut send));
            self.events = responses.collect();
        }
    }

    fn act(
        &mut self,
        now: Instant,
        action: AgentAction,
        send: impl FnOnce(FromWorker),
    ) -> Option<AgentEvent> {
        match action {
            AgentAction::SendToLeader(message) => send(message),
            AgentAction::FetchProgram(program) => {
                return Some(AgentEvent::ProgramReady(program.id));
            }
            AgentAction::Spawn(spawn) => {
                let executor = Executor { task: self.task, since: now, loads: VecDeque::new() };
                self.executors.insert(spawn.executor, executor);
                return Some(AgentEvent::Executor(spawn.executor, ExecutorEvent::Ready));
            }
            AgentAction::Load { executor, load } => {
                let executor = self.executors.get_mut(&executor)?;
                if executor.loads.is_empty() {
                    executor.since = now;
                }
                executor.loads.push_back((load.attempt, load.range));
            }
            AgentAction::TakeBack { executor, attempt, amount } => {
                let range = self.executors.get_mut(&executor)?.take(now, attempt, amount);
                let taken = ExecutorEvent::TakenBack { attempt, range: range.unwrap_or_default() };
                return Some(AgentEvent::Executor(executor, taken));
            }
            _ => {}
        }
        None
    }
}

struct Executor {
    task: Duration,
    /// When the first task in `loads` began.
    since: Instant,
    /// The tasks that are not reported yet.
    loads: VecDeque<(AttemptId, TaskRange)>,
}

impl Executor {
    /// When it next reports, and how many tasks. Like a real one, it collects the outcomes of short
    /// tasks.
    fn next_report(&self) -> Option<(Instant, u32)> {
        let collected =
            Duration::from_millis(RANGE_TARGET_MS).div_duration_f64(self.task) as u32 + 1;
        let tasks = self.loads.front()?.1.len().min(collected);
        Some((self.since + self.task * tasks, tasks))
    }

    fn report(&mut self, now: Instant, segments: &mut EmptySegments) -> Option<ExecutorEvent> {
        let (at, tasks) = self.next_report().filter(|(at, _)| *at <= now)?;
        if tasks == 0 {
            return Some(ExecutorEvent::Finished { attempt: self.loads.pop_front()?.0 });
        }
        let (attempt, left) = self.loads.front_mut()?;
        let range = TaskRange::new(left.start, left.start + tasks);
        left.start = range.end;
        self.since = at;
        let segment = segments.of(tasks);
        let run_us = (self.task * tasks).as_micros() as u64;
        let attempt = *attempt;
        let dependencies = Vec::new();
        Some(ExecutorEvent::Outcomes { attempt, range, segment, run_us, dependencies })
    }

    /// Gives back tasks that have not begun.
    fn take(
        &mut self,
        now: Instant,
        attempt: AttemptId,
        share: TakeBackAmount,
    ) -> Option<TaskRange> {
        let place = self.loads.iter().rposition(|(id, _)| *id == attempt)?;
        let begun = now.since(self.since).div_duration_f64(self.task) as u32 + 1;
        let left = &mut self.loads[place].1;
        let unstarted = left.len().saturating_sub(if place == 0 { begun } else { 0 });
        let taken = if share == TakeBackAmount::All { unstarted } else { unstarted.div_ceil(2) };
        left.end -= taken;
        Some(TaskRange::new(left.end, left.end + taken))
    }
}
