//! Segment files: the bytes of argument and outcome segments, append-only, beside the log.
//!
//! The core loop appends the segments of applied entries, reads those that it sends, and discards
//! those that the state drops. The raft layer syncs the files before it purges the log entries that
//! carried the segments. It also links files into snapshots, and moves live segments out of mostly
//! dead files. An embedded cluster's store is [temporary](Segments::temporary). A coordinator's
//! store does not copy large segments, but [records their place](Segments::register_extent) in the
//! log's files.
//!
//! In RAM, a segment costs about 20 bytes for its location. Short segments are read from their file
//! every time: the file's tail is in RAM, and recent pages are in the kernel's cache.
//!
//! Synced segments survive a crash. An unsynced segment may be torn. It is then cut off, skipped,
//! or detected on reading, and the replayed log appends it again ([`Segments::append`] checks an
//! existing copy). Discards are not recorded: discarded segments reappear at start, until
//! [`Segments::retain`] removes those that the snapshot does not name.

mod cache;
mod error;
mod format;
mod index;
mod logged;
mod maintain;
mod scan;
mod tail;
mod unwritten;

use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::{Arc, Mutex, MutexGuard};

use allhands_common::id::SegmentId;
use allhands_os::disk::{Access, Disk, RealDisk};
use bytes::Bytes;

pub use error::{AppendError, MaintainError, ReadError};
pub use format::{SegmentHead, SegmentPlace};
use index::{Index, Location};
pub use maintain::{CheckDepth, LinkedFiles};
pub use scan::OpenSegmentsError;

use crate::durability::Durability;
use crate::extent::Extent;
use cache::Cache;
use logged::LoggedSegments;
use unwritten::UnwrittenSegments;

/// A file is closed at this size.
pub const SEGMENT_FILE_BYTES: u64 = 64 << 20;
/// Default budget for segment bytes in RAM.
pub const CACHE_BYTES: usize = 256 << 20;
/// The maximum size of a segment, which must fit into one entry of the log.
pub const SEGMENT_BYTES_MAX: usize = allhands_common::limit::ENTRY_BYTES_MAX;

/// The store of segments; clones share it. Calls may block on the disk, but reads do not wait for
/// each other's I/O.
#[derive(Debug, Clone)]
pub struct Segments {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    durability: Durability,
    file_bytes_max: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    index: Index,
    cache: Cache,
    ram_only: UnwrittenSegments,
    in_log_files: LoggedSegments,
    /// Set by the first failed write or sync: the kernel may have dropped what it did not write.
    is_poisoned: bool,
}

impl State {
    /// Whether the segment is in a segment file or in a log file.
    fn is_in_file(&self, id: SegmentId) -> bool {
        self.index.get(id).is_some() || self.in_log_files.get(id).is_some()
    }
}

impl Segments {
    /// Opens or makes the segment files in `dir`, with at most `cache_bytes` of them in RAM.
    pub fn open(
        dir: &Path,
        durability: Durability,
        cache_bytes: usize,
    ) -> Result<Self, OpenSegmentsError> {
        Self::open_with_disk(Arc::new(RealDisk), dir, durability, cache_bytes, SEGMENT_FILE_BYTES)
    }

    /// Opens a store whose contents need not outlive the process. Most large segments are discarded
    /// soon, so they stay in RAM unless half of `ram_bytes` is already in use. That saves hashing
    /// each segment and copying it twice.
    pub fn temporary(
        dir: &Path,
        ram_bytes: usize,
        file_bytes: u64,
    ) -> Result<Self, OpenSegmentsError> {
        let disk = Arc::new(RealDisk);
        let half = ram_bytes / 2;
        let segments = Self::open_with_disk(disk, dir, Durability::Process, half, file_bytes)?;
        if let Some(mut state) = segments.lock() {
            state.ram_only = UnwrittenSegments::new(half);
        }
        Ok(segments)
    }

