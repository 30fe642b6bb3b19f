//! Tells the leader which blobs this process can serve to workers. Changes are sent at once, and
//! each new leader gets the full list.

use alloc::vec::Vec;

use allhands_common::id::BlobId;
use allhands_common::limit::BLOB_UPDATES_MAX;
use allhands_common::wire::client::{FromClient, Offer};

use super::{Action, Client, Peer};

impl Client {
    pub(crate) fn offer_blobs(&mut self, mut blobs: Vec<Offer>, out: &mut Vec<Action>) {
        blobs.retain_mut(|offer| {
            let before = self.offered_blobs.get(&offer.blob.id);
            offer.held = before.is_some_and(|before| before.held);
            let is_news = before != Some(offer);
            self.offered_blobs.insert(offer.blob.id, offer.clone());
            is_news
        });
        if let Some(peer) = self.leader {
            self.send_chunked(peer, &blobs, |blobs| FromClient::Offer { blobs }, out);
        }
    }

    pub(crate) fn withdraw_blobs(&mut self, mut blobs: Vec<BlobId>, out: &mut Vec<Action>) {
        blobs.retain(|blob| self.offered_blobs.remove(blob).is_some());
        if let Some(peer) = self.leader {
            self.send_chunked(peer, &blobs, |blobs| FromClient::Withdraw { blobs }, out);
        }
    }

    /// Marks offered blobs as needed, or no longer needed, by calls that tasks have made.
    pub(crate) fn set_needed_by_tasks(
        &mut self,
        mut blobs: Vec<BlobId>,
        held: bool,
        out: &mut Vec<Action>,
    ) {
        blobs.retain(|blob| match self.offered_blobs.get_mut(blob) {
            Some(offer) => core::mem::replace(&mut offer.held, held) != held,
            None => false,
        });
        if !blobs.is_empty() {
            out.push(Action::HoldBlobs { blobs, held });
        }
    }

    /// Resends all offers to a new leader.
    pub(crate) fn resend_offers(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let blobs: Vec<Offer> = self.offered_blobs.values().cloned().collect();
        self.send_chunked(peer, &blobs, |blobs| FromClient::Offer { blobs }, out);
    }

    fn send_chunked<T: Clone>(
        &mut self,
        peer: Peer,
        blobs: &[T],
        message: impl Fn(Vec<T>) -> FromClient,
        out: &mut Vec<Action>,
    ) {
        for some in blobs.chunks(BLOB_UPDATES_MAX) {
            self.send(peer, message(some.to_vec()), out);
        }
    }
}
