//! Why a blob could not be fetched.

use std::net::SocketAddr;
use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::wire::data::Node;

use crate::store::StoreError;

/// Why a blob, or the wanted part of it, could not be fetched.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    #[error("{}", Lost { blob, holders, unreached, closed })]
    BlobLost {
        blob: BlobId,
        /// Nodes that were asked.
        holders: Vec<Node>,
        /// Clients that were named as holders, but have not connected.
        unreached: Vec<Node>,
        /// The addresses of holders that did not respond when dialled.
        closed: Vec<SocketAddr>,
        /// Whether this node could not reach one of the listed holders. Other nodes may still reach
        /// that holder.
        has_unreachable_holder: bool,
    },
    #[error(
        "blob {blob} is {bytes} bytes long, but the handle says {expected}; use the handle that \
         was returned when the data was stored"
    )]
    HandleLengthMismatch { blob: BlobId, expected: u64, bytes: u64 },
    #[error(
        "cannot fetch blob {blob}: the only copy, on {node}, is {bytes} bytes long instead of the \
         expected {expected}; store the data again with `put`"
    )]
    HolderLengthMismatch { node: Node, blob: BlobId, expected: u64, bytes: u64 },
    #[error("timed out fetching blob {blob}{missing}", missing = Missing(missing))]
    TimedOut { blob: BlobId, missing: Option<u32> },
    #[error("cannot fetch blob {blob}")]
    Store { blob: BlobId, source: Arc<StoreError> },
    #[error("cannot fetch blob {blob}: the process that was fetching it is shutting down")]
    Stopped { blob: BlobId },
}

impl FetchError {
    /// Whether a retry can succeed without anyone's intervention.
    pub fn retry_can_help(&self) -> bool {
        match self {
            Self::TimedOut { .. } => true,
            Self::Store { source, .. } => source.retry_can_help,
            Self::BlobLost { .. }
            | Self::HandleLengthMismatch { .. }
            | Self::HolderLengthMismatch { .. }
            | Self::Stopped { .. } => false,
        }
    }
}

/// Formats [`FetchError::BlobLost`]: the blob has no holder, or none is reachable.
struct Lost<'a> {
    blob: &'a BlobId,
    holders: &'a [Node],
    unreached: &'a [Node],
    closed: &'a [SocketAddr],
}

impl core::fmt::Display for Lost<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { blob, holders, unreached, closed } = self;
        let asked = NodeList(holders);
        let absent = AbsentClients(unreached);
        match closed {
            [] if unreached.is_empty() => write!(
                f,
                "no node has a complete copy of blob {blob} (asked: {asked}); store the data again \
                 with `put`, or rerun the task that produced it"
            ),
            [] => write!(f, "cannot fetch blob {blob} (asked: {asked}){absent}"),
            [first, rest @ ..] => {
                write!(
                    f,
                    "cannot fetch blob {blob}: {asked} may have it, but nothing answers at {first}"
                )?;
                rest.iter().try_for_each(|address| write!(f, ", {address}"))?;
                write!(
                    f,
                    " (UDP); check that allhands still runs there, and that the firewall allows \
                     that traffic{absent}"
                )
            }
        }
    }
}

struct NodeList<'a>(&'a [Node]);

impl core::fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nobody");
        }
        self.0.iter().enumerate().try_for_each(|(at, node)| {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{node}")
        })
    }
}

struct AbsentClients<'a>(&'a [Node]);

impl core::fmt::Display for AbsentClients<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self.0 {
            [] => Ok(()),
            clients => write!(
                f,
                "; a program that should have it is not connected: {}; check that the program \
                 still runs, and can reach the cluster's machines over UDP",
                NodeList(clients)
            ),
        }
    }
}

struct Missing<'a>(&'a Option<u32>);

impl core::fmt::Display for Missing<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self.0 {
            Some(1) => f.write_str(", with 1 chunk left"),
            Some(chunks) => write!(f, ", with {chunks} chunks left"),
            None => f.write_str(", before any data arrived"),
        }
    }
}
