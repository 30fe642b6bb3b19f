//! Translates the loop's inputs into events for the exchange.

mod requests;

use std::sync::Arc;

use allhands_common::blob::{BlobId, ChunkId};
use allhands_common::chain::chain;
use allhands_common::net::connection::Connection;
use allhands_common::net::handshake::{IncomingLink, Refusal};
use allhands_common::wire::data::{ChunkRange, DataRequest, DataResponse, HAVE_NODES_MAX, Holder};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::super::error::FetchError;
use super::super::holder_link::HolderResponse;
use super::super::pending::{ExpectedPart, ManifestProgress, PendingRequest};
use super::super::serving;
use super::super::store_io::{self, OpenedBlob, WriteResult};
use super::super::{CompletedFetch, Report};
use super::expected_clients::ExpectedClients;
use super::{Input, NewWant, Shell, Waiter};
use crate::exchange::{Event, FetchRequestId, LocalChunks, Peer, RefusalReason, WantId, WantSpec};
use crate::store::StoreError;

impl Shell {
    pub(super) fn handle_input(&mut self, input: Input) {
        match input {
            // From local callers.
            Input::Want(new) => self.add_want(*new),
            Input::CancelWant(want) => self.cancel_want(want),
            Input::AddHolders { blob, holders } => self.add_holders(blob, holders),
            Input::GetConnection { node, response } => {
                _ = response.send(self.peers.connection_with(&node));
            }
            Input::AcceptDirectLinks(applicants) => self.direct_link_sender = Some(applicants),

            // Connections.
            Input::Connected(connection) => self.on_connected(connection),
            Input::Disconnected(peer) => self.on_disconnected(peer),
            Input::IncomingDirectLink(applicant) => self.pass_on_direct_link(*applicant),

            // Fetching from holders.
            Input::ResponseReceived { peer, link, response } => {
                self.on_holder_response(peer, link, response);
            }
            Input::HolderLinkEnded { peer, link, cause } => {
                self.on_holder_link_ended(peer, link, &cause);
            }
            Input::ManifestStored { request, blob, result } => {
                self.on_manifest_stored(request, blob, result);
            }
            Input::SpaceReserved { want, blob, reserved } => self.on_reserved(want, blob, reserved),
            Input::ChunkStored { request, blob, chunk, result } => {
                self.on_chunk_stored(request, blob, chunk, result);
            }
            Input::RepairEnded { blob, chunk } => self.repairs.end(blob, chunk),

            // Serving requesters.
            Input::RequestReceived { peer, message, responses } => {
                self.on_request(peer, message, &responses);
            }
            Input::RequesterLinkEnded { peer, responses } => {
                // The end of a link that was replaced must not remove its successor.
                if self.requesters.get(&peer).is_some_and(|held| held.same_channel(&responses)) {
                    self.remove_requester(peer);
                }
            }
            Input::ManifestRead { ticket, link, first_chunk, page } => {
                self.on_manifest_read(ticket, &link, first_chunk, page);
            }
            Input::ChunkRead { ticket, link, blob, chunk, found } => {
                self.on_chunk_read(ticket, &link, blob, chunk, found);
            }
            Input::StoredChunksListed { blob, peer, chunks } => {
                self.pending_lookups.remove(&(peer, blob));
                self.handle_event(Event::Present { peer, blob, chunks });
            }
            Input::ExchangeEvent(event) => self.handle_event(event),
        }
    }

    fn on_connected(&mut self, connection: Connection) {
        let peer = self.peers.register_connection(&connection);
        self.idle_sweeper.add(self.endpoint.identity().subject().role, peer, &connection);

        let counter = self.traffic_counter.clone();
        let inputs = self.inputs.clone();
        self.tasks.spawn(serving::serve_connection(peer, connection, counter, inputs));

        // A client cannot be dialled, so it becomes a holder only now.
        self.failed_dials.remove(&peer);
        self.add_expected_holder(peer);
    }

    fn on_disconnected(&mut self, peer: Peer) {
        self.peers.on_disconnected(peer);

        // The link's task was aborted before it could report its end.
        if self.requesters.get(&peer).is_some_and(mpsc::Sender::is_closed) {
            self.remove_requester(peer);
        }
    }

    fn remove_requester(&mut self, peer: Peer) {
        self.requesters.remove(&peer);
        self.handle_event(Event::RequesterGone { peer });
    }

    /// Hands a direct link to whoever accepts them. The loop must not wait for room in that queue,
    /// so the link is refused if there is none.
    fn pass_on_direct_link(&mut self, applicant: IncomingLink) {
        match self.direct_link_sender.as_ref().map(mpsc::Sender::try_reserve) {
            Some(Ok(room)) => room.send(applicant),
            Some(Err(_)) | None => {
                self.tasks.spawn(async move { drop(applicant.refuse(Refusal::Busy).await) });
            }
        }
    }

