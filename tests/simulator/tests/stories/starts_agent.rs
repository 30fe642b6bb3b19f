//! An executor that is slow to start lends its slots, and gets them back before it runs anything.

use std::time::Duration;

use allhands_agent::{Agent, AgentAction, AgentConfig, AgentEvent, ExecutorEvent};
use allhands_common::failure::Cause;
use allhands_common::id::{BootId, ExecutorId, JobId, Term, WorkerId};
use allhands_common::policy::Policy;
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::wire::holdup::Preparation;
use allhands_common::wire::measurement::Measurement;
use allhands_common::wire::worker::{FromWorker, Order, RangeEnd, Run, ToWorker, WorkerBatch};
use bytes::Bytes;

use crate::support::*;

const TERM: Term = Term(1);

/// The number of the only job that belongs to Bob. All others belong to Ann.
const OF_BOB: u32 = 99;

/// An agent whose executors start when the test says so. Jobs do not share executors.
pub(crate) struct Machine {
    agent: Agent,
    now: Instant,
    orders: u64,
    attempts: u64,
}

/// What an agent has done.
#[derive(Debug, Default)]
pub(crate) struct Did {
    pub(crate) spawned: Vec<ExecutorId>,
    /// The numbers of the attempts that were loaded.
    loaded: Vec<u64>,
    pub(crate) sent: Vec<FromWorker>,
}

impl Machine {
    pub(crate) fn new(slots: u32) -> Self {
        let config = AgentConfig {
            worker: WorkerId(1),
            boot: BootId([1; 16]),
            name: "host1".into(),
            resources: Resources::cpus(slots),
            platform: platform(),
        };
        let agent = Agent::new(config, Instant(0));
        let mut machine = Self { agent, now: Instant(0), orders: 0, attempts: 0 };
        machine.register();
        machine.step(AgentEvent::ProgramReady(program().id));
        machine
    }

    fn register(&mut self) {
        self.step(AgentEvent::Connected { term: TERM });
        self.step(AgentEvent::Leader(ToWorker::Registered { term: TERM }));
    }

    pub(crate) fn step(&mut self, event: AgentEvent) -> Did {
        let mut out = Vec::new();
        let mut did = Did::default();
        self.agent.handle(self.now, [event], &mut out);
        self.agent.check_invariants().unwrap();
        for action in out {
            match action {
                AgentAction::Spawn(spawn) => did.spawned.push(spawn.executor),
                AgentAction::Load { load, .. } => did.loaded.push(load.attempt.number),
                AgentAction::SendToLeader(message) => did.sent.push(message),
                _ => {}
            }
        }
        did
    }

    pub(crate) fn wait(&mut self, ms: u64) -> Did {
        self.now = self.now + Duration::from_millis(ms);
        self.step(AgentEvent::Tick)
    }

    pub(crate) fn order(&mut self, orders: Vec<Order>) -> Did {
        self.orders += 1;
        self.step(AgentEvent::Leader(ToWorker::Orders { term: TERM, number: self.orders, orders }))
    }

    /// Sends the worker `attempts` attempts of `job`, each with one task that needs `cpus` cores.
    fn run(&mut self, job: u32, attempts: u64, cpus: u32) -> Did {
        let policy = Policy { resources: Resources::cpus(cpus), ..Policy::default() };
        let shared = WorkerBatch {
            batch: batch(job),
            job: JobId(job.into()),
            owner: if job == OF_BOB { "bob" } else { "ann" }.into(),
            program: program(),
            spec: spec_with(policy, |options| {
                options.surroundings.variables.push(("JOB".into(), job.to_string()))
            })
            .into(),
            context: Bytes::new().into(),
            keeps_outcomes: false,
        };
        let runs = (self.attempts..self.attempts + attempts).map(|number| {
            let range = range(number as u32, number as u32 + 1);
            Order::Run(Run {
                attempt: attempt(number),
                batch: batch(job),
                range,
                segments: vec![arguments(range).into()],
                threads: 1,
                is_isolated: false,
                chained: false,
                estimated_task_ns: None,
                input_outcomes: Vec::new(),
                previous_tries: Vec::new(),
                deadlines: Vec::new(),
            })
        });
        self.attempts += attempts;
        self.order([Order::Batch(shared.into())].into_iter().chain(runs).collect())
    }

