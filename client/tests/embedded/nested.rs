//! Tests of `Parallel` inside tasks, on an embedded cluster of one slot, which a waiting task must
//! release.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Collect, Failure, Prefer, TryError};

use crate::tally::{counted, file, tally};
use futures_util::StreamExt;

/// A timeout that is longer than anything in these tests takes.
const TIMEOUT: Duration = Duration::from_secs(120);

fn one_slot() -> Cluster {
    Cluster::embedded().slots(1).start().unwrap()
}

fn result<T: serde::de::DeserializeOwned>(
    cluster: &Cluster,
    call: Delayed<Result<T, Failure>>,
) -> T {
    cluster.submit(call).unwrap().result_timeout(TIMEOUT).unwrap().unwrap()
}

fn square(n: u64) -> u64 {
    n * n
}

fn odd(n: u64) -> Result<u64, u64> {
    if n % 2 == 1 { Ok(n) } else { Err(n) }
}

fn fails_at_three(n: u64) -> u64 {
    assert!(n != 3, "this task fails on purpose");
    n
}

/// Uses each way to run calls and to collect their results.
#[allhands::task]
fn every_way() -> Result<u64, Failure> {
    const CALLS: u64 = 300;
    let squares: Vec<u64> = (0..CALLS).map(square).collect();
    let calls = || (0..CALLS).map(delayed(square));
    assert_eq!(Parallel::new().run(calls())?, squares);
    let added: Vec<u64> = (0..CALLS).map(|n| n + 7).collect();
    let sums = (0..CALLS).into_dist_iter().map(allhands::capture!([seven = 7u64] | n | seven + n));
    assert_eq!(sums.collect::<Vec<_>>()?, added);
    let each = Parallel::new().run_collect((0..5).map(delayed(fails_at_three)))?;
    let failed: Vec<bool> = each.iter().map(Result::is_err).collect();
    assert_eq!(failed, [false, false, false, true, false]);
    assert_eq!(Parallel::new().try_run([1, 3, 5].map(delayed(odd)))?, [1, 3, 5]);
    let error = Parallel::new().try_run([1, 4, 5].map(delayed(odd))).unwrap_err();
    assert!(matches!(error, TryError::Failed { error: 4, .. }), "{error:?}");
    let in_order: Vec<u64> = Parallel::new().run_iter(calls()).collect::<Result<_, _>>()?;
    assert_eq!(in_order, squares);
    let mut places = Vec::new();
    for (place, result) in Parallel::new().run_unordered(calls()) {
        assert_eq!(result?, squares[place]);
        places.push(place);
    }
    places.sort_unstable();
    assert_eq!(places, (0..CALLS as usize).collect::<Vec<_>>());
    let started = Parallel::new().start(calls())?;
    while !started.is_finished() {}
    assert_eq!(started.wait()?, squares);
    // Take a few results from an endless iterator.
    let few = Parallel::new().run_iter((0..).map(delayed(square))).take(5);
    assert_eq!(few.collect::<Result<Vec<_>, _>>()?, [0, 1, 4, 9, 16]);
    Ok(Parallel::new().run(std::iter::empty::<Delayed<u64>>())?.len() as u64)
}

#[allhands::test]
fn task_can_use_every_form_of_parallel() {
    assert_eq!(result(&one_slot(), every_way::delayed()), 0);
}

#[allhands::task]
async fn without_a_thread(depth: u64) -> Result<u64, Failure> {
    if depth == 0 {
        return Ok(1);
    }
    let below = (0..3).map(|_| without_a_thread::delayed(depth - 1));
    let below = Parallel::new().run_async(below).await?;
    let mut sum = below.into_iter().sum::<Result<u64, _>>()?;
    let mut squares = Parallel::new().start((0..20).map(delayed(square)))?;
    while let Some((place, result)) = squares.next().await {
        sum += result? - square(place as u64);
    }
    Ok(sum)
}

