//! A leader and real agents in virtual time, with executors whose tasks only take time. The harness
//! knows what really runs, whatever the leader believes.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use allhands_agent::{Agent, AgentAction, AgentConfig, AgentEvent, ExecutorEvent, TakeBackAmount};
use allhands_common::id::{AttemptId, BatchId, ExecutorId, TaskId, WorkerId};
use allhands_common::policy::Policy;
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::holdup::Holdup;
use allhands_common::wire::note::TaskMessage;
use allhands_common::wire::worker::{Order, Registration, ToWorker};
use allhands_scheduler::{Action, Event};

use super::builders::*;
use super::leader::Leader;

pub(crate) const STEP_MS: u64 = 250;

struct Load {
    attempt: AttemptId,
    batch: BatchId,
    unstarted: TaskRange,
}

#[derive(Default)]
struct Executor {
    loads: VecDeque<Load>,
    /// The running task of the first load, and when it ends.
    running: Option<(TaskId, u64)>,
}

struct Machine {
    agent: Agent,
    capacity: Resources,
    events: Vec<AgentEvent>,
    executors: BTreeMap<ExecutorId, Executor>,
}

pub(crate) struct Agents {
    pub(crate) leader: Leader,
    machines: BTreeMap<u64, Machine>,
    task_ms: Box<dyn Fn(TaskId) -> u64>,
    pub(crate) policies: BTreeMap<BatchId, Policy>,
    /// How many tasks of each batch neither run nor have run.
    pub(crate) unstarted: BTreeMap<BatchId, u32>,
    /// The ranges that the leader has assigned, and those that executors have been given.
    pub(crate) assigned: Vec<TaskRange>,
    pub(crate) loaded: Vec<TaskRange>,
    /// What the program was told to print.
    pub(crate) notices: Vec<String>,
    pub(crate) holdups: Vec<Holdup>,
}

impl Agents {
    pub(crate) fn new(mut leader: Leader, task_ms: impl Fn(TaskId) -> u64 + 'static) -> Self {
        leader.attach(&[]);
        leader.open_job(0);
        leader.open_job(1);
        Self {
            leader,
            machines: BTreeMap::new(),
            task_ms: Box::new(task_ms),
            policies: BTreeMap::new(),
            unstarted: BTreeMap::new(),
            assigned: Vec::new(),
            loaded: Vec::new(),
            notices: Vec::new(),
            holdups: Vec::new(),
        }
    }

    pub(crate) fn ms(&self) -> u64 {
        self.leader.now.0 / 1000
    }

    pub(crate) fn join(&mut self, id: u64, capacity: Resources) {
        let Registration { worker, boot, name, resources, platform, .. } =
            registration(id, capacity.clone(), Vec::new());
        let agent =
            Agent::new(AgentConfig { worker, boot, name, resources, platform }, self.leader.now);
        let events = vec![AgentEvent::Connected { term: self.leader.dispatcher.term() }];
        self.machines.insert(id, Machine { agent, capacity, events, executors: BTreeMap::new() });
        self.settle();
    }

    pub(crate) fn kill(&mut self, id: u64) {
        let Some(machine) = self.machines.remove(&id) else { return };
        for task in machine.running() {
            *self.unstarted.get_mut(&task.batch).unwrap() += 1;
        }
        let actions = self.leader.step(Event::WorkerDisconnected { worker: WorkerId(id) });
        self.deliver(actions);
    }

    /// Lets `submit` open the batch with the next sequence number.
    pub(crate) fn add_batch(
        &mut self,
        submit: impl FnOnce(&mut Leader, u32) -> Vec<Action>,
    ) -> BatchId {
        let sequence = self.policies.len() as u32;
        let actions = submit(&mut self.leader, sequence);
        let opened = &self.leader.state.batches[&batch(sequence)];
        self.policies.insert(batch(sequence), opened.spec.policy.clone());
        self.unstarted.insert(batch(sequence), opened.task_count);
        self.deliver(actions);
        batch(sequence)
    }

    pub(crate) fn running(&self, batch: BatchId) -> usize {
        self.machines.values().flat_map(Machine::running).filter(|task| task.batch == batch).count()
    }

    /// What each worker's running tasks leave free.
    pub(crate) fn free_resources(&self) -> impl Iterator<Item = Resources> {
        self.machines.values().map(|machine| {
            let mut free = machine.capacity.clone();
            for task in machine.running() {
                let need = &self.policies[&task.batch].resources;
                assert!(need.fits(&free), "a worker's running tasks should fit its resources");
                free.subtract(need);
            }
            free
        })
    }

    pub(crate) fn is_over(&self) -> bool {
        self.leader.state.batches.values().all(|batch| batch.is_over())
    }

    /// Lets [`STEP_MS`] pass.
    pub(crate) fn step(&mut self) {
        let mut actions = self.leader.wait(STEP_MS);
        actions.extend(self.leader.client(FromClient::Heartbeat));
        self.deliver(actions);
        for machine in self.machines.values_mut() {
            machine.events.push(AgentEvent::Tick);
        }
        self.settle();
    }

    fn settle(&mut self) {
        while let Some((&id, machine)) =
            self.machines.iter_mut().find(|(_, it)| !it.events.is_empty())
        {
            let mut actions = Vec::new();
            machine.agent.handle(self.leader.now, machine.events.drain(..), &mut actions);
            for action in actions {
                self.act(id, action);
            }
            self.run_executors(id);
        }
    }

