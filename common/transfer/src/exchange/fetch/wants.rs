//! Adds, completes and removes *wants*: local callers' requests for chunks of a blob.

use allhands_common::blob::BlobId;
use allhands_common::time::Instant;
use allhands_common::wire::data::ChunkSet;

use super::super::{Action, Config, FetchRequestId, Peer, WantId};
use super::blob::{BlobFetch, Waiter, single_chunk};
use super::{BlobPiece, Fetcher, WantFailure, WantSpec};

impl Fetcher {
    pub(in super::super) fn add_want(
        &mut self,
        config: &Config,
        want: WantId,
        wanted: WantSpec,
        out: &mut Vec<Action>,
    ) {
        let id = wanted.blob;
        let blob = self.blobs.entry(id).or_insert_with(|| {
            let turn = self.next_number;
            self.next_number += 1;
            self.blob_queue.insert(turn, id);
            BlobFetch { is_pipelined: wanted.is_pipelined, ..BlobFetch::new(id, turn) }
        });
        let (chunks, arrived_while_reserving) = Default::default();
        let WantSpec { byte_range, deadline, is_repair, .. } = wanted;
        // The store's list of chunks may predate the latest writes. In that case the store is
        // queried again.
        let local =
            wanted.local.filter(|local| !blob.has_lost_chunks(byte_range.clone(), &local.present));
        let reserved = local.is_some();
        let waiter = Waiter {
            byte_range,
            deadline,
            reserved,
            arrived_while_reserving,
            chunks,
            missing_count: 0,
            is_repair,
        };
        blob.waiters.insert(want, waiter);
        blob.unavailable_since = None;
        for (peer, whole) in wanted.holders {
            blob.add_holder(config, peer, whole);
        }
        let length = blob.blob_bytes;
        match local {
            Some(local) => {
                if length.is_none() {
                    self.set_blob_length(config, id, local.blob_bytes, out);
                }
                self.on_reserved(want, &local.present, out);
            }
            None if length.is_some() => out.push(Action::Reserve { want }),
            None => {}
        }
    }

    /// Records that store space is reserved for `want`, and that the store already has the chunks
    /// in `present`.
    pub(in super::super) fn on_reserved(
        &mut self,
        want: WantId,
        present: &ChunkSet,
        out: &mut Vec<Action>,
    ) {
        let holds = |blob: &&mut BlobFetch| blob.waiters.contains_key(&want);
        let Some(blob) = self.blobs.values_mut().find(holds) else { return };
        let id = blob.id;
        blob.on_reserved(want, present);
        self.update_unrequested(id);
        self.cancel_unneeded(id, out);
        self.finish_satisfied_wants(id, out);
    }

    pub(in super::super) fn cancel_want(&mut self, want: WantId, out: &mut Vec<Action>) {
        let holds = |blob: &BlobFetch| blob.waiters.contains_key(&want);
        let Some(id) = self.blobs.values().find(|blob| holds(blob)).map(|blob| blob.id) else {
            return;
        };
        self.remove_wants(id, &[want], out);
    }

