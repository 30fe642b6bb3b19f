//! Chooses which chunk to request next, and from which peer.

use allhands_common::blob::BlobId;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::data::ChunkRange;

use super::super::{Action, Config, FetchRequestId, Peer};
use super::blob::{BlobFetch, RetryState, single_chunk};
use super::{BlobPiece, Fetcher, InFlightRequest, PeerLoad, WantFailure};

/// The decision for a chunk that needs a retry.
#[derive(Debug, PartialEq, Eq)]
enum RetryDecision {
    RequestFrom(Peer),
    /// Every suitable holder is at its request limit.
    Wait,
    /// Every holder of the chunk has failed to deliver it.
    AllFailed,
    NoHolder,
}

/// The blob, and the piece of it, that a new request asks for.
struct RequestTarget {
    blob_id: BlobId,
    piece: BlobPiece,
}

impl Fetcher {
    pub(super) fn issue_requests(
        &mut self,
        config: &Config,
        now: Instant,
        id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        for (peer, holder) in blob.holders.iter_mut() {
            if !holder.is_followed {
                holder.is_followed = true;
                out.push(Action::Follow { peer: *peer, blob: id });
            }
        }
        if blob.blob_bytes.is_none() {
            self.request_manifest(config, now, id, out);
            return;
        }
        self.retry_chunks(config, now, id, out);
        self.request_from_sources(config, now, id, out);
        self.request_from_secondaries(config, now, id, out);
    }

    fn request_manifest(
        &mut self,
        config: &Config,
        now: Instant,
        blob_id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let Some(blob) = self.blobs.get_mut(&blob_id) else { return };
        let is_full = self.requests.len() >= config.total_chunks_max as usize;
        if is_full || blob.requests_in_flight > 0 || blob.manifest_retry.not_before > now {
            return;
        }
        let tried = &blob.manifest_retry.failed_peers;
        let usable = blob.holders.iter().filter(|(peer, _)| !tried.contains(peer));
        let pick = usable.min_by_key(|(peer, holder)| {
            (!holder.is_source, outstanding_requests(&self.peer_loads, **peer))
        });
        match pick.map(|(peer, _)| *peer) {
            Some(peer) if outstanding_requests(&self.peer_loads, peer) < config.peer_chunks_max => {
                let retry = core::mem::take(&mut blob.manifest_retry);
                self.send_request(
                    config,
                    now,
                    RequestTarget { blob_id, piece: BlobPiece::Manifest },
                    peer,
                    retry,
                    out,
                );
            }
            Some(_) => {}
            None if !blob.holders.is_empty() => {
                start_next_round(config, now, &mut blob.manifest_retry)
            }
            None => {}
        }
    }

    fn retry_chunks(
        &mut self,
        config: &Config,
        now: Instant,
        blob_id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let Some(blob) = self.blobs.get_mut(&blob_id) else { return };
        let due = blob.retries.iter().filter(|(_, retry)| retry.not_before <= now);
        let due: Vec<u32> = due.map(|(chunk, _)| *chunk).collect();
        for chunk in due {
            let Some(blob) = self.blobs.get_mut(&blob_id) else { return };
            let Some(retry) = blob.retries.get(&chunk) else { continue };
            match decide_retry(blob, &self.peer_loads, config, chunk, retry) {
                RetryDecision::RequestFrom(peer) => {
                    if self.requests.len() >= config.total_chunks_max as usize {
                        return;
                    }
                    let retry = blob.retries.remove(&chunk).unwrap_or_default();
                    self.send_request(
                        config,
                        now,
                        RequestTarget { blob_id, piece: BlobPiece::Chunk(chunk) },
                        peer,
                        retry,
                        out,
                    );
                }
                RetryDecision::AllFailed => {
                    if let Some(retry) = blob.retries.get_mut(&chunk) {
                        start_next_round(config, now, retry);
                    }
                }
                RetryDecision::Wait | RetryDecision::NoHolder => {}
            }
        }
    }

