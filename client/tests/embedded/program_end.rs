//! Tests what becomes of the submitted calls when `main` ends.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Failure, Until};

use crate::ending::{ROLE, role};

const FOR_EVER: Duration = Duration::from_secs(3600);

#[allhands::task]
#[expect(clippy::disallowed_methods, reason = "the task is to outlast `main`")]
fn write_late(file: PathBuf, milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
    std::fs::write(file, "").unwrap();
}

#[allhands::task]
fn submit_and_go(file: PathBuf) -> Result<(), Failure> {
    write_late::submit(file, 300)?;
    Ok(())
}

#[allhands::task]
fn wait_for_ever() -> Result<u64, Failure> {
    Ok(double::delayed(1).delay(FOR_EVER).submit()?.result()?)
}

#[allhands::task]
fn breaks() -> u64 {
    panic!("the disk is full")
}

#[allhands::task]
fn double(n: u64) -> u64 {
    2 * n
}

#[allhands::main]
fn program() -> anyhow::Result<()> {
    let file = std::env::temp_dir().join("written");
    let never = || double::delayed(1).delay(FOR_EVER).submit();

    match role().unwrap().as_str() {
        "submits" => drop(write_late::submit(file, 300)?),
        "submits a long call" => drop(write_late::submit(file, 2500)?),
        "has a task submit" => submit_and_go::submit(file)?.result()??,
        "has a task submit after a timeout" => {
            assert!(never()?.result_timeout(Duration::ZERO).is_err());
            submit_and_go::submit(file)?.result()??;
        }
        "times out on a waiting task" => {
            double::submit(1)?.result()?;
            assert!(wait_for_ever::submit()?.result_timeout(Duration::from_millis(300)).is_err());
        }
        "drops its cluster" => {
            drop(Cluster::embedded().start()?.submit(write_late::delayed(file, 300))?);
        }
        "submits in a callback" => {
            let first = write_late::submit(file.with_extension("first"), 100)?;
            first.on_done(|_| drop(write_late::submit(file, 100)));
        }
        "misses a failure after a timeout" => {
            let late = breaks::delayed().delay(Duration::from_millis(200)).submit()?;
            _ = allhands::wait_timeout(&[late], Until::All, Duration::ZERO);
            Cluster::from_env()?.wait_all()?;
        }
        "cancels" => assert!(never()?.cancel()),
        "times out" => assert!(never()?.result_timeout(Duration::from_millis(10)).is_err()),
        "drops an iterator" => {
            let calls = [0, 3_600_000].map(|time| write_late::delayed(file.clone(), time));
            Parallel::new().batch_size(1).run_iter(calls).next().unwrap()?;
        }
        "fails" => {
            never()?;
            anyhow::bail!("no input");
        }
        "misses a failure" => drop(breaks::submit()?),
        "reads the error before a returned execution" => {
            let nowhere = delayed(|| Err::<Execution<u64>, _>("nowhere".to_owned()));
            assert!(nowhere().submit()?.flatten().result().is_err());
        }
        "ignores a failure" => breaks::submit()?.ignore_failure(),
        "reads a dependent's failure" => {
            assert!(double::submit(breaks::submit()?)?.result().is_err());
        }
        other => panic!("no role {other}"),
    }
    Ok(())
}

/// Runs `program` in a child. Returns whether that has succeeded, and its standard error.
fn run(role: &str, directory: &Path) -> (bool, String) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "program_end::child", "--include-ignored", "--nocapture"])
        .env(ROLE, role)
        .env(if cfg!(windows) { "TMP" } else { "TMPDIR" }, directory)
        .env_remove("ALLHANDS_CLUSTER")
        .output()
        .unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[allhands::test]
fn child() {
    if role().is_some() {
        program().unwrap();
    }
}

#[test]
fn program_waits_for_its_calls_and_for_those_of_its_tasks() {
    let of_tasks = ["has a task submit", "has a task submit after a timeout"];
    for role in ["submits", "submits in a callback", "drops its cluster"].iter().chain(&of_tasks) {
        let directory = tempfile::tempdir().unwrap();
        let (has_succeeded, said) = run(role, directory.path());
        assert!(has_succeeded && directory.path().join("written").exists(), "{role}: {said}");
    }
}

#[test]
fn program_says_why_it_has_not_ended() {
    let (_, said) = run("submits a long call", tempfile::tempdir().unwrap().path());
    assert!(said.contains("waits for its unfinished calls: 1"), "{said}");
}

#[test]
fn program_does_not_wait_for_calls_that_it_has_given_up() {
    for role in
        ["cancels", "times out", "times out on a waiting task", "drops an iterator", "fails"]
    {
        let (has_succeeded, said) = run(role, tempfile::tempdir().unwrap().path());
        assert_eq!(has_succeeded, role != "fails", "{role}: {said}");
    }
}

#[test]
fn only_a_failure_that_nobody_has_read_or_excused_fails_the_program() {
    let missed = ["misses a failure", "misses a failure after a timeout"];
    let read = ["reads a dependent's failure", "reads the error before a returned execution"];
    for role in missed.into_iter().chain(read).chain(["ignores a failure"]) {
        let (has_succeeded, said) = run(role, tempfile::tempdir().unwrap().path());
        assert_eq!(has_succeeded, !missed.contains(&role), "{role}: {said}");
        assert_eq!(said.contains("never awaited"), !has_succeeded, "{role}: {said}");
    }
}
