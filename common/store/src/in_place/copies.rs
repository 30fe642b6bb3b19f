//! Copies of arrays as plain files, to be used in place. Unlike a blob, a copy need not be hashed
//! for tasks on this machine.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use allhands_os::disk::DiskFile;
use allhands_os::file_system;
use allhands_os::sync::Mutex;

use rustix::process::{Resource, getrlimit};

use super::FileInPlace;
use crate::scratch::{self, Directory};
use crate::{map, threads};

/// The number of bytes that a thread copies at a time: a multiple of the huge page size.
const PIECE_BYTES: usize = 8 << 20;

/// Most copies that a process may have at once. Each holds a file descriptor, and most descriptors
/// must be left to the program. `select()` accepts only the first 1,024.
fn max_open_copies() -> usize {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(1024) as usize / 4
}

static OPEN_COPIES: AtomicUsize = AtomicUsize::new(0);

/// A directory of copies. It is removed when this value and all its copies are dropped, or when the
/// process ends.
#[derive(Debug)]
pub struct Copies {
    directory: Arc<Directory>,
    next_number: AtomicU64,
}

impl Copies {
    /// A new directory in `parent`.
    ///
    /// # Errors
    /// The directory cannot be created, or `parent` is on a network file system, where a file's
    /// timestamp may change after it was written.
    pub fn within(parent: &Path) -> io::Result<Self> {
        if file_system::is_shared(parent) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let directory = Arc::new(Directory::temporary_in(&std::path::absolute(parent)?)?);
        Ok(Self { directory, next_number: AtomicU64::new(0) })
    }

    /// Writes `bytes` to a new file, which is removed when the returned value is dropped.
    ///
    /// # Errors
    /// The disk has no room or fails, or there are too many copies.
    pub fn put(&self, bytes: &[u8]) -> io::Result<FileInPlace> {
        let path = self
            .directory
            .path()
            .join(self.next_number.fetch_add(1, Ordering::Relaxed).to_string());
        let open = OPEN_COPIES.fetch_add(1, Ordering::Relaxed);
        let removal = RemoveOnDrop { path: path.clone(), _directory: Arc::clone(&self.directory) };
        if open >= max_open_copies() || scratch::usable_bytes(&path)? < bytes.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        write_in_parallel(&File::create_new(&path)?, bytes)?;
        let file = FileInPlace::open(&path).map_err(io::Error::other)?;
        Ok(FileInPlace { _removal: Some(removal), ..file })
    }
}

fn write_in_parallel(file: &File, bytes: &[u8]) -> io::Result<()> {
    file.allocate(0..bytes.len() as u64)?;
    let pieces = Mutex::new(bytes.chunks(PIECE_BYTES).enumerate());
    let writing = Mutex::new(());
    let next = || pieces.lock().next();
    threads::run_in_parallel(bytes.len().div_ceil(PIECE_BYTES), || {
        while let Some((number, piece)) = next() {
            let offset = (number * PIECE_BYTES) as u64;
            // `pwrite` is faster, but the kernel lets only one thread at a time write to a file.
            // The other threads copy through memory maps.
            let turn = writing.try_lock();
            if turn.is_some() || !map::write_through_map(file.as_fd(), offset, piece) {
                file.write_all_at(piece, offset)?;
            }
        }
        Ok(())
    })
}

/// Removes a copy when it is dropped.
#[derive(Debug)]
pub(super) struct RemoveOnDrop {
    path: PathBuf,
    _directory: Arc<Directory>,
}

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.path);
        OPEN_COPIES.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_array_files_are_limited_in_number_and_deleted_when_dropped() {
        let parent = tempfile::tempdir().unwrap();
        let copies = Copies::within(parent.path()).unwrap();
        let large: Vec<u8> = (0..(20 << 20) + 7).map(|at| (at / 999) as u8).collect();
        let kept = copies.put(&large).unwrap();
        let mut others: Vec<_> =
            (1..max_open_copies()).map(|_| copies.put(b"abc").unwrap()).collect();
        assert!(copies.put(b"one too many").is_err());
        let gone = others.pop().unwrap().path().to_owned();
        assert!(!gone.exists());
        assert_eq!(copies.put(b"").unwrap().file_ref().bytes, 0);
        drop((copies, others));
        assert!(*kept.map(0..large.len() as u64).unwrap() == *large);
        drop(kept);
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
