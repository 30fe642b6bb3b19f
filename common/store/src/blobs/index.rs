//! The store's in-memory index: pins, handles, order of use, and space accounting. It decides what
//! is evicted.
//!
//! It changes no file: the store carries out its decisions. It is rebuilt from the file names at
//! each start.

use std::sync::Arc;

use allhands_common::blob::{BlobId, ChunkId};
use allhands_common::sorted::{SortedMap, SortedSet};

use super::body::BlobBody;
use super::entry::entry_bytes;
use super::error::StoreFull;
use super::owner::Owner;

/// The file system's unit of allocation.
const BLOCK_BYTES: u64 = 4096;

/// The maximum number of blobs from which the store tries to copy one chunk. A chunk of zeros may
/// occur in thousands of blobs.
const CHUNK_SOURCES_MAX: usize = 4;

/// Rounds up to whole blocks.
pub fn round_to_blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

/// The disk usage of a complete blob of this length, including its metadata file.
pub(super) fn disk_bytes(blob_bytes: u64) -> u64 {
    round_to_blocks(blob_bytes).saturating_add(round_to_blocks(entry_bytes(blob_bytes)))
}

#[derive(Debug)]
pub(super) struct Index {
    quota_bytes: u64,
    /// The space that the blobs use.
    blob_bytes: u64,
    /// The part of `blob_bytes` without handles or pins.
    unreferenced_bytes: u64,
    /// The part of `blob_bytes` that only the result cache pins.
    cached_bytes: u64,
    /// The space reserved for files outside the store, and for streams that are being stored and
    /// have no blob id yet.
    incoming_bytes: u64,
    /// The space of removed blobs that is still being freed.
    freeing_bytes: u64,
    /// A logical clock that advances with each use of a blob.
    clock: u64,
    blobs: SortedMap<BlobId, IndexedBlob>,
    /// The blobs, by their last use.
    by_last_use: SortedMap<u64, BlobId>,
    /// The position at which each chunk first occurs in each blob's manifest, whether the chunk is
    /// stored or not. This map takes about 100 bytes per mebibyte of blobs.
    chunk_positions: SortedMap<(ChunkId, BlobId), u32>,
}

/// A candidate for eviction.
#[derive(Debug)]
pub(super) enum Victim {
    /// The whole blob.
    WholeBlob(BlobId),
    /// Only the blob's idle chunks.
    IdleChunks(Arc<BlobBody>),
}

/// The index's record of one blob.
#[derive(Debug)]
pub(super) struct IndexedBlob {
    pub(super) body: Arc<BlobBody>,
    pub(super) last_use: u64,
    pub(super) pin_owners: SortedSet<Owner>,
    /// The number of live handles on the blob, including partial handles.
    handle_count: usize,
    /// The number of partial handles, which protect only the chunks in use from eviction.
    partial_handles: usize,
    pub(super) disk_bytes: u64,
}

impl IndexedBlob {
    fn is_unreferenced(&self) -> bool {
        self.pin_owners.is_empty() && self.handle_count == 0
    }

    /// Whether it has no handle, and only the result cache pins it.
    fn is_cached_only(&self) -> bool {
        self.handle_count == 0 && self.pin_owners.iter().eq([&Owner::Cache])
    }

    /// Whether its idle chunks may be evicted: all handles are partial, and at most the cache pins
    /// it.
    fn may_evict_idle(&self) -> bool {
        self.handle_count == self.partial_handles
            && self.pin_owners.iter().all(|owner| *owner == Owner::Cache)
    }

    /// The part that can be evicted now, and the bytes that this would free.
    fn as_victim(&self) -> (Victim, u64) {
        match self.handle_count == 0 && !self.body.is_mapped() {
            true => (Victim::WholeBlob(self.body.id), self.disk_bytes),
            false => (Victim::IdleChunks(Arc::clone(&self.body)), self.body.idle_bytes()),
        }
    }
}

impl Index {
    pub(super) fn new(quota_bytes: u64) -> Self {
        Self {
            quota_bytes,
            blob_bytes: 0,
            unreferenced_bytes: 0,
            cached_bytes: 0,
            incoming_bytes: 0,
            freeing_bytes: 0,
            clock: 0,
            blobs: SortedMap::new(),
            by_last_use: SortedMap::new(),
            chunk_positions: SortedMap::new(),
        }
    }

    pub(super) const fn quota_bytes(&self) -> u64 {
        self.quota_bytes
    }

    pub(super) fn get(&self, id: &BlobId) -> Option<&IndexedBlob> {
        self.blobs.get(id)
    }

    pub(super) fn blobs(&self) -> impl Iterator<Item = &IndexedBlob> {
        self.blobs.values()
    }

