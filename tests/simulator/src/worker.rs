//! A worker's shell: a real agent, in a simulated process that may crash or pause, with its
//! connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use allhands_agent::{Agent, AgentAction, AgentConfig, AgentEvent, JobClient};
use allhands_common::failure::Cause;
use allhands_common::id::{ExecutorId, Term, WorkerId};
use allhands_common::program::ProgramId;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{FromWorker, Order, ToWorker};

use super::Violation;
use super::arrays::Arrays;
use super::connection::{ConnectionId, End, Message, Peer};
use super::executor::{Executor, Moment};
use super::fault_rates::{MS, SECOND};
use super::workload::platform;
use super::world::{Happening, World};
use crate::resident::boot;

/// A worker's machine.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) id: WorkerId,
    pub(crate) resources: Resources,
    /// How often the worker's process has started.
    pub(crate) start: u32,
    /// `None` while the worker's process is down.
    pub(crate) agent: Option<Agent>,
    connection: Option<ConnectionId>,
    /// The highest term that the worker was told of.
    told: Term,
    /// Events queued while the process is paused. `None` while it runs.
    status: Option<VecDeque<AgentEvent>>,
    pub(crate) executors: BTreeMap<ExecutorId, Executor>,
    /// Programs whose last executor here had a false start.
    pub(crate) doubtful: BTreeSet<ProgramId>,
    pub(crate) arrays: Arrays,
    /// The newest direct link of each client.
    pub(crate) links: BTreeMap<JobClient, usize>,
    ticks: BTreeSet<u64>,
}

impl Worker {
    pub(crate) fn new(id: u64, resources: Resources) -> Self {
        Self {
            id: WorkerId(id),
            resources,
            start: 0,
            agent: None,
            connection: None,
            told: Term(0),
            status: None,
            executors: BTreeMap::new(),
            doubtful: BTreeSet::new(),
            arrays: Arrays::default(),
            links: BTreeMap::new(),
            ticks: BTreeSet::new(),
        }
    }

    const fn is_up(&self) -> bool {
        self.agent.is_some() && self.status.is_none()
    }
}

impl World {
    pub(crate) fn worker_starts(&mut self, number: usize) {
        let worker = &mut self.workers[number];
        worker.start += 1;
        let config = AgentConfig {
            worker: worker.id,
            boot: boot(worker.id, worker.start),
            name: format!("host{}", worker.id),
            resources: worker.resources.clone(),
            platform: platform(),
        };
        worker.agent = Some(Agent::new(config, Instant(self.now)));
        worker.ticks.clear();
        self.trace.say(self.now, format_args!("worker {} starts", self.workers[number].id));
        self.plan(self.now + 100, Happening::WorkerSeeks(number));
    }

    /// Connects a worker to the leader that it was told of, or to a newer one.
    pub(crate) fn worker_seeks(&mut self, number: usize) -> Result<(), Violation> {
        let newest = self.leaders.last().map_or(Term(0), |leader| leader.term);
        let worker = &mut self.workers[number];
        if !worker.is_up() || worker.connection.is_some() {
            return Ok(());
        }
        let there = |term: Term| term.0 > 0 && self.leaders[term.0 as usize - 1].alive;
        if !there(worker.told) {
            // A real worker would learn of the newest leader by asking the other coordinators.
            worker.told = worker.told.max(newest);
        }
        let term = worker.told;
        if !there(term) {
            let at = self.now + self.rng.skewed(MS..SECOND);
            self.plan(at, Happening::WorkerSeeks(number));
            return Ok(());
        }
        let id = self.connect(Peer::Worker(number), term);
        self.workers[number].connection = Some(id);
        self.work(number, AgentEvent::Connected { term })
    }

    pub(crate) fn tell_worker(&mut self, number: usize, term: Term) -> Result<(), Violation> {
        let worker = &mut self.workers[number];
        if worker.told >= term {
            return Ok(());
        }
        worker.told = term;
        if !worker.is_up() {
            return Ok(());
        }
        if let Some(id) = worker.connection.take() {
            self.close(id, End::Peer);
            self.work(number, AgentEvent::Disconnected)?;
        }
        self.plan(self.now + 100, Happening::WorkerSeeks(number));
        Ok(())
    }

    pub(crate) fn worker_loses(
        &mut self,
        number: usize,
        id: ConnectionId,
    ) -> Result<(), Violation> {
        if self.workers[number].connection != Some(id) {
            return Ok(());
        }
        self.workers[number].connection = None;
        let at = self.now + self.rng.skewed(100..SECOND);
        self.plan(at, Happening::WorkerSeeks(number));
        self.work(number, AgentEvent::Disconnected)
    }

