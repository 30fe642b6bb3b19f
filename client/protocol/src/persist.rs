//! Blobs that workers must keep for a detached job. They are sent to each leader until workers keep
//! them.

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

    /// Resends all persisted blobs: a new leader does not know who waits for them.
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
