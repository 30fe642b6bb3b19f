//! Publishes the current leader to the rest of the process: the core loop, which tells workers and
//! clients, and the operator's views. Derived from openraft's metrics, and never stored. A leader
//! keeps its lease by heartbeats.

use std::time::Duration;

use allhands_server::log::{Leader, Leadership};
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use openraft::{Instant as _, ServerState};

use super::config::{ELECTION_TIMEOUT_MS, HEARTBEAT_MS};
use super::machine::Machine;
use super::types::{TypeConfig, leader_of};

type Raft = openraft::Raft<TypeConfig, Machine>;

/// How long the leader may accept proposals after a quorum has responded.
const LEASE: Duration = Duration::from_millis(ELECTION_TIMEOUT_MS.1);

/// How long a leader may go without committing its pending entries before it stops sending
/// heartbeats. A busy disk can take seconds to sync, and an election would not help then.
const COMMIT_STALL_MAX: Duration = Duration::from_secs(10);

/// Longest pause between two checks whether openraft still runs.
const POLL_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_MS);

/// Returns the leader that a quorum has elected. If this node is that leader, also returns the
/// remaining time of its lease.
fn elected_leader(raft: &Raft) -> (Option<Leader>, Option<Duration>) {
    // Read the server metrics before the data metrics, because openraft publishes them in the
    // opposite order.
    let server = raft.server_metrics().borrow_watched().clone();
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    let is_elected = server.vote.committed && server.current_leader.is_some();
    let leader = is_elected.then(|| leader_of(server.vote.leader_id));
    // A lone voter is its own quorum. It sends no heartbeats, so no acknowledgement would renew its
    // lease.
    let lease = match server.membership_config.membership().voter_ids().eq([server.id]) {
        true => LEASE,
        false => acked.map_or(Duration::ZERO, |at| LEASE.saturating_sub(at.elapsed())),
    };
    (leader, (is_elected && server.state == ServerState::Leader).then_some(lease))
}

/// Keeps `leadership` up to date until openraft stops.
pub(crate) async fn publish_changes(raft: Raft, leadership: watch::Sender<Leadership>) {
    // Do not watch `raft.metrics()`, which openraft publishes on every iteration of its loop, even
    // without a change.
    let mut server = raft.server_metrics();
    let mut data = raft.data_metrics();
    while raft.metrics().borrow_watched().running_state.is_ok() {
        let (leader, lease) = elected_leader(&raft);
        let rest = lease.filter(|rest| !rest.is_zero());
        let seen = Leadership { leader, am_leader: rest.is_some() };
        leadership.send_if_modified(|current| std::mem::replace(current, seen) != seen);
        let awaits_quorum = lease.is_some() && rest.is_none();
        tokio::select! {
            changed = server.changed() => if changed.is_err() { break },
            changed = data.changed(), if awaits_quorum => if changed.is_err() { break },
            // Wake up when the lease expires, because no metric changes then. Until the core loop
            // learns of the expiry, it starts leading again after each refused proposal.
            () = sleep(rest.map_or(POLL_INTERVAL, |rest| rest.min(POLL_INTERVAL))) => {}
        }
    }
    leadership.send_replace(Leadership::NONE);
}

/// Sends heartbeats whenever this node leads, until openraft stops. Heartbeats do not touch the
/// disk, so they would let a leader with a hung disk keep its lease. A leader that cannot commit
/// therefore stops sending them.
pub(crate) async fn send_heartbeats(raft: Raft) {
    let mut awaited = None;
    let mut since = Instant::now();
    let mut is_silent = false;
    while is_silent || raft.trigger().heartbeat().await.is_ok() {
        sleep(Duration::from_millis(HEARTBEAT_MS)).await;
        let next = first_uncommitted(&raft);
        if next.is_none() || next != awaited {
            awaited = next;
            since = Instant::now();
            is_silent = false;
        } else if !is_silent && since.elapsed() > COMMIT_STALL_MAX {
            is_silent = true;
            tracing::warn!(
                "nothing was committed to the raft log in {} s: check that a majority of \
                 coordinators runs, and that their disks work",
                COMMIT_STALL_MAX.as_secs()
            );
        }
    }
}

/// If this node leads and has uncommitted entries, returns its term and the index of the first such
/// entry.
fn first_uncommitted(raft: &Raft) -> Option<(u64, u64)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let next = metrics.cluster_committed.map_or(0, |id| id.index + 1);
    let waits = metrics.state == ServerState::Leader && metrics.last_log_index >= Some(next);
    waits.then_some((metrics.current_term, next))
}
