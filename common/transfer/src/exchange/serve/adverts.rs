//! Tracks the followers of each blob, and batches the adverts to be sent to them.

use std::collections::BTreeMap;

use allhands_common::blob::BlobId;
use allhands_common::time::Instant;
use allhands_common::wire::data::{ChunkRange, ChunkSet, HAVE_NODES_MAX, HAVE_RANGES_MAX};

use super::super::{Action, Config, Peer};

/// The unsent advert of one follower.
#[derive(Debug, Default)]
struct Follower {
    chunks: ChunkSet,
    others: Vec<Peer>,
    /// How many other followers were introduced to it in total.
    introduced: usize,
}

#[derive(Debug, Default)]
pub(super) struct Adverts {
    blobs: BTreeMap<BlobId, BTreeMap<Peer, Follower>>,
    /// When the next adverts are sent.
    due: Option<Instant>,
}

impl Adverts {
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Adds a follower. Returns `false` if it is one already, or follows too many blobs.
    pub(super) fn add_follower(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        may_be_introduced: bool,
        reachable: &dyn Fn(Peer) -> bool,
    ) -> bool {
        if self.blobs.get(&blob).is_some_and(|followers| followers.contains_key(&peer)) {
            return false;
        }
        let follows = self.blobs.values().filter(|followers| followers.contains_key(&peer)).count();
        if follows >= config.follows_max {
            return false;
        }
        let followers = self.blobs.entry(blob).or_default();
        let mut new = Follower::default();
        // The newest peers are the most likely to be still fetching.
        for (other, follower) in followers.iter_mut().rev().filter(|(other, _)| **other != peer) {
            if reachable(*other) && new.introduced < HAVE_NODES_MAX {
                new.others.push(*other);
                new.introduced += 1;
            }
            if may_be_introduced && follower.introduced < HAVE_NODES_MAX {
                follower.others.push(peer);
                follower.introduced += 1;
            }
        }
        followers.insert(peer, new);
        self.schedule(now + config.advert_delay);
        true
    }

    pub(super) fn remove_follower(&mut self, peer: Peer, blob: BlobId) {
        if let Some(followers) = self.blobs.get_mut(&blob) {
            followers.remove(&peer);
            for other in followers.values_mut() {
                other.others.retain(|other| *other != peer);
            }
            if followers.is_empty() {
                self.blobs.remove(&blob);
            }
        }
    }

    pub(super) fn remove_peer(&mut self, peer: Peer) {
        let blobs: Vec<BlobId> = self.blobs.keys().copied().collect();
        for blob in blobs {
            self.remove_follower(peer, blob);
        }
    }

    pub(super) fn advertise_present(
        &mut self,
        at: Instant,
        peer: Peer,
        blob: BlobId,
        chunks: &ChunkSet,
    ) {
        if let Some(follower) = self.blobs.get_mut(&blob).and_then(|all| all.get_mut(&peer)) {
            for run in chunks.iter() {
                follower.chunks.insert(run);
            }
            self.schedule(at);
        }
    }

    pub(super) fn on_chunk_stored(&mut self, at: Instant, blob: BlobId, chunk: u32) {
        if let Some(followers) = self.blobs.get_mut(&blob) {
            let run = ChunkRange::new(chunk, chunk + 1);
            for follower in followers.values_mut() {
                follower.chunks.insert(run);
            }
            self.schedule(at);
        }
    }

    fn schedule(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn send_due(&mut self, now: Instant, out: &mut Vec<Action>) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        self.due = None;
        let mut more = false;
        for (blob, followers) in &mut self.blobs {
            for (peer, follower) in followers {
                if follower.chunks.is_empty() && follower.others.is_empty() {
                    continue;
                }
                let chunks: Vec<ChunkRange> = follower.chunks.iter().take(HAVE_RANGES_MAX).collect();
                for run in &chunks {
                    follower.chunks.remove(*run);
                }
                more |= !follower.chunks.is_empty();
                let others = core::mem::take(&mut follower.others);
                out.push(Action::Advertise { peer: *peer, blob: *blob, chunks, others });
            }
        }
        if more {
            self.due = Some(now);
        }
    }
}
