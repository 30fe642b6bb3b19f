//! Tests which sources of a blob the leader lists to the workers that ask for it.

mod archives;
mod call_arrays;
mod calls;
mod changed_files;
mod claims;
mod damage;
mod discards;
mod jobs;
mod lineage;
mod lost;
mod random;
mod relaying;
mod rescue;
mod sessions;

use std::collections::BTreeMap;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, BootId, CoordinatorId, RequestId, SessionId, Term};
use allhands_common::limit::{
    HOLDERS_LISTED_MAX, SESSION_OFFERS_MAX, WORKER_BLOB_REQUESTS_MAX, WORKER_BLOBS_MAX,
};
use allhands_common::resources::Resources;
use allhands_common::role::Role;
use allhands_common::wire::client::{FromClient, Offer, ToClient};
use allhands_common::wire::data::{Holder, Node};
use allhands_common::wire::driver::SPOT_RESOURCE;
use allhands_common::wire::worker::{FromWorker, StoreInfo};
use allhands_scheduler::{Action, Config, Event};

use crate::support::*;

const BLOB: BlobId = BlobId([5; 32]);
const BYTES: u64 = 7 << 20;

/// A different blob id for each number.
fn blob(number: usize) -> BlobId {
    let mut id = [6; 32];
    id[..8].copy_from_slice(&(number as u64).to_le_bytes());
    BlobId(id)
}

fn holder(worker: u64) -> Holder {
    let addresses = vec![([10, 0, 0, 1], 7000 + u16::try_from(worker).unwrap()).into()];
    Holder { node: Node { role: Role::Worker, name: format!("node{worker}") }, addresses }
}

fn client() -> Holder {
    Holder { node: Node { role: Role::Client, name: "ann".into() }, addresses: Vec::new() }
}

fn named_with_length(blobs: &[(BlobId, bool)]) -> Vec<(BlobRef, bool)> {
    blobs.iter().map(|(id, whole)| (BlobRef { id: *id, bytes: BYTES }, *whole)).collect()
}

fn store_info(worker: u64, blobs: &[(BlobId, bool)]) -> StoreInfo {
    let Holder { node, addresses } = holder(worker);
    StoreInfo {
        node_name: node.name,
        addresses,
        blobs: named_with_length(blobs),
        result_batches: Vec::new(),
    }
}

fn register(leader: &mut Leader, worker: u64, blobs: &[(BlobId, bool)]) -> Vec<Action> {
    let mut registration = registration(worker, Resources::cpus(1), Vec::new());
    *registration.store_info = store_info(worker, blobs);
    leader.worker(worker, FromWorker::Register(registration))
}

fn register_spot(leader: &mut Leader, worker: u64) {
    let resources = Resources::cpus(1).with(SPOT_RESOURCE, 1);
    let mut registration = registration(worker, resources, Vec::new());
    *registration.store_info = store_info(worker, &[]);
    leader.worker(worker, FromWorker::Register(registration));
}

/// A leader with a client, and workers that hold nothing.
fn with_workers(workers: u64) -> Leader {
    let mut leader = Leader::new();
    leader.attach(&[]);
    for worker in 1..=workers {
        register(&mut leader, worker, &[]);
    }
    leader
}

fn want_of(blob: BlobId, use_relay: bool) -> FromWorker {
    FromWorker::WantBlob { blob: BlobRef { id: blob, bytes: BYTES }, use_relay }
}

fn want(leader: &mut Leader, worker: u64) -> Vec<Action> {
    leader.worker(worker, want_of(BLOB, false))
}

fn have(leader: &mut Leader, worker: u64, whole: bool) -> Vec<Action> {
    let added = named_with_length(&[(BLOB, whole)]);
    leader.worker(worker, FromWorker::HaveBlobs { added, removed: Vec::new() })
}

fn lose(leader: &mut Leader, worker: u64) -> Vec<Action> {
    leader.worker(worker, FromWorker::HaveBlobs { added: Vec::new(), removed: vec![BLOB] })
}

fn offer(leader: &mut Leader) -> Vec<Action> {
    leader.client(FromClient::Offer { blobs: vec![offer_of(BLOB)] })
}

fn offer_of(id: BlobId) -> Offer {
    Offer { blob: BlobRef { id, bytes: BYTES }, changed_path: None, held: false }
}

/// For each worker that `actions` answer, the holders that it is told of.
fn named(actions: &[Action]) -> Vec<(u64, Vec<(Holder, bool)>)> {
    let named = actions.iter().filter_map(|action| match action {
        Action::SendHolders { worker, blob, holders } => {
            assert_eq!(*blob, BLOB);
            Some((worker.0, holders.clone()))
        }
        _ => None,
    });
    named.collect()
}

