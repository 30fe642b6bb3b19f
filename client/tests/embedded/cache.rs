//! Tests of cached functions, on an embedded cluster whose cache is in a temporary directory.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands::prelude::*;
use allhands::{
    CacheLimits, CacheSelection, CachedResult, Cause, Failure, Memory, TaskError, as_completed,
};

use crate::tally::{counted, file, tally};

#[allhands::task(cache(ignore(counts)))]
fn square(n: u64, counts: &Path) -> u64 {
    tally(counts);
    n * n
}

#[allhands::task(cache(ignore(counts)))]
fn root(n: f64, counts: &Path) -> Result<f64, Failure> {
    tally(counts);
    if n < 0.0 {
        return Err(std::io::Error::other("there is none").into());
    }
    assert!(n != 13.0, "13 fails on purpose");
    Ok(n.sqrt())
}

#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
#[allhands::task(cache(ignore(counts)))]
fn slow(n: u64, counts: &Path) -> u64 {
    std::thread::sleep(Duration::from_millis(300));
    tally(counts);
    n + 1
}

#[allhands::task(cache(ignore(counts), max_age = "1h"))]
fn hourly(counts: PathBuf) -> u64 {
    tally(&counts)
}

/// Returns a result that is twice as large as the limit for sending a result inline.
#[allhands::task(cache(ignore(counts)))]
fn long(n: u64, counts: &Path) -> Vec<u64> {
    tally(counts);
    (0..LONG).map(|at| n * at).collect()
}

/// Returns three arrays. The last has only one element.
#[allhands::task(cache(ignore(counts)))]
fn arrays(n: u64, counts: &Path) -> Result<Vec<Shared<[u64]>>, Failure> {
    tally(counts);
    let lengths = [LONG, LONG / 2, 1];
    let arrays =
        lengths.map(|length| allhands::put(&(0..length).map(|at| n + at).collect::<Vec<_>>()));
    Ok(arrays.into_iter().collect::<allhands::Result<_>>()?)
}

fn sum(array: Shared<[u64]>) -> u64 {
    array.iter().sum()
}

#[allhands::task(cache(ignore(counts)))]
fn executions(counts: &Path) -> Result<(Execution<u64>,), Failure> {
    tally(counts);
    Ok((square::submit(4, counts)?,))
}

#[allhands::task(cache(ignore(counts)))]
fn total(numbers: &[f64], bytes: Vec<u8>, counts: &Path) -> f64 {
    tally(counts);
    numbers.iter().sum::<f64>() + bytes.iter().map(|byte| f64::from(*byte)).sum::<f64>()
}

const LONG: u64 = 1 << 18;

fn plus_one(n: u64) -> u64 {
    n + 1
}

#[allhands::task]
fn calls_square(n: u64, counts: PathBuf) -> Result<u64, Failure> {
    Ok(square::submit(n, &counts)?.result()? + square::submit(n, &counts)?.result()?)
}

/// A test's cache directory, and the file that counts its calls.
struct Place {
    directory: PathBuf,
    counts: PathBuf,
    _own: Option<tempfile::TempDir>,
}

impl Place {
    fn new() -> Self {
        let (own, counts) = file();
        Self { directory: own.path().to_owned(), counts, _own: Some(own) }
    }

    /// Returns the `Place` that the parent test process has passed to this one, if any.
    fn of_another() -> Option<Self> {
        let directory = PathBuf::from(std::env::var_os(FOUND_BY_ANOTHER)?);
        Some(Self { counts: directory.join("tally"), directory, _own: None })
    }

    /// Starts a cluster. All clusters of one `Place` share their cached results.
    fn cluster(&self) -> Cluster {
        Cluster::embedded().slots(2).cache(self.directory.join("cache")).start().unwrap()
    }

    fn counted(&self) -> u64 {
        counted(&self.counts)
    }

    /// Returns the files in which the cache stores large results.
    fn blobs(&self) -> Vec<PathBuf> {
        let directory = std::fs::read_dir(self.directory.join("cache/blobs"));
        directory.map_or_else(
            |_| Vec::new(),
            |directory| directory.map(|file| file.unwrap().path()).collect(),
        )
    }
}

