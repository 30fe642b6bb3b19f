//! Tracks the *followers* of each blob, the peers that subscribe to it, and batches the *adverts*
//! that tell them about new chunks and about each other.

use allhands_common::blob::BlobId;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::data::{ChunkRange, ChunkSet, HAVE_NODES_MAX, HAVE_RANGES_MAX};

use super::super::{Action, Config, Peer};

/// What has yet to be announced to one follower.
#[derive(Debug, Default)]
struct Follower {
    unannounced_chunks: ChunkSet,
    peers_to_introduce: Vec<Peer>,
    /// How many other followers this follower has been told about in total.
    introduction_count: usize,
}

#[derive(Debug, Default)]
pub(super) struct Adverts {
    followers_by_blob: SortedMap<BlobId, SortedMap<Peer, Follower>>,
    /// When the next adverts are sent.
    next_send_at: Option<Instant>,
}

impl Adverts {
    pub(super) fn next_send_at(&self) -> Option<Instant> {
        self.next_send_at
    }

    /// Adds `peer` as a follower of `blob`. Returns `false` if the peer already follows this blob,
    /// or follows too many blobs.
    pub(super) fn add_follower(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        may_be_introduced: bool,
        reachable: &dyn Fn(Peer) -> bool,
    ) -> bool {
        if self.followers_by_blob.get(&blob).is_some_and(|followers| followers.contains_key(&peer))
        {
            return false;
        }
        let follows = self
            .followers_by_blob
            .values()
            .filter(|followers| followers.contains_key(&peer))
            .count();
        if follows >= config.follows_max {
            return false;
        }
        let followers = self.followers_by_blob.entry(blob).or_default();
        let mut new = Follower::default();
        // The newest peers are the most likely to be still fetching.
        for (other, follower) in followers.iter_mut().rev().filter(|(other, _)| **other != peer) {
            if reachable(*other) && new.introduction_count < HAVE_NODES_MAX {
                new.peers_to_introduce.push(*other);
                new.introduction_count += 1;
            }
            if may_be_introduced && follower.introduction_count < HAVE_NODES_MAX {
                follower.peers_to_introduce.push(peer);
                follower.introduction_count += 1;
            }
        }
        followers.insert(peer, new);
        self.schedule(now + config.advert_delay);
        true
    }

    pub(super) fn remove_follower(&mut self, peer: Peer, blob: BlobId) {
        if let Some(followers) = self.followers_by_blob.get_mut(&blob) {
            followers.remove(&peer);
            for other in followers.values_mut() {
                other.peers_to_introduce.retain(|other| *other != peer);
            }
            if followers.is_empty() {
                self.followers_by_blob.remove(&blob);
            }
        }
    }

    pub(super) fn remove_peer(&mut self, peer: Peer) {
        let blobs: Vec<BlobId> = self.followers_by_blob.keys().copied().collect();
        for blob in blobs {
            self.remove_follower(peer, blob);
        }
    }

    pub(super) fn advertise_stored_chunks(
        &mut self,
        at: Instant,
        peer: Peer,
        blob: BlobId,
        chunks: &ChunkSet,
    ) {
        if let Some(follower) =
            self.followers_by_blob.get_mut(&blob).and_then(|all| all.get_mut(&peer))
        {
            for run in chunks.iter() {
                follower.unannounced_chunks.insert(run);
            }
            self.schedule(at);
        }
    }

    pub(super) fn on_chunk_stored(&mut self, at: Instant, blob: BlobId, chunk: u32) {
        if let Some(followers) = self.followers_by_blob.get_mut(&blob) {
            let run = ChunkRange::new(chunk, chunk + 1);
            for follower in followers.values_mut() {
                follower.unannounced_chunks.insert(run);
            }
            self.schedule(at);
        }
    }

    fn schedule(&mut self, at: Instant) {
        self.next_send_at = Some(self.next_send_at.map_or(at, |due| due.min(at)));
    }

    pub(super) fn send_due(&mut self, now: Instant, out: &mut Vec<Action>) {
        if self.next_send_at.is_none_or(|due| due > now) {
            return;
        }
        self.next_send_at = None;
        let mut more = false;
        for (blob, followers) in self.followers_by_blob.iter_mut() {
            for (peer, follower) in followers.iter_mut() {
                if follower.unannounced_chunks.is_empty() && follower.peers_to_introduce.is_empty()
                {
                    continue;
                }
                let chunks: Vec<ChunkRange> =
                    follower.unannounced_chunks.iter().take(HAVE_RANGES_MAX).collect();
                for run in &chunks {
                    follower.unannounced_chunks.remove(*run);
                }
                more |= !follower.unannounced_chunks.is_empty();
                let other_requesters = core::mem::take(&mut follower.peers_to_introduce);
                out.push(Action::Advertise { peer: *peer, blob: *blob, chunks, other_requesters });
            }
        }
        if more {
            self.next_send_at = Some(now);
        }
    }
}