fn wanted_by(worker: u64) -> ToClient {
    ToClient::BlobWanted { blob: BLOB, requester: holder(worker) }
}

#[test]
fn client_that_has_a_blob_is_asked_to_connect_to_the_worker_that_needs_it() {
    let mut leader = with_workers(1);
    offer(&mut leader);
    let actions = want(&mut leader, 1);
    assert_eq!(named(&actions), [(1, vec![(client(), true)])]);
    assert_eq!(told(&actions), [wanted_by(1)]);
}

/// The worker is told of partial holders once. If it asks again, it waits for the client instead of
/// being sent to them again.
#[test]
fn request_for_a_blob_waits_while_the_client_that_has_it_is_disconnected() {
    let mut leader = with_workers(3);
    offer(&mut leader);
    have(&mut leader, 2, false);
    leader.step(Event::ClientDisconnected { session: SESSION });
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![(holder(2), false)])]);
    assert_eq!(named(&want(&mut leader, 1)), []);
    assert_eq!(named(&have(&mut leader, 3, false)), []);
    leader.attach(&[]);
    let [(1, holders)] = &named(&offer(&mut leader))[..] else {
        panic!("worker 1 should be told of the holders")
    };
    assert!(holders.contains(&(client(), true)));

    leader.step(Event::ClientDisconnected { session: SESSION });
    assert_eq!(named(&want(&mut leader, 1)), []);
    leader.live(&[1, 2, 3], 15_100);
    assert_eq!(
        named(&want(&mut leader, 1)).len(),
        1,
        "the request should be answered once the client's session has expired"
    );
}

#[test]
fn blob_listing_shows_size_and_handle_count() {
    let mut leader = with_workers(2);
    let seen = |leader: &Leader| {
        let view = leader.dispatcher.blobs();
        view.blobs
            .iter()
            .map(|blob| (blob.bytes, blob.handles, blob.workers_count))
            .collect::<Vec<_>>()
    };
    offer(&mut leader);
    assert_eq!(seen(&leader), [(BYTES, 1, 0)]);
    have(&mut leader, 1, false);
    assert_eq!(seen(&leader), [(BYTES, 1, 1)]);
    leader.client(FromClient::Withdraw { blobs: vec![BLOB] });
    assert_eq!(
        seen(&leader),
        [(BYTES, 0, 1)],
        "the blob should be listed while a worker has part of it"
    );
}

#[test]
fn workers_waiting_for_a_blob_are_notified_when_a_source_appears() {
    let mut leader = with_workers(3);
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);
    assert_eq!(
        named(&want(&mut leader, 2)),
        [(2, vec![])],
        "a worker that only wants the blob should not be listed as a holder"
    );
    let actions = offer(&mut leader);
    let both = named(&actions);
    assert_eq!(both.len(), 2, "both waiting workers should be answered: {both:?}");
    assert!(
        both.iter().all(|(_, holders)| holders.contains(&(client(), true))),
        "the client should be listed as a source: {both:?}"
    );
    assert_eq!(told(&actions), [wanted_by(1), wanted_by(2)]);
    assert_eq!(
        named(&have(&mut leader, 3, true)),
        [],
        "workers that already know a holder should not be told again"
    );
}

#[test]
fn worker_that_requests_a_blob_is_directed_to_workers_that_requested_it_earlier() {
    let mut leader = with_workers(3);
    offer(&mut leader);
    want(&mut leader, 1);
    have(&mut leader, 1, false);
    want(&mut leader, 2);
    let named = named(&want(&mut leader, 3));
    let (_, mut holders) = named[0].clone();
    holders.sort_by_key(|(holder, _)| holder.node.name.clone());
    assert_eq!(holders, [(client(), true), (holder(1), false), (holder(2), false)]);
}

#[test]
fn client_is_not_listed_as_a_blob_source_once_two_workers_have_the_whole_blob() {
    let mut leader = with_workers(3);
    offer(&mut leader);
    have(&mut leader, 1, true);
    let actions = want(&mut leader, 3);
    assert_eq!(named(&actions), [(3, vec![(holder(1), true), (client(), true)])]);
    have(&mut leader, 2, true);
    let actions = want(&mut leader, 3);
    let (_, holders) = named(&actions)[0].clone();
    assert!(
        !holders.contains(&(client(), true)),
        "the client should no longer be listed: {holders:?}"
    );
    assert_eq!((holders.len(), told(&actions).len()), (2, 0));
}

