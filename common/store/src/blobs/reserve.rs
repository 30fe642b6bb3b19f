//! Reserves space for blobs, and evicts other blobs if necessary. A full quota or disk is detected
//! at reservation, never during a later write.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use allhands_common::blob::{BlobId, Manifest};
use allhands_os::disk::{DiskFile, is_full};
use allhands_os::sync::MutexGuard;

use super::body::{BlobBody, ChunkState, EvictedChunks};
use super::error::{ReserveError, StoreFull};
use super::index::{Index, Victim, disk_bytes};
use super::layout::BlobPaths;
use super::{Blob, RemovedBlob, Store, entry};

/// The longest wait for space that other callers are using. Without a limit, two callers that each
/// hold the space that the other needs would deadlock.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(30);

/// The longest wait for space on a full disk. Waiting can help because a removed blob occupies
/// space until it is unmapped, and the store asks the holders of maps to drop them.
const DISK_WAIT_MAX: Duration = Duration::from_secs(5);

/// The pause between tries on a full disk. It is long because each try briefly takes all remaining
/// space.
const FULL_DISK_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The first and the longest pause between tries.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

impl Store {
    /// Returns a handle on the manifest's blob, with space for all of it. Concurrent callers get
    /// the same blob.
    ///
    /// # Errors
    /// There is no room, even after evicting everything possible.
    pub fn reserve(&self, manifest: &Manifest) -> Result<Blob, ReserveError> {
        let all = 0..manifest.bytes();
        self.retry_while_full(disk_bytes(all.end), || {
            self.try_reserve(manifest, all.clone(), false)
        })
    }

    /// Returns a *partial handle* on the manifest's blob, with space for the chunks that cover the
    /// bytes `range`. A partial handle protects only the chunks that are [in use](super::InUse).
    ///
    /// # Errors
    /// As [`Store::reserve`].
    pub fn reserve_part(
        &self,
        manifest: &Manifest,
        range: Range<u64>,
    ) -> Result<Blob, ReserveError> {
        let bytes = range.end.saturating_sub(range.start);
        self.retry_while_full(bytes, || self.try_reserve(manifest, range.clone(), true))
    }

    fn try_reserve(
        &self,
        manifest: &Manifest,
        range: Range<u64>,
        partial: bool,
    ) -> Result<Blob, ReserveError> {
        let chunks = manifest.chunks_covering(range);
        let blob = match self.get_and_touch(&manifest.id(), partial) {
            Some(blob) => blob,
            None => self.create_blob(manifest, chunks.clone(), partial)?,
        };
        let taken = self.allocate_space(&blob.body, chunks);
        match taken {
            Ok(()) => Ok(blob),
            Err(error) => {
                self.remove_if_empty(blob);
                Err(error)
            }
        }
    }

    /// Creates the files of a new blob. Makes room for them and for `chunks`, but does not allocate
    /// the chunks.
    fn create_blob(
        &self,
        manifest: &Manifest,
        chunks: Range<u32>,
        partial: bool,
    ) -> Result<Blob, ReserveError> {
        let id = manifest.id();
        let unallocated = vec![ChunkState::Unallocated; manifest.chunks().len()];
        let body = self.new_body(id, manifest.clone(), unallocated);
        let needed_bytes = body.disk_bytes() + body.disk_bytes_of(&body.unallocated_chunks(chunks));
        self.retry_with_eviction(id, needed_bytes, || {
            let mut index = self.make_room_and_lock(needed_bytes).map_err(ReserveError::Full)?;
            if let Some(body) = index.acquire_handle(&id, partial) {
                // Another thread was faster.
                drop(index);
                return Ok(self.new_handle(body, None, partial));
            }
            let last_use = index.tick();
            let made = self.create_files(&body.paths, manifest, last_use);
            made.inspect_err(|_| self.remove_files(&body.paths))
                .map_err(|error| reserve_error(&body, error))?;
            Ok(self.add_to_index(&mut index, body.clone(), last_use, partial))
        })
    }

    /// After a failed reservation, removes the blob if it has no chunks, handles or pins.
    fn remove_if_empty(&self, blob: Blob) {
        let body = blob.body.clone();
        drop(blob);
        let mut index = self.lock_index();
        if index.is_unreferenced(&body) && !body.chunk_presence().contains(&true) {
            let gone = self.remove_locked(&mut index, &body.id);
            drop(index);
            drop(gone);
        }
    }

