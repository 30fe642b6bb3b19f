//! Asks the leader which workers hold the large results (blobs) that this process needs. A request
//! is repeated if fetching fails, and for each new leader.

use alloc::vec::Vec;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

impl Client {
    pub(crate) fn request_blob(&mut self, blob: BlobRef, via_relay: bool, out: &mut Vec<Action>) {
        self.wanted_blobs.insert(blob.id, blob.bytes);
        if let Some(peer) = self.leader {
            self.send(peer, FromClient::WantBlob { blob, use_relay: via_relay }, out);
        }
    }

    pub(crate) fn cancel_blob_request(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        if self.wanted_blobs.remove(&blob).is_some()
            && let Some(peer) = self.leader
        {
            self.send(peer, FromClient::UnwantBlob { blob }, out);
        }
    }

    /// Repeats all requests for a new leader.
    pub(crate) fn resend_blob_requests(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let blobs = self.wanted_blobs.iter().map(|(id, bytes)| BlobRef { id: *id, bytes: *bytes });
        let blobs: Vec<BlobRef> = blobs.collect();
        if !blobs.is_empty() {
            out.push(Action::BlobRequestsResent);
        }
        for blob in blobs {
            self.send(peer, FromClient::WantBlob { blob, use_relay: false }, out);
        }
    }
}
