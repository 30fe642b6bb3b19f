//! Tests what a signal or `process::exit` does to a program. What they do to its job on a cluster
//! is tested in `tests/tests/cluster/unattended.rs`.

#![expect(clippy::exit, clippy::disallowed_methods, reason = "these are the ends that are tested")]
#![expect(unsafe_code, reason = "std has neither signal handlers nor `fork`")]

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, exit};
use std::time::Duration;

use allhands::prelude::*;
use libc::{SIG_DFL, SIG_IGN, SIGINT, SIGTERM};
use tokio::signal::unix::{SignalKind, signal};

use crate::ending::{ROLE, role};

/// Keeps a thread alive until the signal or the exit under test ends its process.
const FOR_EVER: Duration = Duration::from_secs(3600);

#[allhands::task]
fn write_late(file: PathBuf) {
    allhands::context().log(allhands::Level::Info, "begins", &[]);
    // Long enough that an exit which does not wait leaves no file. One that waits passes at any
    // length.
    std::thread::sleep(Duration::from_millis(200));
    std::fs::write(file, "").unwrap();
}

fn send_signal(process: u32, signal: i32) {
    // SAFETY: this takes only numbers.
    unsafe { libc::kill(process.cast_signed(), signal) };
}

/// Gets `signal` while it waits for a call, whose error it must never see.
fn be_killed(signal: i32) {
    let kill_and_stay = |program: u32, signal: i32| {
        send_signal(program, signal);
        std::thread::sleep(FOR_EVER);
    };
    let result = Parallel::new().run([delayed(kill_and_stay)(std::process::id(), signal)]);
    panic!("the program has gone on: {result:?}");
}

/// Handles Ctrl-C while a call runs, and then reads its result.
#[tokio::main(flavor = "current_thread")]
async fn handle_ctrl_c(file: PathBuf, is_handler_first: bool) {
    let early = is_handler_first.then(|| signal(SignalKind::interrupt()).unwrap());
    let execution = write_late::submit(file).unwrap();
    let mut interrupts = early.unwrap_or_else(|| signal(SignalKind::interrupt()).unwrap());

    send_signal(std::process::id(), SIGINT);
    interrupts.recv().await;
    execution.result().unwrap();
}

/// Forks a child that `end`s, and returns how it has ended.
fn fork(end: fn()) -> ExitStatus {
    let mut status = 0;
    // SAFETY: the child only ends.
    match unsafe { libc::fork() } {
        0 => end(),
        // SAFETY: the status is valid for writing.
        child => _ = unsafe { libc::waitpid(child, &raw mut status, 0) },
    }
    ExitStatus::from_raw(status)
}