/// The environment variable that tells a child process in which directory to find cached results.
const FOUND_BY_ANOTHER: &str = "ALLHANDS_TEST_FOUND_BY_ANOTHER";

#[allhands::test]
fn owned_and_borrowed_vectors_share_a_cache_key() {
    let place = Place::new();
    let cluster = place.cluster();
    let numbers: Vec<f64> = (0..400_000).map(f64::from).collect();
    let ones = vec![1u8; 2 << 20];
    let twos = vec![2u8; 2 << 20];
    let sum = numbers.iter().sum::<f64>();
    let handed_over =
        |bytes: &Vec<u8>| total::delayed(numbers.clone(), bytes.clone(), &place.counts);
    // Make several calls, to cover both ways of encoding: a function's first call is encoded at
    // once, to check that it decodes, and later calls only when they are sent.
    for (bytes, expected) in [(&ones, 2.0), (&twos, 4.0), (&twos, 4.0)] {
        let result = cluster.submit(handed_over(bytes)).unwrap().result().unwrap();
        assert_eq!(result, sum + expected * f64::from(1 << 20));
    }
    assert_eq!(place.counted(), 2);
    let lent = total::delayed(&numbers, &twos[..], &place.counts);
    cluster.submit(lent).unwrap().result().unwrap();
    assert_eq!(place.counted(), 2);
    let threes = vec![3u8; 2 << 20];
    let calls = [&ones, &threes, &twos].map(handed_over);
    let results = Parallel::new().on(&cluster).run(calls).unwrap();
    assert_eq!(results, [2.0, 6.0, 4.0].map(|more| sum + more * f64::from(1 << 20)));
    assert_eq!(place.counted(), 3);
}

#[allhands::test]
fn cached_result_is_computed_once_for_all_callers() {
    let place = Place::new();
    let cluster = place.cluster();
    let call = |n| square::delayed(n, &place.counts);
    assert_eq!(cluster.submit(call(7)).unwrap().result().unwrap(), 49);
    assert_eq!(cluster.submit(call(7)).unwrap().result().unwrap(), 49);
    let all = Parallel::new().on(&cluster).run((0..100).map(|n| call(n % 10))).unwrap();
    assert_eq!(all, (0..100).map(|n| (n % 10) * (n % 10)).collect::<Vec<u64>>());
    assert_eq!(place.counted(), 10);
    let nested = cluster.submit(calls_square::delayed(9, &place.counts)).unwrap();
    assert_eq!(nested.ok().unwrap(), 162);
    assert_eq!(place.counted(), 10);
    drop((nested, cluster));
    // A new cluster stands for the next run of the program.
    let cluster = place.cluster();
    assert_eq!(cluster.submit(call(7)).unwrap().result().unwrap(), 49);
    assert_eq!(Parallel::new().on(&cluster).run((0..10).map(call)).unwrap().len(), 10);
    assert_eq!(place.counted(), 10);
}

#[allhands::test]
fn results_are_cached_even_with_n_jobs_1() {
    let place = Place::new();
    let cluster = place.cluster();
    let one = Parallel::new().on(&cluster).n_jobs(1);
    let calls = || (0..6).map(|n| square::delayed(n % 3, &place.counts));
    for _ in 0..2 {
        assert_eq!(one.run(calls()).unwrap(), [0, 1, 4, 0, 1, 4]);
        assert_eq!(one.run_iter(calls()).map(Result::unwrap).sum::<u64>(), 10);
        assert_eq!(place.counted(), 3);
    }
    // With `n_jobs(1)`, a call that is not cached should still run in this process.
    let here = one.run([delayed(|_: u64| std::process::id())(0)]).unwrap();
    assert_eq!(here, [std::process::id()]);
}

