//! Tests of tasks that wait for each other through statics: lazy values that call allhands, locks,
//! and barriers between threaded calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Barrier, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use allhands::prelude::*;

fn on(slots: u32) -> Parallel {
    let cluster = Cluster::embedded().slots(slots).start().unwrap();
    // The deadline turns a deadlock into a failure.
    Parallel::new().on(&cluster).deadline(Duration::from_secs(120))
}

fn squares() -> Vec<u64> {
    Parallel::new().run((0..100).map(delayed(|n: u64| n * n))).unwrap()
}

fn check(task: fn(usize) -> Delayed<u64>) {
    for parallel in [on(1), on(2), on(1).prefer(Prefer::Threads).n_jobs(4)] {
        let expected: Vec<u64> = (0..12).map(|n| n * n).collect();
        assert_eq!(parallel.run((0..12).map(task)).unwrap(), expected);
    }
}

#[allhands::test]
fn lazy_static_that_tasks_force_may_call() {
    static SQUARES: LazyLock<Vec<u64>> = LazyLock::new(squares);
    check(delayed(|n: usize| SQUARES[n]));
}

#[allhands::test]
fn lazy_value_on_the_heap_may_call() {
    static SQUARES: LazyLock<Arc<OnceLock<Vec<u64>>>> = LazyLock::new(Arc::default);
    check(delayed(|n: usize| SQUARES.get_or_init(squares)[n]));
}

#[allhands::test]
fn async_lazy_value_may_call() {
    static SQUARES: tokio::sync::OnceCell<Vec<u64>> = tokio::sync::OnceCell::const_new();
    #[allhands::task]
    async fn look_up(n: usize) -> u64 {
        let calls = (0..100u64).map(delayed(|n: u64| n * n));
        SQUARES.get_or_init(async || Parallel::new().run_async(calls).await.unwrap()).await[n]
    }
    check(look_up::delayed);
}

#[allhands::test]
fn task_may_hold_a_lock_over_a_call() {
    static LOCK: Mutex<()> = Mutex::new(());
    check(delayed(|n: usize| {
        let _held = LOCK.lock().unwrap();
        delayed(|n: u64| n * n)(n as u64).submit().unwrap().result().unwrap()
    }));
}

/// A barrier: returns once `all` calls of this function are running in this process.
fn meet(all: usize, _load: String) {
    static BARRIERS: Mutex<BTreeMap<usize, Arc<Barrier>>> = Mutex::new(BTreeMap::new());
    let new = || Arc::new(Barrier::new(all));
    let barrier = Arc::clone(BARRIERS.lock().unwrap().entry(all).or_insert_with(new));
    barrier.wait();
}

#[allhands::test]
#[expect(clippy::disallowed_methods, reason = "the calls are to arrive one by one")]
fn threaded_calls_get_their_n_jobs() {
    let threads = |all: usize| on(2).prefer(Prefer::Threads).n_jobs(all as i32);
    let calls = |all: usize, bytes| (0..all).map(move |_| delayed(meet)(all, "x".repeat(bytes)));
    let slowly = calls(48, 0).inspect(|_| std::thread::sleep(Duration::from_millis(25)));
    threads(48).run(slowly).unwrap();
    threads(300).run(calls(300, 0)).unwrap();
    assert_eq!(threads(300).run_iter(calls(300, 0)).flatten().count(), 300);
}

#[allhands::test]
fn threaded_calls_with_large_arguments_get_their_n_jobs() {
    let calls = (0..40).map(|_| delayed(meet)(40, "x".repeat(600_000)));
    on(1).prefer(Prefer::Threads).n_jobs(40).run(calls).unwrap();
}

#[allhands::test]
fn threaded_calls_of_a_task_get_their_n_jobs() {
    let nested = |all: usize| {
        let calls = (0..all).map(|_| delayed(meet)(all, String::new()));
        Parallel::new().prefer(Prefer::Threads).n_jobs(all as i32).run(calls).unwrap().len()
    };
    assert_eq!(on(2).run([delayed(nested)(100)]).unwrap(), [100]);
}

/// Forty tasks resume at once, which is more than a process lets run. They all block on a lock that
/// the last task holds, so that task must be allowed to resume anyway.
#[allhands::test]
fn holder_of_a_lock_resumes_although_stuck_tasks_have_all_lanes() {
    static LOCK: Mutex<()> = Mutex::new(());
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let gate = cluster.submit(delayed(|| ())().delay(Duration::from_millis(500))).unwrap();
    let passes = |gate: Execution<()>, holds: bool| {
        let held = holds.then(|| LOCK.lock().unwrap());
        gate.result().unwrap();
        drop(held.unwrap_or_else(|| LOCK.lock().unwrap()));
    };
    let calls = (0..40).map(|n| delayed(passes)(gate.clone(), n == 39));
    Parallel::new().on(&cluster).deadline(Duration::from_secs(120)).run(calls).unwrap();
}
