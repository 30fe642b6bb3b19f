//! The chunk store: one machine's blobs, on disk, content-addressed and mapped read-only.
//!
//! A worker, coordinator or client opens a [`Store`]. It either reserves space and writes chunks in
//! any order as they arrive ([`Blob::write_chunk`]), or stores a whole stream ([`Store::put`]). It
//! can then read chunks, map them, or pass descriptors to other processes. All calls block on the
//! disk. Clone a [`Store`] to share it.
//!
//! A blob is one sparse file of its full length, plus an *entry* file with its metadata
//! (`blobs/layout.rs`, `blobs/entry.rs`). Space is allocated only for wanted chunks, so a full disk
//! shows in [`Store::reserve`], [`Store::reserve_part`] and [`Blob::reserve`].
//!
//! **Integrity.** No byte is handed out before its chunk's hash was verified. After that a checksum
//! (`blobs/checksums.rs`) detects disk corruption: on every read, and before mapping a chunk that
//! was not checked in the last ten minutes. Whoever adds an external blob
//! (`blobs/external.rs`) must have verified it. Corruption under an existing map is not detected.
//!
//! **A crash of the process** loses no written data, only the pins of leases and of the cache. **A
//! crash of the machine** can lose anything that was not made durable ([`Store::make_durable`]),
//! because writes are not synced. Whatever survives is found and checked later. Partial blobs stay
//! and can be completed.
//!
//! **Space.** A blob stays while an owner pins it or a [`Blob`] handle exists. When room is needed,
//! other blobs are evicted, least recently used first, and then those that only the result cache
//! pins. Chunks that any process may have mapped stay, and count, until the last map is dropped
//! (`mapped.rs`). A *partial handle* ([`Store::reserve_part`]) keeps only the chunks that are [in
//! use](InUse). A caller that needs room which others are using waits for a limited time.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_common::blob::{BlobId, ChunkId, Manifest};
use allhands_common::id::ClusterId;
use allhands_os::sync::{Mutex, MutexGuard};

use allhands_os::disk::{Disk, DiskFile, RealDisk, is_resource_shortage};

mod blob;
mod body;
mod checksums;
mod claim;
mod entry;
mod error;
mod external;
mod gather;
mod in_use;
mod index;
mod layout;
mod lending;
mod open;
mod owner;
mod put;
mod reserve;
#[cfg(test)]
mod tests;
mod verified;

pub use blob::Blob;
pub use body::WriteOutcome;
use body::{BlobBody, ChunkState};
pub use claim::Claim;
pub use error::{
    OpenStoreError, PinError, PutError, ReadError, ReserveError, StoreFull, SyncError, WriteError,
};
pub use external::{is_file_intact, link_or_copy};
pub use gather::GatherError;
pub use in_use::InUse;
pub use index::Usage;
pub use index::round_to_blocks;
use index::{Index, IndexedBlob};
use layout::Layout;
pub use owner::{Owner, ParseOwnerError};
pub use verified::VerifiedChunk;

/// The blobs in one directory. The directory stays locked while a clone of this or a [`Blob`]
/// exists.
#[derive(Debug, Clone)]
pub struct Store {
    inner: Arc<StoreInner>,
}

#[derive(Debug)]
struct StoreInner {
    disk: Arc<dyn Disk>,
    layout: Layout,
    index: Mutex<Index>,
    /// Numbers the files in `incoming/`.
    next_incoming_number: AtomicU64,
    /// Whether an unpinned blob is removed with its last handle.
    removes_unreferenced: AtomicBool,
    full_callbacks: FullCallbacks,
    /// Keeps the directory locked for as long as the store is open.
    _lock: std::fs::File,
}

/// Callbacks that the store calls when it runs out of space.
#[derive(Default)]
struct FullCallbacks {
    /// Asks the store's user to drop idle memory maps, which prevent eviction.
    drop_idle_maps: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Returns whether handles that prevent eviction will soon be dropped.
    may_wait: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Drops an unneeded [`Claim`] on the quota. Returns whether there was such a claim.
    release_claim: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl FullCallbacks {
    /// Calls `drop_idle_maps`. Returns whether that callback is set.
    fn notify_map_holders(&self) -> bool {
        self.drop_idle_maps.get().inspect(|tell| tell()).is_some()
    }

    fn release_claim(&self) -> bool {
        self.release_claim.get().is_some_and(|release| release())
    }

    fn may_wait(&self) -> bool {
        self.may_wait.get().is_some_and(|may_wait| may_wait())
    }
}

impl fmt::Debug for FullCallbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WhenFull")
    }
}

