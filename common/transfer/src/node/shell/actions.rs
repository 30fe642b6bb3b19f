//! Carries out the exchange's actions.

use std::sync::Arc;

use allhands_common::blob::BlobId;
use allhands_common::wire::data::{DataResponse, DataRequest, FAILED_HOLDERS_MAX};
use tokio::sync::mpsc;

use super::super::holder_link::{self, ASKS_MAX, Route};
use super::super::error::FetchError;
use super::super::store_io;
use super::super::pending::{Expecting, Pages, Pending};
use super::super::serving::Outgoing;
use super::{Asking, Fetched, Input, ReplyLink, Report, Shell};
use crate::exchange::{Action, Event, Peer, Refused, Unfetched, Want};

/// Log filters use this name, so it does not follow the path of the module.
const LOG_TARGET: &str = "allhands_transfer::node::shell::act";

impl Shell {
    /// Carries out one action. Failures are added to `failed`.
    pub(super) fn act(&mut self, action: Action, failed: &mut Vec<Event>) {
        match action {
            Action::AskManifest { peer, request, blob } => {
                let part = Expecting::Manifest(Pages::default());
                self.requests.insert(request, Pending { peer, blob, part });
                self.ask_or_fail(
                    peer,
                    DataRequest::Manifest { request: request.0, blob, first: 0 },
                    failed,
                );
            }
            Action::Reserve { want } => self.reserve(want),
            Action::Ask { peer, request, blob, chunk, failed: tried } => {
                let fetched = self.blobs.get(&blob).and_then(|blob| blob.fetched.as_ref());
                let manifest = fetched.map(|fetched| &fetched.manifest);
                let Some(id) = manifest.and_then(|all| all.chunks().get(chunk as usize)) else {
                    // The blob's last waiter left in this very step.
                    failed.push(Event::Refused { request, why: Refused::NotHere });
                    return;
                };
                let part = Expecting::Chunk { chunk, id: *id };
                self.requests.insert(request, Pending { peer, blob, part });
                let tried = tried.into_iter().filter_map(|peer| self.peers.node(peer));
                let others = tried.take(FAILED_HOLDERS_MAX).cloned().collect();
                let ask = DataRequest::Chunk { request: request.0, blob, chunk, failed: others };
                self.ask_or_fail(peer, ask, failed);
            }
            Action::Cancel { peer, request } => {
                self.requests.cancel(request);
                if self.asking.contains_key(&peer) {
                    self.ask(peer, DataRequest::Cancel { request: request.0 });
                }
            }
            Action::Follow { peer, blob } => _ = self.ask(peer, DataRequest::Follow { blob }),
            Action::Unfollow { peer, blob } => {
                if self.asking.contains_key(&peer) {
                    self.ask(peer, DataRequest::Unfollow { blob });
                }
            }
            Action::GiveUp { peer } => {
                if let Some(asking) = self.asking.remove(&peer) {
                    asking.task.abort();
                }
                self.requests.gone(peer);
            }
            Action::Report { peer, blob } => {
                if let Some(node) = self.peers.node(peer).cloned() {
                    tracing::warn!(target: LOG_TARGET, %node, %blob, "a peer sent corrupt data; no longer fetching this blob from it");
                    self.report(Report::Wrong { node, blob });
                }
            }
            Action::Finish { want, result } => self.finish(want, result),
            Action::Serve { ticket, blob, chunk } => {
                // The exchange is about to learn that the requester is gone.
                let Some(link) = self.requesters.get(&ticket.peer) else { return };
                let link = link.downgrade();
                let (store, inputs) = (Arc::clone(&self.serve_from.0), self.inputs.clone());
                self.tasks.spawn(async move {
                    let found = store_io::read_chunk(store, blob, chunk).await;
                    // Fails only if the loop has ended.
                    let _ =
                        inputs.send(Input::ChunkRead { ticket, link, blob, chunk, found }).await;
                });
            }
            Action::Redirect { ticket, to } => {
                let request = ticket.request;
                let response = match self.peers.holder(to) {
                    Some(holder) => DataResponse::Redirect { request, holder },
                    None => DataResponse::Busy { request },
                };
                self.respond(ticket.peer, Outgoing { response, settles: None });
            }
            Action::Refuse { ticket, why } => {
                let request = ticket.request;
                let response = match why {
                    Refused::NotHere => DataResponse::NotHere { request },
                    Refused::Busy => DataResponse::Busy { request },
                };
                self.respond(ticket.peer, Outgoing { response, settles: None });
            }
            Action::LookUp { blob, peer } => {
                // A peer that follows blobs faster than the store can look them up is told only of newly arriving chunks.
                let theirs =
                    self.look_ups.range((peer, BlobId([0; 32]))..=(peer, BlobId([0xff; 32])));
                if theirs.count() >= self.options.config.follows_max
                    || !self.look_ups.insert((peer, blob))
                {
                    return;
                }
                let (store, inputs) = (Arc::clone(&self.serve_from.0), self.inputs.clone());
                self.tasks.spawn(async move {
                    let chunks = store_io::present(store, blob).await;
                    // Fails only if the loop has ended.
                    let _ = inputs.send(Input::LookedUp { blob, peer, chunks }).await;
                });
            }
            Action::Tell { peer, blob, chunks, others } => {
                let others = others.into_iter().filter_map(|other| self.peers.holder(other));
                let response = DataResponse::Have { blob, chunks, others: others.collect() };
                self.respond(peer, Outgoing { response, settles: None });
            }
        }
    }

