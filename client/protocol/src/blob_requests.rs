//! Large results that this process needs. It requests their holders once, again if fetching fails, and from each new leader.

use alloc::vec::Vec;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer};

impl Client {
    pub(crate) fn want(&mut self, blob: BlobRef, pass_on: bool, out: &mut Vec<Action>) {
        self.wanted.insert(blob.id, blob.bytes);
        if let Some(peer) = self.leader {
            self.send(peer, FromClient::WantBlob { blob, pass_on }, out);
        }
    }

    pub(crate) fn unwant(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        if self.wanted.remove(&blob).is_some()
            && let Some(peer) = self.leader
        {
            self.send(peer, FromClient::UnwantBlob { blob }, out);
        }
    }

    /// Repeats all requests for a new leader.
    pub(crate) fn want_all(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let blobs = self.wanted.iter().map(|(id, bytes)| BlobRef { id: *id, bytes: *bytes });
        let blobs: Vec<BlobRef> = blobs.collect();
        if !blobs.is_empty() {
            out.push(Action::AskedAnew);
        }
        for blob in blobs {
            self.send(peer, FromClient::WantBlob { blob, pass_on: false }, out);
        }
    }
}