    pub(crate) fn ready(&mut self, executor: ExecutorId) -> Did {
        self.step(AgentEvent::Executor(executor, ExecutorEvent::Ready))
    }

    fn finish(&mut self, executor: ExecutorId, number: u64) -> Did {
        let attempt = attempt(number);
        let range = range(number as u32, number as u32 + 1);
        let segment = values(range);
        let dependencies = Vec::new();
        let outcomes =
            ExecutorEvent::Outcomes { attempt, range, segment, run_us: 9000, dependencies };
        self.step(AgentEvent::Executor(executor, outcomes));
        self.step(AgentEvent::Executor(executor, ExecutorEvent::Finished { attempt }))
    }
}

fn measured(did: &Did) -> Vec<Measurement> {
    let all = did.sent.iter().filter_map(|message| match message {
        FromWorker::Measured(all) => Some(all.decode_known()),
        _ => None,
    });
    all.flatten().collect()
}

#[test]
fn executor_that_starts_slowly_waits_for_the_task_that_took_its_core_meanwhile() {
    let mut machine = Machine::new(1);
    let slow = machine.run(0, 2, 1).spawned[0];
    assert_eq!(machine.run(1, 1, 1).spawned, []);
    let quick = machine.wait(500).spawned[0];
    assert_eq!(machine.ready(quick).loaded, [2]);
    assert_eq!(
        machine.ready(slow).loaded,
        [],
        "the slow executor should wait while its slot is lent"
    );
    assert_eq!(
        machine.run(1, 1, 1).loaded,
        [],
        "the other job should get no more tasks once the slow executor wants its slot back"
    );
    assert_eq!(machine.wait(600_000).spawned, []);
    assert_eq!(machine.finish(quick, 2).loaded, [0, 1]);
    machine.finish(slow, 0);
    assert_eq!(machine.finish(slow, 1).loaded, [3]);
}

#[test]
fn worker_starts_at_most_one_executor_per_slot_for_a_job_even_if_startup_is_slow() {
    let mut machine = Machine::new(2);
    assert_eq!(machine.run(0, 9, 1).spawned.len(), 2);
    assert_eq!(machine.wait(60_000).spawned, []);
}

#[test]
fn worker_limits_how_many_processes_of_different_jobs_start_at_once() {
    let mut machine = Machine::new(16);
    let starts = (0..9).map(|job| {
        let spawned = machine.run(job, 16, 1).spawned.len();
        spawned + machine.wait(500).spawned.len()
    });
    assert_eq!(starts.collect::<Vec<_>>(), [16, 16, 1, 1, 1, 1, 0, 0, 0]);
}

#[test]
fn worker_reserves_slots_for_a_waiting_multi_core_task_only_for_a_limited_time() {
    let mut machine = Machine::new(2);
    let wide = machine.run(0, 1, 2).spawned[0];
    machine.wait(500);
    let narrow = machine.run(1, 2, 1).spawned;
    for executor in &narrow {
        machine.ready(*executor);
    }
    machine.ready(wide);
    machine.run(1, 1, 1);
    assert_eq!(machine.finish(narrow[0], 1).loaded, []);
    assert_eq!(machine.wait(10_000).loaded, [3]);
    machine.finish(narrow[0], 3);
    assert_eq!(machine.finish(narrow[1], 2).loaded, [0]);
}

#[test]
fn worker_refuses_tasks_after_their_process_twice_fails_to_start() {
    let mut machine = Machine::new(1);
    let mut did = machine.run(0, 1, 1);
    for _ in 0..2 {
        machine.wait(20_000);
        let died = ExecutorEvent::Died { running: Vec::new(), culprit: None, cause: death() };
        did = machine.step(AgentEvent::Executor(did.spawned[0], died));
    }
    let [FromWorker::Report { ranges, .. }] = &did.sent[..] else {
        panic!("expected one report, but got {did:?}")
    };
    assert!(matches!(ranges[0].end, RangeEnd::Refused { cause: Cause::Program { .. } }));
}

