//! The actions that the exchange's state machine returns for its shell, the surrounding I/O loop,
//! to carry out.

use allhands_common::blob::BlobId;
use allhands_common::wire::data::ChunkRange;

use super::{FetchRequestId, Peer, RequestTicket, WantFailure, WantId};

/// An instruction for the shell. Actions are carried out in order; failures are reported as events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask `peer` for a blob's manifest, page by page; verify it and keep it.
    RequestManifest { peer: Peer, request: FetchRequestId, blob: BlobId },
    /// Reserve and pin store space for the wanted part of a blob whose manifest is known, and then
    /// report [`Event::Reserved`](super::Event::Reserved).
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
    /// End the subscription that `Follow` started.
    Unfollow { peer: Peer, blob: BlobId },
    /// Close the link on which requests go to `peer`, because the peer has stopped responding.
    Disconnect { peer: Peer },
    /// Log that `peer` sent wrong bytes, and tell the leader. The peer is not asked for this blob
    /// again.
    ReportCorruption { peer: Peer, blob: BlobId },
    /// Tell a local caller that the chunks it wanted have arrived, or that fetching them has
    /// failed.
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
    /// Find out which chunks of a blob are in the store, and then report
    /// [`Event::Present`](super::Event::Present).
    LookUp {
        blob: BlobId,
        /// The subscribed peer that is to be told the result.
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