    pub(crate) fn worker_hears(
        &mut self,
        number: usize,
        message: ToWorker,
    ) -> Result<(), Violation> {
        if let ToWorker::Orders { orders, .. } = &message {
            for order in orders {
                if let Order::Run(run) = order {
                    let slots = orders.iter().find_map(|order| match order {
                        Order::Spread { attempt, slots } if *attempt == run.attempt => Some(*slots),
                        _ => None,
                    });
                    self.oracle.given(run, slots.unwrap_or(1), self.climate.is_calm())?;
                }
            }
        }
        self.observe_array_orders(number, &message);
        self.work(number, AgentEvent::Leader(message))
    }

    /// Gives an event to a worker's agent and does what it asks for.
    pub(crate) fn work(&mut self, number: usize, event: AgentEvent) -> Result<(), Violation> {
        let now = self.now;
        let worker = &mut self.workers[number];
        if let Some(waiting) = &mut worker.status {
            waiting.push_back(event);
            return Ok(());
        }
        let Some(agent) = &mut worker.agent else { return Ok(()) };
        let mut out = Vec::new();
        agent.handle(Instant(now), [event], &mut out);
        let checked = agent.check_invariants();
        self.trace.mix(&[now, number as u64, out.len() as u64]);
        for action in out {
            self.do_for(number, action)?;
        }
        checked.map_err(|violation| Violation { rule: violation.rule, what: violation.what })?;
        self.schedule_worker(number);
        Ok(())
    }

    fn do_for(&mut self, number: usize, action: AgentAction) -> Result<(), Violation> {
        self.trace.say(self.now, format_args!("worker {} does {action:?}", number + 1));
        match action {
            AgentAction::SendToLeader(mut message) => {
                if let FromWorker::Register(registration) = &mut message
                    && self.has_arrays
                {
                    *registration.store_info = self.store_info(number);
                }
                self.say_to_leader(number, message);
            }
            AgentAction::SendToClient { client, message } => {
                self.say_to_client(number, &client, message)
            }
            AgentAction::DialReplica { worker, .. } => self.dial_replica(number, worker),
            AgentAction::SendToReplica { worker, message } => {
                self.ask_replica(number, worker, message);
            }
            AgentAction::RespondToPeer { link, message } => {
                self.respond_to_peer(number, link, message);
            }
            AgentAction::FetchProgram(program) => {
                let start = self.workers[number].start;
                let nobody = ExecutorId(u32::MAX);
                let at = self.now + self.rng.skewed(100..500 * MS);
                let moment = Moment::Fetched(program.id);
                self.plan(at, Happening::Executor(number, start, nobody, moment));
            }
            AgentAction::Spawn(spawn) => self.spawn(number, *spawn),
            AgentAction::Load { executor, load } => return self.load(number, executor, load),
            AgentAction::TakeBack { executor, attempt, amount } => {
                self.take(number, executor, attempt, amount);
            }
            AgentAction::Kill { executor } => self.kill(
                number,
                executor,
                None,
                Cause::ExecutorDied {
                    signal: Some(9),
                    exit: None,
                    stderr_tail: String::new(),
                    deaths: 1,
                },
            ),
            AgentAction::Stop { executor } => self.stop_executor(number, executor),
            // Simulated tasks ignore cancellation.
            AgentAction::Cancel { .. } => {}
            AgentAction::CallsCommitted { .. } => {}
            AgentAction::ReleaseBlobs { attempt, range } => {
                self.abandon_arrays(number, attempt, range);
            }
            // Simulated tasks ignore the response to a poll.
            AgentAction::OutcomeNotReady { .. } => {}
            AgentAction::DeliverOutcome { executor, reply } => {
                return self.give(number, executor, &reply);
            }
            AgentAction::Warn(text) if text.ends_with("runs again") => {
                self.stats.count("evictions");
            }
            AgentAction::Warn(_) | AgentAction::CaptureStacks { .. } => {}
            AgentAction::Exit => {
                self.stats.count("workers drained");
                self.end_process(number, 500 * MS);
            }
        }
        Ok(())
    }

    pub(crate) fn say_to_leader(&mut self, number: usize, message: FromWorker) {
        if let Some(id) = self.workers[number].connection {
            self.send(id, End::Leader, Message::FromWorker(message));
        }
    }

