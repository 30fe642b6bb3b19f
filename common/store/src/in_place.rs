//! Files used in place: mapped where they are, and hashed only on demand.
//!
//! A client opens one for `Shared::open` and passes its descriptor to a worker on the same machine,
//! which maps it. Nothing is copied or persisted.
//!
//! The file belongs to its user, who may write or truncate it while it is mapped. The map then
//! shows other bytes, and reading a page beyond the new end raises SIGBUS. So the guarantee is
//! weaker than for blobs: a change is *detected* ([`FileInPlace::check_unchanged`], before and
//! after each use), and results computed from the changed file are rejected. An executor that dies
//! is replaced. A program that reads its own map dies with an explanation
//! (`allhands_portable::sigbus`). Two writes within one tick of the file system's clock
//! (4 ms or less) cannot be told apart if they keep the length.

use std::any::Any;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_os::sync::{Mutex, MutexGuard};

pub use allhands_common::blob::FileRef;
use allhands_common::blob::{CHUNK_BYTES, ChunkId, Manifest};
use allhands_common::sorted::SortedMap;
use bytes::Bytes;
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, StatxTimestamp};
use rustix::time::{ClockId, Timespec};

use crate::buffer::Buffer;
use crate::map::{FileRange, Map};
use crate::threads;

mod copies;
mod error;

pub use copies::Copies;
pub use error::InPlaceError;

/// The maximum number of cached manifests. The manifests of 1,024 files of 1 GiB take 32 MiB.
const CACHED_MANIFESTS_MAX: usize = 1024;
/// A file's manifest is cached only if its change time is at least this far from now (two ticks of
/// the slowest file system clock). Otherwise the file could change again and keep its timestamp.
/// The distance counts in both directions, since the clock may have been set back.
const SETTLE_TIME_NS: i128 = 20_000_000;

/// Gets the path and size of a file before it is hashed. What it returns is dropped afterwards.
pub type HashingWatcher = fn(&Path, u64) -> Box<dyn Any>;

/// A program sets this, so that it can tell its user why it waits.
pub static HASHING_WATCHER: OnceLock<HashingWatcher> = OnceLock::new();

/// An open file that is mapped where it is, instead of being copied into the store.
#[derive(Debug)]
pub struct FileInPlace {
    file: File,
    /// The path at which the file was opened. Only used in error messages.
    path: PathBuf,
    file_ref: FileRef,
    /// The cached manifest, set once the file was hashed at least `SETTLE_TIME_NS` after its last
    /// change. Unlike the entry in the process-wide cache, it is never evicted.
    manifest: OnceLock<Arc<Manifest>>,
    /// Set if the file is a temporary copy made by [`Copies`]. Removes the file on drop.
    _removal: Option<copies::RemoveOnDrop>,
}

impl FileInPlace {
    /// Opens the file at `path` for reading.
    ///
    /// # Errors
    /// It cannot be opened, or is no regular file.
    pub fn open(path: &Path) -> Result<Self, InPlaceError> {
        match File::open(path) {
            Ok(file) => Self::from_fd(file.into(), path),
            Err(source) => {
                Err(InPlaceError::Io { path: path.to_owned(), what: "opening it", source })
            }
        }
    }

    /// Wraps an open descriptor, and records the file's current `FileRef` to detect later changes.
    /// `path` is only used in error messages.
    ///
    /// # Errors
    /// The descriptor is not a regular file.
    pub fn from_fd(file: OwnedFd, path: &Path) -> Result<Self, InPlaceError> {
        let file = File::from(file);
        let path = path.to_owned();
        let stat = stat(&file, &path)?;
        if !FileType::from_raw_mode(stat.stx_mode.into()).is_file() {
            return Err(InPlaceError::NotAFile { path });
        }
        let file_ref = file_ref_of(&stat);
        let manifest = OnceLock::new();
        Ok(Self { file_ref, file, path, manifest, _removal: None })
    }

    /// The path at which the file was opened, for error messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file's `FileRef` when it was opened.
    pub const fn file_ref(&self) -> FileRef {
        self.file_ref
    }

