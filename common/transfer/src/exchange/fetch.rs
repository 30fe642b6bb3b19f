//! The fetching half of the exchange.
//!
//! *Sources* are the holders that the leader named as having the whole blob. Every other holder is
//! a *secondary*: a node that is fetching the blob too, or has fetched it. A chunk that a secondary
//! has is requested from a source only if the secondary failed, so a source sends about one copy,
//! however many nodes want it. Each node starts at a different offset, so nodes get different
//! chunks from the source and the rest from each other.

mod blob;
mod choose;
mod responses;
#[cfg(test)]
mod tests;
mod wants;

use std::ops::Range;

use allhands_common::blob::BlobId;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::data::ChunkSet;

use self::blob::{BlobFetch, RetryState};
use super::machine::Violation;
use super::{Action, Config, FetchRequestId, Peer};

/// The chunks that a local caller wants, and where and until when to fetch them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantSpec {
    pub blob: BlobId,
    /// The wanted bytes; `None` for all. Only the chunks that cover them are transferred.
    pub byte_range: Option<Range<u64>>,
    /// Known holders, and whether each has the whole blob.
    pub holders: Vec<(Peer, bool)>,
    /// The chunks that the store already has, or `None` if it lacks the blob's manifest. If this is
    /// set, space for the other wanted chunks is already reserved.
    pub local: Option<LocalChunks>,
    /// When the want times out.
    pub deadline: Instant,
    /// Whether the fetch replaces a damaged chunk. Peers' requests for that chunk are not held
    /// until it arrives, because the replacement may have to come from those very peers.
    pub is_repair: bool,
    /// Whether the given holders may still be fetching the blob themselves. If so, chunks are
    /// requested only from those holders, and from front to back, the order in which they get them.
    pub is_pipelined: bool,
}

/// What a store has of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalChunks {
    /// The blob's length.
    pub blob_bytes: u64,
    /// Which of its chunks are there.
    pub present: ChunkSet,
}

/// Why the chunks that a local caller wanted could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WantFailure {
    /// No reachable holder has the missing chunks.
    Lost {
        /// All holders that were tried.
        holders: Vec<Peer>,
    },
    /// Its deadline has passed.
    TimedOut {
        /// The number of missing chunks; `None` if the manifest is missing.
        missing_chunks: Option<u32>,
    },
    /// The local store cannot keep the blob.
    StoreFailed,
}

/// The piece of a blob that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BlobPiece {
    Manifest,
    Chunk(u32),
}

/// A request that is not answered yet.
#[derive(Debug)]
struct InFlightRequest {
    blob: BlobId,
    peer: Peer,
    piece: BlobPiece,
    sent_at: Instant,
    /// When the response has arrived, if it is not stored yet.
    received_at: Option<Instant>,
    retry: RetryState,
}

/// The outstanding requests to one peer. Peers without any have no entry.
#[derive(Debug, Clone, Copy)]
struct PeerLoad {
    requests: u32,
    /// How many of the requests have a response that is not stored yet.
    unstored_responses: u32,
    /// When any bytes last arrived from the peer.
    last_bytes_at: Instant,
    /// When a complete response last arrived.
    last_response_at: Instant,
}

impl PeerLoad {
    /// When the peer will count as silent. `None` if no response from it is outstanding.
    fn silence_deadline(&self, config: &Config) -> Option<Instant> {
        (self.requests > self.unstored_responses)
            .then(|| self.last_bytes_at + config.silence_timeout)
    }
}

#[derive(Debug, Default)]
pub(super) struct Fetcher {
    /// Blobs, least recently requested first, so that a small blob does not wait for the end of a
    /// large one.
    blob_queue: SortedMap<u64, BlobId>,
    blobs: SortedMap<BlobId, BlobFetch>,
    requests: SortedMap<FetchRequestId, InFlightRequest>,
    peer_loads: SortedMap<Peer, PeerLoad>,
    next_number: u64,
    wake_at: Option<Instant>,
}

impl Fetcher {
    pub(super) fn new() -> Self {
        Self::default()
    }

    /// Whether a chunk is missing and being fetched.
    pub(super) fn is_fetching(&self, blob: BlobId, chunk: u32) -> bool {
        self.blobs.get(&blob).is_some_and(|blob| blob.is_missing(chunk))
    }

    /// Whether a peer's request may be parked (held) until this chunk arrives here. False while a
    /// disk write hangs, since the request would wait for ever.
    pub(super) fn may_park_for(
        &self,
        config: &Config,
        now: Instant,
        blob: BlobId,
        chunk: u32,
    ) -> bool {
        let hangs = |request: &InFlightRequest| {
            request.received_at.is_some_and(|came| came + config.park_timeout <= now)
        };
        self.blobs.get(&blob).is_some_and(|blob| blob.may_park_for(chunk))
            && !self.requests.values().any(hangs)
    }

