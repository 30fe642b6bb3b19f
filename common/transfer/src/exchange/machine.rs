//! The chunk exchange's state machine, which passes each event to its fetching half or its serving
//! half.

use allhands_common::time::Instant;

use super::fetch::Fetcher;
use super::serve::Server;
use super::{Action, Config, Event, Peer};

/// The deterministic machine behind a node's chunk transfers. See the [module](super).
#[derive(Debug)]
pub struct Exchange {
    config: Config,
    fetcher: Fetcher,
    server: Server,
}

/// A description of a broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub(super) String);

impl Exchange {
    /// Creates an idle exchange that knows no peers.
    pub fn new(config: Config) -> Self {
        Self { config, fetcher: Fetcher::new(), server: Server::new() }
    }

    /// Handles an event. `now` never goes backwards. Actions are appended to `out` and must be
    /// carried out in that order.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        let config = &self.config;
        let fetcher = &mut self.fetcher;
        let server = &mut self.server;
        match event {
            Event::Tick => {}
            Event::Want { want, spec } => fetcher.add_want(config, want, spec, out),
            Event::CancelWant { want } => fetcher.cancel_want(want, out),
            Event::Holders { blob, holders } => fetcher.add_holders(config, blob, &holders),
            Event::ManifestStored { request, blob, blob_bytes } => {
                fetcher.on_manifest_stored(config, now, request, blob, blob_bytes, out);
            }
            Event::Reserved { want, present } => fetcher.on_reserved(want, &present, out),
            Event::ResponseReceived { request } => fetcher.on_response_received(now, request),
            Event::Stored { request, blob, chunk } => {
                fetcher.on_chunk_stored(now, request, blob, chunk, out);
                server.on_chunk_stored(config, now, blob, chunk);
            }
            Event::Damaged { blob, chunk } => fetcher.on_chunk_damaged(blob, chunk),
            Event::VerificationFailed { request } => {
                fetcher.on_verification_failed(now, request, out);
            }
            Event::Redirected { request, to } => fetcher.on_redirected(config, now, request, to),
            Event::Refused { request, reason } => fetcher.on_refused(config, now, request, reason),
            Event::StoreFailed { blob } => fetcher.on_store_failed(blob, out),
            Event::Have { peer, blob, chunks, other_requesters } => {
                fetcher.on_advert(config, now, peer, blob, &chunks, &other_requesters);
            }
            Event::PartialResponse { peer } => fetcher.on_partial_response(now, peer),
            Event::HolderGone { peer } => fetcher.on_holder_gone(config, now, peer),
            Event::RequesterConnected { peer, reachable } => server.on_connected(peer, reachable),
            Event::RequesterGone { peer } => server.on_disconnected(peer),
            Event::ChunkRequested { ticket, blob, chunk, failed_peers } => {
                server.on_request(config, now, ticket, (blob, chunk), failed_peers, out);
            }
            Event::RequestCancelled { ticket } => server.on_request_cancelled(ticket),
            Event::Served { ticket, found } => {
                let may_park = |blob, chunk| fetcher.may_park_for(config, now, blob, chunk);
                server.on_served(config, now, ticket, found, &may_park, out);
            }
            Event::Followed { peer, blob } => server.add_follower(config, now, peer, blob, out),
            Event::Unfollowed { peer, blob } => server.remove_follower(peer, blob),
            Event::Present { peer, blob, chunks } => {
                server.advertise_stored_chunks(config, now, peer, blob, &chunks);
            }
        }
        self.fetcher.pump(&self.config, now, out);
        let may_park = |blob, chunk| self.fetcher.may_park_for(&self.config, now, blob, chunk);
        self.server.pump(&self.config, now, &may_park, out);
    }

    /// When [`Event::Tick`] is due, if nothing else happens before.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.fetcher.next_deadline().into_iter().chain(self.server.next_deadline()).min()
    }

    /// Whether a running fetch counts `peer` among its holders.
    pub fn fetches_from(&self, peer: Peer) -> bool {
        self.fetcher.has_holder(peer)
    }

    /// Checks all invariants, for tests and simulation.
    ///
    /// # Errors
    /// The first invariant that is broken.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.fetcher.check_invariants(&self.config)?;
        self.server.check_invariants(&self.config)
    }
}