#[allhands::test]
fn async_task_awaits_nested_calls() {
    assert_eq!(result(&one_slot(), without_a_thread::delayed(3)), 27);
}

#[allhands::task]
fn leaves(depth: u64) -> Result<u64, Failure> {
    if depth == 0 {
        return Ok(1);
    }
    let below = Parallel::new().run((0..3).map(|_| leaves::delayed(depth - 1)))?;
    below.into_iter().sum()
}

#[allhands::test]
fn nested_parallel_runs_complete_on_one_core() {
    assert_eq!(result(&one_slot(), leaves::delayed(6)), 729);
}

#[allhands::task]
fn many(calls: u64) -> Result<u64, Failure> {
    let mut sum = 0;
    for result in Parallel::new().run_iter((0..calls).map(delayed(square))) {
        sum += result? % 3;
    }
    let all = Parallel::new().run((0..calls).map(delayed(square)))?;
    Ok(sum + all.into_iter().map(|n| n % 3).sum::<u64>())
}

#[allhands::test]
#[ignore = "slow"]
fn task_can_submit_a_hundred_thousand_child_tasks() {
    let calls = 100_000;
    let expected: u64 = (0..calls).map(|n| 2 * (square(n) % 3)).sum();
    assert_eq!(result(&one_slot(), many::delayed(calls)), expected);
}

/// Waits until the file `open` exists. Panics at once if `n` is 3 or more.
#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
fn waits_for(open: std::path::PathBuf, n: u64) -> u64 {
    assert!(n < 3, "this task fails on purpose");
    while !open.exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    n
}

#[allhands::task]
fn stops_at_the_first(open: &Path) -> Result<String, Failure> {
    // Call 2 blocks one slot. All other calls fail, so the run meets a failure whichever of them
    // the other slot takes first.
    let calls = (2..100).map(|n| delayed(waits_for)(open.to_owned(), n));
    let error = Parallel::new().batch_size(1).run(calls).unwrap_err();
    Ok(error.to_string())
}

#[allhands::test]
fn nested_parallel_run_stops_at_the_first_failure() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let (directory, _) = file();
    let text = result(&cluster, stops_at_the_first::delayed(directory.path().join("never")));
    assert!(text.contains("this task fails on purpose"), "{text}");
}

/// Appends `+` to the file when it starts, and `-` when it ends.
#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
fn passes(file: std::path::PathBuf) {
    let mut file = std::fs::File::options().create(true).append(true).open(file).unwrap();
    let mut append = |mark| {
        let _turn = crate::tally::APPENDING.lock();
        file.write_all(mark).unwrap();
    };

    append(b"+");
    std::thread::sleep(Duration::from_millis(10));
    append(b"-");
}

/// Returns the highest number of calls that ran at once.
#[allhands::task]
fn with_a_cap(file: &Path, jobs: i32) -> Result<u64, Failure> {
    // The calls may be split into several batches, but `n_jobs` should limit all of them together.
    let calls = (0..40).map(|_| delayed(passes)(file.to_owned()));
    Parallel::new().n_jobs(jobs).batch_size(1).run(calls)?;
    let mut running = 0;
    let mut most = 0;
    for byte in std::fs::read(file)? {
        running = if byte == b'+' { running + 1 } else { running - 1 };
        most = most.max(running);
    }
    Ok(most)
}

#[allhands::test]
fn nested_calls_respect_n_jobs() {
    let cluster = Cluster::embedded().slots(4).start().unwrap();
    let (directory, two) = file();
    assert!(result(&cluster, with_a_cap::delayed(two, 2)) <= 2);
    let one = directory.path().join("one");
    assert_eq!(
        result(&cluster, with_a_cap::delayed(one, 1)),
        1,
        "`n_jobs(1)` should run one call at a time"
    );
}

