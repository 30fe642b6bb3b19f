//! Read-only maps of files, and the file ranges that another process can map.
//!
//! The worker asks the store for a [`FileRange`] and passes it to an executor over a Unix socket.
//! The executor maps it with the same code as the worker would. A map keeps its file alive, even
//! after the store has removed it.
//!
//! A map of a stored blob never changes and never shrinks: the file has its full length from the
//! start, is never truncated, and a chunk that was handed out is never overwritten. Only a disk
//! that cannot read a mapped page still ends the process with SIGBUS. None of this holds for files
//! in place ([`crate::in_place`]), whose owner may write or truncate them.

use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use memmap2::{Advice, Mmap, MmapMut, MmapOptions};

/// Why a file cannot be memory-mapped.
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    /// The file ends before the range does: it is not the file that the range was made for.
    #[error(
        "the file is shorter than expected: it has {bytes} bytes, but bytes {offset}..{end} are \
         needed"
    )]
    FileTooShort {
        offset: u64,
        end: u64,
        /// The file's length.
        bytes: u64,
    },
    /// A system call failed. Trying again can help if memory was short.
    #[error("mapping {bytes} bytes of a file into memory failed{}", advice(source))]
    System {
        bytes: u64,
        #[source]
        source: io::Error,
    },
}

/// The kernel reports its limits on maps as a lack of memory.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::OutOfMemory => {
            " (`ulimit -v` and `vm.max_map_count`, often 65,530, limit a process's maps: hold fewer \
             arrays, or raise that limit)"
        }
        _ => "",
    }
}

/// A byte range of an open file, to be sent to a process that maps it.
#[derive(Debug)]
pub struct FileRange {
    /// The file, open for reading.
    pub file: OwnedFd,
    pub offset: u64,
    /// The range's length.
    pub bytes: u64,
}

impl FileRange {
    /// Maps the bytes.
    ///
    /// # Errors
    /// The file ends before the range does, or `mmap` fails.
    pub fn map(&self) -> Result<Map, MapError> {
        map(self.file.as_fd(), self.offset, self.bytes)
    }

    /// Maps the bytes copy-on-write. Writes are never visible in the file or in other maps.
    ///
    /// # Errors
    /// As [`FileRange::map`].
    pub fn map_private(&self) -> Result<PrivateMap, MapError> {
        map_private(self.file.as_fd(), self.offset, self.bytes)
    }
}

/// A read-only memory map of part of a file. The file's start is page-aligned, so the slice has the
/// same alignment as its offset in the file.
pub struct Map {
    /// `None` for an empty range, which `mmap` rejects.
    pages: Option<Mmap>,
}

impl Deref for Map {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.pages.as_deref().unwrap_or_default()
    }
}

impl AsRef<[u8]> for Map {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("bytes", &self.len()).finish()
    }
}

/// A copy-on-write map of a file.
pub struct PrivateMap {
    /// `None` where there is nothing to map.
    pages: Option<MmapMut>,
}

impl Deref for PrivateMap {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.pages.as_deref().unwrap_or_default()
    }
}

impl DerefMut for PrivateMap {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.pages.as_deref_mut().unwrap_or_default()
    }
}

impl fmt::Debug for PrivateMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrivateMap").field("bytes", &self.len()).finish()
    }
}