    /// Checks that the file is unchanged since it was opened.
    ///
    /// # Errors
    /// The file has changed, or `statx` fails.
    pub fn check_unchanged(&self) -> Result<(), InPlaceError> {
        match file_ref_of(&stat(&self.file, &self.path)?) == self.file_ref {
            true => Ok(()),
            false => Err(self.changed_error()),
        }
    }

    /// Maps the byte `range`, if the file is unchanged. Call [`Self::check_unchanged`] again after
    /// using the bytes.
    ///
    /// # Errors
    /// The file was changed or is too short, or `mmap` fails.
    pub fn map(&self, range: Range<u64>) -> Result<Map, InPlaceError> {
        let bytes = self.check_range(&range)?;
        crate::map::map(self.file.as_fd(), range.start, bytes)
            .map_err(|source| InPlaceError::Map { path: self.path.clone(), source })
    }

    /// The bytes `range` as a descriptor, for a process that maps them itself.
    ///
    /// # Errors
    /// As [`FileInPlace::map`].
    pub fn file_range(&self, range: Range<u64>) -> Result<FileRange, InPlaceError> {
        let bytes = self.check_range(&range)?;
        let file = self
            .file
            .try_clone()
            .map_err(|source| self.io_error("duplicating the file descriptor", source))?;
        Ok(FileRange { file: file.into(), offset: range.start, bytes })
    }

    /// Returns a reader of the whole file. It uses no memory map, so a truncated file ends early
    /// instead of raising SIGBUS.
    pub const fn reader(&self) -> impl Read + Send + '_ {
        Reader { file: &self.file, position: 0 }
    }

    /// The file's manifest. Hashes the file the first time, and caches the result in this process
    /// by the file's `FileRef`.
    ///
    /// # Errors
    /// It was changed, cannot be read, or is too long.
    pub fn manifest(&self) -> Result<Arc<Manifest>, InPlaceError> {
        self.manifest_as_of(file_system_now())
    }

    fn manifest_as_of(&self, now: Timespec) -> Result<Arc<Manifest>, InPlaceError> {
        let cached = self.manifest.get().cloned();
        if let Some(manifest) = cached.or_else(|| manifest_cache().get(&self.file_ref).cloned()) {
            self.check_unchanged()?;
            return Ok(manifest);
        }
        self.check_unchanged()?;
        let watch = HASHING_WATCHER.get().map(|begin| begin(&self.path, self.file_ref.bytes));
        let manifest = Arc::new(self.compute_manifest()?);
        drop(watch);
        self.check_unchanged()?;
        // Uses ctime, because anybody can set mtime.
        let since_ns = nanoseconds(now.tv_sec, now.tv_nsec) - self.file_ref.changed_ns;
        if since_ns.abs() >= SETTLE_TIME_NS {
            let mut cache = manifest_cache();
            if cache.len() >= CACHED_MANIFESTS_MAX {
                // Evict an arbitrary manifest: hashing a file again costs only a second per few
                // gigabytes.
                cache.pop_first();
            }
            cache.insert(self.file_ref, manifest.clone());
            drop(cache);
            _ = self.manifest.set(manifest.clone());
        }
        Ok(manifest)
    }

    /// Reads chunk `index`, and verifies it against the manifest.
    ///
    /// # Errors
    /// The file was changed, or cannot be read.
    pub fn read_chunk(&self, manifest: &Manifest, index: u32) -> Result<Bytes, InPlaceError> {
        let (Some(range), Some(id)) =
            (manifest.chunk_byte_range(index), manifest.chunks().get(index as usize))
        else {
            let at = u64::from(index) * u64::from(CHUNK_BYTES);
            return Err(InPlaceError::OutOfRange {
                path: self.path.clone(),
                bytes: manifest.bytes(),
                at,
            });
        };
        let mut bytes = Buffer::from_pool();
        self.read_range(&range, &mut bytes)?;
        match ChunkId::of(&bytes) == *id {
            true => Ok(bytes.freeze()),
            false => Err(self.changed_error()),
        }
    }

    fn compute_manifest(&self) -> Result<Manifest, InPlaceError> {
        let bytes = self.file_ref.bytes;
        let too_large = |source| InPlaceError::TooLarge { path: self.path.clone(), source };
        let chunks = Manifest::chunk_count(bytes).map_err(too_large)?;
        let next = AtomicU32::new(0);
        let hashed = Mutex::new(Vec::new());
        threads::run_in_parallel(chunks as usize, || {
            let mut buffer = Buffer::from_pool();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let start = u64::from(index) * u64::from(CHUNK_BYTES);
                if start >= bytes {
                    return Ok(());
                }
                let end = bytes.min(start + u64::from(CHUNK_BYTES));
                self.read_range(&(start..end), &mut buffer)?;
                let id = ChunkId::of(&buffer);
                hashed.lock().push((index, id));
            }
        })?;
        let mut hashed = hashed.into_inner();
        hashed.sort_unstable_by_key(|(index, _)| *index);
        Manifest::new(bytes, hashed.into_iter().map(|(_, id)| id).collect()).map_err(too_large)
    }

    fn read_range(&self, range: &Range<u64>, buffer: &mut Buffer) -> Result<(), InPlaceError> {
        match self.file.read_exact_at(buffer.resize(range.end - range.start), range.start) {
            Ok(()) => Ok(()),
            // The file was truncated after it was opened.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.changed_error()),
            Err(source) => Err(self.io_error("reading it", source)),
        }
    }

    /// Checks that the file is unchanged and contains `range`. Returns the range's length.
    fn check_range(&self, range: &Range<u64>) -> Result<u64, InPlaceError> {
        self.check_unchanged()?;
        let bytes = self.file_ref.bytes;
        let at = range.start.max(range.end);
        if at > bytes {
            return Err(InPlaceError::OutOfRange { path: self.path.clone(), bytes, at });
        }
        Ok(range.end.saturating_sub(range.start))
    }

    fn changed_error(&self) -> InPlaceError {
        InPlaceError::Changed { path: self.path.clone() }
    }

    fn io_error(&self, what: &'static str, source: io::Error) -> InPlaceError {
        InPlaceError::Io { path: self.path.clone(), what, source }
    }
}