#[allhands::test]
fn task_handle_for_a_cache_hit_behaves_like_any_other() {
    let place = Place::new();
    let cluster = place.cluster();
    cluster.submit(square::delayed(3, &place.counts)).unwrap().result().unwrap();
    let nine = || cluster.submit(square::delayed(3, &place.counts)).unwrap();
    // These two calls are cache hits. The cluster serves them if the result has not yet been
    // written to the cache's directory, which happens after a short delay.
    let named = nine();
    let other = nine();
    let ten = cluster.submit(allhands::call(plus_one, (&named,))).unwrap();
    assert_eq!((ten.result().unwrap(), named.result().unwrap()), (10, 9));
    assert_ne!(named.id(), other.id());
    assert_eq!(other.result().unwrap(), 9);
    assert!(!other.cancel());
    assert_eq!(as_completed(&[named, other]).count(), 2);
    assert_eq!(place.counted(), 1);
}

/// Returns a different value each time it runs.
#[allhands::task(cache(ignore(counts)))]
fn times(counts: &Path) -> u64 {
    tally(counts)
}

fn value_of(execution: Execution<u64>) -> u64 {
    execution.result().unwrap()
}

fn sum_of(numbers: Vec<u64>) -> u64 {
    numbers.iter().sum()
}

#[allhands::test]
fn cache_hit_can_be_passed_to_other_tasks_after_the_cache_is_cleared() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster);
    let ask = || cluster.submit(times::delayed(&place.counts)).unwrap();
    assert_eq!(ask().result().unwrap(), 1);
    // `functions` waits until the result is written to disk, so that the next call finds it there
    // without asking the cluster.
    memory.functions().unwrap();
    let found = ask();
    assert_eq!(memory.clear(CacheSelection::All).unwrap(), 1);
    assert!(format!("{found:?}").starts_with("Execution(cached, "), "{found:?}");
    let next = cluster.submit(allhands::call(plus_one, (&found,))).unwrap();
    assert_eq!(next.result().unwrap(), 2);
    let handle = cluster.submit(allhands::call(value_of, (&found,))).unwrap();
    assert_eq!(handle.result().unwrap(), 1);
    // A cache hit should also work in a list together with an ordinary execution.
    let sum = cluster.submit(allhands::call(sum_of, (&vec![found.clone(), next],))).unwrap();
    assert_eq!((sum.result().unwrap(), found.result().unwrap()), (3, 1));
    assert_eq!(place.counted(), 1);
    assert_eq!(ask().result().unwrap(), 2);
}

#[allhands::task]
fn refreshes(counts: PathBuf) -> Result<u64, Failure> {
    Ok(times::delayed(&counts).refresh().submit()?.result()?)
}

#[allhands::test]
fn program_sees_the_new_cached_result_after_another_caller_refreshes_it() {
    let place = Place::new();
    let cluster = place.cluster();
    let ask = || cluster.submit(times::delayed(&place.counts)).unwrap().result().unwrap();
    assert_eq!(ask(), 1);
    for times_done in [2, 4, 6] {
        // `functions` waits until the current result is written to the cache.
        Memory::new(&cluster).functions().unwrap();
        let call = times::delayed(&place.counts).refresh();
        let anew = Parallel::new().on(&cluster).run([call]).unwrap();
        assert_eq!((anew[0], ask()), (times_done, times_done));
        Memory::new(&cluster).functions().unwrap();
        let anew = cluster.submit(refreshes::delayed(&place.counts)).unwrap().ok().unwrap();
        assert_eq!((anew, ask()), (times_done + 1, times_done + 1));
    }
}

#[allhands::test]
fn failure_to_clear_the_cache_is_reported() {
    let place = Place::new();
    let directory = place.directory.join("cache");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("results"), "somebody's own").unwrap();
    let cluster = place.cluster();
    assert_eq!(cluster.submit(square::delayed(3, &place.counts)).unwrap().result().unwrap(), 9);
    let error = Memory::new(&cluster).clear(CacheSelection::All).unwrap_err().to_string();
    assert!(error.contains("result cache") && error.contains("cache/results"), "{error}");
}

