//! The serving half of the exchange.
//!
//! A chunk that was just sent is not sent again: later requesters are redirected to earlier ones, forming a binary tree (see `redirects`). So a chunk that all nodes want leaves this node about once a second. A request for a chunk that this node is still fetching is *parked* until the chunk arrives.

mod adverts;
mod redirects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use allhands_common::blob::BlobId;
use allhands_common::time::Instant;

use self::adverts::Adverts;
use self::redirects::Recent;
use super::machine::Violation;
use super::{Action, Config, Peer, Refused, Ticket};

/// One chunk of one blob.
type ChunkKey = (BlobId, u32);

/// A connected peer that may request chunks.
#[derive(Debug)]
struct Requester {
    /// Whether other nodes can be redirected to it.
    reachable: bool,
    /// Queued requests, oldest first.
    queue: VecDeque<(u64, ChunkKey)>,
    /// Being read or sent.
    sending: BTreeMap<u64, Sending>,
    /// Requests for chunks that this node is still fetching.
    parked: BTreeMap<u64, Parked>,
}

#[derive(Debug, Clone, Copy)]
struct Sending {
    key: ChunkKey,
    /// Whether the chunk has arrived since the read began.
    came: bool,
}

#[derive(Debug, Clone, Copy)]
struct Parked {
    key: ChunkKey,
    until: Instant,
}

impl Requester {
    /// Whether a request with this id is still unanswered.
    fn has_asked(&self, request: u64) -> bool {
        self.sending.contains_key(&request)
            || self.parked.contains_key(&request)
            || self.queue.iter().any(|(queued, _)| *queued == request)
    }
}

#[derive(Debug, Default)]
pub(super) struct Server {
    requesters: BTreeMap<Peer, Requester>,
    /// Requesters with queued requests, in round-robin order.
    turn: VecDeque<Peer>,
    /// Parked requests, by the chunk that they wait for.
    parked: BTreeMap<ChunkKey, BTreeSet<Ticket>>,
    recent: Recent,
    adverts: Adverts,
    sending: u32,
    wake: Option<Instant>,
}