    fn add_want(&mut self, new: NewWant) {
        let NewWant { want, fetch, local_blob, is_repair, is_pipelined, result_sender } = new;
        let blob = fetch.blob;
        let mut expected = ExpectedClients::default();
        expected.add(&fetch.holders);
        let holders = self.resolve_holders(fetch.holders);
        let awaited =
            self.waiters_by_blob.get(&blob).and_then(|awaited| awaited.stored_manifest.as_ref());
        let known_bytes = awaited.map(|fetched| fetched.manifest.bytes());
        let bytes = local_blob.as_ref().map(|opened| opened.manifest.bytes()).or(known_bytes);
        if let Some(bytes) = bytes.filter(|bytes| *bytes != fetch.blob_bytes) {
            let error =
                FetchError::HandleLengthMismatch { blob, expected: fetch.blob_bytes, bytes };
            // The caller may have stopped waiting for the result.
            let _ = result_sender.send(Err(error));
            return;
        }
        let awaited = self.waiters_by_blob.entry(blob).or_default();
        let guard = local_blob.as_ref().map(|opened| opened.guard.clone());
        let waiter = Waiter {
            blob_bytes: fetch.blob_bytes,
            byte_range: fetch.byte_range.clone(),
            guard,
            result_sender,
        };
        awaited.waiters.insert(want, waiter);
        awaited.expected_clients.merge(expected);
        let local = local_blob.map(|OpenedBlob { manifest, present_chunks, guard }| {
            let blob_bytes = manifest.bytes();
            awaited.stored_manifest.get_or_insert(CompletedFetch { manifest, guard });
            LocalChunks { blob_bytes, present: present_chunks }
        });
        let deadline = self.now() + fetch.timeout;
        let spec = WantSpec {
            blob,
            byte_range: fetch.byte_range,
            holders,
            local,
            deadline,
            is_repair,
            is_pipelined,
        };
        self.handle_event(Event::Want { want, spec });
    }

    fn cancel_want(&mut self, want: WantId) {
        for awaited in self.waiters_by_blob.values_mut() {
            awaited.waiters.remove(&want);
        }
        // An entry without waiters would keep its manifest in the store.
        self.waiters_by_blob.retain(|_, awaited| !awaited.waiters.is_empty());

        self.handle_event(Event::CancelWant { want });
    }

    fn add_holders(&mut self, blob: BlobId, holders: Vec<(Holder, bool)>) {
        // A client that is named as a holder may connect only later.
        if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
            awaited.expected_clients.add(&holders);
        }

