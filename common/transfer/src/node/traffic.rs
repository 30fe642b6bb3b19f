//! How many bytes of chunks and manifests have gone over this node's links.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::wire::data::DataResponse;

/// A node's blob traffic since its start. Headers, requests and transport overhead are not counted;
/// duplicate and discarded chunks are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes of chunks and manifests that were sent.
    pub sent_bytes: u64,
    /// Bytes of chunks and manifests that were received.
    pub received_bytes: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct TrafficCounter(Arc<ByteCounts>);

#[derive(Debug, Default)]
struct ByteCounts {
    sent: AtomicU64,
    received: AtomicU64,
}

impl TrafficCounter {
    pub(super) fn record_sent(&self, response: &DataResponse) {
        let bytes = match response {
            DataResponse::Manifest { ids, .. } => ids.bytes.len(),
            DataResponse::Chunk { bytes, .. } => bytes.bytes.len(),
            DataResponse::Redirect { .. }
            | DataResponse::NotHere { .. }
            | DataResponse::Busy { .. }
            | DataResponse::Have { .. } => 0,
        };
        self.0.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_received(&self, bytes: usize) {
        self.0.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self) -> Traffic {
        Traffic {
            sent_bytes: self.0.sent.load(Ordering::Relaxed),
            received_bytes: self.0.received.load(Ordering::Relaxed),
        }
    }
}