    /// [`Segments::open`] on another disk, with files of another size: for tests and simulations.
    pub fn open_with_disk(
        disk: Arc<dyn Disk>,
        dir: &Path,
        durability: Durability,
        cache_bytes: usize,
        file_bytes: u64,
    ) -> Result<Self, OpenSegmentsError> {
        std::fs::create_dir_all(dir)
            .map_err(|source| OpenSegmentsError::Io { dir: dir.to_owned(), source })?;
        let index = Index::scan(&*disk, dir)?;
        let cache = Cache::new(cache_bytes);
        let ram_only = UnwrittenSegments::new(0);
        let state = State {
            index,
            cache,
            ram_only,
            in_log_files: LoggedSegments::default(),
            is_poisoned: false,
        };
        let dir = dir.to_owned();
        let state = Mutex::new(state);
        // The index stores offsets in 32 bits.
        let file_bytes_max = file_bytes.min(u64::from(u32::MAX));
        Ok(Self { shared: Arc::new(Shared { dir, disk, durability, file_bytes_max, state }) })
    }

    /// Stores a segment in RAM and the page cache. It is durable after [`Segments::sync`].
    /// Idempotent.
    pub fn append(&self, id: SegmentId, bytes: &Bytes) -> Result<(), AppendError> {
        let length = bytes.len();
        if length > SEGMENT_BYTES_MAX {
            return Err(AppendError::TooLarge { id, bytes: length, max: SEGMENT_BYTES_MAX });
        }
        if let Some(mut state) = self.lock()
            && state.index.get(id).is_none()
        {
            match state.ram_only.try_insert(id, bytes) {
                Some(held) if ptr::eq(&**held, &**bytes) || held == bytes => return Ok(()),
                Some(_) => return Err(AppendError::Conflict { id }),
                None => {}
            }
        }
        let head = SegmentHead::compute(id, bytes);
        let mut state = self.lock().ok_or(AppendError::Poisoned)?;
        if state.is_poisoned {
            return Err(AppendError::Poisoned);
        }
        if let Some(logged) = state.in_log_files.get(id) {
            return if logged.head == head { Ok(()) } else { Err(AppendError::Conflict { id }) };
        }
        if let Some(location) = state.index.get(id) {
            // A copy found by the scan at start may be torn. Keep it only if it is intact.
            let stored = match location.is_verified {
                true => self.read_head(&state, id, location).map(|place| place.head),
                false => self.read_at_location(&state, id, location).map(|(head, _)| head),
            };
            match stored {
                Ok(stored) if stored == head => {
                    state.index.mark_verified(id);
                    return Ok(());
                }
                Ok(_) if location.is_verified => return Err(AppendError::Conflict { id }),
                _ => {}
            }
            self.remove(&mut state, id);
        }
        let written = state.index.write(
            &*self.shared.disk,
            &self.shared.dir,
            self.shared.file_bytes_max,
            head,
            bytes,
        );
        match written {
            Ok(()) => {
                if Cache::is_worth_caching(length) {
                    // `bytes` is a slice of a whole entry, so it is copied. Otherwise the cache
                    // would hold more than its budget counts.
                    state.cache.insert(id, Bytes::copy_from_slice(bytes));
                }
                Ok(())
            }
            Err((file, source)) => {
                state.is_poisoned = true;
                Err(AppendError::Io { id, path: format::file_path(&self.shared.dir, file), source })
            }
        }
    }

    /// Stores a segment without writing it, as its bytes are already at `extent`. Any other copy is
    /// discarded.
    pub fn register_extent(&self, head: SegmentHead, extent: Extent) -> Result<(), AppendError> {
        let mut state =
            self.lock().filter(|state| !state.is_poisoned).ok_or(AppendError::Poisoned)?;
        self.remove(&mut state, head.id);
        state.in_log_files.insert(head, extent);
        Ok(())
    }

