//! The state of one blob that is being fetched.

use std::ops::Range;

use allhands_common::blob::{BlobId, chunks_covering};
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::data::{ChunkRange, ChunkSet};

use super::super::{Config, Peer, WantId};
use super::Violation;

/// One local caller that waits for chunks of the blob.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) byte_range: Option<Range<u64>>,
    pub(super) deadline: Instant,
    /// Whether the store has made room for the wanted bytes.
    pub(super) reserved: bool,
    /// The chunks that were stored while space was being reserved. The store's list of present
    /// chunks, which comes with the reservation, may miss them.
    pub(super) arrived_while_reserving: ChunkSet,
    /// The wanted chunks. Empty until `reserved`.
    pub(super) chunks: ChunkRange,
    /// How many of `chunks` are missing.
    pub(super) missing_count: u32,
    pub(super) is_repair: bool,
}

/// The retry state of a chunk or manifest that was requested and did not arrive.
#[derive(Debug, Default, Clone)]
pub(super) struct RetryState {
    /// Peers that failed to deliver it in this round.
    pub(super) failed_peers: Vec<Peer>,
    /// The peer to which we were redirected.
    pub(super) redirected_to: Option<Peer>,
    /// Redirects since the last failure.
    pub(super) redirects: u32,
    /// The number of `Busy` responses since the last failure.
    pub(super) busy_count: u32,
    /// Rounds in which all holders failed.
    pub(super) failed_rounds: u32,
    /// The earliest time of the next request.
    pub(super) not_before: Instant,
}

impl RetryState {
    pub(super) fn record_failure(&mut self, peer: Peer) {
        if !self.failed_peers.contains(&peer) {
            self.failed_peers.push(peer);
        }
        if self.redirected_to == Some(peer) {
            self.redirected_to = None;
        }
        self.redirects = 0;
        self.busy_count = 0;
    }
}

/// What this node knows about a holder.
#[derive(Debug, Default)]
pub(super) struct HolderState {
    /// The chunks that the holder has advertised. Ignored if the holder is a source, which has the
    /// whole blob.
    pub(super) advertised: ChunkSet,
    pub(super) is_source: bool,
    /// Whether this node subscribes to the holder's adverts for the blob.
    pub(super) is_followed: bool,
}

impl HolderState {
    pub(super) fn has_chunk(&self, chunk: u32) -> bool {
        self.is_source || self.advertised.contains(chunk)
    }
}

#[derive(Debug)]
pub(super) struct BlobFetch {
    pub(super) id: BlobId,
    /// The blob's key in the fetcher's `blob_queue`.
    pub(super) order_key: u64,
    /// The blob's length; `None` until the manifest is known.
    pub(super) blob_bytes: Option<u64>,
    pub(super) waiters: SortedMap<WantId, Waiter>,
    pub(super) wanted: ChunkSet,
    pub(super) stored: ChunkSet,
    /// Missing chunks that are neither in flight nor waiting for a retry.
    pub(super) unrequested: ChunkSet,
    /// Missing chunks that wait for a retry.
    pub(super) retries: SortedMap<u32, RetryState>,
    /// The retry state of the manifest.
    pub(super) manifest_retry: RetryState,
    pub(super) holders: SortedMap<Peer, HolderState>,
    /// The chunks that secondaries (holders not known to have the whole blob) have advertised.
    /// These chunks are not requested from a source.
    pub(super) secondary_chunks: ChunkSet,
    /// When to redial each source whose link was lost.
    pub(super) redial_at: SortedMap<Peer, Instant>,
    pub(super) redial_counts: HashMap<Peer, u32>,
    pub(super) banned_peers: HashSet<Peer>,
    /// Every peer that ever was a holder, for the error message.
    pub(super) past_holders: SortedSet<Peer>,
    /// The chunk at which the search for the next request starts.
    pub(super) cursor: u32,
    /// Whether chunks are requested from front to back, and only from the holders that the caller
    /// gave. The first caller that wants the blob sets this.
    pub(super) is_pipelined: bool,
    pub(super) requests_in_flight: u32,
    /// Since when no holder has had the missing chunks.
    pub(super) unavailable_since: Option<Instant>,
}

