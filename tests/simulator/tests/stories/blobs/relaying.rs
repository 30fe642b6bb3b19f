//! Tests the relay, for nodes that cannot reach the holders of a blob.

use allhands_scheduler::Requester;

use super::*;

/// Who is to be given the blob by way of the leader, from which workers, and how many clients are
/// to come.
fn passed(actions: &[Action]) -> Vec<(Requester, Vec<Holder>, usize)> {
    let passed = actions.iter().filter_map(|action| match action {
        Action::Relay { to, blob, from, clients } => {
            assert_eq!(*blob, BlobRef { id: BLOB, bytes: BYTES });
            let from = from.iter().map(|(_, holder, _)| holder.clone()).collect();
            Some((*to, from, clients.len()))
        }
        _ => None,
    });
    passed.collect()
}

fn worker(number: u64) -> Requester {
    Requester::Worker(allhands_common::id::WorkerId(number))
}

#[test]
fn leader_temporarily_relays_blobs_to_an_isolated_worker() {
    let mut leader = with_workers(2);
    have(&mut leader, 2, true);
    offer(&mut leader);
    assert_eq!(passed(&want(&mut leader, 1)), []);
    let unreached = |leader: &mut Leader| leader.worker(1, want_of(BLOB, true));
    let actions = unreached(&mut leader);
    assert_eq!(passed(&actions), [(worker(1), vec![holder(2)], 1)]);
    assert_eq!(named(&actions), [], "it is told by whoever passes it on");
    assert_eq!(passed(&want(&mut leader, 1)).len(), 1, "it is not tried again in vain");
    assert_eq!(passed(&want(&mut leader, 2)), [], "this holds for nobody else");
    leader.live(&[1, 2], 61_000);
    assert_eq!(passed(&want(&mut leader, 1)), []);
}

#[test]
fn leader_relays_blobs_to_a_client_that_cannot_reach_workers() {
    let mut leader = with_workers(1);
    let ask = |leader: &mut Leader| leader.client(sessions::request(BLOB, true));
    let actions = ask(&mut leader);
    assert_eq!(passed(&actions), []);
    assert_eq!(sessions::responses(&actions), [vec![]], "nobody has it");
    have(&mut leader, 1, true);
    assert_eq!(passed(&ask(&mut leader)), [(Requester::Session(SESSION), vec![holder(1)], 0)]);
}

/// When a program or a worker is lost, those who have just tried to reach it can reach the others.
#[test]
fn disconnected_blob_source_does_not_make_the_leader_relay_later_requests() {
    let mut leader = with_workers(3);
    have(&mut leader, 2, true);
    offer(&mut leader);
    let unreached = |leader: &mut Leader, worker| leader.worker(worker, want_of(BLOB, true));
    unreached(&mut leader, 1);
    leader.step(Event::ClientDisconnected { session: SESSION });
    assert_eq!(passed(&unreached(&mut leader, 3)).len(), 1, "this once");
    for worker in [1, 3] {
        assert_eq!(passed(&want(&mut leader, worker)), []);
    }
    leader.live(&[1, 2, 3], 6_000);
    unreached(&mut leader, 1);
    assert_eq!(passed(&want(&mut leader, 1)).len(), 1);
}
