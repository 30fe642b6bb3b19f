//! Publishes the current leader to the rest of the process: the core loop, which tells workers and clients, and the operator's
//! views. Derived from openraft's metrics, and never stored.

use std::time::Duration;

use allhands_server::log::Leadership;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use openraft::{Instant as _, ServerState};

use super::config::{ELECTION_MS, HEARTBEAT_MS};
use super::machine::Machine;
use super::types::{TypeConfig, leader_of};

type Raft = openraft::Raft<TypeConfig, Machine>;

/// The current leadership, and whether this node leads but has yet to hear from its quorum.
fn now(raft: &Raft) -> (Leadership, bool) {
    // Read in this order: openraft publishes in the opposite one.
    let server = raft.server_metrics().borrow_watched().clone();
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    // A committed vote is a leader that a quorum has elected.
    let elected = server.vote.committed && server.current_leader.is_some();
    let leader = elected.then(|| leader_of(server.vote.leader_id));
    let leads = server.state == ServerState::Leader && leader.is_some();
    // A lone voter is its own quorum, and sends no heartbeat whose answer would say so.
    let alone = server.membership_config.membership().voter_ids().eq([server.id]);
    let heard =
        alone || acked.is_some_and(|at| at.elapsed() < Duration::from_millis(ELECTION_MS.1));
    (Leadership { leader, am_leader: leads && heard }, leads && !heard)
}

/// Keeps `leadership` up to date until openraft stops.
pub(crate) async fn follow(raft: Raft, leadership: watch::Sender<Leadership>) {
    // Not `metrics`: openraft publishes those at each turn of its loop, changed or not.
    let (mut server, mut data) = (raft.server_metrics(), raft.data_metrics());
    // A quorum that falls silent changes no metric.
    let mut tick = interval(Duration::from_millis(HEARTBEAT_MS));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while raft.metrics().borrow_watched().running_state.is_ok() {
        let (seen, awaits_quorum) = now(&raft);
        leadership.send_if_modified(|known| std::mem::replace(known, seen) != seen);
        tokio::select! {
            changed = server.changed() => if changed.is_err() { break },
            changed = data.changed(), if awaits_quorum => if changed.is_err() { break },
            _ = tick.tick() => {}
        }
    }
    leadership.send_replace(Leadership::NONE);
}
