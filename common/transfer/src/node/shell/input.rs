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
    Event, FetchRequestId, LocalChunks, Peer, RefusalReason, Ticket, WantId, WantSpec,
};
use crate::store::{ChunkLookup, StoreError};

/// The most manifest pages being read for requesters at a time. Each has 1 MiB.
const MANIFESTS_READ_MAX: usize = 16;

impl Shell {
    pub(super) fn handle_input(&mut self, input: Input) {
        match input {
            Input::Want(new) => self.add_want(*new),
            Input::Unwant(want) => {
                for blob in self.blobs.values_mut() {
                    blob.waiters.remove(&want);
                }
                self.blobs.retain(|_, blob| !blob.waiters.is_empty());
                self.handle_event(Event::Unwant { want });
            }
            Input::Holders { blob, holders } => {
                if let Some(awaited) = self.blobs.get_mut(&blob) {
                    awaited.expected.add(&holders);
                }
                let holders = self.peers_of(holders);
                self.handle_event(Event::Holders { blob, holders });
            }
            Input::Connected(connection) => {
                let peer = self.peers.register_connection(&connection);
                self.sweeper.add(self.endpoint.identity().subject().role, peer, &connection);
                let counter = self.counter.clone();
                let inputs = self.inputs.clone();
                self.tasks.spawn(serving::serve_connection(peer, connection, counter, inputs));
                self.failed_dials.remove(&peer);
                self.add_expected_holder(peer);
            }
            Input::Connection { node, response } => {
                _ = response.send(self.peers.connection_with(&node));
            }
            Input::AcceptDirect(applicants) => self.direct = Some(applicants),
            Input::Direct(applicant) => match self.direct.as_ref().map(mpsc::Sender::try_reserve) {
                Some(Ok(room)) => room.send(*applicant),
                Some(Err(_)) | None => {
                    self.tasks.spawn(async move { drop(applicant.refuse(Refusal::Busy).await) });
                }
            },
            Input::Disconnected(peer) => {
                self.peers.disconnected(peer);
                // The link's task was aborted before it could report its end.
                if self.requesters.get(&peer).is_some_and(mpsc::Sender::is_closed) {
                    self.requesters.remove(&peer);
                    self.handle_event(Event::RequesterGone { peer });
                }
            }
            Input::ResponseReceived { peer, link, response } => {
                if self.holder_links.get(&peer).is_some_and(|asking| asking.link == link) {
                    self.sweeper.record_response(peer);
                    match response {
                        HolderResponse::Chunk { request, pieces } => {
                            self.on_chunk(peer, request, pieces);
                        }
                        HolderResponse::Other(response) => self.on_response(peer, response),
                    }
                }
            }
            Input::HolderLinkEnded { peer, link, why } => {
                self.on_holder_link_ended(peer, link, &why);
            }
            Input::ChunkStored { request, blob, chunk, result } => match result {
                WriteResult::Written(()) => {
                    self.handle_event(Event::Stored { request, blob, chunk });
                }
                WriteResult::Corrupt => self.handle_event(Event::VerificationFailed { request }),
                // A late response: no room is reserved for a chunk that nobody waits for.
                WriteResult::Failed(_)
                    if self.blobs.get(&blob).is_none_or(|all| !all.needs(chunk)) =>
                {
                    self.handle_event(Event::Refused { request, reason: RefusalReason::NotHere });
                }
                WriteResult::Failed(error) => self.store_failed(blob, error),
            },
            Input::ManifestStored { request, blob, result } => match result {
                WriteResult::Written(fetched) => {
                    let bytes = fetched.manifest.bytes();
                    if let Some(awaited) = self.blobs.get_mut(&blob) {
                        awaited.fetched.get_or_insert(fetched);
                    }
                    self.fail_length_mismatches(blob, bytes);
                    self.handle_event(Event::ManifestStored { request, blob, bytes });
                }
                WriteResult::Corrupt => self.handle_event(Event::VerificationFailed { request }),
                WriteResult::Failed(error) => self.store_failed(blob, error),
            },
            Input::Reserved { want, blob, reserved } => self.on_reserved(want, blob, reserved),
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
                            OutgoingResponse { response, completes: Some(ticket) },
                        );
                    }
                    ChunkLookup::Absent if is_asked => {
                        self.handle_event(Event::Served { ticket, found: false });
                    }
                    ChunkLookup::Intact(_) | ChunkLookup::Absent => {}
                    ChunkLookup::Damaged => {
                        // Report the damage first: if the chunk is refetched anyway, the requester
                        // is parked for it.
                        self.handle_event(Event::Damaged { blob, chunk });
                        if is_asked {
                            self.handle_event(Event::Served { ticket, found: false });
                        }
                        self.report(Report::Damaged { blob, chunk });
                        self.repair(blob, chunk, ticket.peer);
                    }
                }
            }
            Input::ManifestRead { ticket, link, first, page } => {
                self.manifest_reads -= 1;
                if !self.is_current_link(ticket.peer, &link) {
                    return;
                }
                let request = ticket.request;
                let response = match page {
                    Some((blob_bytes, ids)) => {
                        DataResponse::Manifest { request, blob_bytes, first_chunk: first, ids: ids.into() }
                    }
                    None => DataResponse::NotHere { request },
                };
                self.respond(ticket.peer, OutgoingResponse { response, completes: None });
            }
            Input::Repaired { blob, chunk } => self.repairs.end(blob, chunk),
            Input::LookedUp { blob, peer, chunks } => {
                self.look_ups.remove(&(peer, blob));
                self.handle_event(Event::Present { peer, blob, chunks });
            }
            Input::ExchangeEvent(event) => self.handle_event(event),
        }
    }

    fn add_want(&mut self, new: NewWant) {
        let NewWant { want, fetch, local, repair, is_pipelined, done } = new;
        let blob = fetch.blob;
        let mut expected = ExpectedClients::default();
        expected.add(&fetch.holders);
        let holders = self.peers_of(fetch.holders);
        let awaited = self.blobs.get(&blob).and_then(|awaited| awaited.fetched.as_ref());
        let known_bytes = awaited.map(|fetched| fetched.manifest.bytes());
        let bytes = local.as_ref().map(|opened| opened.manifest.bytes()).or(known_bytes);
        if let Some(bytes) = bytes.filter(|bytes| *bytes != fetch.length) {
            let error = FetchError::HandleLengthMismatch { blob, expected: fetch.length, bytes };
            // The caller may have gone.
            let _ = done.send(Err(error));
            return;
        }
        let awaited = self.blobs.entry(blob).or_default();
        let hold = local.as_ref().map(|opened| opened.hold.clone());
        let waiter = Waiter { length: fetch.length, bytes: fetch.bytes.clone(), hold, done };
        awaited.waiters.insert(want, waiter);
        awaited.expected.merge(expected);
        let local = local.map(|OpenedBlob { manifest, present, hold }| {
            let bytes = manifest.bytes();
            awaited.fetched.get_or_insert(CompletedFetch { manifest, hold });
            LocalChunks { bytes, present }
        });
        let deadline = self.now() + fetch.timeout;
        let wanted =
            WantSpec { blob, bytes: fetch.bytes, holders, local, deadline, repair, is_pipelined };
        self.handle_event(Event::Want { want, wanted });
    }

    /// Handles the store's response to a reservation.
    fn on_reserved(
        &mut self,
        want: WantId,
        blob: BlobId,
        reserved: Result<OpenedBlob, StoreError>,
    ) {
        let Some(awaited) = self.blobs.get_mut(&blob) else { return };
        match reserved {
            Ok(OpenedBlob { present, hold, .. }) => {
                let Some(waiter) = awaited.waiters.get_mut(&want) else { return };
                waiter.hold = Some(hold);
                self.handle_event(Event::Reserved { want, present });
            }
            Err(error) => {
                let Some(waiter) = awaited.waiters.remove(&want) else { return };
                if awaited.waiters.is_empty() {
                    self.blobs.remove(&blob);
                }
                // The caller may have gone.
                let _ = waiter.done.send(Err(FetchError::Store { blob, source: Arc::new(error) }));
                self.handle_event(Event::Unwant { want });
            }
        }
    }

    /// Fails the waiters that expect another length than the verified manifest has.
    fn fail_length_mismatches(&mut self, blob: BlobId, bytes: u64) {
        let Some(awaited) = self.blobs.get_mut(&blob) else { return };
        let others = awaited.waiters.extract_if(.., |_, waiter| waiter.length != bytes);
        let others: Vec<(WantId, Waiter)> = others.collect();
        for (want, Waiter { length, done, .. }) in others {
            // The caller may have gone.
            let _ =
                done.send(Err(FetchError::HandleLengthMismatch { blob, expected: length, bytes }));
            self.handle_event(Event::Unwant { want });
        }
        if self.blobs.get(&blob).is_some_and(|awaited| awaited.waiters.is_empty()) {
            self.blobs.remove(&blob);
        }
    }

    /// Fetches a chunk again that was damaged when `requester` wanted it.
    fn repair(&mut self, blob: BlobId, chunk: u32, requester: Peer) {
        let Some(holder) = self.peers.as_holder(requester) else { return };
        if self.repairs.begin(blob, chunk) {
            let store = Arc::clone(&self.store.0);
            let inputs = self.inputs.clone();
            let want_ids = self.want_ids.clone();
            self.tasks.spawn(repair::run(blob, chunk, holder, store, want_ids, inputs));
        }
    }

    fn peers_of(&mut self, holders: Vec<(Holder, bool)>) -> Vec<(Peer, bool)> {
        let others = holders.into_iter().filter(|(holder, _)| !self.is_this_node(holder));
        let others: Vec<_> = others.collect();
        let mut peers = Vec::new();
        for (holder, whole) in others {
            peers.extend(self.peers.resolve_holder(holder).into_iter().map(|peer| (peer, whole)));
        }
        peers
    }

    /// The peers for holders that a peer has named, without this node.
    fn introduced_peers(&mut self, holders: Vec<Holder>) -> Vec<Peer> {
        let others = holders.into_iter().filter(|holder| !self.is_this_node(holder));
        let others: Vec<_> = others.collect();
        others.into_iter().flat_map(|holder| self.peers.resolve_introduced(holder)).collect()
    }

    fn is_this_node(&self, holder: &Holder) -> bool {
        let own = self.endpoint.identity().subject();
        holder.node.role == own.role && holder.node.name == own.name
    }

    fn store_failed(&mut self, blob: BlobId, error: StoreError) {
        tracing::warn!(%blob, error = chain(&error), "cannot fetch a blob");
        if let Some(awaited) = self.blobs.get_mut(&blob) {
            awaited.failure = Some(Arc::new(error));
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
            // Fails only if the loop has ended.
            let _ = inputs.send(Input::ChunkStored { request, blob, chunk, result }).await;
        });
    }

    fn on_response(&mut self, peer: Peer, response: DataResponse) {
        match response {
            // The link's reader turns these into `HolderResponse::Chunk`.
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
                let Some(awaited) = self.blobs.get_mut(&blob) else { return };
                if awaited.waiters.values().all(|waiter| waiter.length != blob_bytes) {
                    // Either length may be wrong, so the peer stays a holder: a later waiter may
                    // agree with it.
                    if awaited.mismatched_lengths.insert(peer, blob_bytes).is_none()
                        && let Some(node) = self.peers.node(peer).cloned()
                    {
                        tracing::warn!(%node, %blob, bytes = blob_bytes, "a peer reports a different length for a blob");
                        self.report(Report::LengthMismatch { node, blob, bytes: blob_bytes });
                    }
                    let request = FetchRequestId(request);
                    let reason = RefusalReason::NotHere;
                    return self.handle_event(Event::Refused { request, reason });
                }
                match pages.add(blob_bytes, first_chunk, &ids.bytes) {
                    ManifestProgress::Invalid => self.handle_event(Event::VerificationFailed {
                        request: FetchRequestId(request),
                    }),
                    ManifestProgress::More(first_chunk) => {
                        self.requests.insert(FetchRequestId(request), pending);
                        self.send_request(peer, DataRequest::Manifest { request, blob, first_chunk });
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
                            // Fails only if the loop has ended.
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
                match self.peers_of(vec![(holder, false)]).first() {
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
                let Some(awaited) = self.blobs.get(&blob) else {
                    return self.handle_event(Event::PartialResponse { peer });
                };
                let all = awaited.all_chunks();
                let chunks = chunks.into_iter().map(|run| run.intersection(all));
                let chunks = chunks.filter(|run| !run.is_empty()).collect();
                other_requesters.truncate(HAVE_NODES_MAX);
                let others = self.introduced_peers(other_requesters);
                self.handle_event(Event::Have { peer, blob, chunks, others });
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
                if self.manifest_reads >= MANIFESTS_READ_MAX {
                    let response = DataResponse::Busy { request };
                    return self.respond(peer, OutgoingResponse { response, completes: None });
                }
                self.manifest_reads += 1;
                let store = Arc::clone(&self.serve_from.0);
                let inputs = self.inputs.clone();
                let ticket = Ticket { peer, request };
                let link = responses.downgrade();
                self.tasks.spawn(async move {
                    let page = store_io::manifest_page(store, blob, first_chunk).await;
                    // Fails only if the loop has ended.
                    let _ = inputs.send(Input::ManifestRead { ticket, link, first: first_chunk, page }).await;
                });
            }
            DataRequest::Chunk { request, blob, chunk, failed_holders } => {
                let failed = failed_holders.into_iter().take(FAILED_HOLDERS_MAX);
                let failed = failed.filter_map(|node| self.peers.peer_of(&node)).collect();
                let ticket = Ticket { peer, request };
                self.handle_event(Event::ChunkRequested { ticket, blob, chunk, failed });
            }
            DataRequest::Cancel { request } => {
                self.handle_event(Event::Withdrawn { ticket: Ticket { peer, request } });
            }
            DataRequest::Follow { blob } => self.handle_event(Event::Followed { peer, blob }),
            DataRequest::Unfollow { blob } => self.handle_event(Event::Unfollowed { peer, blob }),
        }
    }
}
