//! Reserves space for blobs, and evicts other blobs if necessary. A full quota or disk is detected
//! at reservation, never during a later write.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use allhands_common::blob::{BlobId, Manifest};
use allhands_os::disk::{DiskFile, is_full};

use super::body::{Body, ChunkState, EvictedChunks};
use super::error::{ReserveError, StoreFull};
use super::index::{Index, Victim, disk_bytes};
use super::layout::Paths;
use super::{Blob, RemovedBlob, Store, entry};

/// Longest wait for room that others are using. Without a limit, two callers that each use what the
/// other needs would deadlock.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(30);

/// Longest wait on a full disk. A removed blob takes space until it is unmapped, and the holders of
/// maps are notified.
const DISK_WAIT_MAX: Duration = Duration::from_secs(5);

/// The pause between tries on a full disk. It is long because each try briefly takes all remaining
/// space.
const DISK_PAUSE: Duration = Duration::from_millis(500);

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
            self.reserve_now(manifest, all.clone(), false)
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
        self.retry_while_full(bytes, || self.reserve_now(manifest, range.clone(), true))
    }

    fn reserve_now(
        &self,
        manifest: &Manifest,
        range: Range<u64>,
        partial: bool,
    ) -> Result<Blob, ReserveError> {
        let chunks = manifest.chunks_covering(range);
        let blob = match self.find(&manifest.id(), partial) {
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
        let needed_bytes = body.disk_bytes() + body.disk_bytes_of(&body.unallocated(chunks));
        self.retry_with_eviction(id, needed_bytes, || {
            let mut index = self.make_room_and_lock(needed_bytes).map_err(ReserveError::Full)?;
            if let Some(body) = index.acquire_handle(&id, partial) {
                // Another thread was faster.
                drop(index);
                return Ok(self.new_handle(body, None, partial));
            }
            let used = index.tick();
            let made = self.create(&body.paths, manifest, used);
            made.inspect_err(|_| self.remove_files(&body.paths))
                .map_err(|error| reserve_error(&body, error))?;
            Ok(self.add(&mut index, body.clone(), used, partial))
        })
    }

    /// After a failed reservation, removes the blob if it has no chunks, handles or pins.
    fn remove_if_empty(&self, blob: Blob) {
        let body = blob.body.clone();
        drop(blob);
        let mut index = self.lock();
        if index.is_unreferenced(&body) && !body.presence().contains(&true) {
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
                Err(ReserveError::DiskFull { .. }) if self.shared.full_callbacks.release() => {
                    continue;
                }
                Err(ReserveError::DiskFull { .. }) if self.wait_for_disk_space(start) => continue,
                taken => return taken,
            };
            let could_fit = self.lock().could_fit(bytes);
            // Room that others only use for a moment is worth a short wait.
            let is_short = !could_fit || pause == RETRY_PAUSES.1;
            if is_short && bytes <= full.quota_bytes && self.shared.full_callbacks.release() {
                continue;
            }
            // Not under the index's lock: the callback has its own locks, under which it may use
            // the store.
            let helps = could_fit || self.shared.full_callbacks.may_wait();
            if start.elapsed() > ROOM_WAIT_MAX || !helps {
                return Err(ReserveError::Full(full));
            }
            self.shared.full_callbacks.notify_map_holders();
            thread::sleep(pause);
            pause = RETRY_PAUSES.1.min(pause * 2);
        }
    }

    /// On a disk that has been full since `start`, notifies the holders of maps and pauses. Returns
    /// whether to try again.
    #[expect(clippy::disallowed_methods, reason = "the system does not tell when a map is gone")]
    pub(super) fn wait_for_disk_space(&self, start: Instant) -> bool {
        let may =
            start.elapsed() < DISK_WAIT_MAX && self.shared.full_callbacks.notify_map_holders();
        if may {
            thread::sleep(DISK_PAUSE);
        }
        may
    }

    /// Allocates space for chunks that have none. Does nothing for a removed blob.
    pub(super) fn allocate_space(
        &self,
        body: &Arc<Body>,
        chunks: Range<u32>,
    ) -> Result<(), ReserveError> {
        if body.unallocated(chunks.clone()).is_empty() {
            return Ok(());
        }
        let _turn = body.allocating.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have been faster.
        let unallocated = body.unallocated(chunks);
        if unallocated.is_empty() {
            return Ok(());
        }
        let bytes = body.disk_bytes_of(&unallocated);
        let mut index = self.make_room_and_lock(bytes).map_err(ReserveError::Full)?;
        if !index.has(body) {
            return Ok(());
        }
        index.grow(&body.id, bytes);
        drop(index);
        let take = || body.allocate_space(&unallocated).map_err(|error| reserve_error(body, error));
        self.retry_with_eviction(body.id, bytes, take)
            .inspect_err(|_| self.shrink_usage(body, bytes))
    }

    /// Calls `take`, which allocates disk space. While others have filled the disk, evicts even
    /// within the quota and retries.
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
                        let dir = self.shared.layout.root.clone();
                        return Err(ReserveError::DiskFull { id, bytes, dir });
                    }
                }
                taken => return taken,
            }
        }
    }

    /// Adds a blob whose files exist to the index, and returns a handle.
    pub(super) fn add(&self, index: &mut Index, body: Arc<Body>, used: u64, partial: bool) -> Blob {
        index.insert(body.clone(), used);
        index.acquire_handle(&body.id, partial);
        self.new_handle(body, None, partial)
    }

    fn create(&self, paths: &Paths, manifest: &Manifest, used: u64) -> io::Result<()> {
        self.create_new(&paths.bytes)?.set_length(manifest.bytes())?;
        self.write_entry(paths, manifest, used, false)
    }

    /// Writes the entry of a blob.
    pub(super) fn write_entry(
        &self,
        paths: &Paths,
        manifest: &Manifest,
        used: u64,
        claimed: bool,
    ) -> io::Result<()> {
        let bytes = entry::encode(manifest, used, claimed);
        let file = self.create_new(&paths.entry)?;
        file.allocate(0..bytes.len() as u64)?;
        file.write_at(&bytes, 0)
    }

    /// Creates a file, replacing a leftover that could not be removed or read earlier.
    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        match self.shared.disk.create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.shared.disk.remove(path)?;
                self.shared.disk.create(path)
            }
            created => created,
        }
    }

    /// Removes a blob's files. If that fails, the next start removes them.
    pub(super) fn remove_files(&self, paths: &Paths) {
        _ = self.shared.disk.remove(&paths.entry);
        _ = self.shared.disk.remove(&paths.bytes);
    }

    /// Evicts until `needed_bytes` fit into the quota, and returns the locked index. The index is
    /// unlocked while space is freed.
    pub(super) fn make_room_and_lock(
        &self,
        needed_bytes: u64,
    ) -> Result<MutexGuard<'_, Index>, StoreFull> {
        loop {
            let mut index = self.lock();
            let victims = index.choose_victims(needed_bytes)?;
            if victims.is_empty() {
                return Ok(index);
            }
            let evicted: Vec<_> =
                victims.into_iter().map(|victim| self.evict(&mut index, victim)).collect();
            drop(index);
            // Another thread may just have begun to use the victims.
            if evicted.into_iter().map(|evicted| self.free_evicted(evicted)).sum::<u64>() == 0 {
                return Err(self.lock().full_error(needed_bytes));
            }
        }
    }

    /// Evicts the first victim that frees any space. Returns whether there was one.
    pub fn evict_one(&self) -> bool {
        // A victim that frees nothing stays in the list, and is skipped.
        let mut skipped = 0;
        loop {
            let mut index = self.lock();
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
            Victim::Whole(id) => {
                tracing::info!(blob = %id, "evicting an unused blob");
                self.remove_locked(index, &id).map_or(Evicted::Nothing, Evicted::Whole)
            }
            Victim::Idle(body) => {
                tracing::info!(blob = %body.id, "evicting unused chunks");
                let going = body.evict_idle().unwrap_or_else(|error| {
                    tracing::warn!(blob = %body.id, %error, "cannot evict unused chunks");
                    None
                });
                going.map_or(Evicted::Nothing, |chunks| Evicted::Idle { body, chunks })
            }
        }
    }

    /// Frees the space of an eviction, which may be slow. Returns the bytes freed.
    fn free_evicted(&self, evicted: Evicted) -> u64 {
        match evicted {
            Evicted::Nothing => 0,
            Evicted::Whole(blob) => blob.bytes,
            Evicted::Idle { body, chunks } => {
                let bytes = body.free_evicted(chunks);
                self.shrink_usage(&body, bytes);
                bytes
            }
        }
    }

    /// Subtracts from a blob's disk usage, if it is still in the index.
    fn shrink_usage(&self, body: &Arc<Body>, bytes: u64) {
        let mut index = self.lock();
        if index.has(body) {
            index.shrink(&body.id, bytes);
        }
    }
}

/// An eviction whose space is not yet freed.
enum Evicted {
    Nothing,
    /// A blob.
    Whole(RemovedBlob),
    /// Chunks of a blob.
    Idle {
        body: Arc<Body>,
        chunks: EvictedChunks,
    },
}

fn reserve_error(body: &Body, source: io::Error) -> ReserveError {
    ReserveError::Io { id: body.id, path: body.paths.bytes.clone(), source }
}
