//! Tests of `Parallel::initializer`.

use std::path::PathBuf;
use std::sync::OnceLock;

use allhands::prelude::*;

static FACTOR: OnceLock<u64> = OnceLock::new();

/// An initializer that sets `FACTOR`. It panics if it runs twice in a process.
fn set(factor: u64) {
    FACTOR.set(factor).unwrap();
}

fn scaled(n: u64) -> u64 {
    n * FACTOR.get().unwrap()
}

#[allhands::test]
fn each_parallel_finds_what_its_own_initializer_has_set() {
    for (factor, jobs) in [(2, -1), (3, -1), (2, 1), (4, 1)] {
        let parallel = Parallel::new().n_jobs(jobs).initializer(set, (factor,));
        assert_eq!(
            parallel.run((1..4).map(delayed(scaled))).unwrap(),
            [factor, 2 * factor, 3 * factor]
        );
    }
    let threads = Parallel::new().prefer(Prefer::Threads).n_jobs(4).initializer(set, (5,));
    assert_eq!(threads.run([1; 8].map(delayed(scaled))).unwrap(), [5; 8]);
    let numbers = (1..4).into_dist_iter().with_options(Parallel::new().initializer(set, (2,)));
    assert_eq!(numbers.map(scaled).reduce_with(|a, b| a + b).unwrap(), Some(12));
    assert_eq!(FACTOR.get(), None);
    assert_eq!(Parallel::new().run([delayed(|| FACTOR.get().copied())()]).unwrap(), [None]);
}

#[allhands::test]
fn calls_of_a_task_have_its_initializer_unless_they_name_another() {
    let nested = |n: u64| {
        let own = Parallel::new().initializer(set, (10,)).run([delayed(scaled)(n)]).unwrap();
        (delayed(scaled)(n).submit().unwrap().result().unwrap(), own[0])
    };
    assert_eq!(
        Parallel::new().initializer(set, (2,)).run([delayed(nested)(3)]).unwrap(),
        [(6, 30)]
    );
}

#[allhands::test]
fn initializer_may_call_and_have_large_arguments() {
    let prepare = |text: String, array: Shared<[u64]>| {
        set(Parallel::new().run([delayed(|n| n + 1)(text.len() as u64)]).unwrap()[0] + array[0]);
    };
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let arguments = ("x".repeat(5_000_000), cluster.put(&[2u64]).unwrap());
    let started = Parallel::new()
        .on(&cluster)
        .initializer(prepare, arguments)
        .start([1; 4].map(delayed(scaled)));
    assert_eq!(started.unwrap().wait().unwrap(), [5_000_003; 4]);
}

fn load(path: PathBuf) -> std::io::Result<()> {
    std::fs::metadata(path).map(|file| set(file.len()))
}

#[allhands::test]
fn failed_initializer_fails_the_tasks_and_runs_again_for_the_next_call() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let path = directory.path().join("model");
    let parallel = Parallel::new().on(&cluster).initializer(load, (&path,));
    for result in parallel.run_collect((0..3).map(delayed(scaled))).unwrap() {
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains("initializer::load failed") && error.contains("No such file"),
            "{error}"
        );
    }
    std::fs::write(&path, "four").unwrap();
    assert_eq!(parallel.run([1, 2].map(delayed(scaled))).unwrap(), [4, 8]);

    let panics = parallel.clone().initializer(|n: u8| assert!(n == 0, "fails on purpose"), (1,));
    let error = panics.run([delayed(scaled)(1)]).unwrap_err().to_string();
    assert!(error.contains("the initializer") && error.contains("fails on purpose"), "{error}");
    let execution = cluster.submit(delayed(|n: u64| n)(1)).unwrap();
    let error =
        parallel.initializer(set, (&execution,)).run([delayed(scaled)(1)]).unwrap_err().to_string();
    assert!(error.contains("cannot hold an execution"), "{error}");
}

#[allhands::test]
fn named_run_does_not_take_the_results_of_another_initializer() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::embedded().slots(1).cache(directory.path()).start().unwrap();
    let fails_at_zero = |n: u64| scaled(12 / n);
    for factor in [2, 3] {
        let parallel =
            Parallel::new().on(&cluster).n_jobs(1).resume("scaled").initializer(set, (factor,));
        // Make the run fail on its second item, so that the same program may resume it.
        let error = parallel.run([1, 0].map(delayed(fails_at_zero))).unwrap_err();
        assert_eq!(error.partial::<u64>()[0], Some(12 * factor));
    }
}