    /// Calls `take`, which needs room for `bytes`. Retries for a limited time while others use that
    /// room.
    #[expect(clippy::disallowed_methods, reason = "the system does not tell when a map is gone")]
    pub(super) fn retry_while_full<T>(
        &self,
        bytes: u64,
        mut take: impl FnMut() -> Result<T, ReserveError>,
    ) -> Result<T, ReserveError> {
        let start = Instant::now();
        let mut pause = RETRY_PAUSES.0;
        loop {
            let full = match take() {
                Err(ReserveError::Full(full)) => full,
                Err(ReserveError::DiskFull { .. }) if self.inner.full_callbacks.release_claim() => {
                    continue;
                }
                Err(ReserveError::DiskFull { .. }) if self.wait_for_disk_space(start) => continue,
                taken => return taken,
            };
            let could_fit = self.lock_index().could_fit(bytes);
            // The space may only be in use for a moment, so back off for a while before giving up
            // quota that is reserved for other files.
            let is_short = !could_fit || pause == RETRY_PAUSES.1;
            if is_short && bytes <= full.quota_bytes && self.inner.full_callbacks.release_claim() {
                continue;
            }
            // Call this without the index's lock: the callback takes its own locks, and their
            // holders may be using the store.
            let helps = could_fit || self.inner.full_callbacks.may_wait();
            if start.elapsed() > QUOTA_WAIT_MAX || !helps {
                return Err(ReserveError::Full(full));
            }
            self.inner.full_callbacks.notify_map_holders();
            thread::sleep(pause);
            pause = RETRY_PAUSES.1.min(pause * 2);
        }
    }

    /// On a disk that has been full since `start`, notifies the holders of maps and pauses. Returns
    /// whether to try again.
    #[expect(clippy::disallowed_methods, reason = "the system does not tell when a map is gone")]
    pub(super) fn wait_for_disk_space(&self, start: Instant) -> bool {
        let may = start.elapsed() < DISK_WAIT_MAX && self.inner.full_callbacks.notify_map_holders();
        if may {
            thread::sleep(FULL_DISK_RETRY_PAUSE);
        }
        may
    }

    /// Allocates space for chunks that have none. Does nothing for a removed blob.
    pub(super) fn allocate_space(
        &self,
        body: &Arc<BlobBody>,
        chunks: Range<u32>,
    ) -> Result<(), ReserveError> {
        if body.unallocated_chunks(chunks.clone()).is_empty() {
            return Ok(());
        }
        let _turn = body.allocation_lock.lock();
        // Another thread may have been faster.
        let unallocated = body.unallocated_chunks(chunks);
        if unallocated.is_empty() {
            return Ok(());
        }
        let bytes = body.disk_bytes_of(&unallocated);
        let mut index = self.make_room_and_lock(bytes).map_err(ReserveError::Full)?;
        if !index.contains_body(body) {
            return Ok(());
        }
        index.add_disk_usage(&body.id, bytes);
        drop(index);
        let take = || body.allocate_space(&unallocated).map_err(|error| reserve_error(body, error));
        self.retry_with_eviction(body.id, bytes, take)
            .inspect_err(|_| self.shrink_usage(body, bytes))
    }

    /// Calls `take`, which allocates disk space. As long as the disk is full, evicts a blob and
    /// retries, even if the store is within its quota.
    fn retry_with_eviction<T>(
        &self,
        id: BlobId,
        bytes: u64,
        mut take: impl FnMut() -> Result<T, ReserveError>,
    ) -> Result<T, ReserveError> {
        loop {
            match take() {
                Err(ReserveError::Io { source, .. }) if is_full(&source) => {
                    if !self.evict_one() {
                        let dir = self.inner.layout.root.clone();
                        return Err(ReserveError::DiskFull { id, bytes, dir });
                    }
                }
                taken => return taken,
            }
        }
    }

    /// Adds a blob whose files exist to the index, and returns a handle.
    pub(super) fn add_to_index(
        &self,
        index: &mut Index,
        body: Arc<BlobBody>,
        last_use: u64,
        partial: bool,
    ) -> Blob {
        index.insert(body.clone(), last_use);
        index.acquire_handle(&body.id, partial);
        self.new_handle(body, None, partial)
    }

