//! Arrays that tasks leave with their workers, on a cluster of real processes: this program has
//! handles on them, gives them to other tasks, and reads them while processes end.

use std::io::Write as _;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Cause, Failure};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::batch::{cluster, connect};
use crate::support::{Dev, eventually, kill_9, output};

/// The length of one array, which takes 8 MiB.
const WORDS: usize = 1 << 20;

fn numbers(seed: u64) -> Vec<u64> {
    (0..WORDS as u64).map(|n| n.wrapping_mul(2 * seed + 1)).collect()
}

fn made(seed: u64) -> Shared<[u64]> {
    allhands::put(&numbers(seed)).unwrap()
}

/// A text, together with some arrays.
type Noted = (String, Vec<Shared<[u64]>>);

/// Writes the numbers in rows. Returns the shape as a note, with a slice and the whole array.
fn written(seed: u64) -> Result<Noted, Failure> {
    let mut writer = ArrayWriter::of_rows(&[1024])?;
    for some in numbers(seed).chunks(10_000) {
        writer.push(some)?;
    }
    let array = writer.finish()?;
    Ok((format!("{:?}", array.shape()), vec![array.rows(3..5), array]))
}

fn sum(part: Shared<[u64]>) -> u64 {
    part.iter().fold(0, |sum, n| sum.wrapping_add(*n))
}

fn sum_of(seed: u64) -> u64 {
    numbers(seed).iter().fold(0, |sum, n| sum.wrapping_add(*n))
}

pub(crate) fn blobs(dev: &Dev) -> Vec<Value> {
    let text = output(dev.ask(["blobs", "--json"]).stdin(std::process::Stdio::null()));
    let all: Value = serde_json::from_str(&text).unwrap();
    all["blobs"].as_array().unwrap().clone()
}

/// For each blob, the workers that have all of it.
pub(crate) fn holders(dev: &Dev) -> Vec<Vec<String>> {
    let names = |blob: &Value| {
        let workers = blob["workers"].as_array().unwrap().iter();
        workers
            .filter(|w| w["whole"] == true)
            .map(|w| w["name"].as_str().unwrap().to_owned())
            .collect()
    };
    blobs(dev).iter().map(names).collect()
}

/// Arrays return as handles, from processes and from threads. Other tasks and this program can read
/// them.
pub(crate) fn returned_arrays_are_read_from_workers() {
    let dev = cluster();
    let cluster = connect(&dev);
    for prefer in [Prefer::Processes, Prefer::Threads] {
        let parallel = Parallel::new().on(&cluster).prefer(prefer);
        let arrays = parallel.run((0..6).map(delayed(made))).unwrap();
        let sums = parallel.run(arrays.iter().cloned().map(delayed(sum))).unwrap();
        assert_eq!(sums, (0..6).map(sum_of).collect::<Vec<_>>());
        for (seed, array) in (0..).zip(&arrays) {
            assert_eq!(array.slice(7..9)[..], numbers(seed)[7..9]);
            assert!(**array == numbers(seed)[..], "array {seed} should be intact");
        }
        for (seed, result) in (6..9).zip(parallel.run_iter((6..9).map(delayed(written)))) {
            let (shape, arrays) = result.unwrap().unwrap();
            assert_eq!((shape.as_str(), arrays[0].shape()), ("[1024, 1024]", vec![2, 1024]));
            assert!(arrays[0][..] == numbers(seed)[3 * 1024..5 * 1024]);
            assert!(*arrays[1] == numbers(seed)[..]);
        }
    }
    // The program writes an array, and a task reads it.
    let mut writer = ArrayWriter::<u8>::of_rows_on(&cluster, &[]).unwrap();
    for n in 0..100_000 {
        writeln!(writer, "{n}").unwrap();
    }
    let lines = |text: Shared<[u8]>| text.iter().filter(|byte| **byte == b'\n').count();
    let text = writer.finish().unwrap();
    assert_eq!(Parallel::new().on(&cluster).run([delayed(lines)(text)]).unwrap(), [100_000]);
}

/// Handles keep their arrays alive long after the call has ended, under any leader. Without
/// handles, an array is deleted.
pub(crate) fn returned_arrays_outlive_their_call_and_a_leader() {
    let dev = cluster();
    let cluster = connect(&dev);
    let parallel = Parallel::new().on(&cluster);
    let mut arrays = Vec::new();
    for (n, array) in parallel.run_iter((0..8).map(delayed(made))).enumerate() {
        arrays.push(array.unwrap());
        if n == 3 {
            let leader = eventually("a leader is elected", || dev.leader());
            kill_9(dev.pid(&format!("coordinator-{leader}")));
        }
    }
    let jobs = || serde_json::from_str::<Value>(&output(&mut dev.ask(["jobs", "--json"]))).unwrap();
    eventually("the call is forgotten", || (jobs()["jobs"][0]["batches_total"] == 0).then_some(()));
    for (seed, array) in (0..).zip(&arrays) {
        assert!(**array == numbers(seed)[..], "array {seed} should be intact");
    }
    let sums = parallel.run(arrays.into_iter().map(delayed(sum))).unwrap();
    assert_eq!(sums, (0..8).map(sum_of).collect::<Vec<_>>());
}

