//! The output of the exchange: what the shell must do.

use allhands_common::blob::BlobId;
use allhands_common::wire::data::ChunkRange;

use super::{FetchRequestId, Peer, RequestTicket, WantFailure, WantId};

/// An instruction for the shell. Actions are carried out in order; failures are reported as events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask `peer` for a blob's manifest, page by page; verify it and keep it.
    RequestManifest { peer: Peer, request: FetchRequestId, blob: BlobId },
    /// Reserve and pin space for the wanted part of a blob whose manifest is here; then
    /// [`Event::Reserved`](super::Event::Reserved).
    Reserve { want: WantId },
    /// Ask `peer` for a chunk.
    RequestChunk {
        peer: Peer,
        request: FetchRequestId,
        blob: BlobId,
        chunk: u32,
        /// Peers that failed to deliver the chunk.
        failed_peers: Vec<Peer>,
    },
    /// Tell `peer` that a response is not needed any more.
    Cancel { peer: Peer, request: FetchRequestId },
    /// Subscribe to the chunks that `peer` has of a blob, now and later.
    Follow { peer: Peer, blob: BlobId },
    /// End that subscription.
    Unfollow { peer: Peer, blob: BlobId },
    /// `peer` is silent: close the link on which it is asked.
    Disconnect { peer: Peer },
    /// `peer` sent wrong bytes; it is not asked for this blob again. For the log and for the
    /// leader.
    ReportCorruption { peer: Peer, blob: BlobId },
    /// A want has been met, or has failed.
    FinishWant { want: WantId, result: Result<(), WantFailure> },

    /// Read a chunk and send it; then [`Event::Served`](super::Event::Served).
    Serve {
        /// The request to respond to.
        ticket: RequestTicket,
        blob: BlobId,
        chunk: u32,
    },
    /// Redirect the request to the peer `to`, which has the chunk.
    Redirect { ticket: RequestTicket, to: Peer },
    /// Respond that the chunk will not be sent.
    Refuse { ticket: RequestTicket, reason: super::RefusalReason },
    /// Find out which chunks of a blob are here; then [`Event::Present`](super::Event::Present).
    LookUp {
        blob: BlobId,
        /// The follower that needs to know.
        peer: Peer,
    },
    /// Tell a follower which chunks have arrived, and which other nodes want the blob.
    Advertise {
        peer: Peer,
        blob: BlobId,
        chunks: Vec<ChunkRange>,
        /// Nodes that want the blob too.
        other_requesters: Vec<Peer>,
    },
}
