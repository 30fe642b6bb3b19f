//! Tests with input iterators that block. Each test would hang if sending a call or returning a
//! result had to wait for the iterator.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use allhands::prelude::*;
use futures_util::StreamExt as _;

use crate::tally::{counted, file, tally};

#[allhands::task(cache(ignore(counts)))]
fn note(n: u64, counts: &Path) -> u64 {
    tally(counts);
    n
}

/// Yields each number only when the calls of all earlier ones have run.
#[expect(clippy::disallowed_methods, reason = "only the file tells that a call has run")]
fn one_by_one(counts: &Path, numbers: std::ops::Range<u64>) -> impl Iterator<Item = u64> {
    numbers.inspect(|n| {
        while counted(counts) < *n {
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

#[allhands::test]
fn call_starts_while_the_source_blocks() {
    let (directory, counts) = file();
    let cluster =
        Cluster::embedded().slots(2).cache(directory.path().join("cache")).start().unwrap();
    let parallel = Parallel::new().on(&cluster);
    let plain = |numbers| {
        let call = delayed(|counts: PathBuf| tally(&counts));
        let counts = &counts;
        one_by_one(counts, numbers).map(move |_| call(counts.clone()))
    };
    let validated = |numbers| {
        one_by_one(&counts, numbers).map(|n| note::delayed(n, &counts).cache_validation(|_| false))
    };
    assert_eq!(parallel.run(plain(0..4)).unwrap(), [1, 2, 3, 4]);
    let paths = one_by_one(&counts, 4..8).map(|_| counts.clone()).dist_bridge();
    let tallies = paths.with_options(&parallel).map(|counts| tally(&counts));
    assert_eq!(tallies.reduce_with(u64::max).unwrap(), Some(8));
    assert_eq!(parallel.run(validated(8..12)).unwrap(), [8, 9, 10, 11]);
    assert_eq!(parallel.run_iter(validated(12..16)).flatten().count(), 4);
}

#[allhands::test]
fn slow_first_call_of_an_ordered_stream_does_not_stop_the_later_calls() {
    let (_directory, counts) = file();
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let call = delayed(|n: u64, counts: PathBuf| match n {
        0 => one_by_one(&counts, 200..201).for_each(drop),
        _ => _ = tally(&counts),
    });
    let calls = (0..).map(|n| call(n, counts.clone()));
    Parallel::new().on(&cluster).batch_size(1).run_iter(calls).next().unwrap().unwrap();
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn lookups_use_the_keys_that_hold_the_variables() {
    let (directory, counts) = file();
    let cluster =
        Cluster::embedded().slots(2).cache(directory.path().join("cache")).start().unwrap();
    let parallel = Parallel::new().on(&cluster).env("MODE", "fast");
    for (is_good, computed) in [(true, 3), (true, 3), (false, 6)] {
        let calls = (0..3).map(|n| note::delayed(n, &counts).cache_validation(move |_| is_good));
        parallel.run(calls).unwrap();
        assert_eq!(counted(&counts), computed);
    }
}

#[allhands::test]
#[expect(clippy::disallowed_methods, reason = "the source is to be slow")]
fn finished_result_is_handed_out_before_the_window_is_full() {
    // The run may read 100 million calls ahead, which would take days with this slow iterator.
    let parallel = Parallel::new().pre_dispatch(100_000_000);
    let slow = || {
        let slowly = (0u64..).inspect(|_| std::thread::sleep(Duration::from_millis(2)));
        slowly.map(delayed(|n: u64| n))
    };
    assert_eq!(parallel.run_iter(slow()).take(3).flatten().collect::<Vec<_>>(), [0, 1, 2]);
    assert!(parallel.run_unordered(slow()).next().unwrap().1.is_ok());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(runtime.block_on(parallel.run_iter_async(slow()).next()).unwrap().unwrap(), 0);
}

/// Doubles 1 until it is 32. Each call's argument is the result of the previous call.
fn converse(parallel: &Parallel) -> Vec<u64> {
    let (ask, requests) = mpsc::channel();
    let responses = parallel.feed(|| requests.into_iter().map(delayed(|n: u64| n * 2))).run_iter();
    ask.send(1).unwrap();
    let mut ask = Some(ask);
    let reply = |response: &u64| {
        ask.take_if(|_| *response == 32);
        if let Some(ask) = &ask {
            ask.send(*response).unwrap();
        }
    };
    responses.map(Result::unwrap).inspect(reply).collect()
}

#[allhands::test]
fn fed_source_may_wait_for_the_response_to_its_last_call() {
    let expected = [2, 4, 8, 16, 32];
    assert_eq!(converse(&Parallel::new()), expected);
    assert_eq!(converse(&Parallel::new().n_jobs(1)), expected);
    assert_eq!(
        Parallel::new().run([delayed(|| converse(&Parallel::new()))()]).unwrap(),
        [expected]
    );
}

#[allhands::test]
fn fed_stream_leaves_its_thread_to_other_futures() {
    let (ask, requests) = mpsc::channel();
    let calls = || requests.into_iter().map(delayed(|n: u64| n * 2));
    let mut responses = Parallel::new().feed(calls).run_unordered_async();
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for n in 0..3 {
            let (response, ()) =
                tokio::join!(biased; responses.next(), async { ask.send(n).unwrap() });
            assert_eq!(response.unwrap().1.unwrap(), n * 2);
        }
        drop(ask);
        assert!(responses.next().await.is_none());
    });
}

#[allhands::test]
fn fed_source_ends_with_its_last_call_or_its_panic() {
    let fed = |calls: u64| {
        let numbers = move || (0..calls).inspect(|n| assert!(*n < 5000)).map(delayed(|n: u64| n));
        Parallel::new().feed(numbers).run_iter().flatten().count()
    };
    assert_eq!((fed(0), fed(5000)), (0, 5000));
    assert!(std::panic::catch_unwind(|| fed(5001)).is_err());
}