    /// Asks the sources (holders of the whole blob) for the chunks that no other holder has.
    /// Pending retries count against the request limit, so a node that was redirected for many
    /// chunks fetches some of those first.
    fn request_from_sources(
        &mut self,
        config: &Config,
        now: Instant,
        id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let ranges = self.blobs.get(&id).map(BlobFetch::priority_ranges).unwrap_or_default();
        loop {
            let Some(blob) = self.blobs.get(&id) else { return };
            if self.requests.len() + blob.retries.len() >= config.total_chunks_max as usize {
                return;
            }
            let sources = blob.holders.iter().filter(|(_, holder)| holder.is_source);
            let idle = sources
                .map(|(peer, _)| (outstanding_requests(&self.peer_loads, *peer), *peer))
                .filter(|(load, _)| *load < config.peer_chunks_max)
                .min();
            let chunk =
                blob.unrequested_in(&ranges).find_map(|run| blob.secondary_chunks.gaps(run).next());
            let (Some((_, peer)), Some(ChunkRange { start: chunk, .. })) = (idle, chunk) else {
                return;
            };
            self.request_new_chunk(config, now, id, chunk, peer, out);
        }
    }

    fn request_from_secondaries(
        &mut self,
        config: &Config,
        now: Instant,
        id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let ranges = self.blobs.get(&id).map(BlobFetch::priority_ranges).unwrap_or_default();
        loop {
            let Some(blob) = self.blobs.get(&id) else { return };
            if self.requests.len() >= config.total_chunks_max as usize {
                return;
            }
            let secondaries = blob.holders.iter().filter(|(_, holder)| !holder.is_source);
            let next = secondaries
                .map(|(peer, holder)| {
                    (outstanding_requests(&self.peer_loads, *peer), *peer, holder)
                })
                .filter(|(load, _, _)| *load < config.peer_chunks_max)
                .filter_map(|(load, peer, holder)| {
                    let chunk = blob
                        .unrequested_in(&ranges)
                        .find_map(|run| holder.advertised.intersection(run).next())?;
                    Some((load, peer, chunk.start))
                })
                .min();
            let Some((_, peer, chunk)) = next else { return };
            self.request_new_chunk(config, now, id, chunk, peer, out);
        }
    }

    fn request_new_chunk(
        &mut self,
        config: &Config,
        now: Instant,
        blob_id: BlobId,
        chunk: u32,
        peer: Peer,
        out: &mut Vec<Action>,
    ) {
        if let Some(blob) = self.blobs.get_mut(&blob_id) {
            blob.unrequested.remove(single_chunk(chunk));
        }
        self.send_request(
            config,
            now,
            RequestTarget { blob_id, piece: BlobPiece::Chunk(chunk) },
            peer,
            RetryState::default(),
            out,
        );
    }

    fn send_request(
        &mut self,
        config: &Config,
        now: Instant,
        RequestTarget { blob_id, piece }: RequestTarget,
        peer: Peer,
        retry: RetryState,
        out: &mut Vec<Action>,
    ) {
        debug_assert!(self.requests.len() < config.total_chunks_max as usize);
        let request = FetchRequestId(self.next_number);
        self.next_number += 1;
        out.push(match piece {
            BlobPiece::Manifest => Action::RequestManifest { peer, request, blob: blob_id },
            BlobPiece::Chunk(chunk) => Action::RequestChunk {
                peer,
                request,
                blob: blob_id,
                chunk,
                failed_peers: retry.failed_peers.clone(),
            },
        });
        let load = || PeerLoad {
            requests: 0,
            unstored_responses: 0,
            last_bytes_at: now,
            last_response_at: now,
        };
        let load = self.peer_loads.entry(peer).or_insert_with(load);
        if load.requests == load.unstored_responses {
            // No response from the peer was outstanding until now, so its timeouts start here.
            load.last_bytes_at = now;
            load.last_response_at = now;
        }
        load.requests += 1;
        if let Some(blob) = self.blobs.get_mut(&blob_id) {
            blob.requests_in_flight += 1;
            blob.unavailable_since = None;
            self.blob_queue.remove(&blob.order_key);
            blob.order_key = request.0;
            self.blob_queue.insert(blob.order_key, blob_id);
        }
        let asked =
            InFlightRequest { blob: blob_id, peer, piece, sent_at: now, received_at: None, retry };
        self.requests.insert(request, asked);
    }

