//! Tests of a loop's reductions on the workers: the tree, large results, failures and options.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use allhands::Cause;
use allhands::prelude::*;

use crate::tally::{counted, file, tally};

/// Combines two numbers. It is neither commutative nor associative, so the result reveals the order
/// and the grouping of a reduction.
fn mix(a: u64, b: u64) -> u64 {
    (a.rotate_left(7) ^ b).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Reduces `level` in the order that released versions use: sixteen neighbours at a time.
fn tree(mut level: Vec<u64>) -> Option<u64> {
    while level.len() > 1 {
        level = level.chunks(16).filter_map(|some| some.iter().copied().reduce(mix)).collect();
    }
    level.pop()
}

fn mixed(parallel: &Parallel, count: u64) -> Option<u64> {
    (0..count).into_dist_iter().with_options(parallel).with_max_len(1).reduce_with(mix).unwrap()
}

#[allhands::test]
fn tree_depends_only_on_the_number_of_pieces() {
    // With 33,000 pieces, the combining starts before all results have arrived.
    for count in [0, 1, 2, 16, 17, 256, 257, 33_000] {
        assert_eq!(mixed(&Parallel::new(), count), tree((0..count).collect()), "{count}");
    }
}

#[allhands::test]
fn every_closure_of_a_reduction_gets_its_captured_values() {
    let (gap, end) = ("-", ".");
    let join = |numbers: &[String]| {
        let fold = capture!([end] |all: String, number: &String| all + number + end);
        let combine = capture!([gap] |a: String, b: String| a + gap + &b);
        numbers.dist_iter().fold(String::new, fold).reduce_with(combine).unwrap().unwrap()
    };
    let numbers: Vec<String> = (0..500).map(|n| n.to_string()).collect();
    assert_eq!(join(&numbers), numbers.join(".-") + ".");
    assert_eq!(join(&[]), "");
}

/// Reduces eighteen results of 1.5 MiB, each tagged with its own letter. Returns the letters in the
/// order in which they were combined.
fn first_letters(parallel: &Parallel) -> String {
    let letters = (b'a'..b's').into_dist_iter().with_options(parallel);
    let large = letters.map(|letter| (char::from(letter).to_string(), "x".repeat(3 << 19)));
    let (letters, rest) = large.reduce_with(|a, b| (a.0 + &b.0, b.1)).unwrap().unwrap();
    assert_eq!(rest.len(), 3 << 19);
    letters
}

#[allhands::test]
fn large_results_are_combined_in_a_program_and_in_a_task() {
    assert_eq!(first_letters(&Parallel::new().max_nbytes(None)), "abcdefghijklmnopqr");
    let in_task = Parallel::new().run([delayed(|| first_letters(&Parallel::new()))()]);
    assert_eq!(in_task.unwrap(), ["abcdefghijklmnopqr"]);
}

#[allhands::test]
fn results_may_be_arrays() {
    let arrays = (0..20u64).into_dist_iter().map(|n| allhands::put(&[n]).unwrap());
    let sum = arrays.reduce_with(|a, b| allhands::put(&[a[0] + b[0]]).unwrap());
    assert_eq!(sum.unwrap().unwrap()[..], [190]);
}

/// Adds `numbers` up, and counts the items that have run. 3 fails until `counts.mended` exists, and
/// a sum above 1,000 always does.
fn sum(parallel: &Parallel, numbers: Range<u64>, counts: &Path) -> allhands::Result<Option<u64>> {
    let step = capture!([counts] |n: u64| {
        tally(counts);
        assert!(n != 3 || counts.with_extension("mended").exists(), "3 fails on purpose");
        n
    });
    let add = |a: u64, b: u64| {
        assert!(a + b <= 1000, "the sum fails on purpose");
        a + b
    };
    numbers.dist_bridge().with_options(parallel).with_max_len(1).map(step).reduce_with(add)
}

#[allhands::test]
fn failure_of_an_item_or_of_the_combining_ends_the_reduction() {
    let (_directory, counts) = file();
    let error = sum(&Parallel::new(), 0..u64::MAX, &counts).unwrap_err();
    let task = error.as_run().unwrap().task().unwrap();
    assert_eq!(task.index(), 3);
    assert!(
        matches!(task.cause(), Some(Cause::Panicked { message, .. }) if message == "3 fails on purpose")
    );

    let error = sum(&Parallel::new(), 100..140, &counts).unwrap_err();
    assert!(error.to_string().contains("the sum fails on purpose"), "{error}");
}

/// Returns true if it has run alone and has found the environment variable `SAID`.
#[expect(clippy::disallowed_methods, reason = "gives other tasks time to start")]
fn alone(lock: PathBuf) -> bool {
    let is_alone = std::fs::create_dir(&lock).is_ok();
    std::thread::sleep(Duration::from_millis(20));
    is_alone
        && std::fs::remove_dir(&lock).is_ok()
        && (cfg!(allhands_threads) || std::env::var("SAID").is_ok())
}

fn all_alone(parallel: Parallel, lock: PathBuf) -> bool {
    let parallel = match cfg!(allhands_threads) {
        false => parallel.env("SAID", ""),
        // Any option will do that keeps the calls off this thread.
        true => parallel.timeout(Duration::from_secs(600)),
    };
    let locks = vec![lock; 12].into_dist_iter().with_options(parallel.n_jobs(1));
    locks.map(alone).reduce_with(|a, b| a && b).unwrap().unwrap()
}

#[allhands::test]
fn reduction_honours_the_parallel_options() {
    let cluster = Cluster::embedded().slots(4).start().unwrap();
    let parallel = Parallel::new().on(&cluster);
    let (_directory, file) = file();
    assert!(all_alone(parallel.clone(), file.clone()));
    let in_a_task = delayed(|lock: PathBuf| all_alone(Parallel::new(), lock))(file.clone());
    assert_eq!(parallel.run([in_a_task]).unwrap(), [true]);

    sum(&parallel.retries(3).idempotent(false), 3..4, &file).unwrap_err();
    assert_eq!(counted(&file), 1);
}

#[allhands::test]
fn reduction_shows_progress_and_keeps_its_batch_size() {
    let done = Arc::new(AtomicU64::new(0));
    let shown = Arc::clone(&done);
    let parallel = Parallel::new().batch_size(7).pre_dispatch(14);
    let parallel = parallel.progress(move |progress| shown.store(progress.done, Ordering::Relaxed));
    assert_eq!(mixed(&parallel, 100), tree((0..100).collect()));
    assert_eq!(done.load(Ordering::Relaxed), 100);
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn failed_reduction_is_resumed() {
    let (directory, counts) = file();
    let cluster =
        Cluster::embedded().slots(2).cache(directory.path().join("cache")).start().unwrap();
    let parallel = Parallel::new().on(&cluster).pre_dispatch(1).resume("sum");
    assert_eq!((sum(&parallel, 0..4, &counts).ok(), counted(&counts)), (None, 4));
    std::fs::write(counts.with_extension("mended"), "").unwrap();
    assert_eq!((sum(&parallel, 0..20, &counts).ok(), counted(&counts)), (Some(Some(190)), 21));
}
