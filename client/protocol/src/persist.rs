//! Asks for workers to store the blobs that a detached job needs. The requests are resent to each
//! new leader until workers have stored the blobs.

use alloc::vec::Vec;

use allhands_common::id::BlobId;
use allhands_common::limit::BLOB_UPDATES_MAX;
use allhands_common::wire::client::{FromClient, PersistRequest, Placement};

use super::{Action, Client, JobState, Peer};

impl Client {
    pub(crate) fn persist_blobs(&mut self, blobs: Vec<PersistRequest>, out: &mut Vec<Action>) {
        self.blobs_to_persist.extend(blobs.iter().map(|persisted| (persisted.blob.id, *persisted)));
        if let Some(peer) = self.leader {
            self.send_persist(peer, &blobs, out);
        }
    }

    /// Resends all pending requests, because a new leader does not know which program is waiting
    /// for which blob.
    pub(crate) fn resend_persist_requests(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let blobs: Vec<PersistRequest> = self.blobs_to_persist.values().copied().collect();
        self.send_persist(peer, &blobs, out);
    }

    fn send_persist(&mut self, peer: Peer, blobs: &[PersistRequest], out: &mut Vec<Action>) {
        // The job is open before anything is submitted to it.
        let JobState::Open(job) = self.job else { return };
        for some in blobs.chunks(BLOB_UPDATES_MAX) {
            self.send(peer, FromClient::Persist { job, blobs: some.to_vec() }, out);
        }
    }

    /// Handles the leader's report on the placement of persisted blobs.
    pub(crate) fn on_placements(&mut self, news: Vec<(BlobId, Placement)>, out: &mut Vec<Action>) {
        for (blob, placement) in &news {
            if *placement == Placement::Kept {
                self.blobs_to_persist.remove(blob);
            }
        }
        out.push(Action::PlacementsChanged(news));
    }
}
