//! Translates the loop's inputs into events for the exchange.

use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::chain::chain;
use allhands_common::net::handshake::Refusal;
use allhands_common::wire::data::{DataResponse, DataRequest, FAILED_HOLDERS_MAX, HAVE_OTHERS_MAX, Holder};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::super::holder_link::HolderResponse;
use super::super::error::FetchError;
use super::super::store_io::{self, Opened, WriteResult};
use super::super::pending::{Expecting, Paged, Pending};
use super::super::repair;
use super::super::serving::{self, Outgoing};
use super::super::{Fetched, Report};
use super::expected_clients::ExpectedClients;
use super::{Input, NewWant, Shell, Waiter};
use crate::exchange::{Event, LocalChunks, Peer, Refused, Request, Ticket, Want, Wanted};
use crate::store::{Found, StoreError};

/// The most manifest pages being read for requesters at a time. Each has 1 MiB.
const MANIFESTS_READ_MAX: usize = 16;

impl Shell {
    pub(super) fn take(&mut self, input: Input) {
        match input {
            Input::Want(new) => self.want(*new),
            Input::Unwant(want) => {
                self.blobs.values_mut().for_each(|blob| drop(blob.waiters.remove(&want)));
                self.blobs.retain(|_, blob| !blob.waiters.is_empty());
                self.tell(Event::Unwant { want });
            }
            Input::Holders { blob, holders } => {
                if let Some(awaited) = self.blobs.get_mut(&blob) {
                    awaited.expected.add(&holders);
                }
                let holders = self.peers_of(holders);
                self.tell(Event::Holders { blob, holders });
            }
            Input::Connected(connection) => {
                let peer = self.peers.of_connection(&connection);
                self.sweeper.add(self.endpoint.identity().own().role, peer, &connection);
                let (counter, inputs) = (self.counter.clone(), self.inputs.clone());
                self.tasks.spawn(serving::connection(peer, connection, counter, inputs));
                self.undialled.remove(&peer);
                self.add_expected_holder(peer);
            }
            Input::Connection { node, response } => {
                _ = response.send(self.peers.connection_with(&node))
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
                    self.tell(Event::RequesterGone { peer });
                }
            }
            Input::ResponseReceived { peer, link, response } => {
                if self.asking.get(&peer).is_some_and(|asking| asking.link == link) {
                    self.sweeper.record_response(peer);
                    match response {
                        HolderResponse::Chunk { request, pieces } => {
                            self.chunk_came(peer, request, pieces)
                        }
                        HolderResponse::Other(response) => self.on_response(peer, response),
                    }
                }
            }
            Input::AskingEnded { peer, link, why } => self.asking_ended(peer, link, &why),
            Input::ChunkKept { request, blob, chunk, kept } => match kept {
                WriteResult::Written(()) => self.tell(Event::Stored { request, blob, chunk }),
                WriteResult::Wrong => self.tell(Event::Wrong { request }),
                // A late response: no room is reserved for a chunk that nobody waits for.
                WriteResult::Failed(_)
                    if self.blobs.get(&blob).is_none_or(|all| !all.needs(chunk)) =>
                {
                    self.tell(Event::Refused { request, why: Refused::NotHere });
                }
                WriteResult::Failed(error) => self.store_failed(blob, error),
            },
            Input::ManifestKept { request, blob, kept } => match kept {
                WriteResult::Written(fetched) => {
                    let bytes = fetched.manifest.bytes();
                    if let Some(awaited) = self.blobs.get_mut(&blob) {
                        awaited.fetched.get_or_insert(fetched);
                    }
                    self.fail_other_lengths(blob, bytes);
                    self.tell(Event::ManifestCame { request, blob, bytes });
                }
                WriteResult::Wrong => self.tell(Event::Wrong { request }),
                WriteResult::Failed(error) => self.store_failed(blob, error),
            },
            Input::Reserved { want, blob, reserved } => self.reserved(want, blob, reserved),
            Input::Asked { peer, ask, responses } => self.asked(peer, ask, &responses),
            Input::RequesterLinkEnded { peer, responses } => {
                if self.requesters.get(&peer).is_some_and(|held| held.same_channel(&responses)) {
                    self.requesters.remove(&peer);
                    self.tell(Event::RequesterGone { peer });
                }
            }
            Input::ChunkRead { ticket, link, blob, chunk, found } => {
                let is_asked = self.is_asked_on(ticket.peer, &link);
                match found {
                    Found::Whole(bytes) if is_asked => {
                        let response = DataResponse::Chunk { request: ticket.request, bytes: bytes.into() };
                        self.respond(ticket.peer, Outgoing { response, settles: Some(ticket) });
                    }
                    Found::Absent if is_asked => self.tell(Event::Served { ticket, found: false }),
                    Found::Whole(_) | Found::Absent => {}
                    Found::Damaged => {
                        // Report the damage first: if the chunk is refetched anyway, the requester is parked for it.
                        self.tell(Event::Damaged { blob, chunk });
                        if is_asked {
                            self.tell(Event::Served { ticket, found: false });
                        }
                        self.report(Report::Damaged { blob, chunk });
                        self.repair(blob, chunk, ticket.peer);
                    }
                }
            }
            Input::ManifestRead { ticket, link, first, page } => {
                self.manifests_read -= 1;
                if !self.is_asked_on(ticket.peer, &link) {
                    return;
                }
                let request = ticket.request;
                let response = match page {
                    Some((bytes, ids)) => {
                        DataResponse::Manifest { request, bytes, first, ids: ids.into() }
                    }
                    None => DataResponse::NotHere { request },
                };
                self.respond(ticket.peer, Outgoing { response, settles: None });
            }
            Input::Repaired { blob, chunk } => self.repairs.end(blob, chunk),
            Input::LookedUp { blob, peer, chunks } => {
                self.look_ups.remove(&(peer, blob));
                self.tell(Event::Present { peer, blob, chunks });
            }
            Input::Happened(event) => self.tell(event),
        }
    }

    fn want(&mut self, new: NewWant) {
        let NewWant { want, fetch, local, repair, trails, done } = new;
        let blob = fetch.blob;
        let mut expected = ExpectedClients::default();
        expected.add(&fetch.holders);
        let holders = self.peers_of(fetch.holders);
        let awaited = self.blobs.get(&blob).and_then(|awaited| awaited.fetched.as_ref());
        let known_bytes = awaited.map(|fetched| fetched.manifest.bytes());
        let bytes = local.as_ref().map(|opened| opened.manifest.bytes()).or(known_bytes);
        if let Some(bytes) = bytes.filter(|bytes| *bytes != fetch.length) {
            let error = FetchError::Length { blob, expected: fetch.length, bytes };
            // The caller may have gone.
            let _ = done.send(Err(error));
            return;
        }
        let awaited = self.blobs.entry(blob).or_default();
        let hold = local.as_ref().map(|opened| opened.hold.clone());
        let waiter = Waiter { length: fetch.length, bytes: fetch.bytes.clone(), hold, done };
        awaited.waiters.insert(want, waiter);
        awaited.expected.join(expected);
        let local = local.map(|Opened { manifest, present, hold }| {
            let bytes = manifest.bytes();
            awaited.fetched.get_or_insert(Fetched { manifest, hold });
            LocalChunks { bytes, present }
        });
        let deadline = self.now() + fetch.within;
        let wanted = Wanted { blob, bytes: fetch.bytes, holders, local, deadline, repair, trails };
        self.tell(Event::Want { want, wanted });
    }

    /// Handles the store's response to a reservation.
    fn reserved(&mut self, want: Want, blob: BlobId, reserved: Result<Opened, StoreError>) {
        let Some(awaited) = self.blobs.get_mut(&blob) else { return };
        match reserved {
            Ok(Opened { present, hold, .. }) => {
                let Some(waiter) = awaited.waiters.get_mut(&want) else { return };
                waiter.hold = Some(hold);
                self.tell(Event::Reserved { want, present });
            }
            Err(error) => {
                let Some(waiter) = awaited.waiters.remove(&want) else { return };
                if awaited.waiters.is_empty() {
                    self.blobs.remove(&blob);
                }
                // The caller may have gone.
                let _ = waiter.done.send(Err(FetchError::Store { blob, source: Arc::new(error) }));
                self.tell(Event::Unwant { want });
            }
        }
    }

    /// Fails the waiters that expect another length than the verified manifest has.
    fn fail_other_lengths(&mut self, blob: BlobId, bytes: u64) {
        let Some(awaited) = self.blobs.get_mut(&blob) else { return };
        let others = awaited.waiters.extract_if(.., |_, waiter| waiter.length != bytes);
        let others: Vec<(Want, Waiter)> = others.collect();
        for (want, Waiter { length, done, .. }) in others {
            // The caller may have gone.
            let _ = done.send(Err(FetchError::Length { blob, expected: length, bytes }));
            self.tell(Event::Unwant { want });
        }
        if self.blobs.get(&blob).is_some_and(|awaited| awaited.waiters.is_empty()) {
            self.blobs.remove(&blob);
        }
    }

    /// Fetches a chunk again that was damaged when `requester` wanted it.
    fn repair(&mut self, blob: BlobId, chunk: u32, requester: Peer) {
        let Some(holder) = self.peers.named(requester) else { return };
        if self.repairs.begin(blob, chunk) {
            let (store, inputs) = (Arc::clone(&self.store.0), self.inputs.clone());
            let want_ids = self.want_ids.clone();
            self.tasks.spawn(repair::run(blob, chunk, holder, store, want_ids, inputs));
        }
    }

    fn peers_of(&mut self, holders: Vec<(Holder, bool)>) -> Vec<(Peer, bool)> {
        let others = holders.into_iter().filter(|(holder, _)| !self.is_us(holder));
        let others: Vec<_> = others.collect();
        let mut peers = Vec::new();
        for (holder, whole) in others {
            peers.extend(self.peers.of_holder(holder).into_iter().map(|peer| (peer, whole)));
        }
        peers
    }

    /// The peers for holders that a peer has named, without this node.
    fn introduced(&mut self, holders: Vec<Holder>) -> Vec<Peer> {
        let others = holders.into_iter().filter(|holder| !self.is_us(holder));
        let others: Vec<_> = others.collect();
        others.into_iter().flat_map(|holder| self.peers.introduced(holder)).collect()
    }

    fn is_us(&self, holder: &Holder) -> bool {
        let own = self.endpoint.identity().own();
        holder.node.role == own.role && holder.node.name == own.name
    }

    fn store_failed(&mut self, blob: BlobId, error: StoreError) {
        tracing::warn!(%blob, error = chain(&error), "cannot fetch a blob");
        if let Some(awaited) = self.blobs.get_mut(&blob) {
            awaited.failure = Some(Arc::new(error));
        }
        self.tell(Event::StoreFailed { blob });
    }

    fn chunk_came(&mut self, peer: Peer, request: u64, pieces: Vec<Bytes>) {
        let Some(Pending { blob, part, .. }) = self.requests.take(peer, request) else { return };
        let request = Request(request);
        let Expecting::Chunk { chunk, id } = part else {
            return self.tell(Event::Wrong { request });
        };
        self.tell(Event::Came { request });
        let (store, inputs) = (Arc::clone(&self.store.0), self.inputs.clone());
        self.tasks.spawn(async move {
            let kept = store_io::keep_chunk(store, blob, chunk, id, pieces).await;
            // Fails only if the loop has ended.
            let _ = inputs.send(Input::ChunkKept { request, blob, chunk, kept }).await;
        });
    }

    fn on_response(&mut self, peer: Peer, response: DataResponse) {
        match response {
            // The link's reader turns these into `HolderResponse::Chunk`.
            DataResponse::Chunk { request, bytes } => self.chunk_came(peer, request, vec![bytes.bytes]),
            DataResponse::Manifest { request, bytes, first, ids } => {
                let Some(mut pending) = self.requests.take(peer, request) else { return };
                let Expecting::Manifest(pages) = &mut pending.part else {
                    return self.tell(Event::Wrong { request: Request(request) });
                };
                let blob = pending.blob;
                let Some(awaited) = self.blobs.get_mut(&blob) else { return };
                if awaited.waiters.values().all(|waiter| waiter.length != bytes) {
                    // Either length may be wrong, so the peer stays a holder: a later waiter may agree with it.
                    if awaited.lengths.insert(peer, bytes).is_none()
                        && let Some(node) = self.peers.node(peer).cloned()
                    {
                        tracing::warn!(%node, %blob, bytes, "a peer reports a different length for a blob");
                        self.report(Report::OtherLength { node, blob, bytes });
                    }
                    let (request, why) = (Request(request), Refused::NotHere);
                    return self.tell(Event::Refused { request, why });
                }
                match pages.add(bytes, first, &ids.bytes) {
                    Paged::Wrong => self.tell(Event::Wrong { request: Request(request) }),
                    Paged::More(first) => {
                        self.requests.insert(Request(request), pending);
                        self.ask(peer, DataRequest::Manifest { request, blob, first });
                        self.tell(Event::Coming { peer });
                    }
                    Paged::Whole(bytes, ids) => {
                        self.tell(Event::Came { request: Request(request) });
                        let (store, inputs) = (Arc::clone(&self.store.0), self.inputs.clone());
                        self.tasks.spawn(async move {
                            let kept = store_io::keep_manifest(store, blob, bytes, ids).await;
                            let request = Request(request);
                            // Fails only if the loop has ended.
                            let _ = inputs.send(Input::ManifestKept { request, blob, kept }).await;
                        });
                    }
                }
            }
            DataResponse::Redirect { request, holder } => {
                if self.requests.take(peer, request).is_none() {
                    return;
                }
                let request = Request(request);
                match self.peers_of(vec![(holder, false)]).first() {
                    Some((to, _)) => self.tell(Event::Redirected { request, to: *to }),
                    // The target is this node, or a client that is not connected.
                    None => self.tell(Event::Refused { request, why: Refused::NotHere }),
                }
            }
            DataResponse::NotHere { request } => self.refused(peer, request, Refused::NotHere),
            DataResponse::Busy { request } => self.refused(peer, request, Refused::Busy),
            DataResponse::Have { blob, chunks, mut others } => {
                let Some(awaited) = self.blobs.get(&blob) else {
                    return self.tell(Event::Coming { peer });
                };
                let all = awaited.all_chunks();
                let chunks = chunks.into_iter().map(|run| run.intersection(all));
                let chunks = chunks.filter(|run| !run.is_empty()).collect();
                others.truncate(HAVE_OTHERS_MAX);
                let others = self.introduced(others);
                self.tell(Event::Have { peer, blob, chunks, others });
            }
        }
    }

    fn refused(&mut self, peer: Peer, request: u64, why: Refused) {
        if self.requests.take(peer, request).is_some() {
            self.tell(Event::Refused { request: Request(request), why });
        }
    }

    fn asked(&mut self, peer: Peer, ask: DataRequest, responses: &mpsc::Sender<Outgoing>) {
        if let DataRequest::Hello { addresses } = ask {
            let reachable = !addresses.is_empty();
            self.peers.may_be_dialled(peer, &addresses);
            self.requesters.insert(peer, responses.clone());
            return self.tell(Event::RequesterConnected { peer, reachable });
        }
        // Ignore a link that was replaced, or that did not start with `Here`.
        if self.requesters.get(&peer).is_none_or(|held| !held.same_channel(responses)) {
            return;
        }
        match ask {
            DataRequest::Hello { .. } => {}
            DataRequest::Manifest { request, blob, first } => {
                if self.manifests_read >= MANIFESTS_READ_MAX {
                    let response = DataResponse::Busy { request };
                    return self.respond(peer, Outgoing { response, settles: None });
                }
                self.manifests_read += 1;
                let (store, inputs) = (Arc::clone(&self.serve_from.0), self.inputs.clone());
                let (ticket, link) = (Ticket { peer, request }, responses.downgrade());
                self.tasks.spawn(async move {
                    let page = store_io::manifest_page(store, blob, first).await;
                    // Fails only if the loop has ended.
                    let _ = inputs.send(Input::ManifestRead { ticket, link, first, page }).await;
                });
            }
            DataRequest::Chunk { request, blob, chunk, failed } => {
                let failed = failed.into_iter().take(FAILED_HOLDERS_MAX);
                let failed = failed.filter_map(|node| self.peers.numbered(&node)).collect();
                let ticket = Ticket { peer, request };
                self.tell(Event::Asked { ticket, blob, chunk, failed });
            }
            DataRequest::Cancel { request } => {
                self.tell(Event::Withdrawn { ticket: Ticket { peer, request } });
            }
            DataRequest::Follow { blob } => self.tell(Event::Followed { peer, blob }),
            DataRequest::Unfollow { blob } => self.tell(Event::Unfollowed { peer, blob }),
        }
    }
}