    fn schedule_worker(&mut self, number: usize) {
        let worker = &mut self.workers[number];
        let next = worker.agent.as_ref().and_then(Agent::next_deadline);
        if let Some(Instant(at)) = next
            && worker.ticks.insert(at)
        {
            self.plan(at, Happening::WorkerTick(number));
        }
    }

    pub(crate) fn worker_tick(&mut self, number: usize) -> Result<(), Violation> {
        let worker = &mut self.workers[number];
        worker.ticks = worker.ticks.split_off(&(self.now + 1));
        if worker.is_up() { self.work(number, AgentEvent::Tick) } else { Ok(()) }
    }

    /// Resumes a paused worker, and handles its queued events.
    pub(crate) fn worker_wakes(&mut self, number: usize) -> Result<(), Violation> {
        let Some(waiting) = self.workers[number].status.take() else { return Ok(()) };
        self.trace.say(self.now, format_args!("worker {} goes on", number + 1));
        for event in waiting {
            self.work(number, event)?;
        }
        let worker = &mut self.workers[number];
        let lost = worker.connection.take_if(|id| self.connections[id.0].term < worker.told);
        if let Some(id) = lost {
            self.close(id, End::Peer);
            self.work(number, AgentEvent::Disconnected)?;
        }
        self.plan(self.now + 100, Happening::WorkerSeeks(number));
        self.work(number, AgentEvent::Tick)
    }

    /// Ends a worker's process and its executors, and schedules a restart.
    fn end_process(&mut self, number: usize, away_max: u64) {
        self.trace.say(self.now, format_args!("worker {} ends", number + 1));
        self.oracle.losses.dead_workers.insert(self.process(number));
        self.lose_arrays(number);
        self.break_links_of(number);
        self.break_links_to_replica(number);
        let worker = &mut self.workers[number];
        worker.agent = None;
        worker.status = None;
        worker.doubtful.clear();
        worker.links.clear();
        let executors = std::mem::take(&mut worker.executors);
        for executor in executors.into_values() {
            self.oracle.gone(executor.running());
        }
        if let Some(id) = self.workers[number].connection.take() {
            self.close(id, End::Peer);
        }
        let at = self.now + self.rng.skewed(10 * MS..away_max.max(11 * MS));
        self.plan(at, Happening::WorkerStarts(number));
    }

    fn any_up(&mut self) -> Option<usize> {
        let up: Vec<usize> =
            (0..self.workers.len()).filter(|number| self.workers[*number].is_up()).collect();
        if up.is_empty() { None } else { Some(self.rng.pick(&up)) }
    }

    /// Lets a fault hit one worker, all of them, or the two that keep some value.
    pub(crate) fn hit_workers(&mut self, fault: fn(&mut Self, usize)) {
        let mut victims = match self.rng.within(0..if self.climate.is_spot { 5 } else { 20 }) {
            0 => (0..self.workers.len()).collect(),
            1..4 => self.replicas_of_any_value(),
            _ => Vec::new(),
        };
        victims.retain(|number| self.workers[*number].is_up());
        if victims.is_empty() {
            victims.extend(self.any_up());
        }
        for number in victims {
            fault(self, number);
        }
    }

    pub(crate) fn crash_worker(&mut self, number: usize) {
        self.stats.count("fault: worker crashes");
        self.oracle.worker_faults += 1;
        self.end_process(number, 6 * SECOND);
    }

    pub(crate) fn pause_worker(&mut self, number: usize) {
        self.stats.count("fault: worker pauses");
        self.oracle.worker_faults += 1;
        self.workers[number].status = Some(VecDeque::new());
        let at = self.now + self.rng.skewed(10 * MS..12 * SECOND);
        self.plan(at, Happening::WorkerWakes(number));
        // The connection may survive the pause, or time out.
        if let Some(id) = self.workers[number].connection
            && self.rng.chance(500)
        {
            self.cut(id);
        }
    }

    pub(crate) fn cut_worker(&mut self, number: usize) {
        if let Some(id) = self.workers[number].connection {
            self.stats.count("fault: worker connections cut");
            self.oracle.worker_faults += 1;
            self.cut(id);
        }
    }

    pub(crate) fn drain_worker(&mut self) -> Result<(), Violation> {
        let Some(number) = self.any_up() else { return Ok(()) };
        self.stats.count("fault: workers told to stop");
        self.oracle.worker_faults += 1;
        self.workers[number].arrays.leaves = true;
        self.work(number, AgentEvent::Drain)
    }
}