    fn deliver(&mut self, actions: Vec<Action>) {
        let term = self.leader.dispatcher.term();
        for action in actions {
            let (worker, message) = match action {
                Action::Welcome { worker } => (worker, ToWorker::Registered { term }),
                Action::Order { worker, message_number, mut orders } => {
                    for order in &mut orders {
                        if let Order::Run(run) = order {
                            run.segments = vec![arguments(run.range).into()];
                            self.assigned.push(run.range);
                        }
                    }
                    (worker, ToWorker::Orders { term, number: message_number, orders })
                }
                Action::SendToClient { message: ToClient::Notes(notes), .. } => {
                    self.notices.extend(notes.into_iter().filter_map(|note| match note.said {
                        TaskMessage::Line(line) => Some(line.text),
                        _ => None,
                    }));
                    continue;
                }
                Action::SendToClient { message: ToClient::Holdup(holdup), .. } => {
                    self.holdups.push(holdup);
                    continue;
                }
                _ => continue,
            };
            if let Some(machine) = self.machines.get_mut(&worker.0) {
                machine.events.push(AgentEvent::Leader(message));
            }
        }
    }

    fn act(&mut self, id: u64, action: AgentAction) {
        let Machine { events, executors, .. } = self.machines.get_mut(&id).unwrap();
        match action {
            AgentAction::SendToLeader(message) => {
                let actions = self.leader.worker(id, message);
                self.deliver(actions);
            }
            AgentAction::FetchProgram(program) => events.push(AgentEvent::ProgramReady(program.id)),
            AgentAction::Spawn(spawn) => {
                executors.insert(spawn.executor, Executor::default());
                events.push(AgentEvent::Executor(spawn.executor, ExecutorEvent::Ready));
            }
            AgentAction::Stop { executor } => {
                let died =
                    ExecutorEvent::Died { running: Vec::new(), culprit: None, cause: death() };
                events.push(AgentEvent::Executor(executor, died));
            }
            AgentAction::Load { executor, load } => {
                self.loaded.push(load.range);
                let load = Load {
                    attempt: load.attempt,
                    batch: load.batch_data.batch,
                    unstarted: load.range,
                };
                executors.get_mut(&executor).unwrap().loads.push_back(load);
            }
            AgentAction::TakeBack { executor, attempt, amount } => {
                let range = executors.get_mut(&executor).unwrap().take_back(attempt, amount);
                events.push(AgentEvent::Executor(
                    executor,
                    ExecutorEvent::TakenBack { attempt, range },
                ));
            }
            _ => {}
        }
    }

    fn run_executors(&mut self, id: u64) {
        let now = self.ms();
        let Machine { events, executors, .. } = self.machines.get_mut(&id).unwrap();
        for (number, Executor { loads, running }) in executors {
            let mut report = |event| events.push(AgentEvent::Executor(*number, event));
            if let Some((task, _)) = running.take_if(|(_, end)| *end <= now) {
                let range = range(task.index, task.index + 1);
                let run_us = (self.task_ms)(task) * 1000;
                report(ExecutorEvent::Outcomes {
                    attempt: loads[0].attempt,
                    range,
                    segment: values(range),
                    run_us,
                    dependencies: Vec::new(),
                });
            }
            while running.is_none()
                && let Some(load) = loads.front_mut()
            {
                if load.unstarted.is_empty() {
                    report(ExecutorEvent::Finished { attempt: load.attempt });
                    loads.pop_front();
                    continue;
                }
                let task = TaskId { batch: load.batch, index: load.unstarted.start };
                load.unstarted.start += 1;
                *running = Some((task, now + (self.task_ms)(task)));
                // The subtraction saturates because a task starts twice if a killed worker had not
                // reported its outcome.
                self.unstarted
                    .entry(task.batch)
                    .and_modify(|count| *count = count.saturating_sub(1));
            }
        }
    }
}

impl Machine {
    fn running(&self) -> impl Iterator<Item = TaskId> {
        self.executors.values().filter_map(|executor| Some(executor.running?.0))
    }
}

impl Executor {
    fn take_back(&mut self, attempt: AttemptId, amount: TakeBackAmount) -> TaskRange {
        let Some(Load { unstarted, .. }) = self.loads.iter_mut().rfind(|it| it.attempt == attempt)
        else {
            return TaskRange::default();
        };
        let taken = if amount == TakeBackAmount::All {
            unstarted.len()
        } else {
            unstarted.len().div_ceil(2)
        };
        unstarted.end -= taken;
        range(unstarted.end, unstarted.end + taken)
    }
}

/// Prints the batches, and the loads of each executor.
impl fmt::Display for Agents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, Policy { resources, n_jobs, .. }) in &self.policies {
            writeln!(f, "{id}: {} unstarted, {resources:?}, n_jobs {n_jobs}", self.unstarted[id])?;
        }
        for (id, Machine { agent, capacity, executors, .. }) in &self.machines {
            writeln!(
                f,
                "worker {id}: {} slots, {} tasks",
                capacity.cpus,
                agent.remaining_task_counts().1
            )?;
            for (executor, Executor { loads, .. }) in executors {
                for Load { attempt, batch, unstarted } in loads {
                    writeln!(
                        f,
                        "  {executor:?}: attempt {attempt} of {batch}, {} unstarted",
                        unstarted.len()
                    )?;
                }
            }
        }
        Ok(())
    }
}