#[test]
fn worker_that_sent_a_corrupt_blob_is_used_as_a_source_only_if_no_other_remains() {
    let mut leader = with_workers(4);
    have(&mut leader, 1, true);
    have(&mut leader, 2, true);
    let wrong = |worker| FromWorker::CorruptData { node: holder(worker).node, blob: BLOB };
    leader.worker(3, wrong(1));
    // Reporting the blob again does not restore trust in the worker.
    have(&mut leader, 1, true);
    for worker in [3, 4] {
        assert_eq!(named(&want(&mut leader, worker)), [(worker, vec![(holder(2), true)])]);
        leader.worker(worker, FromWorker::HaveBlobs { added: vec![], removed: vec![BLOB] });
    }
    lose(&mut leader, 2);
    assert_eq!(named(&want(&mut leader, 4)), [(4, vec![(holder(1), true)])]);
    register(&mut leader, 1, &[(BLOB, true)]);
    leader.worker(3, wrong(9));
}

#[test]
fn worker_that_sent_several_corrupt_blobs_is_avoided_for_other_blobs_too() {
    let mut leader = with_workers(4);
    for (by, blob) in [(3, 7), (4, 8)] {
        let node = holder(1).node;
        let blob = BlobId([blob; 32]);
        leader.worker(by, FromWorker::CorruptData { node, blob });
        // Registering again does not clear the worker's record.
        register(&mut leader, 1, &[(BLOB, true)]);
    }
    have(&mut leader, 2, true);
    assert_eq!(named(&want(&mut leader, 3)), [(3, vec![(holder(2), true)])]);
}

#[test]
fn hundreds_of_requests_for_a_blob_are_spread_over_many_sources() {
    let mut leader = with_workers(300);
    for worker in 1..=10 {
        have(&mut leader, worker, true);
    }
    let mut asked: BTreeMap<String, u32> = BTreeMap::new();
    for worker in 11..=300 {
        let (_, holders) = named(&want(&mut leader, worker)).remove(0);
        assert!(holders.len() <= HOLDERS_LISTED_MAX);
        assert!(holders.iter().any(|(_, whole)| *whole));
        assert!(
            !holders.contains(&(holder(worker), false)),
            "a worker should not be sent to itself"
        );
        for (holder, _) in holders {
            *asked.entry(holder.node.name).or_default() += 1;
        }
    }
    let most = asked.values().max().unwrap();
    assert!(
        *most <= 2 * 290 * 4 / 10,
        "requests should be spread out, but one holder was listed {most} times"
    );
    assert!(
        asked.len() > 250,
        "most workers should be listed as a source, but only {} were",
        asked.len()
    );
}

#[test]
fn sources_listed_for_a_blob_always_include_a_complete_copy() {
    let mut leader = with_workers(40);
    offer(&mut leader);
    for worker in 2..=40 {
        have(&mut leader, worker, false);
        let (_, holders) = named(&want(&mut leader, 1)).remove(0);
        assert!(
            holders.contains(&(client(), true)),
            "the client has the only complete copy, and should be listed: {holders:?}"
        );
    }
}

#[test]
fn deleted_or_unreachable_copy_of_a_blob_is_not_listed_as_a_source() {
    let mut leader = with_workers(3);
    offer(&mut leader);
    leader.client(FromClient::Withdraw { blobs: vec![BLOB] });
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);

    have(&mut leader, 2, true);
    lose(&mut leader, 2);
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);

    have(&mut leader, 2, true);
    leader.step(Event::WorkerDisconnected { worker: allhands_common::id::WorkerId(2) });
    assert_eq!(
        named(&want(&mut leader, 1)),
        [(1, vec![])],
        "a disconnected worker should not be listed"
    );
    let again = register(&mut leader, 2, &[(BLOB, true)]);
    assert_eq!(
        named(&again),
        [(1, vec![(holder(2), true)])],
        "a reconnected worker should be listed"
    );

    leader.live(&[1, 3], 2500);
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])], "a silent worker should not be listed");
    assert_eq!(
        named(&leader.heartbeat(2, 1000, 0, Vec::new())),
        [(1, vec![(holder(2), true)])],
        "a heartbeat should make the worker a source again"
    );
}

#[test]
fn leader_forgets_the_blobs_that_a_restarted_worker_no_longer_reports() {
    let mut leader = with_workers(2);
    have(&mut leader, 2, true);
    let mut new = registration(2, Resources::cpus(1), Vec::new());
    new.boot = BootId([2; 16]);
    *new.store_info = store_info(2, &[]);
    leader.worker(2, FromWorker::Register(new));
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);
}

#[test]
fn client_stops_being_a_blob_source_when_it_disconnects_or_ends_its_session() {
    let mut leader = with_workers(1);
    offer(&mut leader);
    leader.step(Event::ClientDisconnected { session: SESSION });
    assert_eq!(
        named(&want(&mut leader, 1)),
        [],
        "the request should wait, because the client may reconnect"
    );
    assert_eq!(named(&leader.attach(&[])), []);
    assert_eq!(named(&offer(&mut leader)), [(1, vec![(client(), true)])]);
    leader.client(FromClient::Detach);
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);
    assert_eq!(told(&offer(&mut leader)), [ToClient::SessionExpired]);
    assert_eq!(
        leader.dispatcher.blobs().blobs.len(),
        1,
        "only the worker's request should be left"
    );
}