#[allhands::test]
fn identical_cached_calls_time_out_together_except_those_with_a_longer_timeout() {
    let place = Place::new();
    let cluster = place.cluster();
    let file = place.directory.join("file");
    let gate = place.directory.join("gate");
    std::fs::write(&file, "content").unwrap();
    let call = |seconds| {
        content::delayed(&file, &place.counts, &gate).timeout(Duration::from_secs(seconds))
    };
    let cause = |one: &Result<String, TaskError>| one.as_ref().unwrap_err().cause().cloned();
    let expected = Some(Cause::TimedOut { limit_ms: 1000 });
    // On a busy machine the task may time out before it has incremented the counter. This loop and
    // the next one repeat the call until it has.
    while place.counted() == 0 {
        let ended = Parallel::new().on(&cluster).run_collect((0..20).map(|_| call(1))).unwrap();
        assert!(
            ended.iter().all(|one| cause(one) == expected),
            "all 20 calls should time out: {ended:?}"
        );
    }
    assert_eq!(place.counted(), 1);
    // A timeout should not be cached, so this call should run the function again. Calls with a
    // longer timeout then join it. When it times out, they should get one more run.
    let mut hasty = cluster.submit(call(1)).unwrap();
    while place.counted() == 1 {
        if hasty.done() && place.counted() == 1 {
            hasty = cluster.submit(call(1)).unwrap();
        }
        std::thread::yield_now();
    }
    let others: Vec<_> = (0..5).map(|_| cluster.submit(call(600)).unwrap()).collect();
    assert_eq!(hasty.result().unwrap_err().cause().cloned(), expected);
    std::fs::write(&gate, "").unwrap();
    assert!(others.iter().all(|one| one.result().unwrap() == "content"));
    assert_eq!(place.counted(), 3);
}

#[allhands::test]
fn failures_are_never_cached() {
    let place = Place::new();
    let cluster = place.cluster();
    for times in 1..=2 {
        for n in [-1.0, 13.0] {
            assert!(cluster.submit(root::delayed(n, &place.counts)).unwrap().ok().is_err());
        }
        assert_eq!(place.counted(), 2 * times);
    }
}

#[allhands::test]
fn concurrent_identical_cached_calls_run_only_once() {
    let place = Place::new();
    let cluster = place.cluster();
    std::thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| {
                let calls = (0..20).map(|n| slow::delayed(n % 2, &place.counts));
                let found = Parallel::new().on(&cluster).run(calls).unwrap();
                assert_eq!(found, (0..20).map(|n| n % 2 + 1).collect::<Vec<u64>>());
            });
        }
    });
    assert_eq!(place.counted(), 2);
    // Of three identical calls, one computes and two wait for it. Cancel a waiting call, and then
    // the computing call. The third should still get the result.
    let file = place.directory.join("file");
    let gate = place.directory.join("gate");
    std::fs::write(&file, "content").unwrap();
    let [first, second, third] =
        [(); 3].map(|()| cluster.submit(content::delayed(&file, &place.counts, &gate)).unwrap());
    while place.counted() == 2 {
        std::thread::yield_now();
    }
    assert!(second.cancel() && first.cancel());
    std::fs::write(&gate, "").unwrap();
    assert_eq!(third.result().unwrap(), "content");
}

#[allhands::test]
fn cached_result_is_recomputed_if_it_is_too_old_or_a_refresh_is_requested() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster);
    let call = || hourly::delayed(&place.counts);
    let ask = || cluster.submit(call()).unwrap().result().unwrap();
    assert_eq!((ask(), ask()), (1, 1));
    while memory.find(&call()).unwrap().unwrap().age_ms <= 1 {
        std::thread::yield_now();
    }
    let young = memory.max_age(Duration::from_millis(1)).cache(hourly);
    let anew = young(place.counts.clone()).submit().unwrap();
    assert_eq!((anew.result().unwrap(), ask()), (2, 2));
    let anew = cluster.submit(call().refresh()).unwrap();
    assert_eq!((anew.result().unwrap(), ask()), (3, 3));
}