    /// Fails all local waiters for a blob if no holder has had its missing chunks for
    /// `no_holder_timeout`.
    pub(super) fn fail_if_unavailable(
        &mut self,
        config: &Config,
        now: Instant,
        id: BlobId,
        out: &mut Vec<Action>,
    ) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        let may_progress = blob.requests_in_flight > 0
            || !blob.redial_at.is_empty()
            || (blob.blob_bytes.is_some() && blob.waiters.values().any(|waiter| !waiter.reserved))
            || match blob.blob_bytes {
                None => {
                    !blob.holders.is_empty()
                        && blob.manifest_retry.failed_rounds <= config.retry_rounds_max
                }
                Some(_) => {
                    // A source is of no use while pending retries fill the request limit, because
                    // `request_from_sources` then requests nothing.
                    let source = blob.holders.values().any(|holder| holder.is_source)
                        && blob.retries.len() < config.total_chunks_max as usize;
                    let open = blob.unrequested.iter().any(|run| {
                        source || blob.secondary_chunks.intersection(run).next().is_some()
                    });
                    open || blob.retries.iter().any(|(chunk, retry)| {
                        retry.not_before > now
                            || decide_retry(blob, &self.peer_loads, config, *chunk, retry)
                                != RetryDecision::NoHolder
                    })
                }
            };
        if may_progress {
            blob.unavailable_since = None;
            return;
        }
        let since = *blob.unavailable_since.get_or_insert(now);
        // A pipelined fetch only uses the holders that it was given, so there is no point in
        // waiting for another holder to announce itself.
        if blob.is_pipelined || since + config.no_holder_timeout <= now {
            let holders = blob.past_holders.iter().copied().collect();
            self.fail_all_wants(id, &WantFailure::Lost { holders }, out);
        }
    }
}

fn decide_retry(
    blob: &BlobFetch,
    loads: &SortedMap<Peer, PeerLoad>,
    config: &Config,
    chunk: u32,
    retry: &RetryState,
) -> RetryDecision {
    let free = |peer: Peer| outstanding_requests(loads, peer) < config.peer_chunks_max;
    let via = retry.redirected_to.filter(|peer| blob.holders.contains_key(peer));
    if let Some(via) = via.filter(|peer| free(*peer)) {
        return RetryDecision::RequestFrom(via);
    }
    let having = || blob.holders.iter().filter(|(_, holder)| holder.has_chunk(chunk));
    let fit = || having().filter(|(peer, _)| !retry.failed_peers.contains(peer));
    let best = fit()
        .filter(|(peer, holder)| free(**peer) && !(via.is_some() && holder.is_source))
        .min_by_key(|(peer, holder)| (holder.is_source, outstanding_requests(loads, **peer)));
    match best {
        Some((peer, _)) => RetryDecision::RequestFrom(*peer),
        None if via.is_some() || fit().next().is_some() => RetryDecision::Wait,
        None if having().next().is_some() && retry.failed_rounds <= config.retry_rounds_max => {
            RetryDecision::AllFailed
        }
        None => RetryDecision::NoHolder,
    }
}

/// Starts another round after all holders failed: each holder may be asked again after a backoff,
/// up to `retry_rounds_max` times.
fn start_next_round(config: &Config, now: Instant, retry: &mut RetryState) {
    if retry.failed_rounds > config.retry_rounds_max {
        return;
    }
    retry.not_before = now + config.initial_backoff * (1 << retry.failed_rounds.min(8));
    retry.failed_rounds += 1;
    retry.failed_peers.clear();
}

fn outstanding_requests(loads: &SortedMap<Peer, PeerLoad>, peer: Peer) -> u32 {
    loads.get(&peer).map_or(0, |load| load.requests)
}
