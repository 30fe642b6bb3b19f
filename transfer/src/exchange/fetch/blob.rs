//! The state of one blob that is being fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use allhands_common::blob::{BlobId, chunks_of};
use allhands_common::time::Instant;
use allhands_common::wire::data::{ChunkRange, ChunkSet};

use super::super::{Config, Peer, Want};
use super::Violation;

/// One want for the blob.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) bytes: Option<Range<u64>>,
    pub(super) deadline: Instant,
    /// Whether the store has made room for the wanted bytes.
    pub(super) reserved: bool,
    /// The wanted chunks. Empty until `reserved`.
    pub(super) chunks: ChunkRange,
    /// How many of `chunks` are missing.
    pub(super) left: u32,
    pub(super) repair: bool,
}

/// The retry state of a chunk or manifest that was requested and did not arrive.
#[derive(Debug, Default, Clone)]
pub(super) struct History {
    /// Peers that failed to deliver it in this round.
    pub(super) tried: Vec<Peer>,
    /// The peer to which we were redirected.
    pub(super) via: Option<Peer>,
    /// Redirects since the last failure.
    pub(super) hops: u32,
    /// `Busy` answers since the last failure.
    pub(super) waits: u32,
    /// Rounds in which all holders failed.
    pub(super) rounds: u32,
    /// The earliest time of the next request.
    pub(super) not_before: Instant,
}

impl History {
    pub(super) fn failed_at(&mut self, peer: Peer) {
        if !self.tried.contains(&peer) {
            self.tried.push(peer);
        }
        if self.via == Some(peer) {
            self.via = None;
        }
        (self.hops, self.waits) = (0, 0);
    }
}

/// What this node knows about a holder.
#[derive(Debug, Default)]
pub(super) struct View {
    /// The chunks that a fellow has advertised. A source has all.
    pub(super) has: ChunkSet,
    pub(super) source: bool,
    pub(super) followed: bool,
}

impl View {
    pub(super) fn has(&self, chunk: u32) -> bool {
        self.source || self.has.contains(chunk)
    }
}

#[derive(Debug)]
pub(super) struct Blob {
    pub(super) id: BlobId,
    /// The blob's key in the fetcher's `order`.
    pub(super) turn: u64,
    /// The blob's length; `None` until the manifest is known.
    pub(super) bytes: Option<u64>,
    pub(super) waiters: BTreeMap<Want, Waiter>,
    pub(super) wanted: ChunkSet,
    pub(super) here: ChunkSet,
    /// Missing chunks that are neither in flight nor waiting for a retry.
    pub(super) open: ChunkSet,
    /// Missing chunks that wait for a retry.
    pub(super) again: BTreeMap<u32, History>,
    /// The retry state of the manifest.
    pub(super) manifest: History,
    pub(super) holders: BTreeMap<Peer, View>,
    /// Chunks that fellows have. They are not requested from a source.
    pub(super) elsewhere: ChunkSet,
    /// When to redial each source whose link was lost.
    pub(super) back: BTreeMap<Peer, Instant>,
    pub(super) redials: BTreeMap<Peer, u32>,
    pub(super) quarantined: BTreeSet<Peer>,
    /// Every peer that ever was a holder, for the error message.
    pub(super) met: BTreeSet<Peer>,
    /// The chunk at which the search for the next request starts.
    pub(super) cursor: u32,
    pub(super) in_flight: u32,
    /// Since when no holder has had the missing chunks.
    pub(super) starved: Option<Instant>,
}

impl Blob {
    pub(super) fn new(id: BlobId, turn: u64) -> Self {
        Self {
            id,
            turn,
            bytes: None,
            waiters: BTreeMap::new(),
            wanted: ChunkSet::new(),
            here: ChunkSet::new(),
            open: ChunkSet::new(),
            again: BTreeMap::new(),
            manifest: History::default(),
            holders: BTreeMap::new(),
            elsewhere: ChunkSet::new(),
            back: BTreeMap::new(),
            redials: BTreeMap::new(),
            quarantined: BTreeSet::new(),
            met: BTreeSet::new(),
            cursor: 0,
            in_flight: 0,
            starved: None,
        }
    }

    pub(super) fn is_missing(&self, chunk: u32) -> bool {
        match self.bytes {
            Some(_) => self.wanted.contains(chunk) && !self.here.contains(chunk),
            // Without the manifest, any chunk may turn out to be wanted.
            None => true,
        }
    }

    /// Whether a chunk is missing and wanted other than for a repair. A repair may depend on the asker itself.
    pub(super) fn is_promised(&self, chunk: u32) -> bool {
        let promised = |waiter: &Waiter| !waiter.repair && waiter.chunks.contains(chunk);
        self.is_missing(chunk) && (self.bytes.is_none() || self.waiters.values().any(promised))
    }

    /// Adds a holder, or makes a fellow a source.
    pub(super) fn meet(&mut self, config: &Config, peer: Peer, source: bool) {
        if self.quarantined.contains(&peer) {
            return;
        }
        if self.holders.len() >= config.holders_max && !self.holders.contains_key(&peer) {
            return;
        }
        self.met.insert(peer);
        self.back.remove(&peer);
        let view = self.holders.entry(peer).or_default();
        if source && !view.source {
            view.source = true;
            self.count_elsewhere();
        }
    }

