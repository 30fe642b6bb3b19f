//! Tests that the coordinators store a blob when the last workers drain and no program can take it.

use allhands_common::id::WorkerId;
use allhands_scheduler::Requester;

use super::claims::{cache_needs, drain, words};
use super::lineage::cluster;
use super::*;

const CACHED: BlobRef = BlobRef { id: BLOB, bytes: BYTES };

/// A cluster whose leader is copying a cached result from the only worker.
fn rescuing() -> Leader {
    let mut leader = cluster();
    have(&mut leader, 1, true);
    cache_needs(&mut leader, true);
    assert_eq!(drain(&mut leader, 1), []);
    let rescue = Action::Rescue { blob: CACHED, from: vec![(WorkerId(1), holder(1), true)] };
    assert!(leader.live(&[1], 500).contains(&rescue));
    leader
}

#[test]
fn rescued_blob_survives_the_leader_and_returns_to_the_next_worker() {
    let mut leader = rescuing();
    let actions = leader.step(Event::RescueCopyEnded { blob: CACHED, is_stored: true });
    assert_eq!(
        words(&actions),
        [],
        "the draining worker should not release the blob before the copy is replicated"
    );
    assert_eq!(words(&leader.step(Event::RescueReplicated { blob: CACHED })), [(1, false)]);

    let mut leader = leader.succeed();
    leader.wait(5_000);
    cache_needs(&mut leader, true);
    assert!(leader.dispatcher.has_all_blobs(&[BLOB]));
    assert_eq!(words(&register(&mut leader, 2, &[])), [(2, true)]);
    let serve = Action::ServeRescued { to: Requester::Worker(WorkerId(2)), blob: CACHED };
    assert!(want(&mut leader, 2).contains(&serve));
    have(&mut leader, 2, true);
    leader.live(&[2], 500);
    assert!(leader.state.rescued_blobs.is_empty());
}

#[test]
fn rescued_blob_is_deleted_when_nothing_needs_it() {
    let mut leader = rescuing();
    leader.step(Event::RescueCopyEnded { blob: CACHED, is_stored: true });
    leader.step(Event::RescueReplicated { blob: CACHED });
    leader.wait(70_000);
    assert!(leader.state.rescued_blobs.contains(&CACHED));
    cache_needs(&mut leader, false);
    leader.wait(500);
    assert!(leader.state.rescued_blobs.is_empty());
}

#[test]
fn failed_rescue_lets_the_worker_go() {
    let mut leader = rescuing();
    let actions = leader.step(Event::RescueCopyEnded { blob: CACHED, is_stored: false });
    assert_eq!(words(&actions), [(1, false)]);
    assert!(leader.state.rescued_blobs.is_empty());
}

#[test]
fn cached_result_beyond_the_limit_is_not_rescued() {
    let mut leader = cluster();
    let huge = BlobRef { id: BLOB, bytes: (4 << 30) + 1 };
    leader.worker(1, FromWorker::HaveBlobs { added: vec![(huge, true)], removed: Vec::new() });
    leader.step(Event::CacheBlobsChanged { blobs: vec![huge], released: Vec::new() });
    assert_eq!(drain(&mut leader, 1), [(1, false)]);
}

/// A cluster whose only worker keeps a cached result, and whose leader knows all claims.
fn idle() -> Leader {
    let mut leader = cluster();
    have(&mut leader, 1, true);
    cache_needs(&mut leader, true);
    leader.live(&[1], 61_000);
    leader
}

fn dispensable(leader: &mut Leader, needs_cache: bool) -> Vec<WorkerId> {
    let now = leader.now;
    leader.dispatcher.prepare_to_dismiss(now, needs_cache)
}

#[test]
fn idle_worker_is_dispensable_once_its_blob_is_rescued_in_advance() {
    let mut leader = idle();
    assert_eq!(dispensable(&mut leader, false), [WorkerId(1)]);
    assert_eq!(dispensable(&mut leader, true), []);
    let rescue = Action::Rescue { blob: CACHED, from: vec![(WorkerId(1), holder(1), true)] };
    assert!(leader.live(&[1], 500).contains(&rescue));
    leader.step(Event::RescueCopyEnded { blob: CACHED, is_stored: true });
    assert_eq!(dispensable(&mut leader, true), [], "only the leader has the blob so far");
    leader.step(Event::RescueReplicated { blob: CACHED });
    leader.live(&[1], 30_000);
    assert_eq!(dispensable(&mut leader, true), [WorkerId(1)]);

    leader.live(&[1], 91_000);
    assert!(leader.state.rescued_blobs.is_empty(), "the worker has stayed after all");
}

#[test]
fn idle_worker_is_needed_while_its_blob_cannot_be_rescued() {
    let mut leader = idle();
    dispensable(&mut leader, true);
    leader.live(&[1], 500);
    let actions = leader.step(Event::RescueCopyEnded { blob: CACHED, is_stored: false });
    assert_eq!(words(&actions), []);
    assert_eq!(dispensable(&mut leader, true), []);

    let mut leader = cluster();
    let huge = BlobRef { id: BLOB, bytes: (4 << 30) + 1 };
    leader.worker(1, FromWorker::HaveBlobs { added: vec![(huge, true)], removed: Vec::new() });
    leader.step(Event::CacheBlobsChanged { blobs: vec![huge], released: Vec::new() });
    dispensable(&mut leader, true);
    let actions = leader.live(&[1], 61_000);
    assert!(!actions.iter().any(|action| matches!(action, Action::Rescue { .. })));
    assert_eq!(dispensable(&mut leader, true), []);
}

#[test]
fn results_that_the_coordinators_cannot_take_keep_only_two_workers_on() {
    let mut leader = cluster();
    register_spot(&mut leader, 2);
    register_spot(&mut leader, 3);
    register(&mut leader, 4, &[]);
    let huge = BlobRef { id: BLOB, bytes: 9 << 30 };
    let add = |leader: &mut Leader, worker| {
        let added = vec![(huge, true)];
        leader.worker(worker, FromWorker::HaveBlobs { added, removed: Vec::new() });
    };
    add(&mut leader, 2);
    add(&mut leader, 3);
    leader.step(Event::CacheBlobsChanged { blobs: vec![huge], released: Vec::new() });
    leader.live(&[1, 2, 3, 4], 61_000);
    assert_eq!(dispensable(&mut leader, true), []);
    add(&mut leader, 1);
    assert_eq!(dispensable(&mut leader, true), [], "only one refuge has the result so far");
    add(&mut leader, 4);
    assert_eq!(dispensable(&mut leader, true), [WorkerId(2), WorkerId(3)]);

    leader.live(&[1, 2, 3], 20_000);
    assert_eq!(dispensable(&mut leader, true), [WorkerId(3)], "a lost refuge should be replaced");

    leader.live(&[1, 2, 3], 91_000);
    assert!(leader.dispatcher.is_staying(WorkerId(3)), "the request to dismiss should expire");
}
