//! Translates the loop's inputs into events for the exchange.

use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::chain::chain;
use allhands_common::net::handshake::Refusal;
use allhands_common::wire::data::{
    DataRequest, DataResponse, FAILED_HOLDERS_MAX, HAVE_NODES_MAX, Holder,
};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::super::error::FetchError;
use super::super::holder_link::HolderResponse;
use super::super::pending::{ExpectedPart, ManifestProgress, PendingRequest};
use super::super::repair;
use super::super::serving::{self, OutgoingResponse};
use super::super::store_io::{self, OpenedBlob, WriteResult};
use super::super::{CompletedFetch, Report};
use super::expected_clients::ExpectedClients;
use super::{Input, NewWant, Shell, Waiter};
use crate::exchange::{
    Event, FetchRequestId, LocalChunks, Peer, RefusalReason, RequestTicket, WantId, WantSpec,
};
use crate::store::{ChunkLookup, StoreError};

/// The most manifest pages being read for requesters at a time. Each has 1 MiB.
const MANIFEST_READS_MAX: usize = 16;

impl Shell {
    pub(super) fn handle_input(&mut self, input: Input) {
        match input {
            Input::Want(new) => self.add_want(*new),
            Input::CancelWant(want) => {
                for blob in self.waiters_by_blob.values_mut() {
                    blob.waiters.remove(&want);
                }
                self.waiters_by_blob.retain(|_, blob| !blob.waiters.is_empty());
                self.handle_event(Event::CancelWant { want });
            }
            Input::AddHolders { blob, holders } => {
                if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
                    awaited.expected_clients.add(&holders);
                }
                let holders = self.resolve_holders(holders);
                self.handle_event(Event::Holders { blob, holders });
            }
            Input::Connected(connection) => {
                let peer = self.peers.register_connection(&connection);
                self.idle_sweeper.add(self.endpoint.identity().subject().role, peer, &connection);
                let counter = self.traffic_counter.clone();
                let inputs = self.inputs.clone();
                self.tasks.spawn(serving::serve_connection(peer, connection, counter, inputs));
                self.failed_dials.remove(&peer);
                self.add_expected_holder(peer);
            }
            Input::GetConnection { node, response } => {
                _ = response.send(self.peers.connection_with(&node));
            }
            Input::AcceptDirectLinks(applicants) => self.direct_link_sender = Some(applicants),
            Input::IncomingDirectLink(applicant) => {
                match self.direct_link_sender.as_ref().map(mpsc::Sender::try_reserve) {
                    Some(Ok(room)) => room.send(*applicant),
                    Some(Err(_)) | None => {
                        self.tasks
                            .spawn(async move { drop(applicant.refuse(Refusal::Busy).await) });
                    }
                }
            }
            Input::Disconnected(peer) => {
                self.peers.on_disconnected(peer);
                // The link's task was aborted before it could report its end.
                if self.requesters.get(&peer).is_some_and(mpsc::Sender::is_closed) {
                    self.requesters.remove(&peer);
                    self.handle_event(Event::RequesterGone { peer });
                }
            }
            Input::ResponseReceived { peer, link, response } => {
                if self.holder_links.get(&peer).is_some_and(|asking| asking.link_id == link) {
                    self.idle_sweeper.record_response(peer);
                    match response {
                        HolderResponse::Chunk { request, pieces } => {
                            self.on_chunk(peer, request, pieces);
                        }
                        HolderResponse::Other(response) => self.on_response(peer, response),
                    }
                }
            }
            Input::HolderLinkEnded { peer, link, cause } => {
                self.on_holder_link_ended(peer, link, &cause);
            }
            Input::ChunkStored { request, blob, chunk, result } => match result {
                WriteResult::Written(()) => {
                    self.handle_event(Event::Stored { request, blob, chunk });
                }
                WriteResult::Corrupt => self.handle_event(Event::VerificationFailed { request }),
                // This is a late response for a chunk that nobody needs any more. No space is
                // reserved for such a chunk, so the failed write is not a store failure.
                WriteResult::Failed(_)
                    if self.waiters_by_blob.get(&blob).is_none_or(|all| !all.needs(chunk)) =>
                {
                    self.handle_event(Event::Refused { request, reason: RefusalReason::NotHere });
                }
                WriteResult::Failed(error) => self.on_store_failed(blob, error),
            },
            Input::ManifestStored { request, blob, result } => match result {
                WriteResult::Written(fetched) => {
                    let blob_bytes = fetched.manifest.bytes();
                    if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
                        awaited.stored_manifest.get_or_insert(fetched);
                    }
                    self.fail_length_mismatches(blob, blob_bytes);
                    self.handle_event(Event::ManifestStored { request, blob, blob_bytes });
                }
                WriteResult::Corrupt => self.handle_event(Event::VerificationFailed { request }),
                WriteResult::Failed(error) => self.on_store_failed(blob, error),
            },
            Input::SpaceReserved { want, blob, reserved } => self.on_reserved(want, blob, reserved),
            Input::RequestReceived { peer, message, responses } => {
                self.on_request(peer, message, &responses);
            }
            Input::RequesterLinkEnded { peer, responses } => {
                if self.requesters.get(&peer).is_some_and(|held| held.same_channel(&responses)) {
                    self.requesters.remove(&peer);
                    self.handle_event(Event::RequesterGone { peer });
                }
            }
            Input::ChunkRead { ticket, link, blob, chunk, found } => {
                let is_asked = self.is_current_link(ticket.peer, &link);
                match found {
                    ChunkLookup::Intact(bytes) if is_asked => {
                        let response =
                            DataResponse::Chunk { request: ticket.request, bytes: bytes.into() };
                        self.respond(
                            ticket.peer,
                            OutgoingResponse { response, completed_request: Some(ticket) },
                        );
                    }
                    ChunkLookup::Absent if is_asked => {
                        self.handle_event(Event::Served { ticket, found: false });
                    }
                    ChunkLookup::Intact(_) | ChunkLookup::Absent => {}
                    ChunkLookup::Damaged => {
                        // Tell the exchange about the damage first. If that makes it refetch the
                        // chunk, the peer's request waits for the new copy instead of being
                        // refused.
                        self.handle_event(Event::Damaged { blob, chunk });
                        if is_asked {
                            self.handle_event(Event::Served { ticket, found: false });
                        }
                        self.report(Report::Damaged { blob, chunk });
                        self.start_repair(blob, chunk, ticket.peer);
                    }
                }
            }
            Input::ManifestRead { ticket, link, first_chunk, page } => {
                self.manifest_reads -= 1;
                if !self.is_current_link(ticket.peer, &link) {
                    return;
                }
                let request = ticket.request;
                let response = match page {
                    Some((blob_bytes, ids)) => {
                        DataResponse::Manifest { request, blob_bytes, first_chunk, ids: ids.into() }
                    }
                    None => DataResponse::NotHere { request },
                };
                self.respond(ticket.peer, OutgoingResponse { response, completed_request: None });
            }
            Input::RepairEnded { blob, chunk } => self.repairs.end(blob, chunk),
            Input::StoredChunksListed { blob, peer, chunks } => {
                self.pending_lookups.remove(&(peer, blob));
                self.handle_event(Event::Present { peer, blob, chunks });
            }
            Input::ExchangeEvent(event) => self.handle_event(event),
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

