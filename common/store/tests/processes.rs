//! Tests that need a second process, usually this test executable again. They are separate from the
//! other tests, whose open files a child process would share until it calls `exec`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, Stdio};

use allhands_os::cell::{Cell, Running};
use allhands_os::priority::lower_group;
use allhands_store::map::FileRange;
use rustix::process::{Pid, getpriority_process, setpriority_pgrp};

/// The variable that tells a test that it runs as the child process.
const CHILD: &str = "ALLHANDS_STORE_TEST_CHILD";

/// Returns a command that runs the test `name` in a child process.
fn again(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", name, "--nocapture"]).env(CHILD, "1");
    command
}

fn is_child() -> bool {
    std::env::var_os(CHILD).is_some()
}

#[test]
fn child_process_claims_tasks_through_memory_shared_with_its_parent() {
    if is_child() {
        let cell = Cell::open(io::stdin().as_fd().try_clone_to_owned().unwrap()).unwrap();
        while cell.take_next_task(1, 0, false).is_some_and(|index| index < 4) {}
        return;
    }
    let cell = Cell::create().unwrap();
    cell.init_load(1, 1000);
    let status = again("child_process_claims_tasks_through_memory_shared_with_its_parent")
        .stdin(cell.as_fd().try_clone_to_owned().unwrap())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    assert_eq!(cell.taken_and_limit(1), (5, 1000));
    assert_eq!(
        cell.running_tasks(1).next(),
        Some(Running { sequence: 1, index: 4, started_us: 0 })
    );
    assert_eq!(cell.lower_limit(1, |_, _| 0), (5, 1000));
}

#[test]
fn process_that_reads_a_truncated_memory_mapped_file_dies_with_an_explanation() {
    if is_child() {
        allhands_portable::sigbus::install_handler();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[1; 8192]).unwrap();
        let range = FileRange { file: file.into(), offset: 0, bytes: 8192 };
        let map = range.map().unwrap();
        File::from(range.file).set_len(0).unwrap();
        panic!(
            "reading the truncated file should raise SIGBUS, but gave {}",
            std::hint::black_box(&map)[5000]
        );
    }
    let ended = again("process_that_reads_a_truncated_memory_mapped_file_dies_with_an_explanation")
        .output()
        .unwrap();
    let words = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.signal(), Some(libc::SIGBUS), "{words}");
    assert_eq!(words.matches("The file behind a shared array was truncated").count(), 1, "{words}");
}

#[test]
fn lowering_a_group_affects_all_its_processes_and_raises_none() {
    let start = |group| Command::new("cat").stdin(Stdio::piped()).process_group(group).spawn();
    let mut first = start(0).unwrap();
    let leader = Pid::from_child(&first);
    let mut second = start(leader.as_raw_pid()).unwrap();
    let niceness = || getpriority_process(Some(Pid::from_child(&second))).unwrap();
    let before = niceness();
    lower_group(leader);
    assert_eq!(niceness(), (before + 10).min(19));
    setpriority_pgrp(Some(leader), 19).unwrap();
    lower_group(leader);
    assert_eq!(niceness(), 19);
    first.wait().unwrap();
    second.wait().unwrap();
}
