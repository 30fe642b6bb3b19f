//! A user's file behind a shared array. A change is detected by its length and its time, before and
//! after each task that uses it.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use allhands_common::blob::FileRef;
use memmap2::Mmap;

use super::memory::{FileRange, Manifest, Map};

/// Why a file cannot be used in place.
#[derive(Debug, thiserror::Error)]
pub enum InPlaceError {
    #[error("cannot use the file {}: {what} failed", path.display())]
    Io {
        path: PathBuf,
        what: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(
        "{} is not a regular file: give the path of one, or, for a pipe or device, read its \
         content and store that with `put`",
        path.display()
    )]
    NotAFile { path: PathBuf },
    #[error(
        "{} was changed after it was opened: open it again, and do not modify a file while a \
         shared array uses it",
        path.display()
    )]
    Changed { path: PathBuf },
}

/// An open file, and its version at that time.
#[derive(Debug)]
pub struct FileInPlace {
    file: File,
    path: PathBuf,
    file_ref: FileRef,
    map: Map,
}

impl FileInPlace {
    /// # Errors
    /// The path is no regular file that can be read and mapped.
    pub fn open(path: &Path) -> Result<Self, InPlaceError> {
        let failed = |what| move |source| InPlaceError::Io { path: path.to_owned(), what, source };

        // Windows would refuse to open a directory, with a misleading error.
        if !path.metadata().map_err(failed("opening it"))?.is_file() {
            return Err(InPlaceError::NotAFile { path: path.to_owned() });
        }
        let file = File::open(path).map_err(failed("opening it"))?;
        let metadata = file.metadata().map_err(failed("reading the file's metadata"))?;

        let pages = (metadata.len() > 0).then(|| load(&file, metadata.len()));
        let map = Map::new(pages.transpose().map_err(failed("loading it"))?);

        // Only this process reads the name, so each opening can be a file of its own.
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let file_ref = FileRef {
            device: 0,
            inode: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            bytes: map.len() as u64,
            modified_ns: modified_ns(&metadata),
            changed_ns: 0,
        };
        Ok(Self { file, path: path.to_owned(), file_ref, map })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn file_ref(&self) -> FileRef {
        self.file_ref
    }

    /// # Errors
    /// The file has changed since it was opened.
    pub fn check_unchanged(&self) -> Result<(), InPlaceError> {
        let version = self.file.metadata().map(|now| (now.len(), modified_ns(&now)));
        match version.ok() == Some((self.file_ref.bytes, self.file_ref.modified_ns)) {
            true => Ok(()),
            false => Err(InPlaceError::Changed { path: self.path.clone() }),
        }
    }

    pub(crate) fn map(&self, range: Range<u64>) -> Result<Map, InPlaceError> {
        self.check_unchanged().map(|()| self.map.part(range))
    }

    pub(crate) fn file_range(&self, range: Range<u64>) -> Result<FileRange, InPlaceError> {
        self.map(range).map(FileRange)
    }

    /// No result is stored, so a name that is good for this process spares reading the file.
    pub(crate) fn manifest(&self) -> Result<Manifest, InPlaceError> {
        self.check_unchanged().map(|()| Manifest(self.file_ref.pseudo_blob()))
    }
}

#[cfg(not(windows))]
#[expect(unsafe_code, reason = "a file's pages are seen through a pointer")]
fn load(file: &File, _: u64) -> io::Result<Mmap> {
    // SAFETY: the map is read-only. The file's owner may change it, so its users check the version
    // before and after each use.
    unsafe { Mmap::map(file) }
}

/// Windows lets nobody rewrite a mapped file. A task may keep the map for a moment after its result
/// has arrived, so the program's next write would fail now and then.
#[cfg(windows)]
fn load(mut file: &File, bytes: u64) -> io::Result<Mmap> {
    let mut pages = memmap2::MmapMut::map_anon(usize::try_from(bytes).map_err(io::Error::other)?)?;
    io::Read::read_exact(&mut file, &mut pages)?;
    pages.make_read_only()
}

fn modified_ns(metadata: &Metadata) -> i128 {
    let since = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_nanos() as i128)
}
