//! Carries out the exchange's actions.

use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::wire::data::{ChunkRange, DataRequest, DataResponse, FAILED_HOLDERS_MAX};
use tokio::sync::mpsc;

use super::super::error::FetchError;
use super::super::holder_link::{self, QUEUED_REQUESTS_MAX, Route};
use super::super::pending::{ExpectedPart, PartialManifest, PendingRequest};
use super::super::serving::OutgoingResponse;
use super::super::store_io;
use super::{CompletedFetch, HolderLink, Input, ReplyLink, Report, Shell};
use crate::exchange::{
    Action, Event, FetchRequestId, Peer, RefusalReason, RequestTicket, WantFailure, WantId,
};

impl Shell {
    /// Carries out one action. Failures are added to `failed`.
    pub(super) fn perform(&mut self, action: Action, failed: &mut Vec<Event>) {
        match action {
            // Fetching from holders.
            Action::RequestManifest { peer, request, blob } => {
                self.request_manifest(peer, request, blob, failed);
            }
            Action::Reserve { want } => self.reserve_space(want),
            Action::RequestChunk { peer, request, blob, chunk, failed_peers } => {
                self.request_chunk(peer, request, blob, chunk, &failed_peers, failed);
            }
            Action::Cancel { peer, request } => {
                self.requests.cancel(request);
                self.send_if_linked(peer, DataRequest::Cancel { request: request.0 });
            }
            Action::Follow { peer, blob } => {
                _ = self.send_request(peer, DataRequest::Follow { blob });
            }
            Action::Unfollow { peer, blob } => {
                self.send_if_linked(peer, DataRequest::Unfollow { blob });
            }
            Action::Disconnect { peer } => self.close_holder_link(peer),
            Action::ReportCorruption { peer, blob } => {
                if let Some(node) = self.peers.node(peer).cloned() {
                    tracing::warn!(%node, %blob, "a peer sent corrupt data; no longer fetching this blob from it");
                    self.report(Report::CorruptData { node, blob });
                }
            }
            Action::FinishWant { want, result } => self.finish_want(want, result),

            // Serving requesters.
            Action::Serve { ticket, blob, chunk } => self.read_chunk_for(ticket, blob, chunk),
            Action::Redirect { ticket, to } => self.redirect(ticket, to),
            Action::Refuse { ticket, reason } => self.refuse(ticket, reason),
            Action::LookUp { blob, peer } => self.list_stored_chunks(peer, blob),
            Action::Advertise { peer, blob, chunks, other_requesters } => {
                self.advertise(peer, blob, chunks, &other_requesters);
            }
        }
    }

    fn request_manifest(
        &mut self,
        peer: Peer,
        request: FetchRequestId,
        blob: BlobId,
        failed: &mut Vec<Event>,
    ) {
        let part = ExpectedPart::Manifest(PartialManifest::default());
        self.requests.insert(request, PendingRequest { peer, blob, part });

        let first_page = DataRequest::Manifest { request: request.0, blob, first_chunk: 0 };
        self.send_request_or_fail(peer, first_page, failed);
    }

    fn request_chunk(
        &mut self,
        peer: Peer,
        request: FetchRequestId,
        blob: BlobId,
        chunk: u32,
        tried_peers: &[Peer],
        failed: &mut Vec<Event>,
    ) {
        let awaited = self.waiters_by_blob.get(&blob);
        let stored = awaited.and_then(|awaited| awaited.stored_manifest.as_ref());
        let Some(id) = stored.and_then(|stored| stored.manifest.chunks().get(chunk as usize))
        else {
            // An earlier action of the same event has removed the blob's last waiter.
            return failed.push(Event::Refused { request, reason: RefusalReason::NotHere });
        };
        let part = ExpectedPart::Chunk { chunk, id: *id };
        self.requests.insert(request, PendingRequest { peer, blob, part });

        // The holder could otherwise redirect the request to a node that has already failed.
        let tried = tried_peers.iter().filter_map(|peer| self.peers.node(*peer));
        let failed_holders = tried.take(FAILED_HOLDERS_MAX).cloned().collect();
        let message = DataRequest::Chunk { request: request.0, blob, chunk, failed_holders };
        self.send_request_or_fail(peer, message, failed);
    }

    /// Sends a message that takes back an earlier one. That has ended with its link anyway, so no
    /// new link is opened.
    fn send_if_linked(&mut self, peer: Peer, message: DataRequest) {
        if self.holder_links.contains_key(&peer) {
            self.send_request(peer, message);
        }
    }

    fn close_holder_link(&mut self, peer: Peer) {
        if let Some(holder_link) = self.holder_links.remove(&peer) {
            holder_link.task.abort();
        }
        self.requests.remove_peer(peer);
    }