#[test]
fn report_of_slow_process_startup_is_sent_only_to_leaders_that_support_it() {
    let mut machine = Machine::new(1);
    let slow = machine.run(0, 2, 1).spawned[0];
    assert_eq!(measured(&machine.wait(500)), []);
    let jobs = || AgentEvent::Leader(ToWorker::Jobs(vec![JobId(0)]));
    machine.step(jobs());
    assert_eq!(measured(&machine.wait(250)), [Measurement::Starting(vec![attempt(0), attempt(1)])]);
    machine.register();
    assert_eq!(
        measured(&machine.wait(250)),
        [],
        "nothing should be sent until the new leader shows that it supports it"
    );
    machine.step(jobs());
    machine.ready(slow);
    assert_eq!(measured(&machine.wait(250)), []);
}

#[test]
fn worker_says_what_it_does_for_a_task_while_that_does_not_compute() {
    let mut machine = Machine::new(1);
    machine.step(AgentEvent::Leader(ToWorker::Jobs(vec![JobId(0)])));
    let after = |machine: &mut Machine, ms| {
        measured(&machine.wait(ms)).into_iter().find_map(|measurement| match measurement {
            Measurement::Preparing(all) => Some(all),
            _ => None,
        })
    };
    let first = |preparation| Some(vec![(attempt(0), preparation)]);
    machine.step(AgentEvent::ProgramFailed(program().id, death()));
    machine.run(0, 1, 1);
    assert_eq!(after(&mut machine, 750), None);
    assert_eq!(after(&mut machine, 250), first(Preparation::FetchingProgram));
    let executor = machine.step(AgentEvent::ProgramReady(program().id)).spawned[0];
    assert_eq!(after(&mut machine, 250), first(Preparation::StartingProcess));
    machine.ready(executor);
    assert_eq!(after(&mut machine, 250), None);
    machine.step(AgentEvent::Executor(executor, ExecutorEvent::FetchIsSlow));
    assert_eq!(after(&mut machine, 250), first(Preparation::FetchingData));
    machine.step(AgentEvent::Executor(executor, ExecutorEvent::SlowFetchEnded));
    assert_eq!(after(&mut machine, 250), None);
}

#[test]
fn worker_gains_slots_at_once_and_gives_them_up_only_when_idle() {
    let mut machine = Machine::new(2);
    assert_eq!(measured(&machine.step(AgentEvent::Slots(1))), [Measurement::Slots(1)]);
    machine.run(0, 2, 1);
    assert_eq!(measured(&machine.step(AgentEvent::Slots(3))), [Measurement::Slots(3)]);
    assert_eq!(measured(&machine.step(AgentEvent::Slots(1))), []);
}

#[test]
fn slot_of_a_process_in_startup_is_lent_to_another_user_only_after_a_delay() {
    let mut machine = Machine::new(1);
    let of_ann = machine.run(0, 1, 1).spawned[0];
    machine.ready(of_ann);
    machine.finish(of_ann, 0);
    machine.run(OF_BOB, 1, 1);
    machine.run(0, 1, 1);
    assert!(machine.wait(2000).loaded.is_empty());
    assert_eq!(machine.wait(2000).loaded, [2]);
}

/// The tasks of job 0 move to other workers, and its program ends before its files have reached
/// this worker. So its executors fail to start.
#[test]
fn failed_starts_for_a_job_that_has_left_do_not_refuse_the_next_job() {
    let mut machine = Machine::new(2);
    let orphans = machine.run(0, 2, 1).spawned;
    machine.order([0, 1].map(|n| Order::Retract { attempt: attempt(n), tasks: 1 }).into());
    machine.run(1, 9, 1);
    assert_eq!(orphans.len(), 2);
    for orphan in orphans {
        let cause = Cause::Program { message: "the program has disconnected".into() };
        let died = ExecutorEvent::Died { running: Vec::new(), culprit: None, cause };
        assert_eq!(machine.step(AgentEvent::Executor(orphan, died)).sent, []);
    }
}
