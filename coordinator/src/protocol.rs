//! Raises the log's protocol version to the newest version that all coordinators support, once all
//! of them have been reached.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::frame::newest_version;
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
        // `None` sorts lowest, so a coordinator that was never reached blocks the upgrade. It may
        // run an older release.
        let common =
            others.map(|id| peers.protocol(id)).chain([Some(newest_version())]).min().flatten();
        if let Some(protocol) = common {
            server.raise_protocol(protocol).await;
        }
    }
}