    /// Has the store make room for a want.
    fn reserve(&mut self, want: Want) {
        let found = self.blobs.iter().find_map(|(blob, awaited)| {
            let waiter = awaited.waiters.get(&want)?;
            Some((*blob, Arc::clone(&awaited.fetched.as_ref()?.manifest), waiter.bytes.clone()))
        });
        // The waiter left in this very step.
        let Some((blob, manifest, bytes)) = found else { return };
        let (store, inputs) = (Arc::clone(&self.store.0), self.inputs.clone());
        self.tasks.spawn(async move {
            let reserved = store_io::reserve(store, manifest, bytes).await;
            // Fails only if the loop has ended.
            let _ = inputs.send(Input::Reserved { want, blob, reserved }).await;
        });
    }

    pub(super) fn report(&mut self, report: Report) {
        // If nobody reads the reports, the log has them.
        let _ = self.reports.try_send(report);
    }

    /// Like [`Self::ask`], but adds an event to `failed` if `peer` is unreachable.
    fn ask_or_fail(&mut self, peer: Peer, ask: DataRequest, failed: &mut Vec<Event>) {
        if !self.ask(peer, ask) {
            self.requests.gone(peer);
            failed.push(Event::HolderGone { peer });
        }
    }

    /// Queues a request on the link to `peer`, opening the link if needed. Returns `false` if `peer` is a client that is gone.
    pub(super) fn ask(&mut self, peer: Peer, ask: DataRequest) -> bool {
        if !self.asking.contains_key(&peer) {
            let Some((node, addresses, connection)) = self.peers.route_to(peer) else {
                return false;
            };
            let (asks, queue) = mpsc::channel(ASKS_MAX);
            self.links += 1;
            let link = self.links;
            let (endpoint, counter) = (self.endpoint.clone(), self.counter.clone());
            let route = Route { endpoint, node, addresses, connection, counter };
            let (here, inputs) = (self.options.addresses.clone(), self.inputs.clone());
            let task = self.tasks.spawn(holder_link::run(peer, link, route, here, queue, inputs));
            self.asking.insert(peer, Asking { link, asks, task });
        }
        let Some(asking) = self.asking.get(&peer) else { return false };
        if let Err(mpsc::error::TrySendError::Full(_)) = asking.asks.try_send(ask) {
            // The queue is full: end the link, and report that like any other lost link.
            let (link, inputs) = (asking.link, self.inputs.clone());
            asking.task.abort();
            self.tasks.spawn(async move {
                let why = holder_link::HolderLinkError::Ended;
                // Fails only if the loop has ended.
                let _ = inputs.send(Input::AskingEnded { peer, link, why }).await;
            });
        }
        // A closed queue means that the link has ended. Its task reports that.
        true
    }