impl BlobFetch {
    pub(super) fn new(id: BlobId, order_key: u64) -> Self {
        Self {
            id,
            order_key,
            blob_bytes: None,
            waiters: SortedMap::new(),
            wanted: ChunkSet::new(),
            stored: ChunkSet::new(),
            unrequested: ChunkSet::new(),
            retries: SortedMap::new(),
            manifest_retry: RetryState::default(),
            holders: SortedMap::new(),
            secondary_chunks: ChunkSet::new(),
            redial_at: SortedMap::new(),
            redial_counts: HashMap::default(),
            banned_peers: HashSet::default(),
            past_holders: SortedSet::new(),
            cursor: 0,
            is_pipelined: false,
            requests_in_flight: 0,
            unavailable_since: None,
        }
    }

    pub(super) fn is_missing(&self, chunk: u32) -> bool {
        match self.blob_bytes {
            Some(_) => self.wanted.contains(chunk) && !self.stored.contains(chunk),
            // Without the manifest, any chunk may turn out to be wanted.
            None => true,
        }
    }

    /// Whether a peer's request may be held until this chunk arrives. The chunk must be missing and
    /// wanted, but not only for a repair, since a repair may need the chunk from that same peer.
    pub(super) fn may_park_for(&self, chunk: u32) -> bool {
        let promised = |waiter: &Waiter| !waiter.is_repair && waiter.chunks.contains(chunk);
        self.is_missing(chunk) && (self.blob_bytes.is_none() || self.waiters.values().any(promised))
    }

    /// Adds a holder, or promotes an existing one to a source.
    pub(super) fn add_holder(&mut self, config: &Config, peer: Peer, source: bool) {
        if self.banned_peers.contains(&peer) {
            return;
        }
        if self.holders.len() >= config.holders_max && !self.holders.contains_key(&peer) {
            return;
        }
        self.past_holders.insert(peer);
        self.redial_at.remove(&peer);
        let holder = self.holders.entry(peer).or_default();
        if source && !holder.is_source {
            holder.is_source = true;
            self.update_secondary_chunks();
        }
    }

    /// Removes a holder, and returns its state if it was one.
    pub(super) fn remove_holder(&mut self, peer: Peer) -> Option<HolderState> {
        let holder = self.holders.remove(&peer)?;
        self.update_secondary_chunks();
        Some(holder)
    }

    /// Recomputes `secondary_chunks`, after a secondary has gone or turned out to lack a chunk.
    pub(super) fn update_secondary_chunks(&mut self) {
        let secondaries = self.holders.values().filter(|holder| !holder.is_source);
        self.secondary_chunks = secondaries.flat_map(|holder| holder.advertised.iter()).collect();
    }

    /// Recomputes `wanted` and `unrequested`, after the manifest has arrived or the wants have
    /// changed.
    pub(super) fn update_unrequested(&mut self, requested: &ChunkSet) {
        let wanted: ChunkSet = self.waiters.values().map(|waiter| waiter.chunks).collect();
        self.wanted = wanted;
        let missing: Vec<_> =
            self.wanted.iter().flat_map(|run| self.stored.gaps(run).collect::<Vec<_>>()).collect();
        self.retries.retain(|chunk, _| missing.iter().any(|run| run.contains(*chunk)));
        self.unrequested = missing.into_iter().collect();
        for run in requested.iter() {
            self.unrequested.remove(run);
        }
        let retries: Vec<u32> = self.retries.keys().copied().collect();
        for chunk in retries {
            self.unrequested.remove(single_chunk(chunk));
        }
    }

    fn chunks_for(&self, range: Option<Range<u64>>) -> Option<ChunkRange> {
        let bytes = self.blob_bytes?;
        let range = range.unwrap_or(0..bytes);
        let chunks = chunks_covering(range.start.min(bytes)..range.end.min(bytes));
        Some(ChunkRange::new(chunks.start, chunks.end))
    }

    /// Whether the store's `present` set lacks a chunk in `bytes` that this fetch believes to be
    /// stored.
    pub(super) fn has_lost_chunks(&self, bytes: Option<Range<u64>>, present: &ChunkSet) -> bool {
        let chunks = self.chunks_for(bytes).unwrap_or_default();
        self.stored.intersection(chunks).any(|run| present.gaps(run).next().is_some())
    }