    fn create_files(
        &self,
        paths: &BlobPaths,
        manifest: &Manifest,
        last_use: u64,
    ) -> io::Result<()> {
        self.create_or_replace(&paths.data)?.set_length(manifest.bytes())?;
        self.write_entry(paths, manifest, last_use, false)
    }

    /// Writes a blob's entry (metadata) file. With `claimed`, all chunks are marked as present.
    pub(super) fn write_entry(
        &self,
        paths: &BlobPaths,
        manifest: &Manifest,
        last_use: u64,
        claimed: bool,
    ) -> io::Result<()> {
        let bytes = entry::encode(manifest, last_use, claimed);
        let file = self.create_or_replace(&paths.entry)?;
        file.allocate(0..bytes.len() as u64)?;
        file.write_at(&bytes, 0)
    }

    /// Creates a file, replacing a leftover that could not be removed or read earlier.
    fn create_or_replace(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        match self.inner.disk.create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.inner.disk.remove(path)?;
                self.inner.disk.create(path)
            }
            created => created,
        }
    }

    /// Removes a blob's files. If that fails, the next start removes them.
    pub(super) fn remove_files(&self, paths: &BlobPaths) {
        _ = self.inner.disk.remove(&paths.entry);
        _ = self.inner.disk.remove(&paths.data);
    }

    /// Evicts until `needed_bytes` fit into the quota, and returns the locked index. The index is
    /// unlocked while space is freed.
    pub(super) fn make_room_and_lock(
        &self,
        needed_bytes: u64,
    ) -> Result<MutexGuard<'_, Index>, StoreFull> {
        loop {
            let mut index = self.lock_index();
            let victims = index.choose_victims(needed_bytes)?;
            if victims.is_empty() {
                return Ok(index);
            }
            let evicted: Vec<_> =
                victims.into_iter().map(|victim| self.evict(&mut index, victim)).collect();
            drop(index);
            // Another thread may just have begun to use the victims.
            if evicted.into_iter().map(|evicted| self.free_evicted(evicted)).sum::<u64>() == 0 {
                return Err(self.lock_index().full_error(needed_bytes));
            }
        }
    }

    /// Evicts the first victim that frees any space. Returns whether there was one.
    pub fn evict_one(&self) -> bool {
        // A victim that frees nothing stays in the list, and is skipped.
        let mut skipped = 0;
        loop {
            let mut index = self.lock_index();
            let Some(victim) = index.nth_victim(skipped) else { return false };
            let evicted = self.evict(&mut index, victim);
            drop(index);
            if self.free_evicted(evicted) > 0 {
                return true;
            }
            skipped += 1;
        }
    }

    fn evict(&self, index: &mut Index, victim: Victim) -> Evicted {
        match victim {
            Victim::WholeBlob(id) => {
                tracing::debug!(blob = %id, "evicting an unused blob");
                self.remove_locked(index, &id).map_or(Evicted::Nothing, Evicted::WholeBlob)
            }
            Victim::IdleChunks(body) => {
                tracing::debug!(blob = %body.id, "evicting unused chunks");
                let going = body.evict_idle().unwrap_or_else(|error| {
                    tracing::warn!(blob = %body.id, %error, "cannot evict unused chunks");
                    None
                });
                going.map_or(Evicted::Nothing, |chunks| Evicted::IdleChunks { body, chunks })
            }
        }
    }

    /// Frees the space of an eviction, which may be slow. Returns the bytes freed.
    fn free_evicted(&self, evicted: Evicted) -> u64 {
        match evicted {
            Evicted::Nothing => 0,
            Evicted::WholeBlob(blob) => blob.disk_bytes,
            Evicted::IdleChunks { body, chunks } => {
                let bytes = body.free_evicted(chunks);
                self.shrink_usage(&body, bytes);
                bytes
            }
        }
    }

    /// Subtracts from a blob's disk usage, if it is still in the index.
    fn shrink_usage(&self, body: &Arc<BlobBody>, bytes: u64) {
        let mut index = self.lock_index();
        if index.contains_body(body) {
            index.subtract_disk_usage(&body.id, bytes);
        }
    }
}

/// An eviction whose space is not yet freed.
enum Evicted {
    Nothing,
    WholeBlob(RemovedBlob),
    IdleChunks { body: Arc<BlobBody>, chunks: EvictedChunks },
}

fn reserve_error(body: &BlobBody, source: io::Error) -> ReserveError {
    ReserveError::Io { id: body.id, path: body.paths.data.clone(), source }
}
