//! The resource limits that a worker sets for itself, and that its tasks do not inherit.

use std::process::Command;

use allhands::prelude::*;
use rustix::process::{Resource, getrlimit};

use crate::batch::{cluster, connect};
use crate::support::{Dev, kill_9};

/// The soft limit on open files that the worker starts with.
const STARTED_WITH: u64 = 700;

fn open_files_max(_: u64) -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The worker raises its own limit to the maximum. Its tasks keep the original one, because their
/// code may use `select()`.
pub(crate) fn tasks_keep_the_original_open_file_limit_of_their_worker() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    kill_9(dev.pid("worker-1"));
    let (worker, _) = dev.start_again_as("worker-1", |command| {
        let mut limited = Command::new("sh");
        let script = format!("ulimit -Sn {STARTED_WITH}; exec \"$@\"");
        limited.args(["-c", &script, "sh"]).arg(command.get_program()).args(command.get_args());
        limited
    });
    let limits = Parallel::new().on(&connect(&dev)).run((0..2).map(delayed(open_files_max)));
    assert_eq!(limits.unwrap(), [Some(STARTED_WITH); 2]);
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", worker.0.id())).unwrap();
    let own = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let own: Vec<&str> = own.split_whitespace().skip(3).take(2).collect();
    assert_eq!(
        own[0], own[1],
        "the worker should raise its soft limit to its hard limit: {limits}"
    );
}

/// This gives relative paths the same meaning in a task as in its program.
pub(crate) fn tasks_use_the_working_directory_of_the_program() {
    let dev = cluster();
    let cluster = connect(&dev);
    let directory = |_: u8| std::env::current_dir().unwrap();
    let found = Parallel::new().on(&cluster).run([delayed(directory)(0)]).unwrap();
    assert_eq!(found, [std::env::current_dir().unwrap()]);
    let submitted = cluster.submit(delayed(directory)(0)).unwrap();
    assert_eq!(submitted.result().unwrap(), found[0]);
}
