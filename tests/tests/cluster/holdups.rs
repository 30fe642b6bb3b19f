//! What a program says on a terminal while its first result is held up. Each hold-up lasts until
//! the test has read its line.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use allhands::prelude::*;

use crate::batch::connect;
use crate::support::{Dev, eventually};

/// The argument that makes this executable make one call.
pub(crate) const AS_HELD_UP: &str = "held-up";

pub(crate) fn be_held_up(how: &str) {
    let length = delayed(|text: String| text.len());
    if how == "detached" {
        let cluster = Cluster::from_env().unwrap();
        let job = cluster.detached("held up", Duration::from_secs(60)).unwrap();
        job.submit(length("x".repeat(2 << 20))).unwrap();
        job.leave().unwrap();
    } else {
        assert_eq!(Parallel::new().run([length("abc".into())]).unwrap(), [3]);
    }
}

/// Starts the program under `script`, which gives it a terminal and copies what appears there.
fn start_on_terminal(dev: &Dev, how: &str) -> Child {
    let mut script = Command::new("script");
    script.args(["-qec", &format!("exec \"$PROGRAM\" {AS_HELD_UP} {how}"), "/dev/null"]);
    script.env("PROGRAM", std::env::current_exe().unwrap()).env("SHELL", "/bin/sh");
    script.env("ALLHANDS_CLUSTER", dev.dir()).env("ALLHANDS_CACHE", dev.dir().join("cache"));
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
}

fn read_until(terminal: &mut Child, wanted: &str) {
    let mut lines = BufReader::new(terminal.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains(wanted)), "the program has not said {wanted:?}");
}

fn hold_slot(file: PathBuf) {
    std::fs::write(&file, "").unwrap();
    eventually("the slot may be freed", || (!file.exists()).then_some(()));
}

pub(crate) fn program_behind_another_job_says_so() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let (cluster, file) = (connect(&dev), dev.dir().join("held"));
    let holder = cluster.submit(delayed(hold_slot)(file.clone())).unwrap();
    eventually("the slot is held", || file.exists().then_some(()));
    let mut terminal = start_on_terminal(&dev, "attached");
    read_until(&mut terminal, "waits for a free slot. The workers are busy with job 0");
    std::fs::remove_file(&file).unwrap();
    holder.result().unwrap();
    assert!(terminal.wait().unwrap().success());
}

pub(crate) fn detached_job_says_that_it_waits_for_its_arguments_to_be_stored() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "0"]);
    let mut terminal = start_on_terminal(&dev, "detached");
    read_until(&mut terminal, "allhands: waiting for workers to store the job's arrays");
    // The program ends with its terminal.
    terminal.kill().unwrap();
    terminal.wait().unwrap();
}
