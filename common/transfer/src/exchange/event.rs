//! The events that drive the chunk exchange's state machine.

use allhands_common::blob::BlobId;
use allhands_common::wire::data::{ChunkRange, ChunkSet};

use super::{FetchRequestId, Peer, RequestTicket, WantId, WantSpec};

/// Why a holder did not send a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    /// The holder does not have it, and is not fetching it.
    NotHere,
    /// The holder has too many requests at the moment.
    Busy,
}

/// An event that the surrounding I/O loop reports to the exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Nothing but time has passed.
    Tick,

    /// A local caller wants chunks.
    Want { want: WantId, spec: WantSpec },
    /// A local caller no longer needs the chunks that it asked for with `Want`.
    CancelWant { want: WantId },
    /// The leader has named more holders of a blob. Ignored unless the blob is being fetched.
    Holders {
        blob: BlobId,
        /// Each holder, and whether it has the whole blob.
        holders: Vec<(Peer, bool)>,
    },
    /// A response has arrived in full, and is being verified and stored. The time that this takes
    /// does not count towards the peer's timeouts.
    ResponseReceived { request: FetchRequestId },
    /// A manifest has been verified and stored.
    ManifestStored {
        request: FetchRequestId,
        blob: BlobId,
        /// The blob's length.
        blob_bytes: u64,
    },
    /// The store has reserved space for the chunks that a local caller wants.
    Reserved {
        want: WantId,
        /// Which chunks of the blob the store has.
        present: ChunkSet,
    },
    /// A chunk has been verified and stored.
    Stored { request: FetchRequestId, blob: BlobId, chunk: u32 },
    /// A stored chunk turned out to be damaged. Its waiters wait for it again.
    Damaged { blob: BlobId, chunk: u32 },
    /// A response failed verification.
    VerificationFailed { request: FetchRequestId },
    /// A holder redirected a request to another peer.
    Redirected { request: FetchRequestId, to: Peer },
    /// A holder refused a request.
    Refused { request: FetchRequestId, reason: RefusalReason },
    /// The store cannot keep a blob. All its wants fail.
    StoreFailed { blob: BlobId },
    /// An advert: a holder lists chunks that it has, and other nodes that want the blob.
    Have {
        peer: Peer,
        blob: BlobId,
        /// Chunks in addition to those of earlier adverts.
        chunks: Vec<ChunkRange>,
        other_requesters: Vec<Peer>,
    },
    /// Part of a response has arrived from `peer`.
    PartialResponse { peer: Peer },
    /// `peer` cannot be asked: there is no link, or it has ended.
    HolderGone { peer: Peer },

    /// A requester has connected.
    RequesterConnected {
        peer: Peer,
        /// Whether other nodes can be redirected to it.
        reachable: bool,
    },
    /// A requester has disconnected.
    RequesterGone { peer: Peer },
    /// A peer asks this node for a chunk.
    ChunkRequested {
        ticket: RequestTicket,
        blob: BlobId,
        chunk: u32,
        /// Peers that failed to deliver the chunk.
        failed_peers: Vec<Peer>,
    },
    /// A requester has cancelled a request.
    RequestCancelled { ticket: RequestTicket },
    /// A chunk was read and handed to the transport, or it was not here.
    Served {
        ticket: RequestTicket,
        /// Whether the chunk was here.
        found: bool,
    },
    /// A requester subscribes to the chunks that this node has of a blob.
    Followed { peer: Peer, blob: BlobId },
    /// A requester ends its subscription to a blob.
    Unfollowed { peer: Peer, blob: BlobId },
    /// The response to [`Action::LookUp`](super::Action::LookUp).
    Present {
        /// The subscribed peer that is to be told the result.
        peer: Peer,
        blob: BlobId,
        /// The chunks in the store.
        chunks: ChunkSet,
    },
}
