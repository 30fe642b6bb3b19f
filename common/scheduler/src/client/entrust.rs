//! Blobs that workers must keep for a detached job. They are sent to each leader until workers keep them.

use alloc::vec::Vec;

use allhands_common::id::BlobId;
use allhands_common::limit::BLOB_NEWS_MAX;
use allhands_common::wire::client::{Entrusted, FromClient, Placement};

use super::{Action, Client, JobState, Peer};

impl Client {
    pub(super) fn entrust(&mut self, blobs: Vec<Entrusted>, out: &mut Vec<Action>) {
        self.entrusted.extend(blobs.iter().map(|entrusted| (entrusted.blob.id, *entrusted)));
        if let Some(peer) = self.leader {
            self.send_entrusted(peer, &blobs, out);
        }
    }

    /// Resends all entrusted blobs: a new leader does not know who waits for them.
    pub(super) fn entrust_all(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let blobs: Vec<Entrusted> = self.entrusted.values().copied().collect();
        self.send_entrusted(peer, &blobs, out);
    }

    fn send_entrusted(&mut self, peer: Peer, blobs: &[Entrusted], out: &mut Vec<Action>) {
        // The job is open before anything is submitted to it.
        let JobState::Open(job) = self.job else { return };
        for some in blobs.chunks(BLOB_NEWS_MAX) {
            self.send(peer, FromClient::Entrust { job, blobs: some.to_vec() }, out);
        }
    }

    /// Handles the leader's report on the placement of entrusted blobs.
    pub(super) fn placed(&mut self, news: Vec<(BlobId, Placement)>, out: &mut Vec<Action>) {
        for (blob, placement) in &news {
            if *placement == Placement::Kept {
                self.entrusted.remove(blob);
            }
        }
        out.push(Action::Placed(news));
    }
}
