//! Whole programs that run on the cluster: which exit status goes with their files, which save
//! is kept, and what a cancel waits for.

use allhands_common::blob::BlobRef;
use allhands_common::failure::{Cause, Failed};
use allhands_common::frame::{DRIVER_VERSION, SAVE_VERSION};
use allhands_common::id::{AttemptId, BlobId, JobId, RequestId};
use allhands_common::policy::Policy;
use allhands_common::resources::Resources;
use allhands_common::time::ClusterTime;
use allhands_common::trust::Serial;
use allhands_common::wire::client::FromClient;
use allhands_common::wire::driver::{DriverReport, Scope};
use allhands_common::wire::saves::{ProgramEnd, Save, SaveReport};
use allhands_scheduler::{Command, DriverChange, State};

use crate::support::*;

const JOB: JobId = JobId(0);

/// Logs the start of an attempt's program, and its exit if it has a `status`.
fn run(leader: &mut Leader, attempt: AttemptId, status: Option<u8>) {
    let scope = Scope { job: JOB, serial: Serial(attempt.to_string()) };
    let exit = status.map(|status| DriverChange::Report(DriverReport::Exited(status)));
    let changes = [DriverChange::Start(attempt)].into_iter().chain(exit);
    leader.apply(changes.map(|change| Command::Driver { scope: scope.clone(), change }).collect());
}

/// A leader whose worker has been given a driver.
fn with_driver(protocol: u16) -> Leader {
    let mut leader = Leader::new();
    leader.apply(vec![Command::RaiseProtocol { protocol }]);
    leader.attach(&[]);
    leader.client(FromClient::OpenJob {
        request: RequestId(1),
        program: program(),
        name: "sweep".into(),
        detached_retention_ms: Some(60_000),
    });
    leader.register(1, Resources::cpus(1), Vec::new());
    leader.submit_with(0, 1, spec_with(Policy::default(), |it| it.is_driver = true));
    leader
}

fn report(leader: &mut Leader, attempt: AttemptId, report: SaveReport) {
    let scope = Scope { job: JOB, serial: Serial(attempt.to_string()) };
    let change = DriverChange::Report(DriverReport::Saves(report));
    leader.apply(vec![Command::Driver { scope, change }]);
    assert_eq!(State::from_snapshot(&leader.state.to_snapshot()).unwrap(), leader.state);
}

#[test]
fn files_of_an_earlier_attempt_come_with_its_own_status() {
    for later_status in [None, Some(7)] {
        let mut leader = with_driver(DRIVER_VERSION);
        run(&mut leader, attempt(0), Some(3));
        run(&mut leader, attempt(1), later_status);
        leader.done(1, attempt(0), task(0, 0));
        assert_eq!(leader.state.driver(JOB).unwrap().status, Some(3));
    }
}

#[test]
fn job_keeps_the_last_save_until_the_next_is_confirmed() {
    let mut leader = with_driver(SAVE_VERSION);
    let blob = |n: u8| BlobRef { id: BlobId([n; 32]), bytes: 1 };
    let save = |n: u8| Save { index: blob(n), as_of: ClusterTime(n.into()), is_final: false };
    let offer =
        |n, packs: [u8; 2]| SaveReport::Offer { save: save(n), packs: packs.map(blob).into() };
    let kept = |leader: &Leader| -> Vec<_> {
        let blobs = &leader.state.jobs[&JOB].detached.as_ref().unwrap().blobs;
        blobs.iter().map(|(id, _)| id.0[0]).collect()
    };
    run(&mut leader, attempt(0), None);
    report(&mut leader, attempt(0), offer(1, [10, 11]));
    report(&mut leader, attempt(0), SaveReport::Confirm(save(1)));
    report(&mut leader, attempt(0), offer(2, [10, 12]));
    assert_eq!(kept(&leader), [1, 2, 10, 11, 12]);

    run(&mut leader, attempt(1), None);
    report(&mut leader, attempt(0), SaveReport::Confirm(save(2)));
    assert_eq!(leader.state.supervision(JOB).unwrap().save, Some(save(1)));
    report(&mut leader, attempt(1), offer(3, [10, 13]));
    for _ in 0..2 {
        report(&mut leader, attempt(1), SaveReport::Confirm(save(3)));
        assert_eq!(kept(&leader), [3, 10, 13]);
    }
}

#[test]
fn cancel_waits_for_a_driver_that_listens_but_never_for_its_next_start() {
    let is_cancelled = |leader: &Leader| leader.state.jobs[&JOB].cancelled.is_some();
    let cancel = |leader: &mut Leader, grace_ms| {
        let cause = Cause::Cancelled { reason: "enough".into() };
        let remaining_failure = Failed { cause, worker: None, attempt: None, tries: 0 };
        leader.apply(vec![Command::StopProgram { job: JOB, remaining_failure, grace_ms }]);
    };
    for ending in ["deaf", "ended", "restarted", "killed twice"] {
        let mut leader = with_driver(SAVE_VERSION);
        run(&mut leader, attempt(0), None);
        if ending != "deaf" {
            report(&mut leader, attempt(0), SaveReport::Listening);
            [1000, 1000, 0].into_iter().for_each(|grace_ms| cancel(&mut leader, grace_ms));
            assert!(!is_cancelled(&leader));
        }
        let end = ProgramEnd { status: 137, signal: Some(9), failure: None };
        match ending {
            "ended" => report(&mut leader, attempt(0), SaveReport::Ended(end)),
            "restarted" => run(&mut leader, attempt(1), None),
            _ => cancel(&mut leader, 0),
        }
        assert!(is_cancelled(&leader), "{ending}");
    }
}
