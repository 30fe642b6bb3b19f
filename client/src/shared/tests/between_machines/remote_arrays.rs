//! Tests of handles on arrays that workers store: which bytes are transferred, how long they are
//! kept, and what happens when their holder ends.

use std::ops::Range;
use std::time::{Duration, Instant};

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::arrays::transport::BlobPinner;
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId, WorkerId};
use allhands_common::lineage::Unrecoverable;
use allhands_common::wire::client::KeepRequest;
use allhands_session::remote::{Producer, Remedy, RemoteArray};
use allhands_store::blobs::{BlobInfo, PutError};
use allhands_test_support::eventually;

use super::*;
use crate::Shared;
use crate::cluster::Cluster;

/// Stores a blob on a worker, as a task's result would. Returns its reference and its bytes.
fn made(worker: &TestWorker, bytes: usize) -> (BlobRef, Vec<u8>) {
    let content = content(bytes);
    let blob = worker.store.put_bytes(&content).unwrap();
    (BlobRef { id: blob.id(), bytes: bytes as u64 }, content)
}

/// A handle on the blob, like one that is decoded from a task's outcome.
fn handle(client: &Cluster, blob: BlobRef, replicas: u8) -> Shared<[u8]> {
    let data_plane = client.link().blobs().data_plane().unwrap();
    assert!(data_plane.session().pin_blob(KeepRequest {
        blob,
        replicas,
        known_holder: None,
        is_recomputable: false
    }));
    let task = TaskId { batch: BatchId([1; 16]), index: 3 };
    let remedy = Remedy::None(Unrecoverable::NoLineage);
    let maker = Producer { task, spec: None, worker: Some(WorkerId(7)), remedy };
    let mapping = Mapping::remote(Box::new(RemoteArray::new(blob, maker, Arc::clone(data_plane))));
    Shared::new(mapping, 0, &[blob.bytes]).unwrap()
}

fn until_whole(worker: &TestWorker, blob: BlobRef) {
    let whole = |id| worker.store.peek(id).is_some_and(|blob| blob.is_complete());
    eventually("the blob is whole", || whole(&blob.id));
}

#[test]
fn remote_array_transfers_only_the_parts_that_are_read() {
    let cluster = TestCluster::start(1);
    let worker = cluster.worker("one");
    let client = cluster.client();
    let (blob, content) = made(&worker, 20 * MIB + 7);
    let array = handle(&client, blob, 1);
    let slices: Vec<_> = (0..8).map(|at| array.slice(at * MIB + 1..at * MIB + 9)).collect();
    let sent = || worker.fetcher.traffic().sent_bytes as usize;
    assert_eq!(sent(), 0);
    let begun = Instant::now();
    let is_within = |bytes: Range<usize>| {
        let sent = sent();
        let undisturbed = begun.elapsed() < SILENCE;
        assert!(
            sent >= bytes.start && (sent < bytes.end || !undisturbed),
            "the bytes sent should be within {bytes:?}, but are {sent}"
        );
    };
    let part = array.slice(3 * MIB + 1..5 * MIB);
    assert!(part[..] == content[3 * MIB + 1..5 * MIB]);
    is_within(2 * MIB..3 * MIB);
    // Read several slices at once. Some of their chunks have already been fetched.
    std::thread::scope(|scope| {
        for (at, slice) in slices.iter().enumerate() {
            let content = &content;
            scope.spawn(move || assert_eq!(slice[..], content[at * MIB + 1..at * MIB + 9]));
        }
    });
    is_within(8 * MIB..9 * MIB);
    assert!(*array == content[..]);
    is_within(20 * MIB..22 * MIB);
    // The whole array has been fetched, so it should stay readable without the worker.
    worker.kill();
    assert!(array.clone().slice(0..blob.bytes as usize)[..] == content[..]);
    let mut own = array.slice(5..7).to_mut().unwrap();
    own[0] ^= 1;
    assert_eq!(own[0], content[5] ^ 1);
}

#[test]
fn worker_with_a_full_store_evicts_an_array_only_after_its_last_handle_is_dropped() {
    let cluster = TestCluster::start(1);
    let worker = cluster.worker_with("one", 30 << 20);
    let client = cluster.client();
    let (blob, _) = made(&worker, 16 * MIB);
    let array = handle(&client, blob, 1);
    let other = handle(&client, blob, 1);
    let is_kept = |kept: bool| {
        let pinned = |info: &BlobInfo| info.id == blob.id && !info.owners.is_empty();
        eventually("the pin is as wanted", || worker.store.list().iter().any(pinned) == kept);
    };
    is_kept(true);
    drop(array);
    let put = || worker.store.put_bytes(&content(20 * MIB));
    assert!(matches!(put(), Err(PutError::Full(_))));
    drop(other);
    is_kept(false);
    put().unwrap();
    assert!(worker.store.get(&blob.id).is_none());
}