        let holders = self.resolve_holders(holders);
        self.handle_event(Event::Holders { blob, holders });
    }

    /// Handles the store's response to a reservation.
    fn on_reserved(
        &mut self,
        want: WantId,
        blob: BlobId,
        reserved: Result<OpenedBlob, StoreError>,
    ) {
        let Some(awaited) = self.waiters_by_blob.get_mut(&blob) else { return };
        match reserved {
            Ok(OpenedBlob { present_chunks, guard, .. }) => {
                let Some(waiter) = awaited.waiters.get_mut(&want) else { return };
                waiter.guard = Some(guard);
                self.handle_event(Event::Reserved { want, present: present_chunks });
            }
            Err(error) => {
                let Some(waiter) = awaited.waiters.remove(&want) else { return };
                if awaited.waiters.is_empty() {
                    self.waiters_by_blob.remove(&blob);
                }
                // The caller may have stopped waiting for the result.
                let _ = waiter
                    .result_sender
                    .send(Err(FetchError::Store { blob, source: Arc::new(error) }));
                self.handle_event(Event::CancelWant { want });
            }
        }
    }

    /// Fails the waiters that expect another length than the verified manifest has.
    fn fail_length_mismatches(&mut self, blob: BlobId, bytes: u64) {
        let Some(awaited) = self.waiters_by_blob.get_mut(&blob) else { return };
        let others = awaited.waiters.extract_if(.., |_, waiter| waiter.blob_bytes != bytes);
        let others: Vec<(WantId, Waiter)> = others.collect();
        for (want, Waiter { blob_bytes, result_sender, .. }) in others {
            // The caller may have stopped waiting for the result.
            let _ = result_sender.send(Err(FetchError::HandleLengthMismatch {
                blob,
                expected: blob_bytes,
                bytes,
            }));
            self.handle_event(Event::CancelWant { want });
        }
        if self.waiters_by_blob.get(&blob).is_some_and(|awaited| awaited.waiters.is_empty()) {
            self.waiters_by_blob.remove(&blob);
        }
    }

    fn resolve_holders(&mut self, holders: Vec<(Holder, bool)>) -> Vec<(Peer, bool)> {
        let others = holders.into_iter().filter(|(holder, _)| !self.is_this_node(holder));
        let others: Vec<_> = others.collect();
        let mut peers = Vec::new();
        for (holder, whole) in others {
            peers.extend(self.peers.resolve_holder(holder).into_iter().map(|peer| (peer, whole)));
        }
        peers
    }

    /// Converts holders that another node has introduced into peer numbers, and leaves out this
    /// node itself.
    fn resolve_introduced_holders(&mut self, holders: Vec<Holder>) -> Vec<Peer> {
        let others = holders.into_iter().filter(|holder| !self.is_this_node(holder));
        let others: Vec<_> = others.collect();
        others.into_iter().flat_map(|holder| self.peers.resolve_introduced(holder)).collect()
    }

    fn is_this_node(&self, holder: &Holder) -> bool {
        let own = self.endpoint.identity().subject();
        holder.node.role == own.role && holder.node.name == own.name
    }

    fn on_store_failed(&mut self, blob: BlobId, error: StoreError) {
        tracing::warn!(%blob, error = chain(&error), "cannot fetch a blob");
        if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
            awaited.store_error = Some(Arc::new(error));
        }
        self.handle_event(Event::StoreFailed { blob });
    }

    fn on_holder_response(&mut self, peer: Peer, link: u64, response: HolderResponse) {
        // The requests of an earlier link were given up together with it.
        if self.holder_links.get(&peer).is_none_or(|current| current.link_id != link) {
            return;
        }

        self.idle_sweeper.record_response(peer);
        match response {
            HolderResponse::Chunk { request, pieces } => self.on_chunk(peer, request, pieces),
            HolderResponse::Other(response) => self.on_response(peer, response),
        }
    }

    fn on_chunk(&mut self, peer: Peer, request: u64, pieces: Vec<Bytes>) {
        let Some(PendingRequest { blob, part, .. }) = self.requests.take(peer, request) else {
            return;
        };
        let request = FetchRequestId(request);
        let ExpectedPart::Chunk { chunk, id } = part else {
            return self.handle_event(Event::VerificationFailed { request });
        };
        self.handle_event(Event::ResponseReceived { request });
        let store = Arc::clone(&self.store.0);
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            let result = store_io::store_chunk(store, blob, chunk, id, pieces).await;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::ChunkStored { request, blob, chunk, result }).await;
        });
    }

    fn on_chunk_stored(
        &mut self,
        request: FetchRequestId,
        blob: BlobId,
        chunk: u32,
        result: WriteResult<()>,
    ) {
        match result {
            WriteResult::Written(()) => self.handle_event(Event::Stored { request, blob, chunk }),
            WriteResult::Corrupt => self.handle_event(Event::VerificationFailed { request }),
            // This is a late response for a chunk that nobody needs any more. No space is reserved
            // for such a chunk, so the failed write is not a store failure.
            WriteResult::Failed(_)
                if self.waiters_by_blob.get(&blob).is_none_or(|awaited| !awaited.needs(chunk)) =>
            {
                self.handle_event(Event::Refused { request, reason: RefusalReason::NotHere });
            }
            WriteResult::Failed(error) => self.on_store_failed(blob, error),
        }
    }

    fn on_response(&mut self, peer: Peer, response: DataResponse) {
        match response {
            // Chunks do not normally get here, because the link's reader turns them into
            // `HolderResponse::Chunk`.
            DataResponse::Chunk { request, bytes } => {
                self.on_chunk(peer, request, vec![bytes.bytes]);
            }
            DataResponse::Manifest { request, blob_bytes, first_chunk, ids } => {
                self.on_manifest_page(peer, request, blob_bytes, first_chunk, &ids.bytes);
            }
            DataResponse::Redirect { request, holder } => self.on_redirect(peer, request, holder),
            DataResponse::NotHere { request } => {
                self.on_refused(peer, request, RefusalReason::NotHere);
            }
            DataResponse::Busy { request } => self.on_refused(peer, request, RefusalReason::Busy),
            DataResponse::Have { blob, chunks, other_requesters } => {
                self.on_have(peer, blob, chunks, other_requesters);
            }
        }
    }

    /// Adds a page to the manifest that `peer` is sending, and asks for the next one if there is
    /// more.
    fn on_manifest_page(
        &mut self,
        peer: Peer,
        request: u64,
        blob_bytes: u64,
        first_chunk: u32,
        ids: &Bytes,
    ) {
        let Some(mut pending) = self.requests.take(peer, request) else { return };
        let request = FetchRequestId(request);
        let blob = pending.blob;
        let ExpectedPart::Manifest(pages) = &mut pending.part else {
            return self.handle_event(Event::VerificationFailed { request });
        };

        // A manifest can be verified only when it is complete. Until then, only the expected length
        // keeps a peer from filling this node's memory with pages.
        let Some(awaited) = self.waiters_by_blob.get(&blob) else { return };
        if awaited.waiters.values().all(|waiter| waiter.blob_bytes != blob_bytes) {
            self.note_length_mismatch(peer, blob, blob_bytes);
            // Either length may be wrong, so the peer stays a holder: a later waiter may agree with
            // it.
            return self.handle_event(Event::Refused { request, reason: RefusalReason::NotHere });
        }

        match pages.add_page(blob_bytes, first_chunk, ids) {
            ManifestProgress::Invalid => self.handle_event(Event::VerificationFailed { request }),
            ManifestProgress::NeedsPage(first_chunk) => {
                self.requests.insert(request, pending);
                let next_page = DataRequest::Manifest { request: request.0, blob, first_chunk };
                self.send_request(peer, next_page);
                self.handle_event(Event::PartialResponse { peer });
            }
            ManifestProgress::Complete(bytes, ids) => {
                self.handle_event(Event::ResponseReceived { request });
                self.store_manifest(request, blob, bytes, ids);
            }
        }
    }

    /// Notes that `peer` gives a blob a length that no waiter expects. This is reported only once
    /// for each peer.
    fn note_length_mismatch(&mut self, peer: Peer, blob: BlobId, reported_bytes: u64) {
        let Some(awaited) = self.waiters_by_blob.get_mut(&blob) else { return };
        let is_new = awaited.mismatched_lengths.insert(peer, reported_bytes).is_none();

        if is_new && let Some(node) = self.peers.node(peer).cloned() {
            tracing::warn!(%node, %blob, bytes = reported_bytes, "a peer reports a different length for a blob");
            self.report(Report::LengthMismatch { node, blob, reported_bytes });
        }
    }

    /// Starts to verify and store a complete manifest.
    fn store_manifest(
        &mut self,
        request: FetchRequestId,
        blob: BlobId,
        bytes: u64,
        ids: Vec<ChunkId>,
    ) {
        let store = Arc::clone(&self.store.0);
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            let result = store_io::store_manifest(store, blob, bytes, ids).await;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::ManifestStored { request, blob, result }).await;
        });
    }

    fn on_manifest_stored(
        &mut self,
        request: FetchRequestId,
        blob: BlobId,
        result: WriteResult<CompletedFetch>,
    ) {
        let fetched = match result {
            WriteResult::Written(fetched) => fetched,
            WriteResult::Corrupt => {
                return self.handle_event(Event::VerificationFailed { request });
            }
            WriteResult::Failed(error) => return self.on_store_failed(blob, error),
        };

        let blob_bytes = fetched.manifest.bytes();
        if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
            awaited.stored_manifest.get_or_insert(fetched);
        }

        // This comes first, or the exchange would fetch chunks for waiters with a wrong length.
        self.fail_length_mismatches(blob, blob_bytes);
        self.handle_event(Event::ManifestStored { request, blob, blob_bytes });
    }

    fn on_redirect(&mut self, peer: Peer, request: u64, holder: Holder) {
        if self.requests.take(peer, request).is_none() {
            return;
        }

        let request = FetchRequestId(request);
        let event = match self.resolve_holders(vec![(holder, false)]).first() {
            Some((to, _)) => Event::Redirected { request, to: *to },
            // The target is this node, or a client that is not connected.
            None => Event::Refused { request, reason: RefusalReason::NotHere },
        };
        self.handle_event(event);
    }

    /// Handles a holder's news of which chunks it has, and who else wants them.
    fn on_have(
        &mut self,
        peer: Peer,
        blob: BlobId,
        chunks: Vec<ChunkRange>,
        mut other_requesters: Vec<Holder>,
    ) {
        // News of a blob that is no longer wanted still shows that the peer is alive.
        let Some(awaited) = self.waiters_by_blob.get(&blob) else {
            return self.handle_event(Event::PartialResponse { peer });
        };

        // A peer must not make this node remember any number of chunks or nodes.
        let all = awaited.all_chunks();
        let chunks = chunks.into_iter().map(|run| run.intersection(all));
        let chunks = chunks.filter(|run| !run.is_empty()).collect();
        other_requesters.truncate(HAVE_NODES_MAX);

        let other_requesters = self.resolve_introduced_holders(other_requesters);
        self.handle_event(Event::Have { peer, blob, chunks, other_requesters });
    }

    fn on_refused(&mut self, peer: Peer, request: u64, reason: RefusalReason) {
        if self.requests.take(peer, request).is_some() {
            self.handle_event(Event::Refused { request: FetchRequestId(request), reason });
        }
    }
}
