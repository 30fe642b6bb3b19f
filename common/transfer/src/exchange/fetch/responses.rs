//! Handles responses from holders, and requests that time out.

use allhands_common::blob::BlobId;
use allhands_common::time::Instant;
use allhands_common::wire::data::{ChunkRange, HAVE_RANGES_MAX};

use super::super::{Action, Config, FetchRequestId, Peer, RefusalReason};
use super::blob::single_chunk;
use super::wants::random_below;
use super::{BlobPiece, Fetcher, InFlightRequest};

impl Fetcher {
    pub(in super::super) fn on_manifest_stored(
        &mut self,
        config: &Config,
        now: Instant,
        request: FetchRequestId,
        id: BlobId,
        bytes: u64,
        out: &mut Vec<Action>,
    ) {
        if let Some(taken) = self.remove_request(request) {
            self.record_response(taken.peer, now);
        }
        if self.blobs.get(&id).is_some_and(|blob| blob.blob_bytes.is_none()) {
            self.set_blob_length(config, id, bytes, out);
        }
    }

    pub(in super::super) fn on_chunk_stored(
        &mut self,
        now: Instant,
        request: FetchRequestId,
        id: BlobId,
        chunk: u32,
        out: &mut Vec<Action>,
    ) {
        let from = self.remove_request(request).map(|taken| taken.peer);
        if let Some(peer) = from {
            self.record_response(peer, now);
        }
        // This may be a late response, for a chunk that has since been requested from another peer.
        let other = self.requests.iter().find(|(_, other)| {
            other.blob == id && matches!(other.piece, BlobPiece::Chunk(asked) if asked == chunk)
        });
        if let Some(request) = other.map(|(number, _)| *number)
            && let Some(taken) = self.remove_request(request)
        {
            out.push(Action::Cancel { peer: taken.peer, request });
        }
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        if blob.stored.contains(chunk) {
            return;
        }
        blob.stored.insert(single_chunk(chunk));
        blob.unrequested.remove(single_chunk(chunk));
        blob.retries.remove(&chunk);
        blob.unavailable_since = None;
        if let Some(peer) = &from {
            blob.redial_counts.remove(peer);
        }
        let waiters = blob.waiters.values_mut().filter(|waiter| waiter.chunks.contains(chunk));
        for waiter in waiters {
            waiter.missing_count -= 1;
        }
        let unreserved = blob.waiters.values_mut().filter(|waiter| !waiter.reserved);
        for waiter in unreserved {
            waiter.arrived_while_reserving.insert(single_chunk(chunk));
        }
        if blob.blob_bytes.is_some() {
            self.finish_satisfied_wants(id, out);
        }
    }

