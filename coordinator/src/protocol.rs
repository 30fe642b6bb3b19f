//! Raises the log's protocol version to the newest version that all coordinators support.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::frame::{OLDEST_VERSION, newest_version};
use allhands_server::ServerHandle;
use tokio::time::sleep;

use crate::peers::QuicPeers;
use crate::raft::node::Node;

/// Pause between two checks of the leader and of the others' protocols.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause just after an election. Calls that reach a new cluster before its protocol is raised
/// get no lineage.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Raises the protocol whenever this coordinator leads.
pub(crate) async fn raise_while_leading(node: Node, peers: Arc<QuicPeers>, server: ServerHandle) {
    let mut leadership = node.leader();
    let mut pause = FIRST_POLL_INTERVAL;
    loop {
        // No event says that another coordinator has started or was upgraded, so this polls.
        tokio::select! {
            () = sleep(pause) => pause = (pause * 2).min(POLL_INTERVAL),
            Ok(()) = leadership.changed() => pause = FIRST_POLL_INTERVAL,
        }
        if !leadership.borrow().am_leader {
            continue;
        }

        let members = node.members().borrow().clone();
        let others =
            members.coordinators.iter().map(|one| one.coordinator.0).filter(|id| *id != node.id());
        // A coordinator that was never reached may run the last release. It cannot run an older
        // one, since that could not connect.
        let protocols = others.map(|id| peers.protocol(id).unwrap_or(OLDEST_VERSION));
        server.raise_protocol(protocols.fold(newest_version(), u16::min)).await;
    }
}