    /// Starts to read a chunk for a requester.
    fn read_chunk_for(&mut self, ticket: RequestTicket, blob: BlobId, chunk: u32) {
        // If the requester has disconnected, do nothing: an event that tells the exchange is
        // already on its way.
        let Some(link) = self.requesters.get(&ticket.peer) else { return };
        let link = link.downgrade();

        let store = Arc::clone(&self.serve_from.0);
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            let found = store_io::read_chunk(store, blob, chunk).await;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::ChunkRead { ticket, link, blob, chunk, found }).await;
        });
    }

    fn redirect(&mut self, ticket: RequestTicket, to: Peer) {
        // A node that cannot be dialled is of no use to the requester.
        let Some(holder) = self.peers.dialable_holder(to) else {
            return self.refuse(ticket, RefusalReason::Busy);
        };

        let response = DataResponse::Redirect { request: ticket.request, holder };
        self.respond(ticket.peer, OutgoingResponse { response, completed_request: None });
    }

    fn refuse(&mut self, ticket: RequestTicket, reason: RefusalReason) {
        let RequestTicket { peer, request } = ticket;
        let response = match reason {
            RefusalReason::NotHere => DataResponse::NotHere { request },
            RefusalReason::Busy => DataResponse::Busy { request },
        };
        self.respond(peer, OutgoingResponse { response, completed_request: None });
    }

    /// Starts to find out for `peer` which chunks of a blob are in the store.
    fn list_stored_chunks(&mut self, peer: Peer, blob: BlobId) {
        // Skip the store query if this peer has too many in progress. The peer then learns only of
        // chunks that arrive from now on.
        let of_peer = (peer, BlobId([0; 32]))..=(peer, BlobId([0xff; 32]));
        if self.pending_lookups.range(of_peer).count() >= self.options.config.follows_max
            || !self.pending_lookups.insert((peer, blob))
        {
            return;
        }

        let store = Arc::clone(&self.serve_from.0);
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            let chunks = store_io::present_chunks(store, blob).await;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::StoredChunksListed { blob, peer, chunks }).await;
        });
    }

    fn advertise(&mut self, peer: Peer, blob: BlobId, chunks: Vec<ChunkRange>, others: &[Peer]) {
        let other_requesters =
            others.iter().filter_map(|other| self.peers.dialable_holder(*other)).collect();
        let response = DataResponse::Have { blob, chunks, other_requesters };
        self.respond(peer, OutgoingResponse { response, completed_request: None });
    }

    /// Asks the store to reserve space for the bytes that a local caller wants.
    fn reserve_space(&mut self, want: WantId) {
        let found = self.waiters_by_blob.iter().find_map(|(blob, awaited)| {
            let waiter = awaited.waiters.get(&want)?;
            Some((
                *blob,
                Arc::clone(&awaited.stored_manifest.as_ref()?.manifest),
                waiter.byte_range.clone(),
            ))
        });
        // An earlier action of the same event may have removed the waiter.
        let Some((blob, manifest, bytes)) = found else { return };
        let store = Arc::clone(&self.store.0);
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            let reserved = store_io::reserve(store, manifest, bytes).await;
            // Sending fails only if the node's event loop has ended.
            let _ = inputs.send(Input::SpaceReserved { want, blob, reserved }).await;
        });
    }

    pub(super) fn report(&mut self, report: Report) {
        // The report may be dropped if the queue is full, since the problem was also logged.
        let _ = self.reports.try_send(report);
    }

    /// Like [`Self::send_request`], but adds an event to `failed` if `peer` is unreachable.
    fn send_request_or_fail(&mut self, peer: Peer, message: DataRequest, failed: &mut Vec<Event>) {
        if !self.send_request(peer, message) {
            self.requests.remove_peer(peer);
            failed.push(Event::HolderGone { peer });
        }
    }

    /// Queues a request on the link to `peer`, opening the link if needed. Returns `false` if
    /// `peer` is a client that is gone.
    pub(super) fn send_request(&mut self, peer: Peer, message: DataRequest) -> bool {
        if !self.holder_links.contains_key(&peer) {
            let Some((node, addresses, connection)) = self.peers.route_to(peer) else {
                return false;
            };
            let (requests, queue) = mpsc::channel(QUEUED_REQUESTS_MAX);
            self.last_link_id += 1;
            let link_id = self.last_link_id;
            let endpoint = self.endpoint.clone();
            let traffic_counter = self.traffic_counter.clone();
            let route = Route { endpoint, node, addresses, connection, traffic_counter };
            let here = self.options.addresses.clone();
            let inputs = self.inputs.clone();
            let task =
                self.tasks.spawn(holder_link::run(peer, link_id, route, here, queue, inputs));
            self.holder_links.insert(peer, HolderLink { link_id, requests, task });
        }
        let Some(holder_link) = self.holder_links.get(&peer) else { return false };
        if let Err(mpsc::error::TrySendError::Full(_)) = holder_link.requests.try_send(message) {
            // The queue is full: end the link, and report that like any other lost link.
            let link = holder_link.link_id;
            let inputs = self.inputs.clone();
            holder_link.task.abort();
            self.tasks.spawn(async move {
                let cause = holder_link::HolderLinkError::Ended;
                // Sending fails only if the node's event loop has ended.
                let _ = inputs.send(Input::HolderLinkEnded { peer, link, cause }).await;
            });
        }
        // A closed queue means that the link has ended. Its task reports that.
        true
    }

    /// Whether `link` is still the current link of `peer`.
    pub(super) fn is_current_link(&self, peer: Peer, link: &ReplyLink) -> bool {
        let requester = self.requesters.get(&peer).zip(link.upgrade());
        requester.is_some_and(|(held, link)| held.same_channel(&link))
    }

    /// Queues a response on the link of `peer`. Does nothing if that link has closed.
    pub(super) fn respond(&mut self, peer: Peer, outgoing: OutgoingResponse) {
        let Some(responses) = self.requesters.get(&peer) else { return };
        if responses.try_send(outgoing).is_err() {
            // The requester is not reading its responses. Dropping the queue ends the link, and the
            // exchange is told to forget the requester.
            self.requesters.remove(&peer);
            let inputs = self.inputs.clone();
            let event = Event::RequesterGone { peer };
            self.tasks.spawn(async move {
                // Sending fails only if the node's event loop has ended.
                let _ = inputs.send(Input::ExchangeEvent(event)).await;
            });
        }
    }

    fn finish_want(&mut self, want: WantId, result: Result<(), WantFailure>) {
        let holds = |blob: &super::BlobWaiters| blob.waiters.contains_key(&want);
        let found = self.waiters_by_blob.iter_mut().find(|(_, awaited)| holds(awaited));
        let Some((blob, awaited)) = found else { return };
        let blob = *blob;
        let Some(waiter) = awaited.waiters.remove(&want) else { return };
        let fetched = awaited.stored_manifest.clone();
        let failure = awaited.store_error.clone();
        let expected = core::mem::take(&mut awaited.expected_clients);
        let other_length =
            awaited.mismatched_lengths.first_key_value().map(|(peer, bytes)| (*peer, *bytes));
        if awaited.waiters.is_empty() {
            self.waiters_by_blob.remove(&blob);
        }
        let unreached = self.unconnected_clients(&expected);
        let undialled = |peer: &Peer| self.failed_dials.contains(peer);
        if let Some(awaited) = self.waiters_by_blob.get_mut(&blob) {
            awaited.expected_clients = expected;
        }
        let outcome = match result {
            Ok(()) => match (fetched, waiter.guard) {
                (Some(CompletedFetch { manifest, .. }), Some(guard)) => {
                    Ok(CompletedFetch { manifest, guard })
                }
                _ => Err(FetchError::Stopped { blob }),
            },
            Err(WantFailure::Lost { holders }) => {
                if fetched.is_none()
                    && let Some((peer, bytes)) = other_length
                    && let Some(node) = self.peers.node(peer).cloned()
                {
                    let expected = waiter.blob_bytes;
                    let error = FetchError::HolderLengthMismatch { node, blob, expected, bytes };
                    // The caller may have stopped waiting for the result.
                    let _ = waiter.result_sender.send(Err(error));
                    return;
                }
                let has_unreachable_holder = !unreached.is_empty() || holders.iter().any(undialled);
                let closed = holders.iter().filter(|peer| undialled(peer));
                let closed = closed.filter_map(|peer| self.peers.dialable_holder(*peer));
                let closed = closed.flat_map(|holder| holder.addresses).collect();
                let nodes = holders.into_iter().filter_map(|peer| self.peers.node(peer));
                let holders = nodes.cloned().collect();
                Err(FetchError::BlobLost {
                    blob,
                    holders,
                    unreached,
                    closed,
                    has_unreachable_holder,
                })
            }
            Err(WantFailure::TimedOut { missing_chunks }) => {
                Err(FetchError::TimedOut { blob, missing: missing_chunks })
            }
            Err(WantFailure::StoreFailed) => Err(failure
                .map_or(FetchError::Stopped { blob }, |source| FetchError::Store { blob, source })),
        };
        // The caller may have stopped waiting for the result.
        let _ = waiter.result_sender.send(outcome);
    }
}