    /// Whether `link` is still the current link of `peer`.
    pub(super) fn is_asked_on(&self, peer: Peer, link: &ReplyLink) -> bool {
        let requester = self.requesters.get(&peer).zip(link.upgrade());
        requester.is_some_and(|(held, link)| held.same_channel(&link))
    }

    /// Puts a response on the link of a requester, if there still is one.
    pub(super) fn respond(&mut self, peer: Peer, outgoing: Outgoing) {
        let Some(responses) = self.requesters.get(&peer) else { return };
        if responses.try_send(outgoing).is_err() {
            // The requester does not read. Dropping its queue ends the link, and the exchange forgets it.
            self.requesters.remove(&peer);
            let (inputs, event) = (self.inputs.clone(), Event::RequesterGone { peer });
            self.tasks.spawn(async move {
                // Fails only if the loop has ended.
                let _ = inputs.send(Input::Happened(event)).await;
            });
        }
    }

    fn finish(&mut self, want: Want, result: Result<(), Unfetched>) {
        let holds = |blob: &super::BlobWaiters| blob.waiters.contains_key(&want);
        let found = self.blobs.iter_mut().find(|(_, awaited)| holds(awaited));
        let Some((blob, awaited)) = found else { return };
        let blob = *blob;
        let Some(waiter) = awaited.waiters.remove(&want) else { return };
        let (fetched, failure) = (awaited.fetched.clone(), awaited.failure.clone());
        let expected = core::mem::take(&mut awaited.expected);
        let other_length = awaited.lengths.first_key_value().map(|(peer, bytes)| (*peer, *bytes));
        if awaited.waiters.is_empty() {
            self.blobs.remove(&blob);
        }
        let unreached = self.unreached(&expected);
        let undialled = |peer: &Peer| self.undialled.contains(peer);
        if let Some(awaited) = self.blobs.get_mut(&blob) {
            awaited.expected = expected;
        }
        let outcome = match result {
            Ok(()) => match (fetched, waiter.hold) {
                (Some(Fetched { manifest, .. }), Some(hold)) => Ok(Fetched { manifest, hold }),
                _ => Err(FetchError::Stopped { blob }),
            },
            Err(Unfetched::Lost { holders }) => {
                if fetched.is_none()
                    && let Some((peer, bytes)) = other_length
                    && let Some(node) = self.peers.node(peer).cloned()
                {
                    let expected = waiter.length;
                    let error = FetchError::OtherLength { node, blob, expected, bytes };
                    // The caller may have gone.
                    let _ = waiter.done.send(Err(error));
                    return;
                }
                let is_cut_off = !unreached.is_empty() || holders.iter().any(undialled);
                let closed = holders.iter().filter(|peer| undialled(peer));
                let closed = closed.filter_map(|peer| self.peers.holder(*peer));
                let closed = closed.flat_map(|holder| holder.addresses).collect();
                let nodes = holders.into_iter().filter_map(|peer| self.peers.node(peer));
                let holders = nodes.cloned().collect();
                Err(FetchError::BlobLost { blob, holders, unreached, closed, is_cut_off })
            }
            Err(Unfetched::Late { missing }) => Err(FetchError::Late { blob, missing }),
            Err(Unfetched::Store) => Err(failure
                .map_or(FetchError::Stopped { blob }, |source| FetchError::Store { blob, source })),
        };
        // The caller may have gone.
        let _ = waiter.done.send(outcome);
    }
}