    /// Records that room is reserved for `want`, and that the store has `present`. Chunks that were
    /// here before may have been evicted or damaged since.
    pub(super) fn on_reserved(&mut self, want: WantId, present: &ChunkSet) {
        let bytes = self.waiters.get(&want).map(|waiter| waiter.byte_range.clone());
        let Some(chunks) = bytes.and_then(|bytes| self.chunks_for(bytes)) else { return };
        let before = self.stored.clone();
        self.stored.remove(chunks);
        for run in present.intersection(chunks) {
            self.stored.insert(run);
        }
        if let Some(waiter) = self.waiters.get_mut(&want) {
            waiter.reserved = true;
            waiter.chunks = chunks;
            // A chunk that arrived during the reservation may have been evicted again, so count it
            // as stored only if another waiter's reservation protected it.
            let held =
                waiter.arrived_while_reserving.iter().flat_map(|run| self.wanted.intersection(run));
            for run in held.flat_map(|run| before.intersection(run)) {
                self.stored.insert(run);
            }
        }
        for waiter in self.waiters.values_mut() {
            waiter.missing_count = self.stored.gaps(waiter.chunks).map(ChunkRange::len).sum();
        }
    }

    /// Returns chunk ranges in the order in which to request them. The ranges of waiters that want
    /// only a part come first, sorted by their number of missing chunks. The whole blob comes last.
    pub(super) fn priority_ranges(&self) -> Vec<ChunkRange> {
        let mut ranges = Vec::new();
        if self.waiters.len() > 1 {
            let all = self.wanted.len();
            let short = self.waiters.values().filter(|waiter| waiter.chunks.len() < all);
            ranges.extend(short.map(|waiter| (waiter.missing_count, waiter.chunks)));
            ranges.sort_unstable_by_key(|(left, chunks)| (*left, chunks.start));
        }
        let ranges = ranges.into_iter().map(|(_, chunks)| chunks);
        ranges.chain([ChunkRange::new(0, u32::MAX)]).collect()
    }

    /// The unrequested chunks of these [ranges](Self::priority_ranges). Each range starts at the
    /// cursor and wraps around.
    pub(super) fn unrequested_in<'a>(
        &'a self,
        ranges: &'a [ChunkRange],
    ) -> impl Iterator<Item = ChunkRange> + 'a {
        ranges.iter().flat_map(|range| {
            let cursor = self.cursor.clamp(range.start, range.end);
            let after = self.unrequested.intersection(ChunkRange::new(cursor, range.end));
            after.chain(self.unrequested.intersection(ChunkRange::new(range.start, cursor)))
        })
    }

    /// All deadlines of this blob.
    pub(super) fn deadlines(&self, config: &Config) -> impl Iterator<Item = Instant> + '_ {
        let waiters = self.waiters.values().map(|waiter| waiter.deadline);
        let retries = self.retries.values().map(|retry| retry.not_before);
        let starved = self.unavailable_since.map(|since| since + config.no_holder_timeout);
        let manifest = core::iter::once(self.manifest_retry.not_before);
        waiters
            .chain(retries)
            .chain(self.redial_at.values().copied())
            .chain(starved)
            .chain(manifest)
    }

    pub(super) fn check_invariants(
        &self,
        in_flight: usize,
        config: &Config,
    ) -> Result<(), Violation> {
        let wrong = |what: &str| Err(Violation(format!("{}: {what}", self.id)));
        if self.requests_in_flight as usize != in_flight {
            return wrong(
                "the blob's counter of requests in flight differs from their actual number",
            );
        }
        if self.waiters.is_empty() {
            return wrong("a blob is being fetched although nothing waits for it");
        }
        if self.holders.len() > config.holders_max {
            return wrong("too many peers are recorded as sources of one blob");
        }
        if self.holders.keys().any(|peer| self.banned_peers.contains(peer)) {
            return wrong(
                "a peer that was banned for sending bad data is still listed as a source of the \
                 blob",
            );
        }
        if self.unrequested.iter().any(|run| self.stored.intersection(run).next().is_some()) {
            return wrong(
                "a chunk is already stored, but is still on the list of chunks to request",
            );
        }
        if self
            .retries
            .keys()
            .any(|chunk| self.unrequested.contains(*chunk) || self.stored.contains(*chunk))
        {
            return wrong(
                "a chunk on the retry list is already stored, or is also on the list of chunks to \
                 request now",
            );
        }
        if self.waiters.values().any(|waiter| {
            waiter.missing_count
                != self.stored.gaps(waiter.chunks).map(ChunkRange::len).sum::<u32>()
                || (waiter.reserved && waiter.missing_count == 0)
        }) {
            return wrong(
                "a download has miscounted its missing chunks, or is still waiting although all \
                 its chunks have arrived",
            );
        }
        Ok(())
    }
}

pub(super) const fn single_chunk(chunk: u32) -> ChunkRange {
    ChunkRange::new(chunk, chunk + 1)
}