    pub(in super::super) fn on_chunk_damaged(&mut self, id: BlobId, chunk: u32) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        if blob.stored.contains(chunk) {
            blob.stored.remove(single_chunk(chunk));
            let waiters = blob.waiters.values_mut().filter(|waiter| waiter.chunks.contains(chunk));
            for waiter in waiters {
                waiter.missing_count += 1;
            }
            self.update_unrequested(id);
        }
    }

    pub(in super::super) fn on_verification_failed(
        &mut self,
        now: Instant,
        request: FetchRequestId,
        out: &mut Vec<Action>,
    ) {
        let Some(InFlightRequest { blob: id, peer, .. }) = self.requests.get(&request) else {
            return;
        };
        let id = *id;
        let peer = *peer;
        self.record_response(peer, now);
        out.push(Action::ReportCorruption { peer, blob: id });
        if let Some(blob) = self.blobs.get_mut(&id) {
            blob.banned_peers.insert(peer);
            if blob.remove_holder(peer).is_some_and(|holder| holder.is_followed) {
                out.push(Action::Unfollow { peer, blob: id });
            }
        }
        for other in self.requests_sent_to(peer, Some(id)) {
            if other != request {
                out.push(Action::Cancel { peer, request: other });
            }
            self.fail_request(other);
        }
    }

    pub(in super::super) fn on_redirected(
        &mut self,
        config: &Config,
        now: Instant,
        request: FetchRequestId,
        to: Peer,
    ) {
        let Some(InFlightRequest { blob: id, peer, piece, mut retry, .. }) =
            self.remove_request(request)
        else {
            return;
        };
        self.record_response(peer, now);
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        if blob.is_pipelined {
            // A pipelined fetch does not follow redirects. Listing `to` as failed in the next
            // request makes the holder serve the chunk itself.
            retry.record_failure(to);
            return self.requeue(id, piece, retry);
        }
        blob.add_holder(config, to, false);
        retry.redirects += 1;
        let is_holder = blob.holders.contains_key(&to);
        if is_holder && !retry.failed_peers.contains(&to) && retry.redirects <= config.redirects_max
        {
            retry.redirected_to = Some(to);
        } else {
            retry.record_failure(to);
        }
        if blob.holders.get(&peer).is_some_and(|holder| holder.is_source) {
            // A redirect from a source means that another node is fetching the same region just
            // ahead of us, so continue at a random offset.
            let end = blob.wanted.iter().next_back().map_or(0, |run| run.end);
            blob.cursor = random_below(config.seed ^ request.0, end);
        }
        self.requeue(id, piece, retry);
    }

    pub(in super::super) fn on_refused(
        &mut self,
        config: &Config,
        now: Instant,
        request: FetchRequestId,
        why: RefusalReason,
    ) {
        let Some(InFlightRequest { blob: id, peer, piece, mut retry, .. }) =
            self.remove_request(request)
        else {
            return;
        };
        self.record_response(peer, now);
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        // `Busy` from a source (a holder of the whole blob) only means overload, so waiting is
        // safe. Any other holder may itself be waiting for the chunk, possibly from this node, so
        // waiting for it could deadlock.
        let is_source = blob.holders.get(&peer).is_some_and(|holder| holder.is_source);
        let may_be_in_a_circle =
            retry.redirected_to == Some(peer) && !retry.failed_peers.is_empty();
        let waits =
            is_source || (retry.busy_count < config.busy_retries_max && !may_be_in_a_circle);
        if why == RefusalReason::Busy && waits {
            retry.not_before = now + config.initial_backoff;
            retry.busy_count += 1;
        } else {
            retry.record_failure(peer);
            if let Some(holder) = blob.holders.get_mut(&peer)
                && let BlobPiece::Chunk(chunk) = piece
            {
                holder.advertised.remove(single_chunk(chunk));
                blob.update_secondary_chunks();
            }
        }
        self.requeue(id, piece, retry);
    }

    pub(in super::super) fn on_advert(
        &mut self,
        config: &Config,
        now: Instant,
        peer: Peer,
        id: BlobId,
        chunks: &[ChunkRange],
        others: &[Peer],
    ) {
        self.record_response(peer, now);
        let Some(blob) = self.blobs.get_mut(&id).filter(|blob| !blob.is_pipelined) else { return };
        blob.add_holder(config, peer, false);
        if let Some(holder) = blob.holders.get_mut(&peer) {
            let runs = || chunks.iter().take(HAVE_RANGES_MAX).copied();
            for run in runs() {
                holder.advertised.insert(run);
            }
            if !holder.is_source {
                for run in runs() {
                    blob.secondary_chunks.insert(run);
                }
            }
        }
        for other in others {
            blob.add_holder(config, *other, false);
        }
    }

    pub(in super::super) fn on_holder_gone(&mut self, config: &Config, now: Instant, peer: Peer) {
        for blob in self.blobs.values_mut() {
            let Some(holder) = blob.remove_holder(peer) else { continue };
            let redials = blob.redial_counts.entry(peer).or_default();
            if holder.is_source && *redials < config.redials_max {
                *redials += 1;
                blob.redial_at.insert(peer, now + config.initial_backoff * *redials);
            }
        }
        // Responses that have arrived are stored even though their sender is gone.
        let is_outstanding = |request: &FetchRequestId| {
            self.requests.get(request).is_some_and(|asked| asked.received_at.is_none())
        };
        let outstanding: Vec<FetchRequestId> =
            self.requests_sent_to(peer, None).into_iter().filter(is_outstanding).collect();
        for request in outstanding {
            self.fail_request(request);
        }
    }

    /// Handles all deadlines that have passed by `now`.
    pub(super) fn handle_timeouts(&mut self, config: &Config, now: Instant, out: &mut Vec<Action>) {
        self.fail_expired_wants(now, out);
        let silent: Vec<Peer> = self
            .peer_loads
            .iter()
            .filter(|(_, load)| load.silence_deadline(config).is_some_and(|at| at <= now))
            .map(|(peer, _)| *peer)
            .collect();
        for peer in silent {
            out.push(Action::Disconnect { peer });
            // The peer's disk may hang. A pipelined fetch has other holders to try, so it does not
            // redial and risk another timeout.
            for blob in self.blobs.values_mut().filter(|blob| blob.is_pipelined) {
                blob.redial_counts.insert(peer, config.redials_max);
            }
            self.on_holder_gone(config, now, peer);
        }
        let slow: Vec<(FetchRequestId, Peer)> = self
            .requests
            .iter()
            .filter(|(_, request)| self.overdue_at(config, request).is_some_and(|at| at <= now))
            .map(|(number, request)| (*number, request.peer))
            .collect();
        for (request, peer) in slow {
            out.push(Action::Cancel { peer, request });
            self.fail_request(request);
        }
        for blob in self.blobs.values_mut() {
            let due: Vec<Peer> = blob
                .redial_at
                .iter()
                .filter(|(_, at)| **at <= now)
                .map(|(peer, _)| *peer)
                .collect();
            for peer in due {
                blob.add_holder(config, peer, true);
                blob.manifest_retry.failed_peers.retain(|tried| *tried != peer);
                for retry in blob.retries.values_mut() {
                    retry.failed_peers.retain(|tried| *tried != peer);
                }
            }
        }
    }

    fn requests_sent_to(&self, peer: Peer, id: Option<BlobId>) -> Vec<FetchRequestId> {
        let of = self
            .requests
            .iter()
            .filter(|(_, request)| request.peer == peer && id.is_none_or(|id| id == request.blob));
        of.map(|(number, _)| *number).collect()
    }

    /// Marks a request as failed at its peer, and queues it for a retry.
    fn fail_request(&mut self, request: FetchRequestId) {
        let Some(InFlightRequest { blob, peer, piece, mut retry, .. }) =
            self.remove_request(request)
        else {
            return;
        };
        retry.record_failure(peer);
        self.requeue(blob, piece, retry);
    }

    fn requeue(&mut self, id: BlobId, piece: BlobPiece, retry: super::RetryState) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        match piece {
            BlobPiece::Manifest if blob.blob_bytes.is_none() => blob.manifest_retry = retry,
            BlobPiece::Chunk(chunk) if blob.is_missing(chunk) => {
                blob.retries.insert(chunk, retry);
            }
            BlobPiece::Manifest | BlobPiece::Chunk(_) => {}
        }
    }
}