    /// Removes a holder, and returns its state if it was one.
    pub(super) fn part_from(&mut self, peer: Peer) -> Option<View> {
        let view = self.holders.remove(&peer)?;
        self.count_elsewhere();
        Some(view)
    }

    /// Recomputes `elsewhere`, after a fellow has gone or turned out to lack a chunk.
    pub(super) fn count_elsewhere(&mut self) {
        let fellows = self.holders.values().filter(|view| !view.source);
        self.elsewhere = fellows.flat_map(|view| view.has.iter()).collect();
    }

    /// Recomputes `wanted` and `open`, after the manifest has arrived or the wants have changed.
    pub(super) fn count_open(&mut self, asked: &ChunkSet) {
        let wanted: ChunkSet = self.waiters.values().map(|waiter| waiter.chunks).collect();
        self.wanted = wanted;
        let missing: Vec<_> =
            self.wanted.iter().flat_map(|run| self.here.gaps(run).collect::<Vec<_>>()).collect();
        self.again.retain(|chunk, _| missing.iter().any(|run| run.contains(*chunk)));
        self.open = missing.into_iter().collect();
        asked.iter().for_each(|run| self.open.remove(run));
        let again: Vec<u32> = self.again.keys().copied().collect();
        again.into_iter().for_each(|chunk| self.open.remove(one(chunk)));
    }

    fn chunks_for(&self, want: Want) -> Option<ChunkRange> {
        let (bytes, waiter) = (self.bytes?, self.waiters.get(&want)?);
        let range = waiter.bytes.clone().unwrap_or(0..bytes);
        let chunks = chunks_of(range.start.min(bytes)..range.end.min(bytes));
        Some(ChunkRange::new(chunks.start, chunks.end))
    }

    /// Records that room is reserved for `want`, and that the store has `present`. Chunks that were here before may have been
    /// evicted or damaged since.
    pub(super) fn reserved(&mut self, want: Want, present: &ChunkSet) {
        let Some(chunks) = self.chunks_for(want) else { return };
        self.here.remove(chunks);
        present.intersection(chunks).for_each(|run| self.here.insert(run));
        if let Some(waiter) = self.waiters.get_mut(&want) {
            waiter.reserved = true;
            waiter.chunks = chunks;
        }
        for waiter in self.waiters.values_mut() {
            waiter.left = self.here.gaps(waiter.chunks).map(ChunkRange::len).sum();
        }
    }

    /// Chunk ranges in request order: first those of partial wants, fewest missing chunks first, then the whole blob.
    pub(super) fn parts(&self) -> Vec<ChunkRange> {
        let mut parts = Vec::new();
        if self.waiters.len() > 1 {
            let all = self.wanted.len();
            let short = self.waiters.values().filter(|waiter| waiter.chunks.len() < all);
            parts.extend(short.map(|waiter| (waiter.left, waiter.chunks)));
            parts.sort_unstable_by_key(|(left, chunks)| (*left, chunks.start));
        }
        let parts = parts.into_iter().map(|(_, chunks)| chunks);
        parts.chain([ChunkRange::new(0, u32::MAX)]).collect()
    }

    /// The open chunks of these [ranges](Self::priority_ranges). Each range starts at the cursor and wraps around.
    pub(super) fn open_of<'a>(
        &'a self,
        parts: &'a [ChunkRange],
    ) -> impl Iterator<Item = ChunkRange> + 'a {
        parts.iter().flat_map(|part| {
            let cursor = self.cursor.clamp(part.start, part.end);
            let after = self.open.intersection(ChunkRange::new(cursor, part.end));
            after.chain(self.open.intersection(ChunkRange::new(part.start, cursor)))
        })
    }

    /// All deadlines of this blob.
    pub(super) fn deadlines(&self, config: &Config) -> impl Iterator<Item = Instant> + '_ {
        let waiters = self.waiters.values().map(|waiter| waiter.deadline);
        let again = self.again.values().map(|history| history.not_before);
        let starved = self.starved.map(|since| since + config.grace);
        let manifest = core::iter::once(self.manifest.not_before);
        waiters.chain(again).chain(self.back.values().copied()).chain(starved).chain(manifest)
    }

    pub(super) fn check(&self, in_flight: usize, config: &Config) -> Result<(), Violation> {
        let wrong = |what: &str| Err(Violation(format!("{}: {what}", self.id)));
        if self.in_flight as usize != in_flight {
            return wrong("its count of requests is wrong");
        }
        if self.waiters.is_empty() {
            return wrong("nobody wants it");
        }
        if self.holders.len() > config.holders_max {
            return wrong("too many holders");
        }
        if self.holders.keys().any(|peer| self.quarantined.contains(peer)) {
            return wrong("a holder is quarantined");
        }
        if self.open.iter().any(|run| self.here.intersection(run).next().is_some()) {
            return wrong("a chunk is open and here");
        }
        if self.again.keys().any(|chunk| self.open.contains(*chunk) || self.here.contains(*chunk)) {
            return wrong("a chunk that is to be asked for again is open, or here");
        }
        if self.waiters.values().any(|waiter| {
            waiter.left != self.here.gaps(waiter.chunks).map(ChunkRange::len).sum::<u32>()
                || (waiter.reserved && waiter.left == 0)
        }) {
            return wrong("a waiter's count is wrong, or it waits for nothing");
        }
        Ok(())
    }
}

pub(super) const fn one(chunk: u32) -> ChunkRange {
    ChunkRange::new(chunk, chunk + 1)
}