#[test]
fn worker_that_gave_up_on_a_blob_is_not_notified_of_new_sources() {
    let mut leader = with_workers(2);
    want(&mut leader, 1);
    lose(&mut leader, 1);
    assert_eq!(named(&offer(&mut leader)), []);
    assert_eq!(leader.dispatcher.blobs().blobs[0].wanted_by, 0);
}

#[test]
fn worker_without_an_address_is_not_listed_as_a_blob_source() {
    let mut leader = with_workers(1);
    let mut alone = registration(2, Resources::cpus(1), Vec::new());
    *alone.store_info = StoreInfo { addresses: Vec::new(), ..store_info(2, &[(BLOB, true)]) };
    leader.worker(2, FromWorker::Register(alone));
    assert_eq!(named(&want(&mut leader, 1)), [(1, vec![])]);
    offer(&mut leader);
    let actions = want(&mut leader, 2);
    assert_eq!((named(&actions), told(&actions)), (vec![(2, vec![])], vec![]));
}

#[test]
fn new_leader_learns_blob_locations_from_workers_and_clients() {
    let mut leader = with_workers(2);
    offer(&mut leader);
    have(&mut leader, 2, true);
    let mut leader = leader.succeed();
    register(&mut leader, 1, &[]);
    assert_eq!(
        named(&want(&mut leader, 1)),
        [],
        "the request should wait for the client, which may have the blob"
    );
    let actions = register(&mut leader, 2, &[(BLOB, true)]);
    assert_eq!(named(&actions), [(1, vec![(holder(2), true)])]);
    leader.attach(&[]);
    offer(&mut leader);
    let (_, holders) = named(&want(&mut leader, 1)).remove(0);
    assert_eq!(holders, [(holder(2), true), (client(), true)]);
}

#[test]
fn client_remains_a_blob_source_when_the_session_of_another_client_ends() {
    let mut leader = with_workers(1);
    offer(&mut leader);
    let other = SessionId([8; 16]);
    let say = |leader: &mut Leader, message| {
        leader.step(Event::Client { session: other, owner: "bob".into(), message })
    };
    let attach =
        FromClient::Attach { session: other, low_water_mark: RequestId(0), batches: Vec::new() };
    say(&mut leader, attach);
    say(&mut leader, FromClient::Offer { blobs: vec![offer_of(BLOB)] });
    let view = leader.dispatcher.blobs();
    assert_eq!(view.blobs[0].clients, ["bob", "ann"]);
    leader.client(FromClient::Detach);
    let (_, holders) = named(&want(&mut leader, 1)).remove(0);
    let bob = Holder { node: Node { role: Role::Client, name: "bob".into() }, ..client() };
    assert_eq!(holders, [(bob, true)]);
}

#[test]
fn leader_tracks_a_limited_number_of_blobs_per_worker_and_client() {
    let config = Config::new(CoordinatorId(1), Term(1));
    let state = allhands_scheduler::State::default();
    let mut leader = Leader::configured(config, state, allhands_common::time::Instant(0));
    leader.attach(&[]);
    let all: Vec<(BlobId, bool)> = (0..WORKER_BLOBS_MAX + 9).map(|n| (blob(n), true)).collect();
    register(&mut leader, 1, &all);
    assert_eq!(leader.dispatcher.blobs().omitted as usize + 1024, WORKER_BLOBS_MAX);
    let added = named_with_length(&[(blob(WORKER_BLOBS_MAX + 20), true)]);
    leader.worker(1, FromWorker::HaveBlobs { added, removed: Vec::new() });
    assert_eq!(leader.dispatcher.blobs().omitted as usize + 1024, WORKER_BLOBS_MAX);

    register(&mut leader, 1, &[]);
    assert_eq!(leader.dispatcher.blobs().blobs.len(), 0);
    for number in 0..WORKER_BLOB_REQUESTS_MAX + 9 {
        leader.worker(1, want_of(blob(number), false));
    }
    let view = leader.dispatcher.blobs();
    assert_eq!(view.blobs.len() as u64 + view.omitted, WORKER_BLOB_REQUESTS_MAX as u64);

    let blobs = (0..SESSION_OFFERS_MAX + 9).map(|number| offer_of(blob(number))).collect();
    leader.client(FromClient::Offer { blobs });
    let view = leader.dispatcher.blobs();
    assert_eq!(view.blobs.len() as u64 + view.omitted, SESSION_OFFERS_MAX as u64);
}
