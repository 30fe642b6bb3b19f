//! Adds, completes and removes wants.

use allhands_common::blob::BlobId;
use allhands_common::time::Instant;
use allhands_common::wire::data::ChunkSet;

use super::super::{Action, Config, Peer, Request, Want};
use super::blob::{Blob, Waiter, one};
use super::{BlobPiece, Fetcher, Unfetched, Wanted};

impl Fetcher {
    pub(in super::super) fn want(
        &mut self,
        config: &Config,
        want: Want,
        wanted: Wanted,
        out: &mut Vec<Action>,
    ) {
        let id = wanted.blob;
        let blob = self.blobs.entry(id).or_insert_with(|| {
            let turn = self.next;
            self.next += 1;
            self.order.insert(turn, id);
            Blob { trails: wanted.trails, ..Blob::new(id, turn) }
        });
        let (chunks, arrived) = Default::default();
        let Wanted { bytes, deadline, repair, .. } = wanted;
        // A listing may be older than the last chunks that were stored. Then the store is asked again.
        let local = wanted.local.filter(|local| !blob.contradicts(bytes.clone(), &local.present));
        let reserved = local.is_some();
        let waiter = Waiter { bytes, deadline, reserved, arrived, chunks, left: 0, repair };
        blob.waiters.insert(want, waiter);
        blob.starved = None;
        for (peer, whole) in wanted.holders {
            blob.add_holder(config, peer, whole);
        }
        let length = blob.bytes;
        match local {
            Some(local) => {
                if length.is_none() {
                    self.learn(config, id, local.bytes, out);
                }
                self.reserved(want, &local.present, out);
            }
            None if length.is_some() => out.push(Action::Reserve { want }),
            None => {}
        }
    }

    /// Records that room is reserved for `want`, and that the store has `present`.
    pub(in super::super) fn reserved(
        &mut self,
        want: Want,
        present: &ChunkSet,
        out: &mut Vec<Action>,
    ) {
        let holds = |blob: &&mut Blob| blob.waiters.contains_key(&want);
        let Some(blob) = self.blobs.values_mut().find(holds) else { return };
        let id = blob.id;
        blob.reserved(want, present);
        self.update_open(id);
        self.cancel_needless(id, out);
        self.finish_met(id, out);
    }

    pub(in super::super) fn unwant(&mut self, want: Want, out: &mut Vec<Action>) {
        let holds = |blob: &Blob| blob.waiters.contains_key(&want);
        let Some(id) = self.blobs.values().find(|blob| holds(blob)).map(|blob| blob.id) else {
            return;
        };
        self.forget(id, &[want], out);
    }