    pub(in super::super) fn add_holders(
        &mut self,
        config: &Config,
        id: BlobId,
        holders: &[(Peer, bool)],
    ) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        for (peer, whole) in holders {
            blob.add_holder(config, *peer, *whole);
        }
    }

    pub(in super::super) fn on_store_failed(&mut self, id: BlobId, out: &mut Vec<Action>) {
        self.fail_all_wants(id, &WantFailure::StoreFailed, out);
    }

    /// Fails all wants for the blob.
    pub(super) fn fail_all_wants(&mut self, id: BlobId, why: &WantFailure, out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get(&id) else { return };
        let wants: Vec<WantId> = blob.waiters.keys().copied().collect();
        out.extend(
            wants.iter().map(|want| Action::FinishWant { want: *want, result: Err(why.clone()) }),
        );
        self.remove_wants(id, &wants, out);
    }

    /// Records the blob's length, and asks the store to reserve space for each of its wants.
    pub(super) fn set_blob_length(
        &mut self,
        config: &Config,
        id: BlobId,
        bytes: u64,
        out: &mut Vec<Action>,
    ) {
        let asked: Vec<FetchRequestId> = self.manifest_requests(id);
        for request in asked {
            if let Some(taken) = self.remove_request(request) {
                out.push(Action::Cancel { peer: taken.peer, request });
            }
        }
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        blob.blob_bytes = Some(bytes);
        let chunks = u32::try_from(bytes.div_ceil(allhands_common::blob::CHUNK_BYTES.into()));
        if !blob.is_pipelined {
            blob.cursor = start_chunk(config.seed, id, chunks.unwrap_or(u32::MAX));
        }
        let waiting = blob.waiters.iter().filter(|(_, waiter)| !waiter.reserved);
        out.extend(waiting.map(|(want, _)| Action::Reserve { want: *want }));
    }

    fn manifest_requests(&self, id: BlobId) -> Vec<FetchRequestId> {
        let of = self.requests.iter().filter(|(_, request)| {
            request.blob == id && matches!(request.piece, BlobPiece::Manifest)
        });
        of.map(|(number, _)| *number).collect()
    }

    /// Finishes the wants that have all their chunks.
    pub(super) fn finish_satisfied_wants(&mut self, id: BlobId, out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        let met: Vec<WantId> = blob
            .waiters
            .iter()
            .filter(|(_, waiter)| waiter.reserved && waiter.missing_count == 0)
            .map(|(want, _)| *want)
            .collect();
        out.extend(met.iter().map(|want| Action::FinishWant { want: *want, result: Ok(()) }));
        if !met.is_empty() {
            self.remove_wants(id, &met, out);
        }
    }

    /// Removes wants, and stops fetching the blob if none is left.
    pub(super) fn remove_wants(&mut self, id: BlobId, wants: &[WantId], out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        for want in wants {
            blob.waiters.remove(want);
        }
        let last = blob.waiters.is_empty();
        if last {
            let followed = blob.holders.iter().filter(|(_, holder)| holder.is_followed);
            out.extend(followed.map(|(peer, _)| Action::Unfollow { peer: *peer, blob: id }));
        }
        self.update_unrequested(id);
        self.cancel_unneeded(id, out);
        if last && let Some(blob) = self.blobs.remove(&id) {
            self.blob_queue.remove(&blob.order_key);
        }
    }

    /// Cancels requests for chunks that are already stored or no longer wanted.
    fn cancel_unneeded(&mut self, id: BlobId, out: &mut Vec<Action>) {
        let last = self.blobs.get(&id).is_none_or(|blob| blob.waiters.is_empty());
        let needless: Vec<FetchRequestId> = self
            .requests
            .iter()
            .filter(|(_, request)| {
                request.blob == id
                    && (last
                        || matches!(request.piece, BlobPiece::Chunk(chunk) if !self.is_fetching(id, chunk)))
            })
            .map(|(number, _)| *number)
            .collect();
        for request in needless {
            if let Some(taken) = self.remove_request(request) {
                out.push(Action::Cancel { peer: taken.peer, request });
            }
        }
    }

    pub(super) fn update_unrequested(&mut self, id: BlobId) {
        let asked: ChunkSet = self
            .requests
            .values()
            .filter_map(|request| match request.piece {
                BlobPiece::Chunk(chunk) if request.blob == id => Some(single_chunk(chunk)),
                BlobPiece::Chunk(_) | BlobPiece::Manifest => None,
            })
            .collect();
        if let Some(blob) = self.blobs.get_mut(&id) {
            blob.update_unrequested(&asked);
        }
    }

    /// Fails the wants whose deadline has passed.
    pub(super) fn fail_expired_wants(&mut self, now: Instant, out: &mut Vec<Action>) {
        let late: Vec<(BlobId, WantId, Option<u32>)> = self
            .blobs
            .values()
            .flat_map(|blob| blob.waiters.iter().map(move |(want, waiter)| (blob, want, waiter)))
            .filter(|(_, _, waiter)| waiter.deadline <= now)
            .map(|(blob, want, waiter)| {
                (blob.id, *want, blob.blob_bytes.map(|_| waiter.missing_count))
            })
            .collect();
        for (id, want, missing_chunks) in late {
            out.push(Action::FinishWant {
                want,
                result: Err(WantFailure::TimedOut { missing_chunks }),
            });
            self.remove_wants(id, &[want], out);
        }
    }
}

/// The chunk at which a node starts to fetch a blob. It is pseudo-random, so that different nodes
/// start at different chunks.
fn start_chunk(seed: u64, id: BlobId, chunks: u32) -> u32 {
    let salt = id.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    random_below(seed ^ salt, chunks)
}

/// A pseudo-random number less than `below`, or 0 if `below` is 0. Uses splitmix64.
pub(super) fn random_below(seed: u64, below: u32) -> u32 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^= z >> 31;
    u32::try_from(z % u64::from(below.max(1))).unwrap_or(0)
}
