//! Tests of what new users try first: deep recursion, logging, abandoned requests, and trees of
//! calls that may fail.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Cause, Failure, RunError, TaskErrorKind, TryError};

/// Uses half a kibibyte of stack per level.
fn depth(n: u64, path: &[u8; 512]) -> u64 {
    if n == 0 {
        return u64::from(path[0]);
    }
    let mut own = *path;
    own[n as usize % 512] ^= n as u8;
    1 + depth(n - 1, std::hint::black_box(&own))
}

/// Needs 4 MiB of stack: more than a thread has by default, and less than `main` has.
fn search(n: u64) -> u64 {
    depth(n, &[0; 512])
}

fn searches(n: u64) -> Result<u64, Failure> {
    Ok(Parallel::new().run((0..3).map(|_| delayed(search)(n)))?.into_iter().sum())
}

#[allhands::test]
fn tasks_get_the_stack_size_of_the_main_thread() {
    assert_eq!(Parallel::new().run([delayed(search)(5_000)]).unwrap(), [5_000]);
    assert_eq!(Parallel::new().run([delayed(searches)(5_000)]).unwrap(), [Ok(15_000)]);
    let threads = Parallel::new().prefer(Prefer::Threads);
    assert_eq!(threads.run([delayed(search)(5_000)]).unwrap(), [5_000]);
}

fn killed_first(_: u8) -> i32 {
    std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse().unwrap()
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn task_has_a_higher_oom_score_than_the_program_that_submitted_it() {
    let task = Parallel::new().run([delayed(killed_first)(0)]).unwrap()[0];
    assert!(
        task > killed_first(0) || task == 1000,
        "the task's OOM score {task} should exceed the program's"
    );
}

/// This test has no `#[allhands::test]`. It can run tasks because the attribute on any other test
/// initialises the whole process.
#[test]
fn plain_test_can_run_tasks_if_another_test_has_the_allhands_test_attribute() {
    assert_eq!(Parallel::new().run((0..3).map(delayed(|n: u64| n + 1))).unwrap(), [1, 2, 3]);
}

/// The lines that this process's logger has received.
static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Keeps;

impl log::Log for Keeps {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = format!("{} {}", record.level(), record.args());
        LINES.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }

    fn flush(&self) {}
}

fn clean(n: u32) -> u32 {
    log::warn!("file {n} is empty");
    log::info!("file {n} is here");
    n
}

#[allhands::test]
fn task_logs_reach_the_logger_of_the_program() {
    // Use a separate cluster, because other tests listen to the log lines of the shared cluster.
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    cluster.submit(delayed(clean)(7)).unwrap().result().unwrap();
    log::set_logger(&Keeps).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    cluster.submit(delayed(clean)(3)).unwrap().result().unwrap();

    let parallel = Parallel::new().on(&cluster);
    assert_eq!(parallel.run((0..3).map(delayed(clean))).unwrap(), [0, 1, 2]);
    let lines = LINES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    for n in 0..4 {
        let line = format!("file {n} is empty");
        assert!(lines.iter().any(|logged| logged.starts_with("WARN") && logged.contains(&line)));
    }
    assert!(!lines.iter().any(|line| line.contains("is here")), "{lines:?}");

    let flood = || (0..20_000).for_each(|row| log::warn!("bad row {row}"));
    parallel.run([delayed(flood)()]).unwrap();
    let lines = LINES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(lines.iter().filter(|line| line.contains("bad row")).count(), 20_000);
}

#[expect(clippy::disallowed_methods, reason = "nobody is to wait for it")]
fn sleeps(_: u8) {
    std::thread::sleep(Duration::from_secs(600));
}

