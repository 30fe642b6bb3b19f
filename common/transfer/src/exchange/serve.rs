//! The serving half of the exchange.
//!
//! A chunk that was just sent is not sent again: later requesters are redirected to earlier ones,
//! forming a binary tree (see `redirects`). So this node sends a chunk at most about once a second,
//! however many nodes want it. A request for a chunk that this node is still fetching is *parked*
//! until the chunk arrives.

mod adverts;
mod redirects;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use allhands_common::blob::BlobId;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;

use self::adverts::Adverts;
use self::redirects::RecentSends;
use super::machine::Violation;
use super::{Action, Config, Peer, RefusalReason, RequestTicket};

/// One chunk of one blob.
type ChunkKey = (BlobId, u32);

/// A connected peer that may request chunks.
#[derive(Debug)]
struct Requester {
    /// Whether other nodes can be redirected to it.
    reachable: bool,
    /// Queued requests, oldest first.
    queue: VecDeque<(u64, ChunkKey)>,
    /// Requests whose chunk is being read or sent.
    sending: SortedMap<u64, ActiveSend>,
    /// Requests for chunks that this node is still fetching.
    parked: SortedMap<u64, ParkedRequest>,
}

#[derive(Debug, Clone, Copy)]
struct ActiveSend {
    key: ChunkKey,
    /// Whether this node has received the chunk since the disk read began. If so, a read that found
    /// nothing is repeated.
    arrived_during_read: bool,
}

#[derive(Debug, Clone, Copy)]
struct ParkedRequest {
    key: ChunkKey,
    expires_at: Instant,
}

impl Requester {
    /// Whether a request with this id is still unanswered.
    fn has_request(&self, request: u64) -> bool {
        self.sending.contains_key(&request)
            || self.parked.contains_key(&request)
            || self.queue.iter().any(|(queued, _)| *queued == request)
    }
}

#[derive(Debug, Default)]
pub(super) struct Server {
    requesters: SortedMap<Peer, Requester>,
    /// Requesters with queued requests, in round-robin order.
    round_robin: VecDeque<Peer>,
    /// Parked requests, by the chunk that they wait for.
    parked: SortedMap<ChunkKey, SortedSet<RequestTicket>>,
    recent_sends: RecentSends,
    adverts: Adverts,
    active_send_count: u32,
    wake_at: Option<Instant>,
}

