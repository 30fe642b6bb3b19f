//! Tests that threads which a task starts can make calls and store arrays.

use std::sync::{Barrier, LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use allhands::Failure;
use allhands::prelude::*;

fn on(slots: u32) -> Parallel {
    let cluster = Cluster::embedded().slots(slots).start().unwrap();
    // The deadline turns a deadlock into a failure.
    Parallel::new().on(&cluster).deadline(Duration::from_secs(120))
}

#[allhands::task]
fn double(n: u64) -> u64 {
    n * 2
}

/// Makes calls through each API, from three spawned threads and from the task's own thread.
fn everywhere(n: u64) -> u64 {
    thread::scope(|scope| {
        let threads = [
            scope.spawn(|| (0..3).map(|_| double::call(n).unwrap()).sum::<u64>()),
            scope.spawn(|| {
                Parallel::new().run((0..40).map(delayed(move |_: u64| 1u64))).unwrap().iter().sum()
            }),
            scope.spawn(|| {
                let array = allhands::put(&[n, n]).unwrap();
                let sum = delayed(|array: Shared<[u64]>| array.iter().sum::<u64>());
                sum(array).submit().unwrap().result().unwrap()
            }),
        ];
        double::call(n).unwrap() + threads.map(|thread| thread.join().unwrap()).iter().sum::<u64>()
    })
}

#[allhands::test]
fn threads_of_a_task_call_and_put() {
    let expected: Vec<u64> = (0..6).map(|n| 10 * n + 40).collect();
    for slots in [1, 2] {
        assert_eq!(on(slots).run((0..6).map(delayed(everywhere))).unwrap(), expected);
    }
}

#[allhands::task]
fn leaves(depth: u64) -> u64 {
    if depth == 0 {
        return 1;
    }
    let below = || thread::spawn(move || leaves::call(depth - 1).unwrap());
    [below(), below()].map(|thread| thread.join().unwrap()).iter().sum()
}

#[allhands::test]
fn calls_of_threads_call_on_threads_in_turn() {
    assert_eq!(on(1).run([leaves::delayed(4)]).unwrap(), [16]);
}

/// Makes a call from the only thread of a global thread pool, as a task that uses rayon would.
fn in_a_pool(depth: u64) -> u64 {
    type Job = Box<dyn FnOnce() + Send>;
    static POOL: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
        let (pool, jobs) = mpsc::channel::<Job>();
        thread::spawn(move || {
            for job in jobs {
                job();
            }
        });
        pool
    });
    let (tell, told) = mpsc::channel();
    let below = move || delayed(in_a_pool)(depth - 1).submit().unwrap().result().unwrap();
    POOL.send(Box::new(move || _ = tell.send(if depth == 0 { 0 } else { 1 + below() }))).unwrap();
    told.recv().unwrap()
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn thread_of_a_pool_calls_for_one_task_after_the_other() {
    assert_eq!(on(1).run([2; 8].map(delayed(in_a_pool))).unwrap(), [2; 8]);
}

#[allhands::test]
fn task_returns_the_array_that_its_thread_has_stored() {
    let store = |n: u64| thread::spawn(move || allhands::put(&[n]).unwrap()).join().unwrap();
    assert_eq!(on(1).run([delayed(store)(7)]).unwrap()[0][0], 7);
}

/// Runs at the same time as another task in this process, and makes calls from a spawned thread.
/// Returns the errors that the thread gets before it enters the task's context, and its result
/// afterwards.
fn beside_another(n: u64) -> Result<(String, u64), Failure> {
    static BOTH: Barrier = Barrier::new(2);
    let context = allhands::context();
    let work = move || {
        BOTH.wait();
        let errors = [
            double::call(n).unwrap_err().to_string(),
            allhands::put(&[n]).unwrap_err().to_string(),
        ];
        BOTH.wait();
        context.enter(|| {
            assert_eq!(allhands::context().task(), context.task());
            Ok((errors.join("\n"), double::call(allhands::put(&[n])?[0])?))
        })
    };
    thread::spawn(work).join().unwrap()
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn thread_of_an_unknown_task_is_told_to_enter_its_context() {
    let both = on(1).prefer(Prefer::Threads).n_jobs(2).try_run([1, 2].map(delayed(beside_another)));
    for (n, (errors, doubled)) in (1..).zip(both.unwrap()) {
        assert_eq!((errors.matches("context.enter(").count(), doubled), (2, 2 * n), "{errors}");
    }
}

#[allhands::task]
async fn awaits_beside_a_thread(n: u64) -> Result<u64, Failure> {
    let thread = tokio::task::spawn_blocking(move || double::call(n));
    Ok(double::submit(n)?.await? + thread.await??)
}

#[allhands::test]
fn thread_of_an_async_task_calls() {
    let all = on(1).try_run((0..6).map(awaits_beside_a_thread::delayed)).unwrap();
    assert_eq!(all, [0, 4, 8, 12, 16, 20]);
}

/// The first call leaves a waiting thread behind. The second returns that thread's error.
fn leaves_a_thread(never: Execution<u64>) -> Option<String> {
    static LEFT: std::sync::Mutex<Option<thread::JoinHandle<String>>> = std::sync::Mutex::new(None);
    let mut left = LEFT.lock().unwrap();
    if let Some(thread) = left.take() {
        return thread.join().ok();
    }
    let context = allhands::context();
    *left = Some(thread::spawn(move || context.enter(|| never.result().unwrap_err().to_string())));
    thread::yield_now();
    None
}

#[allhands::test]
fn wait_of_a_thread_ends_with_its_task() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let never = cluster.submit(double::delayed(0).delay(Duration::from_secs(6000))).unwrap();
    let call = || cluster.submit(delayed(leaves_a_thread)(never.clone())).unwrap().result();
    for _ in 0..20 {
        assert_eq!(call().unwrap(), None);
        let error = call().unwrap().unwrap();
        assert!(error.contains("has ended"), "{error}");
    }
    never.cancel();
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn thread_of_a_nested_call_is_not_taken_for_that_of_its_waiting_parent() {
    let parent = |calls: usize| {
        Parallel::new().run(vec![1; calls].into_iter().map(delayed(in_a_pool))).unwrap()
    };
    assert_eq!(on(1).run([delayed(parent)(10)]).unwrap(), [[1; 10]]);
}