#[allhands::main]
fn program() -> anyhow::Result<()> {
    let file = std::env::temp_dir().join("written");
    let role = role().unwrap();

    // A shell makes its background jobs ignore Ctrl-C.
    // SAFETY: neither action is a function.
    unsafe { libc::signal(SIGINT, if role == "ignores" { SIG_IGN } else { SIG_DFL }) };

    match role.as_str() {
        "gets Ctrl-C" => be_killed(SIGINT),
        "gets SIGTERM" => be_killed(SIGTERM),
        "gets Ctrl-C while it exits" => {
            delayed(std::thread::sleep)(FOR_EVER).submit()?;
            let interrupt = delayed(send_signal)(std::process::id(), SIGINT);
            Cluster::embedded().start()?.submit(interrupt.delay(Duration::from_millis(200)))?;
            exit(0);
        }

        "handles first" => handle_ctrl_c(file, true),
        "handles later" => handle_ctrl_c(file, false),
        "ignores" => {
            write_late::submit(file)?;
            send_signal(std::process::id(), SIGINT);
        }
        "forks" => {
            write_late::submit(file)?;
            assert_eq!(fork(|| send_signal(std::process::id(), SIGTERM)).signal(), Some(SIGTERM));
        }

        "exits" => {
            write_late::submit(file)?;
            exit(0);
        }
        "exits on another thread" => {
            write_late::submit(file)?;
            std::thread::spawn(|| exit(0));
            Parallel::new().run([delayed(std::thread::sleep)(FOR_EVER)])?;
        }
        "exits in a callback" => {
            write_late::submit(file)?;
            delayed(std::process::id)().submit()?.on_done(|_| exit(0));
            std::thread::sleep(FOR_EVER);
        }
        "exits before a callback" => {
            let first = write_late::submit(file.with_extension("first"))?;
            first.on_done(|_| drop(write_late::submit(file)));
            exit(0);
        }
        "exits in a listener" => {
            Cluster::from_env()?.listen(|_| exit(0))?;
            delayed(std::process::id)().delay(FOR_EVER).submit()?;
            write_late::submit(file)?;
            std::thread::sleep(FOR_EVER);
        }
        "exits with 3" => {
            write_late::delayed(file).delay(FOR_EVER).submit()?;
            exit(3);
        }
        "exits without reading a failure" => {
            write_late::submit(PathBuf::from("/no/such/file"))?;
            exit(0);
        }
        "exits twice" => {
            write_late::submit(file)?.on_done(|_| exit(2));
            exit(0);
        }
        other => panic!("no role {other}"),
    }
    Ok(())
}

#[allhands::test]
fn child() {
    if role().is_some() {
        program().unwrap();
    }
}

/// Runs `program` in a child. Returns how that has ended, and its standard error.
fn run(role: &str, directory: &Path) -> (ExitStatus, String) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "abrupt_end::child", "--nocapture"])
        .envs([(ROLE, role), ("TMPDIR", directory.to_str().unwrap())])
        .output()
        .unwrap();
    (output.status, String::from_utf8_lossy(&output.stderr).into_owned())
}

fn assert_call_is_finished(role: &str) {
    let directory = tempfile::tempdir().unwrap();
    let (status, said) = run(role, directory.path());

    assert!(status.success() && said.is_empty(), "{role}: {status}: {said}");
    assert!(directory.path().join("written").exists(), "{role}");
}

#[test]
fn program_dies_by_the_signal_and_sees_no_error_before() {
    let roles = ["gets Ctrl-C", "gets SIGTERM", "gets Ctrl-C while it exits"];
    for (role, signal) in roles.into_iter().zip([SIGINT, SIGTERM, SIGINT]) {
        let (status, said) = run(role, tempfile::tempdir().unwrap().path());
        assert_eq!(status.signal(), Some(signal), "{role}: {said}");
        assert!(!said.contains("gone on"), "{role}: {said}");
    }
}

#[test]
fn signal_that_does_not_kill_the_program_cancels_nothing() {
    for role in ["handles first", "handles later", "ignores", "forks"] {
        assert_call_is_finished(role);
    }
}

#[test]
fn successful_exit_waits_for_calls_and_callbacks() {
    for role in
        ["exits", "exits on another thread", "exits in a callback", "exits before a callback"]
    {
        assert_call_is_finished(role);
    }
}

#[test]
fn exit_that_cannot_end_well_says_what_is_lost() {
    for (role, code, loss) in [
        ("exits with 3", 3, "were cancelled: 1"),
        ("exits in a listener", 0, "were cancelled"),
        ("exits without reading a failure", 1, "never awaited: 1"),
    ] {
        let (status, said) = run(role, tempfile::tempdir().unwrap().path());
        assert!(status.code() == Some(code) && said.contains(loss), "{role}: {status}: {said}");
    }
}

#[test]
#[ignore = "slow"]
fn exit_does_not_wait_for_ever_for_a_callback() {
    let (status, said) = run("exits twice", tempfile::tempdir().unwrap().path());
    assert!(status.code() == Some(1) && said.contains("has not returned"), "{status}: {said}");
}