#[allhands::test]
fn callers_can_validate_cached_results() {
    let place = Place::new();
    let cluster = place.cluster();
    let ask = |is_good: bool| {
        let call = square::delayed(2, &place.counts).cache_validation(move |_| is_good);
        cluster.submit(call).unwrap().result().unwrap()
    };
    assert_eq!((ask(true), ask(true), place.counted()), (4, 4, 1));
    assert_eq!((ask(false), ask(false), place.counted()), (4, 4, 3));

    // This validator accepts only results that took long to compute. `slow` qualifies, so it should
    // run only once.
    for _ in 0..2 {
        let took_long = |found: &CachedResult| found.task_us > 250_000;
        let call = slow::delayed(2, &place.counts).cache_validation(took_long);
        assert_eq!(cluster.submit(call).unwrap().result().unwrap(), 3);
    }
    assert_eq!(place.counted(), 4);

    let memory = Memory::new(&cluster).cache_validation(|found| found.age_ms < 60_000);
    let remembered = memory.cache(|n: u64, counts: PathBuf| n + tally(&counts));
    let ask = || remembered(1, place.counts.clone()).submit().unwrap().result().unwrap();
    assert_eq!((ask(), ask()), (6, 6));
    let never = Memory::new(&cluster).cache_validation(|_| false);
    let remembered = never.cache(|n: u64, counts: PathBuf| n + tally(&counts));
    let ask = || remembered(1, place.counts.clone()).submit().unwrap().result().unwrap();
    assert_eq!((ask(), ask()), (7, 8));
}

#[allhands::test]
fn only_cached_results_that_fail_validation_are_recomputed() {
    const CALLS: u64 = 900;
    let place = Place::new();
    let cluster = place.cluster();
    let parallel = Parallel::new().on(&cluster);
    let call = |n| {
        let call = square::delayed(n, &place.counts);
        if n % 3 == 0 { call } else { call.cache_validation(move |_| n % 3 == 1) }
    };
    let squares: Vec<u64> = (0..CALLS).map(|n| n * n).collect();
    assert_eq!(parallel.run((0..CALLS).map(call)).unwrap(), squares);
    assert_eq!(place.counted(), CALLS);
    assert_eq!(parallel.run((0..CALLS).map(call)).unwrap(), squares);
    assert_eq!(place.counted(), CALLS + CALLS / 3);
    let results = parallel.run_iter((0..CALLS).map(call)).map(Result::unwrap);
    assert_eq!(results.collect::<Vec<_>>(), squares);
    assert_eq!(place.counted(), CALLS + 2 * CALLS / 3);
}

/// Reads `file` when it starts, and returns that content once `gate` exists.
#[expect(clippy::disallowed_methods, reason = "it waits for the test")]
#[allhands::task(cache(ignore(counts, gate)))]
fn content(file: &Path, counts: &Path, gate: &Path) -> String {
    let content = std::fs::read_to_string(file).unwrap();
    tally(counts);
    while !gate.exists() {
        std::thread::sleep(Duration::from_millis(5));
    }
    content
}

#[allhands::test]
fn result_is_not_cached_if_its_entry_was_invalidated_while_the_task_ran() {
    let place = Place::new();
    let cluster = place.cluster();
    let file = place.directory.join("file");
    let open = place.directory.clone();
    let write = |content: &str| std::fs::write(&file, content).unwrap();
    let call = |gate: &Path| content::delayed(&file, &place.counts, gate);
    let ask = || cluster.submit(call(&open)).unwrap().result().unwrap();
    // Starts a computation, and waits until it has read the file.
    let begin = |refresh: bool, gate: &Path| {
        let counted = place.counted();
        let call = call(gate);
        let call = if refresh { call.refresh() } else { call };
        let begun = cluster.submit(call).unwrap();
        while place.counted() == counted {
            std::thread::yield_now();
        }
        begun
    };
    write("old");
    let gate = place.directory.join("first");
    let first = begin(false, &gate);
    write("right");
    Memory::new(&cluster).forget(&call(&open)).unwrap();
    assert_eq!(ask(), "right", "a new call should not wait for the invalidated computation");
    std::fs::write(&gate, "").unwrap();
    assert_eq!((first.result().unwrap(), ask()), ("old".into(), "right".into()));

    let gate = place.directory.join("second");
    let second = begin(true, &gate);
    write("newer");
    assert_eq!(cluster.submit(call(&open).refresh()).unwrap().result().unwrap(), "newer");
    std::fs::write(&gate, "").unwrap();
    assert_eq!((second.result().unwrap(), ask()), ("right".into(), "newer".into()));
    drop((first, second, cluster));
    let found = place.cluster().submit(call(&open)).unwrap().result().unwrap();
    assert_eq!((found.as_str(), place.counted()), ("newer", 4));
}