/// One of two holders is killed, and a third worker takes its place.
pub(crate) fn array_with_two_replicas_survives_losing_one() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "3", "--slots", "1"]);
    let cluster = connect(&dev);
    let parallel = Parallel::new().on(&cluster).replicas(2);
    let arrays = parallel.run((0..3).map(delayed(made))).unwrap();
    let two_each = || {
        let holders = holders(&dev);
        let alive = |names: &Vec<String>| names.len() >= 2;
        (holders.len() == 3 && holders.iter().all(alive)).then_some(holders)
    };
    let before = eventually("each array has two holders", two_each);
    kill_9(dev.pid(&before[0][0]));
    eventually("the worker's loss is noticed", || (dev.workers_ready() == 2).then_some(()));
    let others = eventually("each array has two holders again", || {
        let holders = two_each()?;
        holders.iter().all(|names| !names.contains(&before[0][0])).then_some(holders)
    });
    kill_9(dev.pid(&others[0][0]));
    for (seed, array) in (0..).zip(&arrays) {
        assert!(**array == numbers(seed)[..], "array {seed} should be intact");
    }
}

/// The only holder is told to stop, and hands its arrays to the other worker before it exits.
pub(crate) fn drained_worker_hands_over_its_arrays() {
    let dev = cluster();
    let cluster = connect(&dev);
    let parallel = Parallel::new().on(&cluster);
    let arrays = parallel.run((0..4).map(delayed(made))).unwrap();
    let holder = eventually("a holder is known", || holders(&dev).pop()?.pop());
    kill_process(dev.pid(&holder), Signal::TERM).unwrap();
    eventually("the worker is gone", || (dev.workers_ready() == 1).then_some(()));
    for (seed, array) in (0..).zip(&arrays) {
        assert!(**array == numbers(seed)[..], "array {seed} should be intact");
    }
}

/// An array that is derived from another.
fn squares(of: Shared<[u64]>) -> Shared<[u64]> {
    let squares: Vec<u64> = of.iter().map(|n| n.wrapping_mul(*n)).collect();
    allhands::put(&squares).unwrap()
}

/// A worker is lost with all its arrays. Those that a caller or a task needs are recomputed,
/// together with their inputs.
pub(crate) fn lost_arrays_are_recomputed() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let cluster = connect(&dev);
    let parallel = Parallel::new().on(&cluster);
    let arrays = parallel.run((0..3).map(delayed(made))).unwrap();
    let squared = parallel.run([delayed(squares)(arrays[0].clone())]).unwrap().remove(0);
    // The program has not read this execution's value yet.
    let large = cluster.submit(delayed(numbers)(7)).unwrap();
    eventually("the task ends", || large.done().then_some(()));
    assert_eq!(arrays[1].slice(3..4)[0], 9);
    kill_9(dev.pid("worker-1"));
    eventually("the worker is gone", || (dev.workers_ready() == 0).then_some(()));
    std::fs::remove_dir_all(dev.dir().join("data/worker-1/blobs")).unwrap();
    let _again = dev.start_again("worker-1");
    let sum_of_squares = parallel.run([delayed(sum)(squared)]).unwrap().remove(0);
    let expected = numbers(0).iter().fold(0u64, |sum, n| sum.wrapping_add(n.wrapping_mul(*n)));
    assert_eq!(sum_of_squares, expected);
    assert!(*arrays[1] == numbers(1)[..] && *arrays[2] == numbers(2)[..]);
    assert!(large.result().unwrap() == numbers(7));
}

/// An array of the executor's pid, so that a rerun gives different bytes.
fn stamped() -> Shared<[u64]> {
    allhands::put(&vec![u64::from(std::process::id()); WORDS]).unwrap()
}

/// Reading a lost array that cannot be recomputed gives an error, and does not hang.
pub(crate) fn unrecoverable_array_is_an_error() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "2", "--slots", "1"]);
    let cluster = connect(&dev);
    let parallel = Parallel::new().on(&cluster);
    let array = parallel.run([delayed(stamped)()]).unwrap().remove(0);
    let stamp = array.slice(3..4)[0];
    let holder = eventually("the array's holder is known", || holders(&dev).pop()?.pop());
    kill_9(dev.pid(&holder));
    let error = array.slice(WORDS / 2..WORDS).load().unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::BlobLost { .. })), "{error}");
    let text = error.to_string();
    for part in ["stamped", "lost with worker worker-", "`replicas`", "returned different bytes"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(array.slice(3..4)[0], stamp, "the part that was already read should stay readable");
    // A task that needs the array fails with the same cause.
    let error = parallel.run([delayed(sum)(array)]).unwrap_err();
    let cause = error.task().and_then(|task| task.cause().cloned());
    assert!(matches!(cause, Some(Cause::BlobLost { .. })), "{error}");
    assert!(*parallel.run([delayed(made)(2)]).unwrap()[0] == numbers(2)[..]);
}

/// This many results are eight times the size of the worker's store.
const MANY: u64 = 48;
const STORE_BYTES: &str = "50331648";

/// A run's results exceed the worker's store, and the program reads the first ones slowly.
pub(crate) fn results_larger_than_the_store_are_delivered() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    kill_9(dev.pid("worker-1"));
    eventually("the worker is gone", || (dev.workers_ready() == 0).then_some(()));
    let (_worker, _) = dev.start_again_as("worker-1", |mut command| {
        command.args(["--store-bytes", STORE_BYTES]);
        command
    });
    let cluster = connect(&dev);
    let results = Parallel::new().on(&cluster).run_iter((0..MANY).map(delayed(numbers)));
    for (seed, result) in (0..).zip(results) {
        assert!(result.unwrap() == numbers(seed), "result {seed} should be intact");
        if seed < 4 {
            pause();
        }
    }
    let all = Parallel::new().on(&cluster).run((0..MANY / 2).map(delayed(numbers))).unwrap();
    assert!((0..).zip(all).all(|(seed, result)| result == numbers(seed)));
}

#[expect(clippy::disallowed_methods, reason = "a caller that takes its time")]
fn pause() {
    std::thread::sleep(Duration::from_millis(300));
}