    /// The next deadline, as computed by the last [`Self::pump`].
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.wake_at
    }

    pub(super) fn has_holder(&self, peer: Peer) -> bool {
        self.blobs.values().any(|blob| blob.holders.contains_key(&peer))
    }

    /// Handles timeouts, issues all requests that the limits allow, and computes the next deadline.
    pub(super) fn pump(&mut self, config: &Config, now: Instant, out: &mut Vec<Action>) {
        self.handle_timeouts(config, now, out);
        let order: Vec<BlobId> = self.blob_queue.values().copied().collect();
        for id in order {
            self.issue_requests(config, now, id, out);
            self.fail_if_unavailable(config, now, id, out);
        }
        self.wake_at = self.earliest_deadline_after(config, now);
    }

    /// Removes a request, and updates the counts of its peer and blob.
    fn remove_request(&mut self, request: FetchRequestId) -> Option<InFlightRequest> {
        let taken = self.requests.remove(&request)?;
        if let Some(load) = self.peer_loads.get_mut(&taken.peer) {
            load.requests -= 1;
            load.unstored_responses -= u32::from(taken.received_at.is_some());
            if load.requests == 0 {
                self.peer_loads.remove(&taken.peer);
            }
        }
        if let Some(blob) = self.blobs.get_mut(&taken.blob) {
            blob.requests_in_flight -= 1;
        }
        Some(taken)
    }

    /// Records a complete response from `peer`.
    fn record_response(&mut self, peer: Peer, now: Instant) {
        if let Some(load) = self.peer_loads.get_mut(&peer) {
            load.last_bytes_at = now;
            load.last_response_at = now;
        }
    }

    /// Records that a response has arrived and is being stored.
    pub(super) fn on_response_received(&mut self, now: Instant, request: FetchRequestId) {
        let Some(asked) = self.requests.get_mut(&request) else { return };
        if let Some(load) =
            self.peer_loads.get_mut(&asked.peer).filter(|_| asked.received_at.is_none())
        {
            load.unstored_responses += 1;
        }
        asked.received_at.get_or_insert(now);
        let peer = asked.peer;
        self.record_response(peer, now);
    }

    /// Records that part of a response has arrived from `peer`.
    pub(super) fn on_partial_response(&mut self, now: Instant, peer: Peer) {
        if let Some(load) = self.peer_loads.get_mut(&peer) {
            load.last_bytes_at = now;
        }
    }

    /// When a request times out; `None` if its response has arrived.
    fn overdue_at(&self, config: &Config, request: &InFlightRequest) -> Option<Instant> {
        if request.received_at.is_some() {
            return None;
        }
        let responded = self
            .peer_loads
            .get(&request.peer)
            .map_or(request.sent_at, |load| load.last_response_at);
        let last = request.sent_at + config.response_timeout * config.peer_chunks_max;
        Some((request.sent_at.max(responded) + config.response_timeout).min(last))
    }

    fn earliest_deadline_after(&self, config: &Config, now: Instant) -> Option<Instant> {
        let silences = self.peer_loads.values().filter_map(|load| load.silence_deadline(config));
        let replies = self.requests.values().filter_map(|request| self.overdue_at(config, request));
        let blobs = self.blobs.values().flat_map(|blob| blob.deadlines(config));
        silences.chain(replies).chain(blobs).filter(|at| *at > now).min()
    }

    pub(super) fn check_invariants(&self, config: &Config) -> Result<(), Violation> {
        let wrong = |what: String| Err(Violation(what));
        if self.requests.len() > config.total_chunks_max as usize {
            return wrong(format!(
                "{} chunk requests are in flight, which exceeds the limit",
                self.requests.len()
            ));
        }
        if self.blob_queue.len() != self.blobs.len() {
            return wrong(format!(
                "the download queue must have one entry per blob being fetched, but has {} \
                 entries for {} blobs",
                self.blob_queue.len(),
                self.blobs.len()
            ));
        }
        let mut loads: SortedMap<Peer, (u32, u32)> = SortedMap::new();
        let mut pieces: SortedMap<(BlobId, BlobPiece), FetchRequestId> = SortedMap::new();
        for (number, request) in &self.requests {
            let (requests, came) = loads.entry(request.peer).or_default();
            *requests += 1;
            *came += u32::from(request.received_at.is_some());
            if let Some(other) = pieces.insert((request.blob, request.piece), *number) {
                return wrong(format!(
                    "requests {other:?} and {number:?} ask for the same part of the same blob"
                ));
            }
            let Some(blob) = self.blobs.get(&request.blob) else {
                return wrong(format!(
                    "request {number:?} is for a blob that is not being fetched"
                ));
            };
            if let BlobPiece::Chunk(chunk) = request.piece
                && (blob.unrequested.contains(chunk) || !blob.is_missing(chunk))
            {
                return wrong(format!(
                    "request {number:?} is in flight, but its chunk is marked as not yet \
                     requested or as not needed"
                ));
            }
        }
        if let Some((peer, load)) = loads.iter().find(|(peer, load)| {
            load.0 > config.peer_chunks_max
                || self
                    .peer_loads
                    .get(peer)
                    .is_none_or(|held| (held.requests, held.unstored_responses) != **load)
        }) {
            return wrong(format!(
                "too many requests to {peer:?} are in flight, or their counters are wrong: a \
                 recount gives {load:?} (requests, answers not yet stored)"
            ));
        }
        if loads.len() != self.peer_loads.len() {
            return wrong(
                "a request counter is still kept for a peer that has no requests in flight"
                    .to_owned(),
            );
        }
        self.blobs.values().try_for_each(|blob| {
            let in_flight = pieces.keys().filter(|(id, _)| *id == blob.id).count();
            blob.check_invariants(in_flight, config)
        })
    }
}