#[test]
#[ignore = "slow"]
fn array_is_replicated_again_after_a_worker_with_a_copy_is_lost() {
    let cluster = TestCluster::start(1);
    let one = cluster.worker("one");
    let two = cluster.worker("two");
    let client = cluster.client();
    let (blob, content) = made(&one, 5 * MIB + 1);
    let array = handle(&client, blob, 2);
    until_whole(&two, blob);
    let three = cluster.worker("three");
    one.kill();
    until_whole(&three, blob);
    two.kill();
    assert!(*array == content[..]);
}

#[test]
fn stored_array_gets_the_requested_replica_count() {
    let cluster = TestCluster::start(1);
    let workers = [cluster.worker("one"), cluster.worker("two"), cluster.worker("three")];
    let client = cluster.client();
    cluster.until_workers(3);
    let content = content(3 * MIB + 1);
    let array = client.put(&content).unwrap();
    array.replicate(2).unwrap();
    let Some(id) = array.mapping().known_blob_id() else {
        panic!("an array stored with `put` should have a blob id")
    };
    let blob = BlobRef { id, bytes: content.len() as u64 };
    cluster.until_held(id, 2);
    array.clone().replicate(3).unwrap();
    for worker in &workers {
        until_whole(worker, blob);
    }
    let pinned = |worker: &TestWorker| {
        worker.store.list().iter().any(|info| info.id == id && !info.owners.is_empty())
    };
    eventually("all workers pin it", || workers.iter().all(pinned));
    drop(array);
    eventually("no worker pins it", || !workers.iter().any(pinned));
}

#[test]
#[ignore = "slow"]
fn array_is_still_replicated_after_a_leader_change() {
    let mut cluster = TestCluster::start(3);
    let one = cluster.worker("one");
    let client = cluster.client();
    let (blob, content) = made(&one, 5 * MIB + 1);
    let array = handle(&client, blob, 2);
    cluster.until_held(blob.id, 1);
    cluster.kill_leader();
    let two = cluster.worker("two");
    until_whole(&two, blob);
    one.kill();
    assert!(*array == content[..]);
}

#[test]
fn worker_shuts_down_at_once_if_no_other_worker_can_take_its_arrays() {
    let cluster = TestCluster::start(1);
    let mut one = cluster.worker("one");
    let client = cluster.client();
    let (blob, _) = made(&one, MIB);
    let _array = handle(&client, blob, 1);
    cluster.until_held(blob.id, 1);
    let begun = Instant::now();
    one.drain();
    one.ended();
    assert!(
        begun.elapsed() < Duration::from_secs(20),
        "the worker should shut down promptly, but took {:?}",
        begun.elapsed()
    );
}

#[test]
#[ignore = "slow"]
fn lost_array_is_named_in_the_error() {
    let cluster = TestCluster::start(1);
    let one = cluster.worker("one");
    let client = cluster.client();
    let (blob, content) = made(&one, 3 * MIB);
    let array = handle(&client, blob, 1);
    let slice = array.slice(2 * MIB..2 * MIB + 4);
    assert_eq!(slice[..], content[2 * MIB..2 * MIB + 4]);
    one.kill();
    let error = array.load().unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::BlobLost { .. })), "{error}");
    let text = error.to_string();
    let array_of = "(execution 0101";
    for part in [array_of, ":3) was lost with worker 7", "`replicas`"] {
        assert!(text.contains(part), "{text}");
    }
    // The slice that was already fetched should stay readable. Reading any other part should panic
    // with a message that names the array.
    assert_eq!(slice[..], content[2 * MIB..2 * MIB + 4]);
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| array[0])).unwrap_err();
    let words = panic.downcast::<String>().unwrap();
    assert!(words.starts_with("cannot read a shared array") && words.contains(array_of), "{words}");
}

#[test]
fn loading_a_remote_array_fails_after_the_client_disconnects() {
    let cluster = TestCluster::start(1);
    let one = cluster.worker("one");
    let client = cluster.client();
    let (blob, _) = made(&one, MIB);
    let array = handle(&client, blob, 1);
    drop(client);
    let error = array.load().unwrap_err().to_string();
    assert!(error.contains("session has ended"), "{error}");
}