impl Server {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.wake
    }

    pub(super) fn came(&mut self, peer: Peer, reachable: bool) {
        self.gone(peer);
        let (queue, sending, parked) = (VecDeque::new(), BTreeMap::new(), BTreeMap::new());
        self.requesters.insert(peer, Requester { reachable, queue, sending, parked });
    }

    pub(super) fn gone(&mut self, peer: Peer) {
        self.adverts.gone(peer);
        let Some(requester) = self.requesters.remove(&peer) else { return };
        self.turn.retain(|other| *other != peer);
        self.sending -= u32::try_from(requester.sending.len()).unwrap_or(u32::MAX);
        for (request, parked) in &requester.parked {
            unpark(&mut self.parked, parked.key, Ticket { peer, request: *request });
        }
        let queued = requester.queue.into_iter().map(|(_, key)| key);
        let sending = requester.sending.into_values().map(|sending| sending.key);
        let parked = requester.parked.into_values().map(|parked| parked.key);
        let waiting = queued.chain(sending).chain(parked);
        waiting.for_each(|key| self.recent.withdraw(key, peer));
    }

    pub(super) fn asked(
        &mut self,
        config: &Config,
        now: Instant,
        ticket: Ticket,
        key: ChunkKey,
        failed: Vec<Peer>,
        out: &mut Vec<Action>,
    ) {
        let requesters = &self.requesters;
        let Some(requester) = requesters.get(&ticket.peer) else { return };
        if requester.has_asked(ticket.request) {
            // The requester reused a request id. It gets one answer.
            return;
        }
        let usable = |peer: Peer| {
            !failed.contains(&peer) && requesters.get(&peer).is_some_and(|requester| requester.reachable)
        };
        if let Some(to) = self.recent.redirect_target(now, key, ticket.peer, &usable) {
            out.push(Action::Redirect { ticket, to });
            return;
        }
        if requester.queue.len() + requester.parked.len() >= config.requester_waiting_max {
            out.push(Action::Refuse { ticket, why: Refused::Busy });
            return;
        }
        if config.redirect > core::time::Duration::ZERO {
            self.recent.accept(key, ticket.peer);
        }
        self.queue(ticket, key);
    }

    fn queue(&mut self, ticket: Ticket, key: ChunkKey) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        requester.queue.push_back((ticket.request, key));
        if !self.turn.contains(&ticket.peer) {
            self.turn.push_back(ticket.peer);
        }
    }

    pub(super) fn withdrawn(&mut self, ticket: Ticket) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        if let Some(parked) = requester.parked.remove(&ticket.request) {
            unpark(&mut self.parked, parked.key, ticket);
            self.recent.withdraw(parked.key, ticket.peer);
        }
        // A send that has already started is not cancelled.
        if let Some(at) = requester.queue.iter().position(|(request, _)| *request == ticket.request)
            && let Some((_, key)) = requester.queue.remove(at)
        {
            self.recent.withdraw(key, ticket.peer);
            if requester.queue.is_empty() {
                self.turn.retain(|peer| *peer != ticket.peer);
            }
        }
    }

    pub(super) fn served(
        &mut self,
        config: &Config,
        now: Instant,
        ticket: Ticket,
        found: bool,
        coming: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        let Some(requester) = self.requesters.get_mut(&ticket.peer) else { return };
        let Some(Sending { key, came }) = requester.sending.remove(&ticket.request) else { return };
        self.sending -= 1;
        if found {
            self.recent.served(key, ticket.peer, now + config.redirect);
        } else if came {
            self.queue(ticket, key);
        } else if coming(key.0, key.1) {
            let until = now + config.park;
            requester.parked.insert(ticket.request, Parked { key, until });
            self.parked.entry(key).or_default().insert(ticket);
        } else {
            self.recent.withdraw(key, ticket.peer);
            out.push(Action::Refuse { ticket, why: Refused::NotHere });
        }
    }

    /// Handles a newly stored chunk: queues the requests parked for it, and schedules an advert to followers.
    pub(super) fn arrived(&mut self, config: &Config, now: Instant, blob: BlobId, chunk: u32) {
        self.adverts.arrived(now + config.tell, blob, chunk);
        // A read that is under way may have just missed it.
        let sending = self.requesters.values_mut().flat_map(|requester| requester.sending.values_mut());
        sending.filter(|one| one.key == (blob, chunk)).for_each(|one| one.came = true);
        for ticket in self.parked.remove(&(blob, chunk)).unwrap_or_default() {
            if let Some(requester) = self.requesters.get_mut(&ticket.peer) {
                requester.parked.remove(&ticket.request);
            }
            self.queue(ticket, (blob, chunk));
        }
    }

    pub(super) fn followed(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        out: &mut Vec<Action>,
    ) {
        let requesters = &self.requesters;
        let Some(requester) = requesters.get(&peer) else { return };
        let reachable = |peer: Peer| requesters.get(&peer).is_some_and(|requester| requester.reachable);
        if self.adverts.followed(config, now, peer, blob, requester.reachable, &reachable) {
            out.push(Action::LookUp { blob, peer });
        }
    }

    pub(super) fn unfollowed(&mut self, peer: Peer, blob: BlobId) {
        self.adverts.unfollowed(peer, blob);
    }

    pub(super) fn present(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        blob: BlobId,
        chunks: &allhands_common::wire::data::ChunkSet,
    ) {
        self.adverts.present(now + config.tell, peer, blob, chunks);
    }

    /// Starts as many sends as the limits allow, round robin, and emits the adverts and refusals that are due.
    pub(super) fn pump(
        &mut self,
        config: &Config,
        now: Instant,
        coming: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        self.recent.forget(now);
        self.unpark_overdue(now, coming, out);
        self.adverts.tell(now, out);
        let mut skipped = 0;
        while self.sending < config.total_sends_max && skipped < self.turn.len() {
            let Some(peer) = self.turn.pop_front() else { break };
            let Some(requester) = self.requesters.get_mut(&peer) else { continue };
            if requester.sending.len() >= config.requester_sends_max as usize {
                self.turn.push_back(peer);
                skipped += 1;
                continue;
            }
            skipped = 0;
            let Some((request, key)) = requester.queue.pop_front() else { continue };
            requester.sending.insert(request, Sending { key, came: false });
            self.sending += 1;
            let ticket = Ticket { peer, request };
            out.push(Action::Serve { ticket, blob: key.0, chunk: key.1 });
            if !requester.queue.is_empty() {
                self.turn.push_back(peer);
            }
        }
        let parked = self.requesters.values().flat_map(|requester| requester.parked.values());
        let parked = parked.map(|parked| parked.until);
        self.wake = parked.chain(self.adverts.due()).min();
    }

    /// Refuses requests that were parked for too long, because the requester would take further silence for a failure. If the chunk is still being fetched, the response is `Busy`, and the requester tries again.
    fn unpark_overdue(
        &mut self,
        now: Instant,
        coming: &dyn Fn(BlobId, u32) -> bool,
        out: &mut Vec<Action>,
    ) {
        for (peer, requester) in &mut self.requesters {
            let over = requester.parked.iter().filter(|(_, parked)| parked.until <= now);
            let over: Vec<(u64, ChunkKey)> =
                over.map(|(request, parked)| (*request, parked.key)).collect();
            for (request, key) in over {
                requester.parked.remove(&request);
                let ticket = Ticket { peer: *peer, request };
                unpark(&mut self.parked, key, ticket);
                self.recent.withdraw(key, *peer);
                let why = if coming(key.0, key.1) { Refused::Busy } else { Refused::NotHere };
                out.push(Action::Refuse { ticket, why });
            }
        }
    }

    pub(super) fn check(&self, config: &Config) -> Result<(), Violation> {
        let wrong = |what: &str| Err(Violation(what.to_owned()));
        let sending: usize = self.requesters.values().map(|requester| requester.sending.len()).sum();
        if sending != self.sending as usize || self.sending > config.total_sends_max {
            return wrong(
                "the counter of chunks being sent differs from their actual number, or exceeds \
                 the limit",
            );
        }
        let parked: usize = self.requesters.values().map(|requester| requester.parked.len()).sum();
        if parked != self.parked.values().map(BTreeSet::len).sum::<usize>() {
            return wrong(
                "the per-peer and per-chunk lists of waiting requests differ in their total \
                 length",
            );
        }
        for (peer, requester) in &self.requesters {
            if requester.sending.len() > config.requester_sends_max as usize {
                return wrong("too many chunks are in flight to one peer");
            }
            if requester.queue.is_empty() == self.turn.contains(peer) {
                return wrong(
                    "a peer must be in the round-robin send queue if and only if it has queued \
                     requests",
                );
            }
        }
        Ok(())
    }
}

fn unpark(parked: &mut BTreeMap<ChunkKey, BTreeSet<Ticket>>, key: ChunkKey, ticket: Ticket) {
    if let Some(tickets) = parked.get_mut(&key) {
        tickets.remove(&ticket);
        if tickets.is_empty() {
            parked.remove(&key);
        }
    }
}