    fn on_response(&mut self, peer: Peer, response: DataResponse) {
        match response {
            // Chunks do not normally get here, because the link's reader turns them into
            // `HolderResponse::Chunk`.
            DataResponse::Chunk { request, bytes } => {
                self.on_chunk(peer, request, vec![bytes.bytes]);
            }
            DataResponse::Manifest { request, blob_bytes, first_chunk, ids } => {
                let Some(mut pending) = self.requests.take(peer, request) else { return };
                let ExpectedPart::Manifest(pages) = &mut pending.part else {
                    return self.handle_event(Event::VerificationFailed {
                        request: FetchRequestId(request),
                    });
                };
                let blob = pending.blob;
                let Some(awaited) = self.waiters_by_blob.get_mut(&blob) else { return };
                if awaited.waiters.values().all(|waiter| waiter.blob_bytes != blob_bytes) {
                    // Either length may be wrong, so the peer stays a holder: a later waiter may
                    // agree with it.
                    if awaited.mismatched_lengths.insert(peer, blob_bytes).is_none()
                        && let Some(node) = self.peers.node(peer).cloned()
                    {
                        tracing::warn!(%node, %blob, bytes = blob_bytes, "a peer reports a different length for a blob");
                        self.report(Report::LengthMismatch {
                            node,
                            blob,
                            reported_bytes: blob_bytes,
                        });
                    }
                    let request = FetchRequestId(request);
                    let reason = RefusalReason::NotHere;
                    return self.handle_event(Event::Refused { request, reason });
                }
                match pages.add_page(blob_bytes, first_chunk, &ids.bytes) {
                    ManifestProgress::Invalid => self.handle_event(Event::VerificationFailed {
                        request: FetchRequestId(request),
                    }),
                    ManifestProgress::NeedsPage(first_chunk) => {
                        self.requests.insert(FetchRequestId(request), pending);
                        self.send_request(
                            peer,
                            DataRequest::Manifest { request, blob, first_chunk },
                        );
                        self.handle_event(Event::PartialResponse { peer });
                    }
                    ManifestProgress::Complete(bytes, ids) => {
                        self.handle_event(Event::ResponseReceived {
                            request: FetchRequestId(request),
                        });
                        let store = Arc::clone(&self.store.0);
                        let inputs = self.inputs.clone();
                        self.tasks.spawn(async move {
                            let result = store_io::store_manifest(store, blob, bytes, ids).await;
                            let request = FetchRequestId(request);
                            // Sending fails only if the node's event loop has ended.
                            let _ =
                                inputs.send(Input::ManifestStored { request, blob, result }).await;
                        });
                    }
                }
            }
            DataResponse::Redirect { request, holder } => {
                if self.requests.take(peer, request).is_none() {
                    return;
                }
                let request = FetchRequestId(request);
                match self.resolve_holders(vec![(holder, false)]).first() {
                    Some((to, _)) => self.handle_event(Event::Redirected { request, to: *to }),
                    // The target is this node, or a client that is not connected.
                    None => self
                        .handle_event(Event::Refused { request, reason: RefusalReason::NotHere }),
                }
            }
            DataResponse::NotHere { request } => {
                self.on_refused(peer, request, RefusalReason::NotHere);
            }
            DataResponse::Busy { request } => self.on_refused(peer, request, RefusalReason::Busy),
            DataResponse::Have { blob, chunks, mut other_requesters } => {
                let Some(awaited) = self.waiters_by_blob.get(&blob) else {
                    return self.handle_event(Event::PartialResponse { peer });
                };
                let all = awaited.all_chunks();
                let chunks = chunks.into_iter().map(|run| run.intersection(all));
                let chunks = chunks.filter(|run| !run.is_empty()).collect();
                other_requesters.truncate(HAVE_NODES_MAX);
                let other_requesters = self.resolve_introduced_holders(other_requesters);
                self.handle_event(Event::Have { peer, blob, chunks, other_requesters });
            }
        }
    }

    fn on_refused(&mut self, peer: Peer, request: u64, reason: RefusalReason) {
        if self.requests.take(peer, request).is_some() {
            self.handle_event(Event::Refused { request: FetchRequestId(request), reason });
        }
    }

    fn on_request(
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
}