/// Maps `bytes` bytes of `file` from `offset` on.
#[expect(unsafe_code, reason = "a file's pages are seen through a pointer")]
pub(crate) fn map(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> Result<Map, MapError> {
    let Some(options) = mmap_options(file, offset, bytes)? else { return Ok(Map { pages: None }) };
    // SAFETY: the map is read-only and lies within the file. Files of the store are never
    // truncated, and a chunk is never written after it was handed out (`blobs/body.rs`), so the
    // mapped bytes cannot change. A file used in place may be changed by its owner, so callers
    // check its version before and after each use (`in_place.rs`).
    let pages = unsafe { options.map(file.as_raw_fd()) };
    Ok(Map { pages: Some(pages.map_err(|source| MapError::System { bytes, source })?) })
}

#[expect(unsafe_code, reason = "a file's pages are seen through a pointer")]
fn map_private(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> Result<PrivateMap, MapError> {
    let Some(options) = mmap_options(file, offset, bytes)? else {
        return Ok(PrivateMap { pages: None });
    };
    // SAFETY: as in `map`; what is written goes to pages of this process alone.
    let pages = unsafe { options.map_copy(file.as_raw_fd()) };
    Ok(PrivateMap { pages: Some(pages.map_err(|source| MapError::System { bytes, source })?) })
}

/// Copies `bytes` into a new file from `offset` on, through a map. Returns whether that worked.
#[expect(unsafe_code, reason = "a file's pages are seen through a pointer")]
pub(crate) fn write_through_map(file: BorrowedFd<'_>, offset: u64, bytes: &[u8]) -> bool {
    let Ok(Some(options)) = mmap_options(file, offset, bytes.len() as u64) else { return false };
    // SAFETY: the map lies within the file, which nobody else has seen, and no other thread writes
    // this part of it.
    let Ok(mut pages) = (unsafe { options.map_mut(file.as_raw_fd()) }) else { return false };
    _ = pages.advise(Advice::HugePage);
    // Populating the pages first turns a full disk into an error, instead of a SIGBUS during the
    // copy.
    pages.advise(Advice::PopulateWrite).map(|()| pages.copy_from_slice(bytes)).is_ok()
}

/// Returns the options for mapping a range, after checking that it is within the file. Returns
/// `None` for an empty range.
fn mmap_options(
    file: BorrowedFd<'_>,
    offset: u64,
    bytes: u64,
) -> Result<Option<MmapOptions>, MapError> {
    if bytes == 0 {
        return Ok(None);
    }
    let system = |source| MapError::System { bytes, source };
    let end = offset.saturating_add(bytes);
    let stat = rustix::fs::fstat(file).map_err(|error| system(error.into()))?;
    let length = u64::try_from(stat.st_size).unwrap_or(0);
    if length < end {
        return Err(MapError::FileTooShort { offset, end, bytes: length });
    }
    let length = usize::try_from(bytes).map_err(|_| system(io::ErrorKind::OutOfMemory.into()))?;
    let mut options = MmapOptions::new();
    options.offset(offset).len(length);
    Ok(Some(options))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn file(bytes: &[u8]) -> OwnedFd {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.into()
    }

    #[test]
    fn memory_map_can_start_at_any_offset() {
        let bytes: Vec<u8> = (0..10_000u32).map(|at| at as u8).collect();
        let range = FileRange { file: file(&bytes), offset: 4097, bytes: 5000 };
        assert_eq!(*range.map().unwrap(), bytes[4097..9097]);
    }

    #[test]
    fn memory_map_survives_closing_and_deleting_its_file() {
        let map = FileRange { file: file(b"abc"), offset: 0, bytes: 3 }.map().unwrap();
        assert_eq!(&*map, b"abc");
    }

    #[test]
    fn a_file_that_is_too_short_is_not_mapped() {
        let range = FileRange { file: file(b"abc"), offset: 1, bytes: 3 };
        assert!(matches!(range.map(), Err(MapError::FileTooShort { offset: 1, end: 4, bytes: 3 })));
        let range = FileRange { file: file(b"abc"), offset: u64::MAX, bytes: 1 };
        assert!(matches!(range.map(), Err(MapError::FileTooShort { .. })));
    }

    #[test]
    fn writes_to_a_private_map_do_not_reach_the_file() {
        let range = FileRange { file: file(b"abcdef"), offset: 1, bytes: 4 };
        let mut own = range.map_private().unwrap();
        let shared = range.map().unwrap();
        own[0] = b'X';
        assert_eq!((&*own, &*shared), (&b"Xcde"[..], &b"bcde"[..]));
        assert_eq!(&*range.map().unwrap(), b"bcde");
    }

    #[test]
    fn mapping_an_empty_file_gives_an_empty_slice() {
        let range = FileRange { file: file(b""), offset: 0, bytes: 0 };
        assert_eq!(&*range.map().unwrap(), b"");
    }
}
