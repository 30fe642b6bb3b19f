//! Tests of `Parallel` on an embedded cluster, whose executors are processes of this test binary.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use allhands::prelude::*;
use allhands::{Cause, Cluster, TryError};

fn square(n: u64) -> u64 {
    n * n
}

fn process_id(_: u32) -> u32 {
    std::process::id()
}

fn panics_at_five(n: u64) -> u64 {
    assert!(n != 5, "task 5 fails on purpose");
    n
}

fn even(n: u64) -> Result<u64, String> {
    if n.is_multiple_of(2) { Ok(n) } else { Err(format!("{n} is odd")) }
}

#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
fn sleeps(ms: u64) -> u64 {
    std::thread::sleep(Duration::from_millis(ms));
    ms
}

#[expect(
    clippy::disallowed_methods,
    clippy::exit,
    clippy::print_stderr,
    reason = "the task is to die, and to say something before"
)]
fn dies(n: u64) -> u64 {
    if n == 2 {
        eprintln!("these are my last words");
        std::process::exit(3);
    }
    n
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn results_from_other_processes_are_in_order() {
    // Use a separate cluster, because other tests kill executors of the shared one.
    let cluster = Cluster::embedded().start().unwrap();
    let parallel = Parallel::new().on(&cluster);
    let squares = parallel.run((0..10_000).map(delayed(square))).unwrap();
    assert_eq!(squares, (0..10_000).map(square).collect::<Vec<_>>());
    let ids = parallel.run((0..200).map(delayed(process_id))).unwrap();
    assert!(!ids.contains(&std::process::id()));
    // The second run should reuse the executor processes of the first.
    let again: BTreeSet<u32> =
        parallel.run((0..200).map(delayed(process_id))).unwrap().into_iter().collect();
    let slots = cluster.slots() as usize;
    let all: BTreeSet<u32> = ids.into_iter().chain(again).collect();
    assert!(all.len() <= slots, "expected one executor per slot, but {all:?} ran on {slots} slots");
}

#[allhands::test]
fn panic_error_has_its_location_and_the_finished_results() {
    let error = Parallel::new().batch_size(1).run((0..9).map(delayed(panics_at_five))).unwrap_err();
    let task = error.task().unwrap();
    assert_eq!(task.index(), 5);
    let Some(Cause::Panicked { message, location, .. }) = task.cause() else { panic!("{task}") };
    assert_eq!(message, "task 5 fails on purpose");
    assert!(location.contains("parallel_run.rs"), "{location}");
    assert!(
        task.worker().is_some() != cfg!(allhands_threads) && task.attempt().is_some(),
        "the error should name its worker and attempt: {task}"
    );
    assert_eq!(task.arguments(), "(5)");
    assert_eq!(error.partial::<u64>().len(), 9);

    let all = Parallel::new().run_collect((0..9).map(delayed(panics_at_five))).unwrap();
    assert_eq!(all.iter().filter(|outcome| outcome.is_ok()).count(), 8);
}

#[allhands::test]
fn try_run_stops_when_a_task_returns_err() {
    assert_eq!(Parallel::new().try_run([2, 4].map(delayed(even))).unwrap(), [2, 4]);
    let error = Parallel::new().try_run([2, 3].map(delayed(even))).unwrap_err();
    let TryError::Failed { error, run } = error else { panic!("{error}") };
    assert_eq!((error.as_str(), run.task().unwrap().index()), ("3 is odd", 1));
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn only_the_task_that_kills_its_process_fails_and_the_error_names_it() {
    let outcomes = Parallel::new().run_collect((0..6).map(delayed(dies))).unwrap();
    for (index, outcome) in (0..).zip(outcomes) {
        match outcome {
            Ok(value) => assert_eq!(value, index),
            Err(error) => {
                assert_eq!(index, 2, "{error}");
                assert!(
                    matches!(error.cause(), Some(Cause::ExecutorDied { exit: Some(3), .. })),
                    "{error}"
                );
                assert!(error.to_string().contains("these are my last words"), "{error}");
            }
        }
    }
}

/// The duration of a task that should be cut short.
const LONG_MS: u64 = 600_000;

/// The time within which a task of `LONG_MS` must have been stopped.
const SOON: Duration = Duration::from_secs(60);

#[allhands::test]
fn timeout_and_deadline_are_distinct_errors() {
    let begun = Instant::now();
    let slow = Parallel::new().timeout(Duration::from_millis(100));
    let error = slow.run([delayed(sleeps)(LONG_MS)]).unwrap_err();
    assert!(
        matches!(error.task().unwrap().cause(), Some(Cause::TimedOut { limit_ms: 100 })),
        "{error}"
    );
    let late = Parallel::new().deadline(Duration::from_millis(200));
    let error = late.run([delayed(sleeps)(LONG_MS)]).unwrap_err();
    assert!(
        matches!(error.task().unwrap().cause(), Some(Cause::DeadlinePassed { limit_ms: 200 })),
        "{error}"
    );
    assert!(
        begun.elapsed() < SOON,
        "the tasks should be stopped promptly, but took {:?}",
        begun.elapsed()
    );
}

#[allhands::test]
fn endless_iterator_can_be_consumed_and_stopped() {
    let pulled = Mutex::new(0u64);
    let calls = (0u64..).inspect(|_| *pulled.lock().unwrap() += 1).map(delayed(square));
    let parallel = Parallel::new().pre_dispatch(16);
    let mut results = parallel.run_iter(calls);
    for n in 0..200 {
        assert_eq!(results.next().unwrap().unwrap(), square(n));
        assert!(*pulled.lock().unwrap() <= n + 17);
    }
    drop(results);
    assert_eq!(Parallel::new().run([delayed(square)(3)]).unwrap(), [9]);
}

#[allhands::test]
fn dropping_an_unfinished_run_frees_its_cores_at_once() {
    let begun = Instant::now();
    let parallel = Parallel::new().on(&Cluster::embedded().slots(1).start().unwrap());
    let (_directory, path) = crate::tally::file();
    let occupy = |path: std::path::PathBuf| (crate::tally::tally(&path), sleeps(LONG_MS));
    let run = parallel.start((0..50).map(|_| delayed(occupy)(path.clone()))).unwrap();
    while crate::tally::counted(&path) == 0 {
        sleeps(1);
    }
    drop(run);
    assert_eq!(parallel.run([delayed(square)(3)]).unwrap(), [9]);
    assert!(
        begun.elapsed() < SOON,
        "the cores should be freed promptly, but it took {:?}",
        begun.elapsed()
    );
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn tasks_receive_the_environment_variables_of_their_run() {
    let results = Parallel::new()
        .env("ALLHANDS_TEST_WORD", "hello")
        .run([delayed(|_: u8| std::env::var("ALLHANDS_TEST_WORD").unwrap_or_default())(0)])
        .unwrap();
    assert_eq!(results, ["hello"]);
}

#[allhands::test]
fn results_of_many_megabytes_are_returned() {
    let lengths =
        Parallel::new().run([1usize, 3 << 20, 1, 3 << 20].map(delayed(|n| vec![7u8; n]))).unwrap();
    assert_eq!(lengths.iter().map(Vec::len).collect::<Vec<_>>(), [1, 3 << 20, 1, 3 << 20]);
    let sum: usize = Parallel::new()
        .run_iter((0..64).map(delayed(|_: u32| "x".repeat(1 << 20))))
        .map(|result| result.unwrap().len())
        .sum();
    assert_eq!(sum, 64 << 20);
}
