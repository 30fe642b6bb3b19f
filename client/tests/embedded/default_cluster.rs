//! Tests which cluster and which cache a call gets if it names none.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc::channel;
use std::time::Duration;

use allhands::prelude::*;

use crate::ending::{ROLE, role};
use crate::tally::{counted, file, tally};

const TIMEOUT: Duration = Duration::from_secs(60);

#[allhands::task(cache(ignore(counts)))]
fn square(n: u64, counts: &Path) -> u64 {
    tally(counts);
    n * n
}

/// Makes the same cached call twice, and returns how often it was computed.
fn computations() -> u64 {
    let (_directory, counts) = file();
    for _ in 0..2 {
        assert_eq!(square::call(7, &counts).unwrap(), 49);
    }
    counted(&counts)
}

fn default_slots() -> u32 {
    Cluster::from_env().unwrap().slots()
}

/// Starts a default cluster with more slots than any other has.
fn choose_cluster() -> u32 {
    let cluster = Cluster::embedded().slots(777).start().unwrap();
    cluster.set_default();
    cluster.check(TIMEOUT).unwrap()
}

#[allhands::test]
fn chosen_default_is_never_replaced_by_another_cluster() {
    assert_eq!((choose_cluster(), default_slots()), (777, 777));

    allhands::shutdown();
    let error = delayed(std::process::id)().submit().unwrap_err().to_string();
    assert!(error.contains("call `set_default`"), "{error}");

    assert_eq!((choose_cluster(), default_slots()), (777, 777));
}

#[allhands::test]
#[tokio::main(flavor = "current_thread")]
async fn cluster_of_a_test_reaches_the_threads_of_allhands_but_no_other_test() {
    choose_cluster();
    assert_ne!(std::thread::spawn(default_slots).join().unwrap(), 777);
    assert_eq!(allhands::unblock(default_slots).await, 777);

    let calls = || [delayed(|slots: u32| slots)(default_slots())];
    assert_eq!(Parallel::new().feed(calls).run_iter().next().unwrap().unwrap(), 777);

    let (sender, slots) = channel();
    let execution = delayed(std::process::id)().submit().unwrap();
    execution.on_done(move |_| sender.send(default_slots()).unwrap());
    assert_eq!(slots.recv_timeout(TIMEOUT), Ok(777));
}

#[allhands::test]
fn isolated_first() {
    if role().is_some() {
        assert!(Cluster::from_env().unwrap().is_embedded());
        assert_eq!(computations(), 1);

        let run = Parallel::new().resume("sweep").run([delayed(|n: u64| n + 1)(1)]);
        assert_eq!(run.unwrap(), [2]);
    }
}

#[allhands::test]
fn isolated_second() {
    if role().is_some() {
        assert_eq!(computations(), 1);
    }
}

#[test]
fn isolated_plain() {
    if role().is_some() {
        assert_eq!(computations(), 1);
    }
}

#[allhands::test(from_env)]
fn follows_the_shell() {
    match role().as_deref() {
        Some("has no cluster") => {
            let error = Cluster::from_env().unwrap_err().to_string();
            assert!(error.contains("ALLHANDS_CLUSTER is set"), "{error}");
        }
        Some(expected) => assert_eq!(computations().to_string(), expected),
        None => {}
    }
}

/// Runs the tests of this file whose names begin with `prefix`. All their files go into `home`.
fn run_tests(prefix: &str, role: &str, home: &Path, cluster: Option<&str>) -> String {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.arg(format!("default_cluster::{prefix}")).env(ROLE, role);
    tests.env("TMPDIR", home).env("ALLHANDS_CACHE", home.join("cache"));
    tests.envs(cluster.map(|cluster| ("ALLHANDS_CLUSTER", cluster)));

    let output = tests.output().unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{report}");
    report
}

#[test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn each_test_has_an_empty_cache_that_leaves_nothing_behind_whatever_the_shell_says() {
    let home = tempfile::tempdir().unwrap();
    let report = run_tests("isolated", "runs", home.path(), Some("/no/such/cluster"));
    assert!(report.contains("3 passed"), "{report}");

    allhands_test_support::eventually("all files are removed", || {
        home.path().read_dir().unwrap().next().is_none()
    });
}

#[test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn test_may_ask_for_the_cluster_and_the_cache_of_the_shell() {
    let home = tempfile::tempdir().unwrap();
    for (role, cluster) in [("1", None), ("0", None), ("has no cluster", Some("/no/such"))] {
        let report = run_tests("follows_the_shell", role, home.path(), cluster);
        assert!(report.contains("1 passed"), "{report}");
    }
}