    /// Advances the logical clock that orders the uses of blobs, and returns its new value.
    pub(super) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Adds a new blob. `last_use` comes from [`Index::tick`].
    pub(super) fn insert(&mut self, body: Arc<BlobBody>, last_use: u64) {
        let disk_bytes = body.disk_bytes();
        self.blob_bytes += disk_bytes;
        self.unreferenced_bytes += disk_bytes;
        self.by_last_use.insert(last_use, body.id);
        let id = body.id;
        for (at, chunk) in (0..).zip(body.manifest.chunks()) {
            self.chunk_positions.entry((*chunk, id)).or_insert(at);
        }
        let blob = IndexedBlob {
            body,
            last_use,
            pin_owners: SortedSet::new(),
            handle_count: 0,
            partial_handles: 0,
            disk_bytes,
        };
        self.blobs.insert(id, blob);
    }

    /// Changes a blob's size, handles or pins, and keeps the totals right.
    fn update<T>(&mut self, id: &BlobId, change: impl FnOnce(&mut IndexedBlob) -> T) -> Option<T> {
        let blob = self.blobs.get_mut(id)?;
        let shares = |blob: &IndexedBlob| {
            [true, blob.is_unreferenced(), blob.is_cached_only()]
                .map(|counts| if counts { blob.disk_bytes } else { 0 })
        };
        let before = shares(blob);
        let result = change(blob);
        let totals = [&mut self.blob_bytes, &mut self.unreferenced_bytes, &mut self.cached_bytes];
        for ((total, before), after) in totals.into_iter().zip(before).zip(shares(blob)) {
            *total = *total - before + after;
        }
        Some(result)
    }

    /// Adds to a blob's disk usage.
    pub(super) fn add_disk_usage(&mut self, id: &BlobId, disk_bytes: u64) {
        self.update(id, |blob| blob.disk_bytes += disk_bytes);
    }

    /// Marks a blob as the most recently used. Returns the clock value to write to its metadata
    /// file, or `None` if the blob already was the most recent.
    pub(super) fn touch(&mut self, id: &BlobId) -> Option<u64> {
        let blob = self.blobs.get_mut(id)?;
        if blob.last_use == self.clock {
            return None;
        }
        self.by_last_use.remove(&blob.last_use);
        self.clock += 1;
        blob.last_use = self.clock;
        self.by_last_use.insert(self.clock, *id);
        Some(self.clock)
    }

    /// Subtracts from a blob's disk usage.
    pub(super) fn subtract_disk_usage(&mut self, id: &BlobId, disk_bytes: u64) {
        self.update(id, |blob| blob.disk_bytes -= disk_bytes);
    }

    /// Whether the index holds this very `BlobBody`, and not a later one with the same id.
    pub(super) fn contains_body(&self, body: &Arc<BlobBody>) -> bool {
        self.blobs.get(&body.id).is_some_and(|blob| Arc::ptr_eq(&blob.body, body))
    }

    /// Counts a new handle on a blob.
    pub(super) fn acquire_handle(&mut self, id: &BlobId, partial: bool) -> Option<Arc<BlobBody>> {
        self.update(id, |blob| {
            blob.handle_count += 1;
            blob.partial_handles += usize::from(partial);
            blob.body.clone()
        })
    }

    /// Counts a dropped handle, unless a later `BlobBody` has replaced this one. Returns whether
    /// the blob now has neither handles nor pins.
    pub(super) fn release_handle(&mut self, body: &Arc<BlobBody>, partial: bool) -> bool {
        let release = |blob: &mut IndexedBlob| {
            blob.handle_count -= 1;
            blob.partial_handles -= usize::from(partial);
            blob.is_unreferenced()
        };
        self.contains_body(body) && self.update(&body.id, release) == Some(true)
    }

    /// Adds a pin. Returns whether it is new, or `None` if the blob is not in the store.
    pub(super) fn pin(&mut self, id: &BlobId, owner: Owner) -> Option<bool> {
        self.update(id, |blob| blob.pin_owners.insert(owner))
    }

    /// Removes a pin. Returns whether it existed.
    pub(super) fn unpin(&mut self, id: &BlobId, owner: Owner) -> bool {
        self.update(id, |blob| blob.pin_owners.remove(&owner)) == Some(true)
    }

    /// Returns a few blobs, other than `except`, whose manifests contain `chunk`, with the chunk's
    /// index in each.
    pub(super) fn locate_chunk(&self, chunk: &ChunkId, except: &BlobId) -> Vec<(BlobId, u32)> {
        let all =
            self.chunk_positions.range((*chunk, BlobId([0; 32]))..=(*chunk, BlobId([0xff; 32])));
        let places = all.map(|((_, id), at)| (*id, *at)).filter(|(id, _)| id != except);
        places.take(CHUNK_SOURCES_MAX).collect()
    }

    /// Removes a blob, even if it is pinned.
    pub(super) fn remove(&mut self, id: &BlobId) -> Option<IndexedBlob> {
        let disk_bytes = self.update(id, |blob| std::mem::take(&mut blob.disk_bytes))?;
        let blob = IndexedBlob { disk_bytes, ..self.blobs.remove(id)? };
        self.by_last_use.remove(&blob.last_use);
        for chunk in blob.body.manifest.chunks() {
            self.chunk_positions.remove(&(*chunk, *id));
        }
        Some(blob)
    }