#[allhands::test]
fn dropped_handle_cancels_its_task_and_frees_the_core_if_cancel_on_drop_is_set() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let page = cluster.submit(delayed(sleeps)(0)).unwrap().cancel_on_drop();
    let execution = (*page).clone();
    drop(page);
    let error = execution.error().unwrap();
    assert!(matches!(error.cause(), Some(Cause::Cancelled { .. })), "{error}");
    // This call can run only if the cancelled task has freed the only slot.
    cluster.submit(delayed(|_: u8| ())(0)).unwrap().result().unwrap();
}

#[allhands::task]
fn load(disk: u64) -> Result<f64, io::Error> {
    if disk == 9 { Err(io::Error::other("disk 9 is gone")) } else { Ok(disk as f64) }
}

#[allhands::task]
fn add(a: f64, b: f64) -> f64 {
    a + b
}

/// Adds up the values on these disks with a binary tree of `add` tasks.
fn sum(disks: std::ops::Range<u64>) -> allhands::Result<f64> {
    let leaves = disks.map(|disk| load::submit(disk)?.into_ok());
    let mut level: Vec<Execution<f64>> = leaves.collect::<Result<_, _>>()?;
    while level.len() > 1 {
        let pairs = level.chunks(2).map(|two| add::submit(&two[0], &two[1]));
        level = pairs.collect::<Result<_, _>>()?;
    }
    Ok(level[0].result()?)
}

#[allhands::test]
fn error_of_a_task_tree_names_the_leaf_task_that_failed() {
    assert_eq!(sum(0..8).unwrap(), 28.0);
    let error = sum(8..12).unwrap_err().to_string();
    assert!(error.contains("load(disk = 9)") && error.contains("disk 9 is gone"), "{error}");
    let error = load::submit(9).unwrap().error().unwrap().to_string();
    assert!(error.contains("load(disk = 9)") && error.contains("disk 9 is gone"), "{error}");
}

#[allhands::test]
fn call_method_submits_a_task_and_returns_its_result() {
    assert_eq!(add::call(1.0, load::submit(2).unwrap()).unwrap(), 3.0);
    assert_eq!(load::call(3).unwrap(), 3.0);
    let error = load::call(9).unwrap_err().to_string();
    assert!(error.contains("disk 9 is gone"), "{error}");
}

#[test]
fn an_error_is_printed_with_its_causes() {
    let run = || RunError::from(Shared::<[u8]>::open("/does/not/exist").unwrap_err());
    let tried = || TryError::<u8>::from(run());
    for printed in [
        format!("{:?}", run()),
        format!("{:?}", allhands::Error::from(run())),
        format!("{:?}", tried()),
        format!("{:#}", anyhow::Error::from(tried())),
        format!("{:?}", Failure::from(tried())),
        TaskErrorKind::Call(run().into()).to_string(),
    ] {
        assert_eq!(printed.matches("(os error ").count(), 1, "{printed}");
    }
}

#[test]
fn error_gives_the_path_of_an_array_file_that_is_too_short() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [0; 8]).unwrap();
    let error = Shared::<[u32]>::open_part(&file, 4, &[2]).unwrap_err().to_string();
    assert!(error.contains(file.path().to_str().unwrap()), "{error}");
}

#[cfg(not(allhands_threads))]
#[allhands::test]
fn error_for_a_killed_task_says_that_memory_may_have_run_out() {
    use rustix::process::{Signal, getpid, kill_process};

    let killed = delayed(|_: u8| kill_process(getpid(), Signal::KILL).is_ok());
    let error = Parallel::new().run([killed(0)]).unwrap_err().to_string();
    assert!(error.contains("memory may have run out") && error.contains("GiB"), "{error}");
}

fn doubled(n: u64) -> u64 {
    n * 2
}

#[allhands::test]
fn as_completed_works_with_progress_output() {
    let all: Vec<_> = (0..5).map(|n| delayed(doubled)(n).submit().unwrap()).collect();
    let results = allhands::as_completed(&all).verbose(10);
    assert_eq!(results.map(|(_, result)| result.unwrap()).sum::<u64>(), 20);
}