/// What the store knows of one blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobInfo {
    pub id: BlobId,
    pub size_bytes: u64,
    /// The index ranges of the chunks that are in the store.
    pub present_chunks: Vec<Range<u32>>,
    /// The blob's disk usage, including its metadata file.
    pub disk_bytes: u64,
    /// The owners that pin it.
    pub owners: Vec<Owner>,
    /// A counter: greater means more recently used.
    pub last_use: u64,
}

/// Copies what the index knows of a blob. Call the result after unlocking the index, because it
/// locks the blob.
fn describe(blob: &IndexedBlob) -> impl FnOnce() -> BlobInfo + use<> {
    let IndexedBlob { disk_bytes, last_use, .. } = *blob;
    let body = Arc::clone(&blob.body);
    let owners = blob.pin_owners.iter().copied().collect();
    move || BlobInfo {
        id: body.id,
        size_bytes: body.manifest.bytes(),
        present_chunks: blob::matching_ranges(body.chunk_presence(), true),
        disk_bytes,
        owners,
        last_use,
    }
}

/// A removed blob. Dropping this frees its space, which may be slow.
#[derive(Debug)]
pub struct RemovedBlob {
    store: Store,
    file: Option<Arc<dyn DiskFile>>,
    disk_bytes: u64,
}

impl Drop for RemovedBlob {
    fn drop(&mut self) {
        drop(self.file.take());
        self.store.lock_index().end_freeing(self.disk_bytes);
    }
}

impl Store {
    /// Opens or creates the store of `cluster` in `dir`, with a quota of `quota_bytes`. Cleans up
    /// after a crash, and evicts blobs beyond the quota.
    ///
    /// # Errors
    /// Another process has it open, it belongs to another cluster or version, or an I/O error
    /// occurs.
    pub fn open(dir: &Path, cluster: ClusterId, quota_bytes: u64) -> Result<Self, OpenStoreError> {
        Self::open_on(Arc::new(RealDisk), dir, cluster, quota_bytes)
    }

