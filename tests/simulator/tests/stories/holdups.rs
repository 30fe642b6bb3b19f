//! Tests that the leader tells a program what holds up its first result, and only what is certain.

use allhands_common::id::JobId;
use allhands_common::policy::Policy;
use allhands_common::resources::Resources;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::holdup::{Holdup, Preparation};
use allhands_common::wire::measurement::Measurement;
use allhands_common::wire::worker::FromWorker;

use crate::support::agents::Agents;
use crate::support::*;

/// A leader whose one worker has been given two tasks, in an attempt each.
fn leader() -> Leader {
    let mut leader = Leader::with_workers(1, 2);
    let singly = Policy { batch_size: Some(1), ..Policy::default() };
    assert_eq!(runs(&leader.submit(0, 2, singly)).len(), 2);
    leader
}

/// Lets `seconds` pass in which the worker says `measured`, and that the first `running` attempts
/// are with executors. Returns what the program is told.
fn pass(leader: &mut Leader, seconds: u32, running: u32, measured: &[Measurement]) -> Vec<Holdup> {
    let mut actions = Vec::new();
    for _ in 0..4 * seconds {
        let entry = |n: u32| held(attempt(n.into()), batch(0), &[range(n, n + 1)], &[]);
        leader.heartbeat(1, leader.now.0, 0, (0..running).map(entry).collect());
        leader.worker(1, FromWorker::Measured(measured.iter().cloned().collect()));
        leader.client(FromClient::Heartbeat);
        actions.extend(leader.wait(250));
    }
    let holdups = told(&actions).into_iter().filter_map(|message| match message {
        ToClient::Holdup(holdup) => Some(holdup),
        _ => None,
    });
    holdups.collect()
}

fn preparing(attempts: u64, preparation: Preparation) -> Measurement {
    Measurement::Preparing((0..attempts).map(|number| (attempt(number), preparation)).collect())
}

fn on_worker(preparation: Preparation) -> Holdup {
    Holdup::Worker("host1".into(), preparation)
}

#[test]
fn each_preparation_that_lasts_is_told_until_the_first_result() {
    let mut leader = leader();
    for preparation in [Preparation::StartingProcess, Preparation::FetchingData] {
        let measured = [preparing(2, preparation)];
        assert_eq!(pass(&mut leader, 1, 2, &measured), []);
        assert_eq!(pass(&mut leader, 1, 2, &measured), [on_worker(preparation)]);
        assert_eq!(pass(&mut leader, 3, 2, &[]), []);
    }
    leader.finish(1, attempt(1), 0, range(1, 2));
    assert_eq!(pass(&mut leader, 3, 1, &[preparing(1, Preparation::FetchingData)]), []);
}

#[test]
fn nothing_is_told_while_one_task_computes() {
    assert_eq!(pass(&mut leader(), 20, 2, &[preparing(1, Preparation::StartingProcess)]), []);
}

#[test]
fn worker_that_does_not_say_why_it_starts_nothing_is_not_called_busy() {
    assert_eq!(pass(&mut leader(), 9, 0, &[]), []);
}

#[test]
fn job_behind_another_is_told_so_after_two_seconds() {
    // With one task of the first job, the second job's is queued on the worker.
    for tasks in [1, 9] {
        let mut cluster = Agents::new(Leader::new(), |_| 30_000);
        cluster.join(1, Resources::cpus(1));
        for (job, tasks) in [(0, tasks), (1, 1)] {
            cluster
                .add_batch(|it, number| it.submit_in(JobId(job), number, tasks, Policy::default()));
        }
        while cluster.holdups.is_empty() && cluster.ms() < 9000 {
            cluster.step();
        }
        assert!((2000..=3000).contains(&cluster.ms()), "{} ms", cluster.ms());
        let [Holdup::Queued(text)] = &cluster.holdups[..] else { panic!("{:?}", cluster.holdups) };
        assert!(text.starts_with("job 1 ") && text.contains("busy with job 0 of ann"), "{text}");
    }
}

#[test]
fn job_whose_program_was_fetched_ahead_still_counts_as_queued() {
    let mut leader = leader();
    pass(&mut leader, 2, 0, &[preparing(2, Preparation::FetchingProgram)]);
    pass(&mut leader, 12, 0, &[]);
    assert!(leader.dispatcher.queued_ms(leader.now, JobId(0)).is_some());
}