#[allhands::task]
fn options(long: usize) -> Result<u64, Failure> {
    assert_eq!(Parallel::new().replicas(2).run([delayed(square)(3)])?, [9]);
    let too_long = delayed(|text: String| text.len())("x".repeat(5 << 20));
    let error = Parallel::new().run([too_long]).unwrap_err().to_string();
    assert!(error.contains("the arguments of") && error.contains("limit"), "{error}");
    let length = crate::loops::captured_length(&Parallel::new(), 5 << 20, &"y".repeat(3 << 20));
    assert_eq!(length, 8 << 20);
    // Results above 1 MiB stay on the worker until they are read, so this tests that path too.
    let texts = Parallel::new().run((1..4).map(|n| delayed(repeated)(n, long)))?;
    let variable = |_: u64| std::env::var("SET_IN_A_TASK").unwrap_or_default();
    let configured = Parallel::new().env("SET_IN_A_TASK", "yes").prefer(Prefer::Threads);
    assert_eq!(
        configured
            .clone()
            .on_error(Collect)
            .run((0..2).map(delayed(variable)))?
            .into_iter()
            .flatten()
            .count(),
        2
    );
    assert_eq!(as_strs(&configured.run((0..2).map(delayed(variable)))?), ["yes", "yes"]);
    Ok(texts.into_iter().map(|text| text.len() as u64).sum())
}

fn as_strs(values: &[String]) -> Vec<&str> {
    values.iter().map(String::as_str).collect()
}

fn repeated(n: usize, long: usize) -> String {
    "x".repeat(n * long)
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn parallel_options_inside_a_task_are_never_silently_ignored() {
    assert_eq!(result(&one_slot(), options::delayed(1 << 20)), 6 << 20);
}

fn counts(file: std::path::PathBuf, n: u64) -> u64 {
    tally(&file);
    n
}

/// Fails on its first try, after all its children have ended.
#[allhands::task(retries = 1)]
fn is_run_again(calls: &Path, tries: &Path) -> Result<u64, Failure> {
    let all = (0..200).map(|n| delayed(counts)(calls.to_owned(), n));
    let sum = Parallel::new().run(all)?.into_iter().sum();
    assert!(tally(tries) > 1, "the first try fails on purpose");
    Ok(sum)
}

#[allhands::test]
fn rerun_task_reuses_the_results_of_its_finished_child_tasks() {
    let (directory, calls) = file();
    let tries = directory.path().join("tries");
    assert_eq!(result(&one_slot(), is_run_again::delayed(&calls, &tries)), 199 * 100);
    assert_eq!((counted(&calls), counted(&tries)), (200, 2));
}

#[allhands::task]
fn add(a: u64, b: u64) -> u64 {
    a + b
}

#[allhands::task]
fn with_executions() -> Result<u64, Failure> {
    let base = delayed(square)(3).submit()?;
    let sums = Parallel::new().run((0..200).map(|n| add::delayed(&base, n)))?;
    Ok(sums.into_iter().sum())
}

#[allhands::test]
fn nested_calls_accept_task_handles_as_arguments() {
    assert_eq!(result(&one_slot(), with_executions::delayed()), 200 * 9 + 199 * 100);
}

#[allhands::task]
fn fails_once(tries: &Path) -> u64 {
    assert!(tally(tries) > 1, "the first try fails on purpose");
    7
}

#[allhands::task(retries = 1)]
fn takes_both(calls: &Path, tries: &Path) -> Result<u64, Failure> {
    let good = delayed(counts)(calls.to_owned(), 1).submit()?.result()?;
    Ok(good + fails_once::submit(tries)?.result()?)
}

#[allhands::test]
fn retried_task_reruns_its_failed_child_tasks() {
    let (directory, calls) = file();
    let tries = directory.path().join("tries");
    assert_eq!(result(&one_slot(), takes_both::delayed(&calls, &tries)), 8);
    assert_eq!(
        (counted(&calls), counted(&tries)),
        (1, 2),
        "only the failed child should run again"
    );
}
