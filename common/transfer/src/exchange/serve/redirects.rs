//! Remembers which peers got a chunk recently, or are about to, in order to redirect
//! later requesters.
//!
//! The requesters of a chunk are listed in order of arrival. The first is served; the k-th is
//! redirected to the one at (k − 1) / 2. That makes a binary tree: each node forwards a chunk
//! twice, and the last of a thousand has it after ten hops. A requester that comes back after a
//! failure is redirected only to an earlier one, so two nodes can wait for each other only after
//! failures.

use std::collections::VecDeque;

use allhands_common::hash_map::HashMap;
use allhands_common::time::Instant;

use super::super::Peer;
use super::ChunkKey;

/// The most sends that are remembered: one second at 16 GiB/s. Older ones expire early.
const SENDS_MAX: usize = 1 << 14;

/// The most chunks that are remembered, including unsent ones. Further chunks are served without
/// redirects.
const TRACKED_CHUNKS_MAX: usize = 2 * SENDS_MAX;

/// The most requesters that are remembered for one chunk.
const REQUESTERS_MAX: usize = 1 << 10;

#[derive(Debug, Default)]
struct RedirectTree {
    requesters: Vec<Peer>,
    /// Requesters with an accepted request that is not yet served. The tree does not expire while
    /// there are any.
    pending: Vec<Peer>,
    expires_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct RecentSends {
    trees: HashMap<ChunkKey, RedirectTree>,
    /// When each tree may expire, oldest first.
    expiries: VecDeque<(Instant, ChunkKey)>,
}

impl RecentSends {
    /// Returns the node to which `peer`'s request is redirected, or `None` if this node should
    /// serve it.
    pub(super) fn redirect_target(
        &mut self,
        now: Instant,
        key: ChunkKey,
        peer: Peer,
        usable: &dyn Fn(Peer) -> bool,
    ) -> Option<Peer> {
        let tree = self.trees.get_mut(&key)?;
        if tree.pending.is_empty() && tree.expires_at <= now {
            return None;
        }
        if let Some(at) = tree.requesters.iter().position(|requester| *requester == peer) {
            return tree.requesters[..at]
                .iter()
                .rev()
                .copied()
                .find(|requester| usable(*requester));
        }
        let parents = (0..tree.requesters.len()).filter(|at| usable(tree.requesters[*at]));
        let parent_index = tree.requesters.len().saturating_sub(1) / 2;
        let to =
            parents.min_by_key(|at| at.abs_diff(parent_index)).map(|at| tree.requesters[at])?;
        if tree.requesters.len() < REQUESTERS_MAX {
            tree.requesters.push(peer);
        }
        Some(to)
    }

    /// Records that `peer` will be served here.
    pub(super) fn record_accepted(&mut self, key: ChunkKey, peer: Peer) {
        if self.trees.len() >= TRACKED_CHUNKS_MAX && !self.trees.contains_key(&key) {
            return;
        }
        let tree = self.trees.entry(key).or_default();
        if tree.pending.is_empty() && !tree.requesters.contains(&peer) {
            tree.requesters.insert(0, peer);
        } else if !tree.requesters.contains(&peer) && tree.requesters.len() < REQUESTERS_MAX {
            tree.requesters.push(peer);
        }
        tree.pending.push(peer);
    }

    /// Records that `peer` got the chunk. Later requesters are redirected until `until`.
    pub(super) fn record_served(&mut self, key: ChunkKey, peer: Peer, until: Instant) {
        if let Some(tree) = self.trees.get_mut(&key) {
            remove_one(&mut tree.pending, peer);
            tree.expires_at = until;
            self.expiries.push_back((until, key));
        }
    }

    /// Removes `peer` from the chunk's tree, because its accepted request will not be served.
    pub(super) fn remove_requester(&mut self, key: ChunkKey, peer: Peer) {
        let Some(tree) = self.trees.get_mut(&key) else { return };
        remove_one(&mut tree.pending, peer);
        tree.requesters.retain(|requester| *requester != peer);
        if tree.pending.is_empty() && tree.requesters.is_empty() {
            self.trees.remove(&key);
        } else if tree.pending.is_empty() {
            self.expiries.push_back((tree.expires_at, key));
        }
    }

    /// Removes expired trees.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        while let Some(&(until, key)) = self.expiries.front()
            && (until <= now || self.expiries.len() > SENDS_MAX)
        {
            self.expiries.pop_front();
            if self
                .trees
                .get(&key)
                .is_some_and(|tree| tree.pending.is_empty() && tree.expires_at <= now.max(until))
            {
                self.trees.remove(&key);
            }
        }
    }
}

fn remove_one(peers: &mut Vec<Peer>, peer: Peer) {
    if let Some(at) = peers.iter().position(|other| *other == peer) {
        peers.swap_remove(at);
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::blob::BlobId;

    use super::*;

    const KEY: ChunkKey = (BlobId([1; 32]), 7);

    fn line_of(requesters: u32) -> RecentSends {
        let mut recent = RecentSends::default();
        recent.record_accepted(KEY, Peer(0));
        for requester in 1..requesters {
            recent.redirect_target(Instant(0), KEY, Peer(requester), &|_| true);
        }
        recent
    }

    #[test]
    fn each_earlier_requester_of_a_chunk_receives_two_redirected_requests() {
        let mut recent = line_of(1);
        let to: Vec<_> = (1..7)
            .map(|requester| {
                recent.redirect_target(Instant(0), KEY, Peer(requester), &|_| true).unwrap().0
            })
            .collect();
        assert_eq!(to, [0, 0, 1, 1, 2, 2]);
    }

    #[test]
    fn peer_that_retries_a_chunk_request_is_redirected_only_to_an_earlier_requester() {
        let mut recent = line_of(5);
        let without = |failed: u32| move |peer: Peer| peer.0 != failed;
        let again = recent.redirect_target(Instant(0), KEY, Peer(3), &without(2));
        assert_eq!(again, Some(Peer(1)));
        assert_eq!(recent.redirect_target(Instant(0), KEY, Peer(1), &without(0)), None);
    }

    #[test]
    fn chunk_requests_are_redirected_only_to_peers_that_got_the_chunk_recently() {
        let mut recent = line_of(1);
        recent.record_served(KEY, Peer(0), Instant(10));
        recent.remove_expired(Instant(9));
        assert_eq!(recent.redirect_target(Instant(9), KEY, Peer(1), &|_| true), Some(Peer(0)));
        recent.remove_expired(Instant(10));
        assert_eq!(recent.redirect_target(Instant(10), KEY, Peer(2), &|_| true), None);
        assert!(recent.trees.is_empty() && recent.expiries.is_empty());
    }

    #[test]
    fn oldest_sends_make_room_for_new_ones() {
        let mut recent = RecentSends::default();
        let last = TRACKED_CHUNKS_MAX as u32;
        for key in (0..=last).map(|chunk| (KEY.0, chunk)) {
            recent.record_accepted(key, Peer(0));
            recent.record_served(key, Peer(0), Instant(10));
            recent.remove_expired(Instant(0));
        }
        let target = |chunk| recent.redirect_target(Instant(0), (KEY.0, chunk), Peer(1), &|_| true);
        assert_eq!([0, last].map(target), [None, Some(Peer(0))]);
    }

    #[test]
    fn chunk_request_is_not_redirected_to_a_peer_that_cancelled_its_download() {
        let mut recent = line_of(1);
        recent.remove_requester(KEY, Peer(0));
        assert_eq!(recent.redirect_target(Instant(0), KEY, Peer(1), &|_| true), None);
        assert!(recent.trees.is_empty());
    }
}
