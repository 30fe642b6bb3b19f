//! The output of the exchange: what the shell must do.

use allhands_common::blob::BlobId;
use allhands_common::wire::data::ChunkRange;

use super::{Peer, Request, Ticket, Unfetched, Want};

/// An instruction for the shell. Actions are carried out in order; failures are reported as events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask `peer` for a blob's manifest, page by page; verify it and keep it.
    AskManifest { peer: Peer, request: Request, blob: BlobId },
    /// Reserve and pin space for the wanted part of a blob whose manifest is here; then
    /// [`Event::Reserved`](super::Event::Reserved).
    Reserve { want: Want },
    /// Ask `peer` for a chunk.
    Ask {
        peer: Peer,
        request: Request,
        blob: BlobId,
        chunk: u32,
        /// Peers that failed to deliver the chunk.
        failed: Vec<Peer>,
    },
    /// Tell `peer` that a response is not needed any more.
    Cancel { peer: Peer, request: Request },
    /// Subscribe to the chunks that `peer` has of a blob, now and later.
    Follow { peer: Peer, blob: BlobId },
    /// End that subscription.
    Unfollow { peer: Peer, blob: BlobId },
    /// `peer` is silent: close the link on which it is asked.
    GiveUp { peer: Peer },
    /// `peer` sent wrong bytes; it is not asked for this blob again. For the log and for the leader.
    Report { peer: Peer, blob: BlobId },
    /// A want has been met, or has failed.
    Finish { want: Want, result: Result<(), Unfetched> },

    /// Read a chunk and send it; then [`Event::Served`](super::Event::Served).
    Serve {
        /// The request to respond to.
        ticket: Ticket,
        blob: BlobId,
        chunk: u32,
    },
    /// Redirect the request to the peer `to`, which has the chunk.
    Redirect { ticket: Ticket, to: Peer },
    /// Respond that the chunk will not be sent.
    Refuse { ticket: Ticket, why: super::Refused },
    /// Find out which chunks of a blob are here; then [`Event::Present`](super::Event::Present).
    LookUp {
        blob: BlobId,
        /// The follower that needs to know.
        peer: Peer,
    },
    /// Tell a follower which chunks have arrived, and which other nodes want the blob.
    Tell {
        peer: Peer,
        blob: BlobId,
        chunks: Vec<ChunkRange>,
        /// Nodes that want the blob too.
        others: Vec<Peer>,
    },
}