/// A reader with its own position, independent of other readers of the file.
struct Reader<'f> {
    file: &'f File,
    position: u64,
}

impl Read for Reader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(into, self.position)?;
        self.position += read as u64;
        Ok(read)
    }
}

fn file_ref_of(stat: &Statx) -> FileRef {
    let at = |time: StatxTimestamp| nanoseconds(time.tv_sec, time.tv_nsec.into());
    FileRef {
        device: rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
        inode: stat.stx_ino,
        bytes: stat.stx_size,
        modified_ns: at(stat.stx_mtime),
        changed_ns: at(stat.stx_ctime),
    }
}

/// Reads a file's metadata. On a network file system this forces a sync with the server, since
/// cached attributes may be a minute old.
fn stat(file: &File, path: &Path) -> Result<Statx, InPlaceError> {
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    rustix::fs::statx(file, c"", how, StatxFlags::BASIC_STATS).map_err(|error| InPlaceError::Io {
        path: path.to_owned(),
        what: "reading the file's metadata",
        source: error.into(),
    })
}

const fn nanoseconds(seconds: i64, nanoseconds: i64) -> i128 {
    seconds as i128 * 1_000_000_000 + nanoseconds as i128
}

/// The clock that file systems stamp their files with.
fn file_system_now() -> Timespec {
    rustix::time::clock_gettime(ClockId::RealtimeCoarse)
}

/// The process-wide cache of manifests.
fn manifest_cache() -> MutexGuard<'static, SortedMap<FileRef, Arc<Manifest>>> {
    static MANIFEST_CACHE: Mutex<SortedMap<FileRef, Arc<Manifest>>> = Mutex::new(SortedMap::new());
    MANIFEST_CACHE.lock()
}

#[cfg(test)]
mod tests;
