//! Handles other nodes' requests, and responds once the store has read what they ask for.

use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::wire::data::{DataRequest, DataResponse, FAILED_HOLDERS_MAX};
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::exchange::{Event, Peer, RequestTicket};
use crate::node::serving::OutgoingResponse;
use crate::node::shell::{Input, ReplyLink, Shell};
use crate::node::{Report, repair, store_io};
use crate::store::ChunkLookup;

/// The most manifest pages being read for requesters at a time. Each has 1 MiB.
const MANIFEST_READS_MAX: usize = 16;

impl Shell {
    pub(super) fn on_request(
        &mut self,
        peer: Peer,
        message: DataRequest,
        responses: &mpsc::Sender<OutgoingResponse>,
    ) {
        if let DataRequest::Hello { addresses } = message {
            let reachable = !addresses.is_empty();
            self.peers.set_addresses(peer, &addresses);
            self.requesters.insert(peer, responses.clone());
            return self.handle_event(Event::RequesterConnected { peer, reachable });
        }
        // Ignore a link that was replaced, or that did not start with `Hello`.
        if self.requesters.get(&peer).is_none_or(|held| !held.same_channel(responses)) {
            return;
        }
        match message {
            DataRequest::Hello { .. } => {}
            DataRequest::Manifest { request, blob, first_chunk } => {
                if self.manifest_reads >= MANIFEST_READS_MAX {
                    let response = DataResponse::Busy { request };
                    return self
                        .respond(peer, OutgoingResponse { response, completed_request: None });
                }
                self.manifest_reads += 1;
                let store = Arc::clone(&self.serve_from.0);
                let inputs = self.inputs.clone();
                let ticket = RequestTicket { peer, request };
                let link = responses.downgrade();
                self.tasks.spawn(async move {
                    let page = store_io::manifest_page(store, blob, first_chunk).await;
                    // Sending fails only if the node's event loop has ended.
                    let _ =
                        inputs.send(Input::ManifestRead { ticket, link, first_chunk, page }).await;
                });
            }
            DataRequest::Chunk { request, blob, chunk, failed_holders } => {
                let failed = failed_holders.into_iter().take(FAILED_HOLDERS_MAX);
                let failed_peers = failed.filter_map(|node| self.peers.peer_of(&node)).collect();
                let ticket = RequestTicket { peer, request };
                self.handle_event(Event::ChunkRequested { ticket, blob, chunk, failed_peers });
            }
            DataRequest::Cancel { request } => {
                self.handle_event(Event::RequestCancelled {
                    ticket: RequestTicket { peer, request },
                });
            }
            DataRequest::Follow { blob } => self.handle_event(Event::Followed { peer, blob }),
            DataRequest::Unfollow { blob } => self.handle_event(Event::Unfollowed { peer, blob }),
        }
    }

    /// Sends a requester the page of a manifest that was read for it: the blob's length, and the
    /// ids of its chunks from `first_chunk` on.
    pub(super) fn on_manifest_read(
        &mut self,
        ticket: RequestTicket,
        link: &ReplyLink,
        first_chunk: u32,
        page: Option<(u64, Bytes)>,
    ) {
        self.manifest_reads -= 1;
        let RequestTicket { peer, request } = ticket;
        if !self.is_current_link(peer, link) {
            return;
        }

        let response = match page {
            Some((blob_bytes, ids)) => {
                DataResponse::Manifest { request, blob_bytes, first_chunk, ids: ids.into() }
            }
            None => DataResponse::NotHere { request },
        };
        self.respond(peer, OutgoingResponse { response, completed_request: None });
    }

    /// Sends a requester the chunk that was read for it. A damaged chunk is repaired even if the
    /// requester is gone.
    pub(super) fn on_chunk_read(
        &mut self,
        ticket: RequestTicket,
        link: &ReplyLink,
        blob: BlobId,
        chunk: u32,
        found: ChunkLookup,
    ) {
        let RequestTicket { peer, request } = ticket;
        let is_awaited = self.is_current_link(peer, link);

        match found {
            ChunkLookup::Intact(bytes) if is_awaited => {
                let response = DataResponse::Chunk { request, bytes: bytes.into() };
                self.respond(peer, OutgoingResponse { response, completed_request: Some(ticket) });
            }
            ChunkLookup::Absent if is_awaited => {
                self.handle_event(Event::Served { ticket, found: false });
            }
            ChunkLookup::Intact(_) | ChunkLookup::Absent => {}
            ChunkLookup::Damaged => {
                // Tell the exchange about the damage first. If that makes it refetch the chunk, the
                // peer's request waits for the new copy instead of being refused.
                self.handle_event(Event::Damaged { blob, chunk });
                if is_awaited {
                    self.handle_event(Event::Served { ticket, found: false });
                }

                self.report(Report::Damaged { blob, chunk });
                self.start_repair(blob, chunk, peer);
            }
        }
    }

    /// Starts to refetch a chunk that was found damaged while it was being served to `requester`.
    fn start_repair(&mut self, blob: BlobId, chunk: u32, requester: Peer) {
        let Some(holder) = self.peers.as_holder(requester) else { return };
        if self.repairs.begin(blob, chunk) {
            let store = Arc::clone(&self.store.0);
            let inputs = self.inputs.clone();
            let want_ids = self.want_ids.clone();
            self.tasks.spawn(repair::run(blob, chunk, holder, store, want_ids, inputs));
        }
    }
}
