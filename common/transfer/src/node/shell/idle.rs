//! Closes idle connections between workers.
//!
//! Different blobs have different holders, so in time every worker would exchange keep-alives with
//! every other. Workers can redial each other when needed. Connections with programs and relays
//! stay open, since these may rely on a connection that they have not used yet.

use std::time::Duration;

use allhands_common::net::access::Role;
use allhands_common::net::cause::CloseCode;
use allhands_common::net::connection::Connection;
use allhands_common::sorted::SortedMap;
use tokio::time::Instant;

use super::{HolderLinkError, Shell};
use crate::exchange::Peer;

/// The interval between sweeps. A connection is closed after one to two intervals without a
/// response. By then its keep-alives have cost as much as a handshake.
const SWEEP_INTERVAL: Duration = Duration::from_millis(1500);

/// How many sweeps a new connection survives unused. If the node that dialled is overloaded, its
/// first request may come late.
const GRACE_SWEEPS: u32 = 20;

/// Tracks a worker's connections with other workers, in order to close the idle ones.
#[derive(Debug, Default)]
pub(super) struct IdleSweeper {
    peers: SortedMap<Peer, PeerConnections>,
    pub(super) next_sweep_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct PeerConnections {
    /// The connections with the peer. There are two if both sides have dialled at once.
    connections: Vec<Connection>,
    /// How many more sweeps the connections survive unused.
    sweeps_left: u32,
    /// The number of frames received as of the last sweep. A change reveals traffic on direct
    /// links, which share the connection but bypass this event loop.
    frames_at_last_sweep: u64,
}

impl IdleSweeper {
    pub(super) fn add(&mut self, own: Role, peer: Peer, connection: &Connection) {
        if own == Role::Worker && connection.peer().role == Role::Worker {
            let connected = self.peers.entry(peer).or_default();
            connected.connections.push(connection.clone());
            connected.sweeps_left = GRACE_SWEEPS;
            self.next_sweep_at.get_or_insert_with(|| Instant::now() + SWEEP_INTERVAL);
        }
    }

    pub(super) fn record_response(&mut self, peer: Peer) {
        if let Some(connected) = self.peers.get_mut(&peer) {
            connected.sweeps_left = 1;
        }
    }
}

impl Shell {
    /// Ends this node's unused links. The side that ends its link last closes the connection.
    pub(super) fn close_idle_connections(&mut self) {
        let mut peers = std::mem::take(&mut self.idle_sweeper.peers);
        peers.retain(|peer, PeerConnections { connections, sweeps_left, frames_at_last_sweep }| {
            let received = connections.iter().map(Connection::frames_received).sum();
            let is_quiet = std::mem::replace(frames_at_last_sweep, received) == received;
            if *sweeps_left > 0 {
                *sweeps_left -= 1;
            } else if !self.exchange.fetches_from(*peer) {
                if let Some(asking) = self.holder_links.get(peer) {
                    asking.task.abort();
                    self.on_holder_link_ended(*peer, asking.link_id, &HolderLinkError::Idle);
                }
                if is_quiet && !self.requesters.contains_key(peer) {
                    for one in connections.iter() {
                        one.close(CloseCode::Done, "idle");
                    }
                }
            }
            connections.retain(|one| one.close_cause().is_none());
            !connections.is_empty()
        });
        let next_sweep_at = (!peers.is_empty()).then(|| Instant::now() + SWEEP_INTERVAL);
        self.idle_sweeper = IdleSweeper { peers, next_sweep_at };
    }
}