    /// [`Store::open`] on another disk: for tests and simulations.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster: ClusterId,
        quota_bytes: u64,
    ) -> Result<Self, OpenStoreError> {
        open::open(disk, dir, cluster, quota_bytes)
    }

    /// From now on, an unpinned blob is removed as soon as its last handle is dropped, instead of
    /// when space is needed. This suits a store whose blobs are only useful while somebody has a
    /// handle.
    pub fn enable_eager_removal(&self) {
        self.inner.removes_unreferenced.store(true, Ordering::Relaxed);
    }

    /// Sets a callback that the store calls repeatedly while it waits for space that memory-mapped
    /// chunks occupy. The callback should drop idle maps. Setting a second callback has no effect.
    pub fn set_unmap_callback(&self, drop_idle_maps: impl Fn() + Send + Sync + 'static) {
        _ = self.inner.full_callbacks.drop_idle_maps.set(Box::new(drop_idle_maps));
    }

    /// Sets a callback that the store calls when handles and pins leave no space. If the callback
    /// returns true, some of them will soon be released, and the store waits instead of failing.
    /// Setting a second callback has no effect.
    pub fn set_wait_callback(&self, may_wait: impl Fn() -> bool + Send + Sync + 'static) {
        _ = self.inner.full_callbacks.may_wait.set(Box::new(may_wait));
    }

    /// Returns a handle on a blob, complete or not. Counts as a use for the eviction order.
    pub fn get(&self, id: &BlobId) -> Option<Blob> {
        self.get_and_touch(id, false)
    }

    /// As [`Store::get`], but returns a partial handle, like [`Store::reserve_part`].
    pub fn get_partial(&self, id: &BlobId) -> Option<Blob> {
        self.get_and_touch(id, true)
    }

    /// Whether a blob is complete. Does not count as a use, and does not prevent eviction.
    pub fn has_complete(&self, id: &BlobId) -> bool {
        let body = self.lock_index().get(id).map(|held| Arc::clone(&held.body));
        body.is_some_and(|body| body.is_complete())
    }

    /// As [`Store::get`], but does not count as a use.
    pub fn peek(&self, id: &BlobId) -> Option<Blob> {
        let body = self.lock_index().acquire_handle(id, false)?;
        Some(self.new_handle(body, None, false))
    }

    /// Returns a few blobs, other than `except`, whose manifests contain `chunk`, with the chunk's
    /// index in each.
    fn blobs_with_chunk(&self, chunk: &ChunkId, except: &BlobId) -> Vec<(Blob, u32)> {
        let mut index = self.lock_index();
        let places = index.locate_chunk(chunk, except);
        let held: Vec<_> = places
            .into_iter()
            .filter_map(|(id, at)| Some((index.acquire_handle(&id, false)?, at)))
            .collect();
        drop(index);
        held.into_iter().map(|(body, at)| (self.new_handle(body, None, false), at)).collect()
    }

    /// Keeps a blob from being evicted until `owner` releases it. Idempotent.
    ///
    /// # Errors
    /// The blob is not here, or the pin's file cannot be created.
    pub fn pin(&self, id: &BlobId, owner: Owner) -> Result<(), PinError> {
        let mut index = self.lock_index();
        let held = index.get(id).ok_or(PinError::UnknownBlob { id: *id })?;
        if owner.is_persistent() && !held.pin_owners.contains(&owner) {
            let path = self.inner.layout.pin_path(owner, id);
            match self.inner.disk.create(&path) {
                Ok(_) => {}
                // Left by a release that failed to remove the file.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(source) => return Err(PinError::Io { id: *id, path, source }),
            }
        }
        index.pin(id, owner);
        Ok(())
    }

    /// Removes a pin. Returns whether it existed.
    pub fn release(&self, id: &BlobId, owner: Owner) -> bool {
        // With eager removal, dropping this temporary handle removes a blob that only the pin has
        // kept alive.
        let _last = self.peek(id);
        let mut index = self.lock_index();
        let released = index.unpin(id, owner);
        if released && owner.is_persistent() {
            self.remove_pin_file(id, owner);
        }
        released
    }

    /// Makes a complete blob and its current job pins survive a crash of the machine. First
    /// verifies chunks that were not checked since the store was opened.
    ///
    /// # Errors
    /// The blob is not complete, or the disk fails.
    pub fn make_durable(&self, id: &BlobId) -> Result<(), SyncError> {
        let incomplete = |source| match source {
            ReadError::Io { id, path, source } => SyncError::Transient { id, path, source },
            source => SyncError::Incomplete { id: *id, source },
        };
        let blob = self.get(id).ok_or_else(|| incomplete(ReadError::Gone { id: *id }))?;
        blob.verify().map_err(incomplete)?;
        let sync_directory = |path: &Path| {
            self.inner.disk.sync_directory(path).map_err(|error| (path.to_owned(), error))
        };
        let layout = &self.inner.layout;
        let synced = blob
            .body
            .sync()
            .and_then(|()| sync_directory(&layout.blobs))
            .and_then(|()| sync_directory(&layout.pins));
        let Err((path, source)) = synced else { return Ok(()) };
        if is_resource_shortage(&source) {
            return Err(SyncError::Transient { id: *id, path, source });
        }
        // The kernel may have dropped pages that it could not write, and reports that only once.
        let mut index = self.lock_index();
        let lost =
            if index.contains_body(&blob.body) { self.remove_locked(&mut index, id) } else { None };
        drop(index);
        drop(lost);
        Err(SyncError::Lost { id: *id, path, source })
    }

    /// Removes an unpinned blob, if it is here. Existing handles then fail, and existing maps stay
    /// valid.
    ///
    /// # Errors
    /// The blob is pinned.
    pub fn remove(&self, id: &BlobId) -> Result<Option<RemovedBlob>, PinError> {
        let mut index = self.lock_index();
        let Some(held) = index.get(id) else { return Ok(None) };
        if let Some(owner) = held.pin_owners.first() {
            let other_owners = held.pin_owners.len() - 1;
            return Err(PinError::Pinned { id: *id, owner: *owner, other_owners });
        }
        Ok(self.remove_locked(&mut index, id))
    }

    /// As [`Store::remove`], but only if the blob has no handle either.
    pub fn remove_unused(&self, id: &BlobId) -> Option<RemovedBlob> {
        let mut index = self.lock_index();
        let body = Arc::clone(&index.get(id)?.body);
        if index.is_unreferenced(&body) { self.remove_locked(&mut index, id) } else { None }
    }

    /// As [`Store::remove_unused`], but only if no process has the blob mapped either. A task that
    /// has may still return a handle on it.
    pub fn remove_unmapped(&self, id: &BlobId) -> Option<RemovedBlob> {
        let mut index = self.lock_index();
        let body = Arc::clone(&index.get(id)?.body);
        let is_unused = index.is_unreferenced(&body) && !body.is_mapped();
        if is_unused { self.remove_locked(&mut index, id) } else { None }
    }

    /// All blobs, in the order of their ids.
    pub fn list(&self) -> Vec<BlobInfo> {
        let all: Vec<_> = self.lock_index().blobs().map(describe).collect();
        all.into_iter().map(|finish| finish()).collect()
    }

    /// One blob of [`Store::list`]. Does not count as a use.
    pub fn info(&self, id: &BlobId) -> Option<BlobInfo> {
        let finish = self.lock_index().get(id).map(describe)?;
        Some(finish())
    }

    /// The most disk space that the store may use.
    pub fn quota_bytes(&self) -> u64 {
        self.lock_index().quota_bytes()
    }

    /// The disk space in use.
    pub fn usage(&self) -> Usage {
        self.lock_index().usage()
    }

    fn get_and_touch(&self, id: &BlobId, partial: bool) -> Option<Blob> {
        let mut index = self.lock_index();
        let body = index.acquire_handle(id, partial)?;
        let used = index.touch(id);
        drop(index);
        Some(self.new_handle(body, used, partial))
    }

    /// Removes a pin's file. If that fails, the pin comes back at the next start, and stays unless
    /// its owner releases it again.
    fn remove_pin_file(&self, id: &BlobId, owner: Owner) {
        let path = self.inner.layout.pin_path(owner, id);
        if let Err(error) = self.inner.disk.remove(&path) {
            tracing::warn!(
                ?path,
                %error,
                "cannot remove the marker file that keeps a blob from being evicted"
            );
        }
    }

    /// Records that a handle was dropped. With eager removal, also removes the blob if it has no
    /// handles or pins left.
    fn release_handle(&self, body: &Arc<BlobBody>, partial: bool) -> Option<RemovedBlob> {
        let mut index = self.lock_index();
        let last = index.release_handle(body, partial);
        let should_remove = last && self.inner.removes_unreferenced.load(Ordering::Relaxed);
        if should_remove { self.remove_locked(&mut index, &body.id) } else { None }
    }

    /// Removes a blob and its pins. Drop the result only after unlocking the index.
    fn remove_locked(&self, index: &mut Index, id: &BlobId) -> Option<RemovedBlob> {
        let held = index.remove(id)?;
        for owner in held.pin_owners.iter().filter(|owner| owner.is_persistent()) {
            self.remove_pin_file(id, *owner);
        }
        index.begin_freeing(held.disk_bytes);
        Some(RemovedBlob {
            store: self.clone(),
            file: held.body.remove(),
            disk_bytes: held.disk_bytes,
        })
    }

    /// Creates a handle, and writes `last_use` to the blob's metadata file if it is set. In that
    /// case the index must be unlocked, because the write locks the blob, which can take long while
    /// its file is being repaired.
    fn new_handle(&self, body: Arc<BlobBody>, last_use: Option<u64>, partial: bool) -> Blob {
        if let Some(used) = last_use {
            body.record_use(used);
        }
        Blob::new(self.clone(), body, partial)
    }

    fn lock_index(&self) -> MutexGuard<'_, Index> {
        self.inner.index.lock()
    }

    /// Makes the `BlobBody` of a blob in this store's directory.
    fn new_body(&self, id: BlobId, manifest: Manifest, chunks: Vec<ChunkState>) -> Arc<BlobBody> {
        let StoreInner { disk, layout, .. } = &*self.inner;
        Arc::new(BlobBody::new(disk.clone(), layout.blob_paths(&id), id, manifest, chunks))
    }
}
