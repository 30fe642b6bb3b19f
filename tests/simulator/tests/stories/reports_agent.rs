//! A worker reports the values of a long-running range together.

use allhands_agent::{AgentEvent, ExecutorEvent};
use allhands_common::id::{JobId, TaskId};
use allhands_common::limit::HEARTBEAT_MS;
use allhands_common::policy::Policy;
use allhands_common::wire::history::Observation;
use allhands_common::wire::worker::{FromWorker, Order, Run, WorkerBatch};
use bytes::Bytes;

use crate::starts_agent::{Did, Machine};
use crate::support::*;

/// The task ranges whose outcomes the worker has reported.
fn reported(did: Did) -> Vec<(u32, u32)> {
    let reports = did.sent.into_iter().filter_map(|message| match message {
        FromWorker::Report { ranges, .. } => Some(ranges),
        _ => None,
    });
    reports.flatten().map(|ended| (ended.range.start, ended.range.end)).collect()
}

/// Runs a range of six tasks, of which the fourth panics, with a heartbeat after the second.
/// Returns the reports of each step.
fn reports(task_ms: u64, keeps_outcomes: bool) -> Vec<Vec<(u32, u32)>> {
    let shared = WorkerBatch {
        batch: batch(0),
        job: JobId(0),
        owner: "ann".into(),
        program: program(),
        spec: spec_with(Policy::default(), |options| {
            options.surroundings.variables.push(("JOB".into(), "0".into()))
        })
        .into(),
        context: Bytes::new().into(),
        keeps_outcomes,
    };
    let run = Run {
        attempt: attempt(0),
        batch: batch(0),
        range: range(0, 6),
        segments: vec![arguments(range(0, 6)).into()],
        threads: 1,
        is_isolated: false,
        chained: false,
        estimated_task_ns: Some(task_ms * 1_000_000),
        input_outcomes: Vec::new(),
        previous_tries: Vec::new(),
        deadlines: Vec::new(),
    };
    let mut machine = Machine::new(1);
    let executor = machine.order(vec![Order::Batch(shared.into()), Order::Run(run)]).spawned[0];
    machine.ready(executor);
    let mut steps = Vec::new();
    for index in 0..6 {
        let attempt = attempt(0);
        let range = range(index, index + 1);
        let call = Observation::Call { task: TaskId { batch: batch(0), index }, text: "f".into() };
        let began = AgentEvent::Executor(executor, ExecutorEvent::Observed(attempt, call));
        assert_eq!(
            machine.step(began).sent.len(),
            usize::from(index == 0),
            "only the first task's description should be sent at once"
        );
        let segment = outcomes(range, &[3]);
        let dependencies = Vec::new();
        let ended = ExecutorEvent::Outcomes { attempt, range, segment, run_us: 9000, dependencies };
        steps.push(reported(machine.step(AgentEvent::Executor(executor, ended))));
        if index == 1 {
            steps.push(reported(machine.wait(HEARTBEAT_MS)));
        }
    }
    steps
}

#[test]
fn results_of_a_large_group_of_tasks_are_buffered_until_a_heartbeat_or_a_failure() {
    let joined = [&[][..], &[], &[(0, 2)], &[], &[(2, 3), (3, 4)], &[], &[(4, 6)]];
    assert_eq!(reports(20, false), joined);
}

#[test]
fn results_of_small_assignments_and_individually_submitted_tasks_are_sent_at_once() {
    for steps in [reports(5, false), reports(20, true)] {
        let each = [&[(0, 1)][..], &[(1, 2)], &[], &[(2, 3)], &[(3, 4)], &[(4, 5)], &[(5, 6)]];
        assert_eq!(steps, each);
    }
}