impl Server {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.wake_at
    }

    pub(super) fn on_connected(&mut self, peer: Peer, reachable: bool) {
        self.on_disconnected(peer);
        let queue = VecDeque::new();
        let sending = SortedMap::new();
        let parked = SortedMap::new();
        self.requesters.insert(peer, Requester { reachable, queue, sending, parked });
    }

    pub(super) fn on_disconnected(&mut self, peer: Peer) {
        self.adverts.remove_peer(peer);
        let Some(requester) = self.requesters.remove(&peer) else { return };
        self.round_robin.retain(|other| *other != peer);
        self.active_send_count -= u32::try_from(requester.sending.len()).unwrap_or(u32::MAX);
        for (request, parked) in &requester.parked {
            unpark(&mut self.parked, parked.key, RequestTicket { peer, request: *request });
        }
        let queued = requester.queue.into_iter().map(|(_, key)| key);
        let sending = requester.sending.into_values().map(|sending| sending.key);
        let parked = requester.parked.into_values().map(|parked| parked.key);
        let waiting = queued.chain(sending).chain(parked);
        for key in waiting {
            self.recent_sends.remove_requester(key, peer);
        }
    }

    pub(super) fn on_request(
        &mut self,
        config: &Config,
        now: Instant,
        ticket: RequestTicket,
        key: ChunkKey,
        failed: Vec<Peer>,
        out: &mut Vec<Action>,
    ) {
        let requesters = &self.requesters;
        let Some(requester) = requesters.get(&ticket.peer) else { return };
        if requester.has_request(ticket.request) {
            // The requester has reused the id of a pending request. Ignore the duplicate, so that
            // the id gets only one response.
            return;
        }
        let usable = |peer: Peer| {
            !failed.contains(&peer)
                && requesters.get(&peer).is_some_and(|requester| requester.reachable)
        };
        if let Some(to) = self.recent_sends.redirect_target(now, key, ticket.peer, &usable) {
            out.push(Action::Redirect { ticket, to });
            return;
        }
        if requester.queue.len() + requester.parked.len() >= config.requester_waiting_max {
            out.push(Action::Refuse { ticket, reason: RefusalReason::Busy });
            return;
        }
        if config.redirect_window > core::time::Duration::ZERO {
            self.recent_sends.record_accepted(key, ticket.peer);
        }
        self.enqueue(ticket, key);
    }

    fn enqueue(&mut self, ticket: RequestTicket, key: ChunkKey) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        requester.queue.push_back((ticket.request, key));
        if !self.round_robin.contains(&ticket.peer) {
            self.round_robin.push_back(ticket.peer);
        }
    }

    pub(super) fn on_request_cancelled(&mut self, ticket: RequestTicket) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        if let Some(parked) = requester.parked.remove(&ticket.request) {
            unpark(&mut self.parked, parked.key, ticket);
            self.recent_sends.remove_requester(parked.key, ticket.peer);
        }
        // A send that has already started is not cancelled.
        if let Some(at) = requester.queue.iter().position(|(request, _)| *request == ticket.request)
            && let Some((_, key)) = requester.queue.remove(at)
        {
            self.recent_sends.remove_requester(key, ticket.peer);
            if requester.queue.is_empty() {
                self.round_robin.retain(|peer| *peer != ticket.peer);
            }
        }
    }

    pub(super) fn on_served(
        &mut self,
        config: &Config,
        now: Instant,
        ticket: RequestTicket,
        found: bool,
        may_park: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        let Some(ActiveSend { key, arrived_during_read }) =
            requester.sending.remove(&ticket.request)
        else {
            return;
        };
        self.active_send_count -= 1;
        if found {
            self.recent_sends.record_served(key, ticket.peer, now + config.redirect_window);
        } else if arrived_during_read {
            self.enqueue(ticket, key);
        } else if may_park(key.0, key.1) {
            let expires_at = now + config.park_timeout;
            requester.parked.insert(ticket.request, ParkedRequest { key, expires_at });
            self.parked.entry(key).or_default().insert(ticket);
        } else {
            self.recent_sends.remove_requester(key, ticket.peer);
            out.push(Action::Refuse { ticket, reason: RefusalReason::NotHere });
        }
    }

    /// Handles a newly stored chunk: queues the requests parked for it, and schedules its
    /// announcement to the peers that subscribe to the blob.
    pub(super) fn on_chunk_stored(
        &mut self,
        config: &Config,
        now: Instant,
        blob: BlobId,
        chunk: u32,
    ) {
        self.adverts.on_chunk_stored(now + config.advert_delay, blob, chunk);
        // A disk read that is in progress may have just missed the new chunk.
        let sending =
            self.requesters.values_mut().flat_map(|requester| requester.sending.values_mut());
        for one in sending.filter(|one| one.key == (blob, chunk)) {
            one.arrived_during_read = true;
        }
        for ticket in self.parked.remove(&(blob, chunk)).unwrap_or_default() {
            if let Some(requester) = self.requesters.get_mut(&ticket.peer) {
                requester.parked.remove(&ticket.request);
            }
            self.enqueue(ticket, (blob, chunk));
        }
    }

    pub(super) fn add_follower(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        out: &mut Vec<Action>,
    ) {
        let requesters = &self.requesters;
        let Some(requester) = requesters.get(&peer) else { return };
        let reachable =
            |peer: Peer| requesters.get(&peer).is_some_and(|requester| requester.reachable);
        if self.adverts.add_follower(config, now, peer, blob, requester.reachable, &reachable) {
            out.push(Action::LookUp { blob, peer });
        }
    }

    pub(super) fn remove_follower(&mut self, peer: Peer, blob: BlobId) {
        self.adverts.remove_follower(peer, blob);
    }

    pub(super) fn advertise_stored_chunks(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        chunks: &allhands_common::wire::data::ChunkSet,
    ) {
        self.adverts.advertise_stored_chunks(now + config.advert_delay, peer, blob, chunks);
    }

    /// Starts as many sends as the limits allow, round robin, and emits the adverts and refusals
    /// that are due.
    pub(super) fn pump(
        &mut self,
        config: &Config,
        now: Instant,
        may_park: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        self.recent_sends.remove_expired(now);
        self.refuse_overdue_parked(now, may_park, out);
        self.adverts.send_due(now, out);
        let mut skipped = 0;
        while self.active_send_count < config.total_sends_max && skipped < self.round_robin.len() {
            let Some(peer) = self.round_robin.pop_front() else { break };
            let Some(requester) = self.requesters.get_mut(&peer) else { continue };
            if requester.sending.len() >= config.requester_sends_max as usize {
                self.round_robin.push_back(peer);
                skipped += 1;
                continue;
            }
            skipped = 0;
            let Some((request, key)) = requester.queue.pop_front() else { continue };
            requester.sending.insert(request, ActiveSend { key, arrived_during_read: false });
            self.active_send_count += 1;
            let ticket = RequestTicket { peer, request };
            out.push(Action::Serve { ticket, blob: key.0, chunk: key.1 });
            if !requester.queue.is_empty() {
                self.round_robin.push_back(peer);
            }
        }
        let parked = self.requesters.values().flat_map(|requester| requester.parked.values());
        let parked = parked.map(|parked| parked.expires_at);
        self.wake_at = parked.chain(self.adverts.next_send_at()).min();
    }

    /// Refuses requests that were parked for too long, because the requester would take further
    /// silence for a failure. If the chunk is still being fetched, the response is `Busy`, and the
    /// requester tries again.
    fn refuse_overdue_parked(
        &mut self,
        now: Instant,
        may_park: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        for (peer, requester) in self.requesters.iter_mut() {
            let over = requester.parked.iter().filter(|(_, parked)| parked.expires_at <= now);
            let over: Vec<(u64, ChunkKey)> =
                over.map(|(request, parked)| (*request, parked.key)).collect();
            for (request, key) in over {
                requester.parked.remove(&request);
                let ticket = RequestTicket { peer: *peer, request };
                unpark(&mut self.parked, key, ticket);
                self.recent_sends.remove_requester(key, *peer);
                let reason = if may_park(key.0, key.1) {
                    RefusalReason::Busy
                } else {
                    RefusalReason::NotHere
                };
                out.push(Action::Refuse { ticket, reason });
            }
        }
    }

    pub(super) fn check_invariants(&self, config: &Config) -> Result<(), Violation> {
        let wrong = |what: &str| Err(Violation(what.to_owned()));
        let sending: usize =
            self.requesters.values().map(|requester| requester.sending.len()).sum();
        if sending != self.active_send_count as usize
            || self.active_send_count > config.total_sends_max
        {
            return wrong(
                "the counter of chunks being sent differs from their actual number, or exceeds \
                 the limit",
            );
        }
        let parked: usize = self.requesters.values().map(|requester| requester.parked.len()).sum();
        if parked != self.parked.values().map(SortedSet::len).sum::<usize>() {
            return wrong(
                "the per-peer and per-chunk lists of waiting requests differ in their total \
                 length",
            );
        }
        for (peer, requester) in &self.requesters {
            if requester.sending.len() > config.requester_sends_max as usize {
                return wrong("too many chunks are in flight to one peer");
            }
            if requester.queue.is_empty() == self.round_robin.contains(peer) {
                return wrong(
                    "a peer must be in the round-robin send queue if and only if it has queued \
                     requests",
                );
            }
        }
        Ok(())
    }
}

fn unpark(
    parked: &mut SortedMap<ChunkKey, SortedSet<RequestTicket>>,
    key: ChunkKey,
    ticket: RequestTicket,
) {
    if let Some(tickets) = parked.get_mut(&key) {
        tickets.remove(&ticket);
        if tickets.is_empty() {
            parked.remove(&key);
        }
    }
}
