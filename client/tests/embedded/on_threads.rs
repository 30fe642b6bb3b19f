//! Tests of what only a build on threads does.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Cause, Failure, Memory};

use crate::tally::{counted, file, tally};

fn one_slot() -> Cluster {
    Cluster::embedded().slots(1).start().unwrap()
}

fn square(n: u64) -> u64 {
    n * n
}

/// Keeps its thread until the process ends.
fn never_returns() {
    let (_sender, receiver) = mpsc::channel::<()>();
    _ = receiver.recv();
}

#[allhands::test]
fn timeout_fails_the_call_and_frees_the_slot_of_its_thread() {
    let cluster = one_slot();
    let stuck = delayed(never_returns)().timeout(Duration::from_millis(20)).retries(1);

    let error = cluster.submit(stuck).unwrap().result().unwrap_err();
    assert_eq!(error.cause(), Some(&Cause::TimedOut { limit_ms: 20 }), "{error}");
    assert_eq!(error.tries(), 2);
    assert_eq!(cluster.submit(delayed(square)(3)).unwrap().result().unwrap(), 9);
}

#[allhands::test]
fn what_threads_cannot_do_gives_one_error() {
    let cluster = one_slot();
    let with_variable = Parallel::new().env("ALLHANDS_TEST_UNSET", "1");

    let errors = [
        (with_variable.run([delayed(square)(1)]).unwrap_err().to_string(), "ALLHANDS_TEST_UNSET"),
        (delayed(square)(1).memo().submit().unwrap_err().to_string(), "`memo`"),
        (delayed(square)(1).defer("key").submit().unwrap_err().to_string(), "`defer`"),
        (cluster.detached("job", Duration::MAX).unwrap_err().to_string(), "a detached job"),
        (cluster.job("7".parse().unwrap()).unwrap_err().to_string(), "a detached job"),
        (Cluster::connect("c1:7100", "client").unwrap_err().to_string(), "c1:7100"),
    ];
    for (error, thing) in errors {
        assert!(error.contains(thing) && error.contains("program's own threads"), "{error}");
    }
}

#[allhands::test]
fn options_that_threads_meet_or_that_only_place_calls_are_accepted() {
    let path = std::env::var("PATH").unwrap();
    let met = Parallel::new().share(["."]).files(["a"]).outputs(["b"]).env("PATH", path);
    let placed = met.resources(Resources::cpus(999).with("gpu", 1)).replicas(2).priority(3);

    let squares = placed.speculate(true).batch_size(2).run((0..5).map(delayed(square)));
    assert_eq!(squares.unwrap(), [0, 1, 4, 9, 16]);
}

#[allhands::task(cache)]
fn counts(path: &std::path::Path) {
    tally(path);
}

#[allhands::test]
fn cached_functions_and_named_runs_compute() {
    let (_directory, calls) = file();
    let memory = Memory::new(&Cluster::from_env().unwrap());

    for _ in 0..2 {
        counts::call(&calls).unwrap();
        Parallel::new().resume("sweep").run([counts::delayed(&calls)]).unwrap();
    }
    assert_eq!(counted(&calls), 4);
    assert_eq!(memory.find(&counts::delayed(&calls)).unwrap(), None);
    assert_eq!(memory.functions().unwrap(), []);
}

#[allhands::test]
fn process_has_one_initializer() {
    static FACTOR: OnceLock<u64> = OnceLock::new();
    let set = |factor: u64| FACTOR.set(factor).unwrap();
    let scaled = |factor| {
        let calls = (1..3).map(delayed(|n: u64| n * FACTOR.get().unwrap()));
        Parallel::new().initializer(set, (factor,)).run(calls)
    };

    assert_eq!(scaled(10).unwrap(), [10, 20]);
    assert_eq!(scaled(10).unwrap(), [10, 20]);
    let error = scaled(3).unwrap_err().to_string();
    assert!(error.contains("a second `initializer`"), "{error}");
}

#[allhands::test]
fn slow_task_holds_up_none_of_the_quick_ones_that_were_taken_with_it() {
    const TASKS: u32 = 20_000;
    static ENDED: AtomicU32 = AtomicU32::new(0);
    let task = |n: u32| {
        while n == TASKS / 2 && ENDED.load(Ordering::SeqCst) < TASKS - 1 {
            std::thread::yield_now();
        }
        ENDED.fetch_add(1, Ordering::SeqCst);
    };

    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let parallel = Parallel::new().on(&cluster).deadline(Duration::from_secs(120));
    parallel.run((0..TASKS).map(delayed(task))).unwrap();
}

#[allhands::test]
fn task_that_waits_for_a_callback_lets_its_call_run() {
    let waits = || {
        let (tell, told) = mpsc::channel();
        delayed(square)(3).submit().unwrap().on_done(move |call| _ = tell.send(call.result()));
        told.recv().unwrap().unwrap()
    };
    assert_eq!(one_slot().submit(delayed(waits)()).unwrap().result().unwrap(), 9);
}

#[allhands::test]
fn thread_of_a_task_gets_a_call_started_that_another_task_has_made() {
    let parent = || {
        let late = delayed(square)(3).delay(Duration::from_millis(50)).submit().unwrap();
        let waits = |late: Execution<u64>| std::thread::spawn(move || late.result()).join();
        let child = delayed(move |late| waits(late).unwrap().unwrap())(late);
        child.submit().unwrap().result().unwrap()
    };
    assert_eq!(one_slot().submit(delayed(parent)()).unwrap().result().unwrap(), 9);
}

#[allhands::test]
fn task_that_waits_makes_room_for_the_next_of_its_parallel() {
    let cluster = one_slot();
    let gate = cluster.submit(delayed(square)(0).delay(Duration::from_secs(6000))).unwrap();
    let passes = |gate: Execution<u64>, is_last: bool| {
        if is_last {
            gate.cancel();
        }
        gate.result().is_err()
    };

    let calls = (0..5).map(|n| delayed(passes)(gate.clone(), n == 4));
    let parallel = Parallel::new().on(&cluster).deadline(Duration::from_secs(120));
    assert_eq!(parallel.run(calls).unwrap(), [true; 5]);
}

#[allhands::task]
fn counts_down(left: u32) -> Result<Execution<u32>, Failure> {
    Ok(match left {
        0 => delayed(|| 7)().submit()?,
        _ => counts_down::submit(left - 1)?.flatten(),
    })
}

#[allhands::test]
fn long_chain_of_returned_executions_needs_no_stack() {
    let chain = one_slot().submit(counts_down::delayed(10_000)).unwrap();
    assert_eq!(chain.flatten().result().unwrap(), 7);
}