#[allhands::test]
fn cached_results_can_be_inspected_and_removed_singly_or_in_bulk() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster);
    let call = |n| square::delayed(n, &place.counts);
    assert_eq!(memory.find(&call(1)).unwrap(), None);
    Parallel::new().on(&cluster).run((0..5).map(call)).unwrap();
    assert!(memory.find(&call(1)).unwrap().is_some_and(|found| found.bytes == 9));
    assert!(memory.forget(&call(1)).unwrap() && !memory.forget(&call(1)).unwrap());
    assert_eq!(memory.find(&call(1)).unwrap(), None);
    let functions = memory.functions().unwrap();
    assert_eq!((functions.len(), functions[0].results), (1, 4));
    assert!(functions[0].function.ends_with("square"), "{functions:?}");
    let room = CacheLimits { results: Some(3), ..CacheLimits::default() };
    assert_eq!(memory.reduce(CacheSelection::All, room).unwrap(), 1);
    assert_eq!(memory.clear(CacheSelection::Namespace("fx".into())).unwrap(), 0);
    assert_eq!(memory.clear(CacheSelection::All).unwrap(), 3);
    Parallel::new().on(&cluster).run((0..5).map(call)).unwrap();
    assert_eq!(place.counted(), 10);
}

#[allhands::test]
fn cache_hits_are_counted_while_the_program_runs() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster);
    let ask = || cluster.submit(square::delayed(3, &place.counts)).unwrap().result().unwrap();
    let hits = || memory.functions().unwrap()[0].hits;
    ask();
    assert_eq!(hits(), 0);
    // The result has been written to disk by now, so this process reads it without the cluster.
    // Those hits should be counted too.
    for _ in 0..5 {
        assert_eq!(ask(), 9);
    }
    assert_eq!(hits(), 5);
}

#[allhands::test]
fn results_are_cached_under_the_chosen_namespace() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster).namespace("fx");
    let remembered = memory.cache(|n: u64, counts: PathBuf| n + tally(&counts));
    let ask = || remembered(1, place.counts.clone()).submit().unwrap().result().unwrap();
    assert_eq!((ask(), ask()), (2, 2));
    assert_eq!(memory.functions().unwrap()[0].namespace, "fx");
}

/// Requests large cached results through every API.
fn request_large_results(place: &Place) {
    let cluster = place.cluster();
    let whole = |n| (0..LONG).map(|at| n * at).collect::<Vec<u64>>();
    for _ in 0..2 {
        let one = cluster.submit(long::delayed(1, &place.counts)).unwrap().result().unwrap();
        assert!(one == whole(1));
        let calls = (0..8).map(|n| long::delayed(n % 2, &place.counts));
        let found = Parallel::new().on(&cluster).run(calls).unwrap();
        assert!((0..).zip(found).all(|(n, found)| found == whole(n % 2)));
        let arrays = cluster.submit(arrays::delayed(5, &place.counts)).unwrap().ok().unwrap();
        assert_eq!((arrays[0][7], arrays[1].len(), arrays[2][0]), (12, LONG as usize / 2, 5));
        // It should be possible to pass cached arrays to other tasks.
        let sums = Parallel::new().on(&cluster).run(arrays.into_iter().map(delayed(sum)));
        let expected = [LONG, LONG / 2, 1].map(|length| (5..5 + length).sum::<u64>());
        assert_eq!(sums.unwrap(), expected);
    }
}

#[allhands::test]
fn large_cached_results_and_arrays_are_reused_by_a_later_program() {
    if let Some(place) = Place::of_another() {
        return request_large_results(&place);
    }
    let place = Place::new();
    request_large_results(&place);
    assert_eq!(place.counted(), 3);
    request_large_results(&place);
    let mut another = std::process::Command::new(std::env::current_exe().unwrap());
    another
        .args(["--exact", "cache::large_cached_results_and_arrays_are_reused_by_a_later_program"]);
    let printed = another.env(FOUND_BY_ANOTHER, &place.directory).output().unwrap();
    let printed = String::from_utf8_lossy(&printed.stdout);
    assert!(printed.contains("1 passed"), "{printed}");
    assert_eq!(place.counted(), 3);
}

