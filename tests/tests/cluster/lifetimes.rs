//! On a cluster of real processes, an array that a task passes to its children lives exactly as
//! long as one of them needs it, whichever task or process has ended meanwhile.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Execution, Failure};

use crate::batch::{cluster, connect};
use crate::remote_arrays::{blobs, holders};
use crate::support::{Dev, eventually, kill_9};

/// The length of one array, which takes 2 MiB.
const WORDS: usize = 1 << 18;

/// A store size with room for 15 arrays.
const STORE_BYTES: &str = "32MiB";

/// The delay of a call that is to start after other tasks or processes have ended.
const LATER: Duration = Duration::from_secs(5);

fn numbers(seed: u64) -> Vec<u64> {
    (0..WORDS as u64).map(|n| n.wrapping_mul(2 * seed + 1)).collect()
}

fn sum_of(numbers: &[u64]) -> u64 {
    numbers.iter().fold(0, |sum, n| sum.wrapping_add(*n))
}

fn sum(part: Shared<[u64]>) -> u64 {
    sum_of(&part)
}

/// Stores an array, and sums it in child tasks.
fn sum_in_parts(seed: u64) -> Result<u64, Failure> {
    let array = allhands::put(&numbers(seed))?;
    let parts = (0..4).map(|part| array.slice(part * WORDS / 4..(part + 1) * WORDS / 4));
    let sums = Parallel::new().run(parts.map(delayed(sum)))?;
    Ok(sums.into_iter().fold(0, u64::wrapping_add))
}

/// Stores an array, and passes it to a delayed call that starts after this task has ended.
fn sum_later(seed: u64) -> Result<Execution<u64>, Failure> {
    let array = allhands::put(&numbers(seed))?;
    Ok(delayed(sum)(array).delay(LATER).submit()?)
}

/// Passes its array to two calls that start after this task has ended. Returns the handle of one
/// call, and drops the other's.
fn have_summed(array: Shared<[u64]>, to: PathBuf) -> Result<Execution<u64>, Failure> {
    drop(delayed(tell_sum)(array.clone(), to).delay(LATER).submit()?);
    Ok(delayed(sum)(array).delay(LATER).submit()?)
}

fn tell_sum(array: Shared<[u64]>, to: PathBuf) {
    let unfinished = to.with_extension("unfinished");
    std::fs::write(&unfinished, sum_of(&array).to_string()).unwrap();
    std::fs::rename(unfinished, to).unwrap();
}

fn kill_leader(dev: &Dev) {
    let leader = eventually("a leader is elected", || dev.leader());
    kill_9(dev.pid(&format!("coordinator-{leader}")));
}

/// Starts a cluster whose only worker has a small store.
fn with_small_store(coordinators: &str) -> (Dev, crate::support::Again) {
    let dev = Dev::start(&["--coordinators", coordinators, "--workers", "1", "--slots", "2"]);
    kill_9(dev.pid("worker-1"));
    eventually("the worker is gone", || (dev.workers_ready() == 0).then_some(()));
    let (worker, _) = dev.start_again_as("worker-1", |mut command| {
        command.args(["--store-bytes", STORE_BYTES]);
        command
    });
    (dev, worker)
}

/// Runs tasks that each store an array for their children. Together the arrays far exceed the
/// store. Only a few are submitted at a time, because a waiting task lets the next one start.
fn sum_many(cluster: &Cluster, tasks: u64) {
    let parallel = Parallel::new().on(cluster).pre_dispatch(4);
    let sums = parallel.try_run((0..tasks).map(delayed(sum_in_parts))).unwrap();
    assert!((0..).zip(sums).all(|(seed, sum)| sum == sum_of(&numbers(seed))));
}

pub(crate) fn argument_arrays_are_freed_when_their_calls_end() {
    let (dev, _worker) = with_small_store("1");
    let cluster = connect(&dev);
    sum_many(&cluster, 300);
}

/// The array stays although the leader is killed and other tasks need the space.
pub(crate) fn array_for_a_pending_call_survives_its_creator_and_leader() {
    let (dev, _worker) = with_small_store("3");
    let cluster = connect(&dev);
    let later = cluster.submit(delayed(sum_later)(1000)).unwrap();
    eventually("the parent task ends", || later.done().then_some(()));
    kill_leader(&dev);
    sum_many(&cluster, 100);
    assert_eq!(later.flatten().result().unwrap(), sum_of(&numbers(1000)));
}

fn text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The program has dropped its handle, the task that received the array has ended, and the worker
/// with the copy is killed. In the second round the leader is killed too.
pub(crate) fn tasks_can_read_an_array_after_the_program_drops_its_handles() {
    for leader_dies in [false, true] {
        let dev = cluster();
        let cluster = connect(&dev);
        let array = cluster.put(&numbers(7)).unwrap();
        let to = dev.dir().join("sum");
        let later = cluster.submit(delayed(have_summed)(array, to.clone())).unwrap();
        eventually("the parent task ends", || later.done().then_some(()));
        if leader_dies {
            kill_leader(&dev);
        }
        let holder =
            eventually("a worker holds the array", || holders(&dev).first()?.first().cloned());
        kill_9(dev.pid(&holder));
        let expected = sum_of(&numbers(7));
        assert_eq!(later.flatten().result().unwrap(), expected);
        assert_eq!(eventually("the sum is written", || text(&to)), expected.to_string());
        eventually("no worker holds the array", || {
            blobs(&dev).iter().all(|blob| blob["clients_count"] == 0).then_some(())
        });
    }
}

fn make_array(seed: u64) -> Shared<[u64]> {
    allhands::put(&numbers(seed)).unwrap()
}

#[allhands::task]
fn first_half(array: Shared<[u64]>) -> Shared<[u64]> {
    array.slice(0..WORDS / 2)
}

#[allhands::task]
fn total(array: Shared<[u64]>) -> u64 {
    sum_of(&array)
}

/// The store has room for all of these values, so none is evicted.
pub(crate) fn values_of_a_pipeline_are_deleted_unless_a_handle_on_them_was_returned() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "2"]);
    let cluster = connect(&dev);
    let make = |seed| cluster.submit(delayed(make_array)(seed)).unwrap();

    let half = cluster.submit(first_half::delayed(make(0))).unwrap();
    for seed in 1..10 {
        let summed = cluster.submit(total::delayed(make(seed))).unwrap();
        assert_eq!(summed.result().unwrap(), sum_of(&numbers(seed)));
    }

    eventually("only the returned array is left", || (holders(&dev).len() == 1).then_some(()));
    assert_eq!(sum_of(&half.result().unwrap()), sum_of(&numbers(0)[..WORDS / 2]));
}
