//! The disks of all coordinators stall, as they do while something else writes gigabytes to them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use allhands::prelude::*;

use crate::batch::{cluster, connect, warm_up};
use crate::support::{Again, Dev, eventually, kill_9, output};

/// Longer than a lease and an election timeout together.
const STALL: Duration = Duration::from_secs(2);

/// Restarts the coordinators with `slow_disk.c`. Returns the file that stalls their syncs, and each with its log.
fn restart_with_slow_disks(dev: &Dev) -> (PathBuf, [(Again, PathBuf); 3]) {
    let (library, stall) = (dev.dir().join("slow_disk.so"), dev.dir().join("stall"));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/program/slow_disk.c");
    let define = format!("-DSTALL={stall:?}");
    output(Command::new("cc").args(["-shared", "-fPIC", &define, source, "-o"]).arg(&library));
    let coordinators = ["coordinator-1", "coordinator-2", "coordinator-3"].map(|name| {
        kill_9(dev.pid(name));
        eventually("its end", || dev.logged().contains(&format!("{name} (pid ")).then_some(()));
        dev.start_again_as(name, |mut command| {
            command.env("LD_PRELOAD", &library);
            command
        })
    });
    (stall, coordinators)
}

fn length(text: String) -> usize {
    text.len()
}

#[expect(clippy::disallowed_methods, reason = "the stall is to take its time")]
pub(crate) fn leader_is_replaced_if_disks_hang_but_not_if_they_stall_briefly() {
    let dev = cluster();
    let (stall, coordinators) = restart_with_slow_disks(&dev);
    let logs = || coordinators.iter().map(|(_, log)| fs::read_to_string(log).unwrap());
    let resignations = || logs().collect::<String>().matches("no longer the leader").count();
    let cluster = connect(&dev);
    warm_up(&dev, &cluster);
    let run_with_stall = |meanwhile: &dyn Fn()| {
        fs::write(&stall, "").unwrap();
        // Arguments of executions pass the log, and these fill a file of it.
        let submit = |_| cluster.submit(delayed(length)("x".repeat(60_000))).unwrap();
        let executions: Vec<_> = (0..100).map(submit).collect();
        meanwhile();
        fs::remove_file(&stall).unwrap();
        assert!(executions.into_iter().all(|one| one.result().unwrap() == 60_000));
    };

    // An overloaded processor may unseat a leader too, but not each time.
    eventually("a stall that the leader outlasts", || {
        let before = resignations();
        run_with_stall(&|| std::thread::sleep(STALL));
        (resignations() == before).then_some(())
    });
    let before = resignations();
    run_with_stall(&|| eventually("a resignation", || (resignations() > before).then_some(())));
}