#[allhands::test]
fn result_being_read_survives_clearing_the_cache() {
    let place = Place::new();
    let cluster = place.cluster();
    let memory = Memory::new(&cluster);
    let ask = || cluster.submit(arrays::delayed(1, &place.counts)).unwrap();
    drop(ask().ok().unwrap());
    let found = memory.find(&arrays::delayed(1, &place.counts)).unwrap().unwrap();
    assert!(found.bytes > 12 * LONG, "the result's size should include its arrays: {found:?}");
    // Call `functions` first, because it waits until pending results are written to disk.
    assert_eq!((memory.functions().unwrap()[0].results, place.blobs().len()), (1, 3));
    let read = ask().ok().unwrap();
    let unread = ask();
    assert_eq!((memory.clear(CacheSelection::All).unwrap(), place.blobs().len()), (1, 0));
    assert_eq!((read[0][9], unread.ok().unwrap()[1][9]), (10, 10));
    assert_eq!(place.counted(), 1);
    assert_eq!((ask().ok().unwrap()[0][9], place.counted()), (10, 2));
}

#[allhands::test]
fn cached_result_with_missing_data_is_recomputed() {
    let place = Place::new();
    let ask = || {
        let cluster = place.cluster();
        let found = cluster.submit(long::delayed(2, &place.counts)).unwrap().result().unwrap();
        let both = Parallel::new().on(&cluster).run([long::delayed(2, &place.counts)]).unwrap();
        assert!(found == both[0] && found[5] == 10);
    };
    ask();
    assert_eq!((place.counted(), place.blobs().len()), (1, 1));
    std::fs::remove_file(&place.blobs()[0]).unwrap();
    ask();
    assert_eq!((place.counted(), place.blobs().len()), (2, 1));
    // Now truncate the file instead of removing it.
    let file = place.blobs().remove(0);
    let whole = std::fs::read(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    std::fs::write(&file, &whole[..whole.len() / 2]).unwrap();
    ask();
    assert_eq!(place.counted(), 3);
}

#[allhands::test]
fn result_that_contains_task_handles_is_not_cached() {
    let place = Place::new();
    let cluster = place.cluster();
    for _ in 0..2 {
        let found = cluster.submit(executions::delayed(&place.counts)).unwrap().ok().unwrap();
        assert_eq!(found.0.result().unwrap(), 16);
    }
    assert_eq!(place.counted(), 3);
}

#[allhands::test]
fn result_is_recomputed_if_a_crash_left_its_cache_file_without_a_database_entry() {
    let ask = |place: &Place, n| {
        let found = place.cluster().submit(long::delayed(n, &place.counts)).unwrap();
        found.result().unwrap() == (0..LONG).map(|at| n * at).collect::<Vec<u64>>()
    };
    let place = Place::new();
    assert!(ask(&place, 2) && ask(&place, 3));
    // Simulate a crash: the cache's files exist but hold wrong bytes, and its database is empty.
    let crashed = Place::new();
    let directory = crashed.directory.join("cache/blobs");
    std::fs::create_dir_all(&directory).unwrap();
    for file in place.blobs() {
        let bytes = std::fs::metadata(&file).unwrap().len() as usize;
        std::fs::write(directory.join(file.file_name().unwrap()), vec![7; bytes]).unwrap();
    }
    assert!(ask(&crashed, 2) && ask(&crashed, 2));
    assert_eq!(
        (crashed.counted(), crashed.blobs().len()),
        (1, 1),
        "the result should be computed once, and the other orphaned file removed"
    );
}

#[allhands::test]
fn result_being_read_survives_cache_eviction() {
    let place = Place::new();
    // The cache has room for about four results.
    let cluster = Cluster::embedded().slots(2).cache(place.directory.join("cache"));
    let cluster = cluster.cache_bytes(16 << 20).start().unwrap();
    let memory = Memory::new(&cluster);
    let call = |n| arrays::delayed(n, &place.counts);
    let ask = |n| cluster.submit(call(n)).unwrap();
    for n in 0..4 {
        drop(ask(n).ok().unwrap());
    }
    assert_eq!(memory.functions().unwrap()[0].results, 4);
    let (read, unread): (Vec<_>, Vec<_>) = (0..4).map(|n| (ask(n).ok().unwrap(), ask(n))).unzip();
    assert_eq!(place.counted(), 4);
    for n in 4..12 {
        drop(ask(n).ok().unwrap());
    }
    memory.functions().unwrap();
    assert!(
        (0..4).any(|n| memory.find(&call(n)).unwrap().is_none()),
        "at least one of the first results should have been evicted"
    );
    for (n, (read, unread)) in (0..).zip(read.into_iter().zip(unread)) {
        for arrays in [read, unread.ok().unwrap()] {
            assert!(arrays[0].iter().copied().eq(n..n + LONG) && arrays[2][0] == n);
        }
    }
}

/// Fails for 3 until a file with the extension `mended` exists beside `counts`.
fn mendable(n: u64, map: HashMap<u64, u64>, array: Shared<[u64]>, counts: PathBuf) -> u64 {
    assert!(n != 3 || counts.with_extension("mended").exists());
    tally(&counts);
    n + map[&n] + array[1]
}

#[allhands::test]
fn resumed_run_repeats_only_failed_and_changed_calls() {
    let place = Place::new();
    // Each run should find the results of earlier runs, although its `HashMap` iterates in a
    // different order and its handle on the array belongs to a new cluster.
    let run = |second: u64| {
        let cluster = place.cluster();
        let array = cluster.put(&[0, second][..]).unwrap();
        let map = || (0..20).map(|n| (n, n)).collect();
        let call = |n| delayed(mendable)(n, map(), array.clone(), place.counts.clone());
        Parallel::new().on(&cluster).n_jobs(1).resume("mendable").run((0..4).map(call)).ok()
    };
    assert_eq!((run(10), place.counted()), (None, 3));
    assert_eq!((run(20), place.counted()), (None, 6));
    std::fs::write(place.counts.with_extension("mended"), "").unwrap();
    assert_eq!((run(10), place.counted()), (Some(vec![10, 12, 14, 16]), 7));
}

#[allhands::test]
fn identical_calls_in_a_resumable_run_are_not_deduplicated() {
    let place = Place::new();
    let parallel = Parallel::new().on(&place.cluster()).resume("draws");
    let draw = || {
        parallel
            .run(
                vec![place.counts.clone(); 3]
                    .into_iter()
                    .map(delayed(|counts: PathBuf| tally(&counts))),
            )
            .unwrap()
    };
    let mut all = [draw(), draw()].concat();
    all.sort_unstable();
    assert_eq!(all, [1, 2, 3, 4, 5, 6]);
}

#[allhands::test]
fn resumed_loop_repeats_its_calls_if_a_captured_value_changed() {
    let place = Place::new();
    let parallel = Parallel::new().on(&place.cluster()).n_jobs(1).resume("context");
    for by in [5u64, 7] {
        let divisors = [1u64, 0].into_dist_iter().with_options(&parallel);
        let mut quotients = divisors.map(allhands::capture!([by] | n | by / n)).into_iter();
        assert_eq!(quotients.next().unwrap().unwrap(), by);
        quotients.next().unwrap().unwrap_err();
    }
}

#[allhands::test]
fn resumed_run_repeats_its_calls_if_a_declared_input_file_changed() {
    let place = Place::new();
    let input = place.counts.with_extension("input");
    let parallel = Parallel::new().on(&place.cluster()).n_jobs(1).resume("files").files([&input]);
    for byte in [5, 7] {
        std::fs::write(&input, [byte]).unwrap();
        let calls = [1, 0].map(|by| (input.clone(), by));
        let failed = parallel.run(
            calls
                .into_iter()
                .map(delayed(|(input, by): (PathBuf, u8)| std::fs::read(input).unwrap()[0] / by)),
        );
        assert_eq!(failed.unwrap_err().partial::<u8>()[0], Some(byte));
    }
}
