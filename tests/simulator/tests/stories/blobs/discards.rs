//! When a worker is told to delete the blob of an execution's value.

use allhands_common::id::WorkerId;
use allhands_common::limit::CLIENT_LEASE_MS;
use allhands_common::policy::Policy;
use allhands_common::wire::client::{DONE_WITH_BATCH, KeepRequest};
use allhands_common::wire::worker::Order;

use super::lineage::{only_run, with_value};
use super::*;

/// A cluster whose first task has left [`BLOB`] on worker 1, and whose program has pinned that.
fn with_pinned_value() -> Leader {
    let mut leader = with_value(Policy::default());
    pin(&mut leader);
    leader
}

fn pin(leader: &mut Leader) {
    let keep = KeepRequest {
        blob: BlobRef { id: BLOB, bytes: BYTES },
        replicas: 1,
        known_holder: Some(WorkerId(1)),
        is_recomputable: true,
    };
    leader.client(FromClient::Keep { blobs: vec![keep], is_complete: false });
}

fn release_array() -> FromClient {
    FromClient::Release { blobs: vec![BLOB] }
}

fn drop_handle() -> FromClient {
    FromClient::Dropped { batch: batch(0), tasks: vec![range(0, 1)] }
}

/// The orders among `actions`, and those that were held back to share a message.
fn all_orders(leader: &mut Leader, mut actions: Vec<Action>) -> Vec<(u64, Order)> {
    actions.extend(leader.wait(50));
    orders(&actions)
}

fn discards(leader: &mut Leader, actions: Vec<Action>) -> bool {
    all_orders(leader, actions).contains(&(1, Order::Discard { blob: BLOB }))
}

fn discards_after(leader: &mut Leader, message: FromClient) -> bool {
    let actions = leader.client(message);
    discards(leader, actions)
}

#[test]
fn blob_is_discarded_when_the_program_has_neither_the_execution_nor_the_array() {
    for [first, second] in [[release_array(), drop_handle()], [drop_handle(), release_array()]] {
        let mut leader = with_pinned_value();
        assert!(!discards_after(&mut leader, first));
        assert!(discards_after(&mut leader, second));
    }
}

#[test]
fn blob_waits_for_a_pin_that_is_still_on_its_way() {
    let mut leader = with_value(Policy::default());
    assert!(!discards_after(&mut leader, drop_handle()));

    pin(&mut leader);
    assert!(discards_after(&mut leader, release_array()));
}

#[test]
fn blob_waits_for_its_last_user() {
    let mut leader = with_pinned_value();
    let (worker, run) = only_run(&leader.kept(1, 1, &[value(0, task(0, 0))]));
    assert!(!discards_after(&mut leader, release_array()));
    assert!(!discards_after(&mut leader, drop_handle()));

    let actions = leader.done(worker, run.attempt, task(1, 0));
    assert!(discards(&mut leader, actions));
}

#[test]
fn worker_lets_go_of_a_finished_batchs_result_before_it_discards_the_blob() {
    let mut leader = with_pinned_value();
    leader.client(release_array());
    let actions = leader.acknowledge(0, DONE_WITH_BATCH);

    let orders = all_orders(&mut leader, actions);
    let place = |is_it: fn(&Order) -> bool| orders.iter().position(|(_, it)| is_it(it)).unwrap();
    assert!(
        place(|it| matches!(it, Order::Fetched { .. } | Order::Forget { .. }))
            < place(|it| matches!(it, Order::Discard { .. })),
        "{orders:?}"
    );
}

#[test]
fn blob_stays_for_a_program_that_is_parked() {
    let mut leader = with_pinned_value();
    leader.keep(1, 1, true, &[value(0, task(0, 0))], Policy::default());
    leader.client(release_array());
    leader.client(drop_handle());

    let actions = leader.live(&[1], 2 * CLIENT_LEASE_MS);
    assert!(leader.state.sessions.is_empty());
    assert!(!discards(&mut leader, actions));
}

#[test]
fn new_leader_discards_no_blob_whose_pins_it_has_not_seen() {
    let mut leader = with_pinned_value().succeed();
    register(&mut leader, 1, &[(BLOB, true)]);
    leader.attach(&[]);

    assert!(!discards_after(&mut leader, drop_handle()));
    assert!(!discards_after(&mut leader, release_array()));
}
