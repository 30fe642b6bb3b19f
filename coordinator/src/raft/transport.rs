//! The transport that the raft layer needs between coordinators. Production uses three QUIC
//! connections per peer. Tests call in process, with partitions. Calls may be lost, repeated or
//! reordered.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;

use super::message::{PeerReply, PeerRequest};
use super::types::{Member, NodeId};

/// Selects one of the three connections to a peer. They are separate so that bulk data never delays
/// heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficClass {
    /// Entries. Up to 4 calls in flight.
    Append,
    /// Heartbeats and votes. Small.
    Heartbeat,
    /// Snapshots. One call in flight, up to 4 MiB.
    Snapshot,
}

/// Why a call got no response. The peer may still have carried the call out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No connection: openraft waits before it tries again.
    #[error("cannot reach coordinator {node}: {cause}")]
    Unreachable { node: NodeId, cause: String },
    /// Connected, but no response in time, or the stream broke.
    #[error("no answer from coordinator {node}: {cause}")]
    NoResponse { node: NodeId, cause: String },
}

/// The links to the other coordinators.
pub trait PeerTransport: Send + Sync + 'static {
    /// Tells the transport the address that the log has for a coordinator, before that coordinator
    /// is called.
    fn set_address(&self, _node: NodeId, _member: &Member) {}

    /// Sends `request` with its `bulk` to `target` and waits at most `ttl` for the response.
    fn call(
        &self,
        target: NodeId,
        class: TrafficClass,
        request: PeerRequest,
        bulk: Bytes,
        ttl: Duration,
    ) -> impl Future<Output = Result<PeerReply, PeerError>> + Send;
}