    /// Chooses the victims to evict so that `needed_bytes` fit, the least valuable first.
    ///
    /// # Errors
    /// Evicting everything possible would not be enough, or the space that is already being freed
    /// will suffice. In both cases nothing should be evicted.
    pub(super) fn choose_victims(&self, needed_bytes: u64) -> Result<Vec<Victim>, StoreFull> {
        let taken = self.blob_bytes + self.incoming_bytes + self.freeing_bytes;
        let mut excess = taken.saturating_add(needed_bytes).saturating_sub(self.quota_bytes);
        if (1..=self.freeing_bytes).contains(&excess) {
            // There will be room in a moment, without evicting anything.
            return Err(self.full_error(needed_bytes));
        }
        let mut victims = Vec::new();
        let mut by_loss = self.victims();
        while excess > 0 {
            let Some((victim, bytes)) = by_loss.next() else {
                return Err(self.full_error(needed_bytes));
            };
            excess = excess.saturating_sub(bytes);
            victims.push(victim);
        }
        Ok(victims)
    }

    /// Whether this very `BlobBody` is in the index, without handles or pins.
    pub(super) fn is_unreferenced(&self, body: &Arc<BlobBody>) -> bool {
        self.contains_body(body)
            && self.blobs.get(&body.id).is_some_and(IndexedBlob::is_unreferenced)
    }

    /// The next victim in eviction order, after skipping `skipped` of them.
    pub(super) fn nth_victim(&self, skipped: usize) -> Option<Victim> {
        self.victims().nth(skipped).map(|(victim, _)| victim)
    }

    /// The victims in eviction order: unpinned blobs, then those that only the result cache pins.
    /// Within each group, the least recently used come first.
    fn victims(&self) -> impl Iterator<Item = (Victim, u64)> + '_ {
        let may_evict_idle = || {
            let by_use = self.by_last_use.values().filter_map(|id| self.blobs.get(id));
            by_use.filter(|blob| blob.may_evict_idle())
        };
        let free = may_evict_idle().filter(|blob| blob.pin_owners.is_empty());
        let cached = may_evict_idle().filter(|blob| !blob.pin_owners.is_empty());
        free.chain(cached).map(IndexedBlob::as_victim).filter(|(_, bytes)| *bytes > 0)
    }

    /// Whether `bytes` would fit if no chunk were in use or mapped. If so, waiting can help.
    pub(super) fn could_fit(&self, bytes: u64) -> bool {
        let stays = self.blobs.values().filter(|blob| !blob.may_evict_idle());
        let stays: u64 = stays.map(|blob| blob.disk_bytes).sum();
        stays.saturating_add(self.incoming_bytes).saturating_add(bytes) <= self.quota_bytes
    }

    /// The error for `needed_bytes` that do not fit.
    pub(super) fn full_error(&self, needed_bytes: u64) -> StoreFull {
        let Usage { quota_bytes, used_bytes, pinned_bytes, .. } = self.usage();
        StoreFull { needed_bytes, quota_bytes, held_bytes: used_bytes, pinned_bytes }
    }

    /// Counts `bytes` against the quota for data that is not a blob, such as a stream that is still
    /// being stored.
    pub(super) fn charge_quota(&mut self, bytes: u64) {
        self.incoming_bytes += bytes;
    }

    /// Undoes [`Index::charge_quota`].
    pub(super) fn refund_quota(&mut self, bytes: u64) {
        self.incoming_bytes -= bytes;
    }

    /// Counts a removed blob's space until [`Index::end_freeing`].
    pub(super) fn begin_freeing(&mut self, bytes: u64) {
        self.freeing_bytes += bytes;
    }

    /// Undoes [`Index::begin_freeing`].
    pub(super) fn end_freeing(&mut self, bytes: u64) {
        self.freeing_bytes -= bytes;
    }

    pub(super) fn usage(&self) -> Usage {
        let evictable_bytes = self.unreferenced_bytes + self.cached_bytes;
        Usage {
            quota_bytes: self.quota_bytes,
            used_bytes: self.blob_bytes + self.incoming_bytes + self.freeing_bytes,
            pinned_bytes: self.blob_bytes - evictable_bytes + self.incoming_bytes,
            cached_bytes: self.cached_bytes,
            blob_count: self.blobs.len(),
        }
    }
}

/// A store's disk usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub quota_bytes: u64,
    /// The space in use, in whole blocks: blobs with their metadata files, and streams that are
    /// being stored.
    pub used_bytes: u64,
    /// The part that cannot be evicted: it is pinned, or has a handle.
    pub pinned_bytes: u64,
    /// The part that only the result cache pins. It is evicted last.
    pub cached_bytes: u64,
    /// How many blobs it has, complete or not.
    pub blob_count: usize,
}