    pub(in super::super) fn holders(
        &mut self,
        config: &Config,
        id: BlobId,
        holders: &[(Peer, bool)],
    ) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        holders.iter().for_each(|(peer, whole)| blob.add_holder(config, *peer, *whole));
    }

    pub(in super::super) fn store_failed(&mut self, id: BlobId, out: &mut Vec<Action>) {
        self.fail_all(id, &Unfetched::Store, out);
    }

    /// Fails all wants for the blob.
    pub(super) fn fail_all(&mut self, id: BlobId, why: &Unfetched, out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get(&id) else { return };
        let wants: Vec<Want> = blob.waiters.keys().copied().collect();
        out.extend(
            wants.iter().map(|want| Action::Finish { want: *want, result: Err(why.clone()) }),
        );
        self.forget(id, &wants, out);
    }

    /// Records the blob's length, and requests room for its wants.
    pub(super) fn learn(&mut self, config: &Config, id: BlobId, bytes: u64, out: &mut Vec<Action>) {
        let asked: Vec<Request> = self.manifest_requests(id);
        for request in asked {
            if let Some(taken) = self.take(request) {
                out.push(Action::Cancel { peer: taken.peer, request });
            }
        }
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        blob.bytes = Some(bytes);
        let chunks = u32::try_from(bytes.div_ceil(allhands_common::blob::CHUNK_BYTES.into()));
        if !blob.trails {
            blob.cursor = start_of(config.place, id, chunks.unwrap_or(u32::MAX));
        }
        let waiting = blob.waiters.iter().filter(|(_, waiter)| !waiter.reserved);
        out.extend(waiting.map(|(want, _)| Action::Reserve { want: *want }));
    }

    fn manifest_requests(&self, id: BlobId) -> Vec<Request> {
        let of = self.requests.iter().filter(|(_, request)| {
            request.blob == id && matches!(request.piece, BlobPiece::Manifest)
        });
        of.map(|(number, _)| *number).collect()
    }

    /// Finishes the wants that have all their chunks.
    pub(super) fn finish_met(&mut self, id: BlobId, out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        let met: Vec<Want> = blob
            .waiters
            .iter()
            .filter(|(_, waiter)| waiter.reserved && waiter.left == 0)
            .map(|(want, _)| *want)
            .collect();
        out.extend(met.iter().map(|want| Action::Finish { want: *want, result: Ok(()) }));
        if !met.is_empty() {
            self.forget(id, &met, out);
        }
    }

    /// Removes wants, and with the last one the blob.
    pub(super) fn forget(&mut self, id: BlobId, wants: &[Want], out: &mut Vec<Action>) {
        let Some(blob) = self.blobs.get_mut(&id) else { return };
        for want in wants {
            blob.waiters.remove(want);
        }
        let last = blob.waiters.is_empty();
        if last {
            let followed = blob.holders.iter().filter(|(_, holder)| holder.followed);
            out.extend(followed.map(|(peer, _)| Action::Unfollow { peer: *peer, blob: id }));
        }
        self.update_open(id);
        self.cancel_needless(id, out);
        if last && let Some(blob) = self.blobs.remove(&id) {
            self.order.remove(&blob.turn);
        }
    }

    /// Cancels requests for chunks that are here or no longer wanted.
    fn cancel_needless(&mut self, id: BlobId, out: &mut Vec<Action>) {
        let last = self.blobs.get(&id).is_none_or(|blob| blob.waiters.is_empty());
        let needless: Vec<Request> = self
            .requests
            .iter()
            .filter(|(_, request)| {
                request.blob == id
                    && (last
                        || matches!(request.piece, BlobPiece::Chunk(chunk) if !self.is_coming(id, chunk)))
            })
            .map(|(number, _)| *number)
            .collect();
        for request in needless {
            if let Some(taken) = self.take(request) {
                out.push(Action::Cancel { peer: taken.peer, request });
            }
        }
    }

    pub(super) fn update_open(&mut self, id: BlobId) {
        let asked: ChunkSet = self
            .requests
            .values()
            .filter_map(|request| match request.piece {
                BlobPiece::Chunk(chunk) if request.blob == id => Some(one(chunk)),
                BlobPiece::Chunk(_) | BlobPiece::Manifest => None,
            })
            .collect();
        if let Some(blob) = self.blobs.get_mut(&id) {
            blob.update_open(&asked);
        }
    }

    /// Fails the wants whose deadline has passed.
    pub(super) fn too_late(&mut self, now: Instant, out: &mut Vec<Action>) {
        let late: Vec<(BlobId, Want, Option<u32>)> = self
            .blobs
            .values()
            .flat_map(|blob| blob.waiters.iter().map(move |(want, waiter)| (blob, want, waiter)))
            .filter(|(_, _, waiter)| waiter.deadline <= now)
            .map(|(blob, want, waiter)| (blob.id, *want, blob.bytes.map(|_| waiter.left)))
            .collect();
        for (id, want, missing) in late {
            out.push(Action::Finish { want, result: Err(Unfetched::Late { missing }) });
            self.forget(id, &[want], out);
        }
    }
}

/// The chunk at which a node starts: evenly spread, and different for each node and blob.
fn start_of(place: u64, id: BlobId, chunks: u32) -> u32 {
    let salt = id.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    scatter(place ^ salt, chunks)
}

/// A pseudo-random number less than `below`, or 0 if `below` is 0. Uses splitmix64.
pub(super) fn scatter(seed: u64, below: u32) -> u32 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^= z >> 31;
    u32::try_from(z % u64::from(below.max(1))).unwrap_or(0)
}