    /// Keeps a stored segment in RAM, if it is large enough. `bytes` must not be a slice of a
    /// larger buffer.
    pub(crate) fn cache_in_ram(&self, id: SegmentId, bytes: &Bytes) {
        if Cache::is_worth_caching(bytes.len())
            && let Some(mut state) = self.lock()
            && state.is_in_file(id)
        {
            state.cache.insert(id, bytes.clone());
        }
    }

    /// Reads a segment from RAM if possible. Otherwise reads it from its file and verifies its
    /// hash.
    pub fn read(&self, id: SegmentId) -> Result<Bytes, ReadError> {
        let mut state = self.lock().ok_or(ReadError::Unknown { id })?;
        if let Some(bytes) = state.ram_only.get(id).or_else(|| state.cache.get(id)) {
            return Ok(bytes);
        }
        let bytes = if let Some(logged) = state.in_log_files.get(id).cloned() {
            drop(state);
            logged.read()?
        } else {
            let location = state.index.get(id).ok_or(ReadError::Unknown { id })?;
            let source = state.index.reader(location).ok_or(ReadError::Unknown { id })?;
            drop(state);
            source.read(&self.shared.dir, id, location)?.1
        };
        self.cache_in_ram(id, &bytes);
        Ok(bytes)
    }

    /// Removes a segment from the store. A file is deleted when its last live segment is discarded.
    /// Unknown ids are ignored.
    pub fn discard(&self, id: SegmentId) {
        if let Some(mut state) = self.lock() {
            self.remove(&mut state, id);
        }
    }

    /// Bytes of segments that are in RAM.
    pub fn cached_bytes(&self) -> usize {
        self.lock().map_or(0, |state| state.cache.held_bytes() + state.ram_only.held_bytes())
    }

    /// Bytes in segment files, and how many of them are live.
    pub fn disk_bytes(&self) -> (u64, u64) {
        self.lock().map_or((0, 0), |state| state.index.disk_bytes())
    }

    fn remove(&self, state: &mut State, id: SegmentId) {
        state.cache.remove(id);
        state.ram_only.remove(id);
        state.in_log_files.remove(id);
        let Some(empty) = state.index.remove(id) else {
            return;
        };
        // A file that cannot be removed wastes space until the next start finds it empty.
        let path = format::file_path(&self.shared.dir, empty);
        if let Err(error) = self.shared.disk.remove(&path) {
            tracing::warn!(?path, %error, "cannot remove an empty task data file");
        }
    }

    fn read_head(
        &self,
        state: &State,
        id: SegmentId,
        location: Location,
    ) -> Result<SegmentPlace, ReadError> {
        let source = state.index.reader(location).ok_or(ReadError::Unknown { id })?;
        source.read_head(&self.shared.dir, id, location)
    }

    fn read_at_location(
        &self,
        state: &State,
        id: SegmentId,
        location: Location,
    ) -> Result<(SegmentHead, Bytes), ReadError> {
        let source = state.index.reader(location).ok_or(ReadError::Unknown { id })?;
        source.read(&self.shared.dir, id, location)
    }

    /// `None` after a panic under the lock: the contents of the files are then unknown.
    fn lock(&self) -> Option<MutexGuard<'_, State>> {
        self.shared.state.lock().ok()
    }
}

/// Reads a segment from the linked copy of its file in a snapshot's `dir`.
pub fn read_from_snapshot(dir: &Path, place: SegmentPlace) -> Result<Bytes, ReadError> {
    let path = format::file_path(dir, place.file);
    let SegmentPlace { head, offset, .. } = place;
    let io = |source| ReadError::Io { id: head.id, path: path.clone(), source };
    let file = RealDisk.open(&path, Access::Read).map_err(io)?;
    let mut bytes = vec![0; head.length as usize];
    file.read_at(&mut bytes, offset).map_err(io)?;
    if !head.matches(&bytes) {
        return Err(ReadError::Mismatch { id: head.id, path, offset });
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests;
