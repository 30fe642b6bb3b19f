//! A majority of the coordinators is lost for good, and the cluster is founded again from one that
//! is left.

use allhands::JobId;
use allhands::prelude::*;

use crate::batch::{cluster, connect};
use crate::lost_directory::{HOUR, name, results, square};
use crate::members::{Newcomers, member};
use crate::support::{Dev, allhands, eventually, kill_9, output, run};

/// Runs a detached job with ten results, and leaves it in the cluster.
fn kept(dev: &Dev) -> JobId {
    let job = connect(dev).detached("kept", HOUR).unwrap();
    for n in 0..10 {
        assert_eq!(job.submit(delayed(square)(n)).unwrap().result().unwrap(), square(n));
    }
    job.leave().unwrap()
}

pub(crate) fn cluster_recovers_from_one_coordinator() {
    let dev = cluster();
    let program = connect(&dev);
    let squares: Vec<u64> = (0..10).map(square).collect();
    let goes_on = || {
        let run = Parallel::new().on(&program).run((0..10).map(delayed(square)));
        assert_eq!(run.unwrap(), squares);
    };
    goes_on();
    let kept_before = kept(&dev);
    let recover = || {
        let mut command = allhands(["recover", "--from"]);
        command.arg(dev.dir().join("data").join(name(3)));
        command.arg("--identity").arg(dev.dir().join(name(3)));
        command
    };
    let refused = |words: &[&str], says: &str| {
        let (code, _, error) = run(recover().args(words));
        assert!(
            code == Some(1) && error.contains(says),
            "the recovery should be refused with the right reason: {error}"
        );
    };
    refused(&["--without", "1,2"], "is running");
    kill_9(dev.pid(&name(3)));
    let missed = kept(&dev);
    refused(&["--without", "1,2"], "forms a majority");
    for id in [1, 2] {
        kill_9(dev.pid(&name(id)));
    }
    refused(&[], "--without 1,2");
    refused(&["--without", "1"], "--without 1,2");

    let printed = output(recover().args(["--without", "1,2"]));
    assert!(printed.contains("loses any jobs"), "{printed}");
    let survivor = dev.start_again(&name(3));
    eventually("both workers are ready", || (dev.workers_ready() == 2).then_some(()));
    goes_on();
    assert_eq!(results(&dev, kept_before), squares);
    let error = connect(&dev).job(missed).unwrap_err().to_string();
    assert!(error.contains("does not exist"), "{error}");
    refused(&["--without", "1,2"], "is running");

    // The lost coordinators return. By their old member list they would be a majority, but they
    // should exit instead.
    let mut back = [1, 2].map(|id| dev.start_again_as(&name(id), |command| command));
    for (process, log) in &mut back {
        assert_eq!(process.0.wait().unwrap().code(), Some(0));
        let printed = std::fs::read_to_string(log).unwrap();
        assert!(printed.contains("was recovered from another coordinator"), "{printed}");
    }
    goes_on();

    let mut newcomers = Newcomers::new(&dev);
    let others = [4, 5].map(|id| {
        let (process, at) = newcomers.start(id);
        member(&dev, ["add", &at]);
        process
    });
    drop(survivor);
    eventually("a new coordinator leads", || dev.leader().filter(|leader| *leader > 3));
    goes_on();
    assert_eq!(results(&dev, kept_before), squares);
    drop(others);
}

/// Follows the steps of docs/operations/faults.md.
pub(crate) fn cluster_is_restored_from_a_backup() {
    let dev = cluster();
    let kept_before = kept(&dev);
    let directory = tempfile::tempdir().unwrap();
    let tar = |words: &[&str]| {
        let mut tar = std::process::Command::new("tar");
        output(
            tar.arg("-C").arg(dev.dir()).arg("-f").arg(directory.path().join("backup")).args(words),
        )
    };
    // Back up the leader, because it has everything that was committed.
    let saved = eventually("a leader is elected", || dev.leader());
    let identity = name(saved);
    let data = format!("data/{}", name(saved));
    kill_9(dev.pid(&identity));
    tar(&["-c", "ca.key", &identity, &data]);
    let again = dev.start_again(&identity);
    kept(&dev);

    drop(again);
    let others: Vec<u64> = (1..=3).filter(|id| *id != saved).collect();
    for id in &others {
        kill_9(dev.pid(&name(*id)));
    }
    let workers = ["worker-1", "worker-2"];
    for worker in workers {
        kill_9(dev.pid(worker));
    }
    std::fs::remove_file(dev.dir().join("ca.key")).unwrap();
    for id in 1..=3 {
        std::fs::remove_dir_all(dev.dir().join(name(id))).unwrap();
        std::fs::remove_dir_all(dev.dir().join("data").join(name(id))).unwrap();
    }

    tar(&["-x"]);
    let without = format!("--without={},{}", others[0], others[1]);
    let recover = ["recover", "--from", &data, "--identity", &identity, &without];
    output(allhands(recover).current_dir(dev.dir()));
    let _restored = dev.start_again(&identity);
    let _workers = workers.map(|worker| dev.start_again(worker));
    eventually("both workers are ready", || (dev.workers_ready() == 2).then_some(()));
    let squares: Vec<u64> = (0..10).map(square).collect();
    assert_eq!(results(&dev, kept_before), squares);
    assert_eq!(
        Parallel::new().on(&connect(&dev)).run((0..10).map(delayed(square))).unwrap(),
        squares
    );
    let (_added, at) = Newcomers::new(&dev).start(4);
    member(&dev, ["add", &at]);
}
