//! Blobs of an embedded cluster's cache: large results, and arrays that results refer to. They are
//! files next to the table, mapped by all programs that share it.
//!
//! ```text
//! results/         the table: which blobs there are, and of which chunks
//! blobs/BLOB       the bytes of one: durable before the table names it, never written again
//! allhands-P-N/    private to a running process: files being imported, and links to blobs in use
//! ```
//! Files in `blobs/` are added and removed only inside a write transaction of the table, and only
//! one runs at a time across all processes. So every file there is complete. A crash may leave
//! files that the table does not know; the next process that imports a blob removes them. Each user
//! of a blob has its own hard link, which survives eviction.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::id::BlobId;
use allhands_os::sync::Mutex;
use allhands_store::blobs::link_or_copy;
use allhands_store::scratch::Directory;

/// The blob files of one table.
#[derive(Debug)]
pub(super) struct BlobFiles {
    root: PathBuf,
    /// This process's private directory, created on first use.
    private_directory: Mutex<Option<Directory>>,
    next_file_number: AtomicU64,
}

impl BlobFiles {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, private_directory: Mutex::new(None), next_file_number: AtomicU64::new(0) }
    }

    fn blobs_directory(&self) -> PathBuf {
        self.root.join("blobs")
    }

    pub(super) fn path(&self, blob: &BlobId) -> PathBuf {
        self.blobs_directory().join(blob.to_string())
    }

    /// An unused path in this process's directory.
    pub(super) fn new_private_path(&self) -> io::Result<PathBuf> {
        let mut directory = self.private_directory.lock();
        let directory = match &*directory {
            Some(directory) => directory,
            None => directory.insert(Directory::temporary_in(&self.root)?),
        };
        Ok(directory.path().join(self.next_file_number.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    /// Whether the blob's file exists with this length. Somebody may have truncated or removed it.
    pub(super) fn has_file_of_size(&self, blob: &BlobId, bytes: u64) -> bool {
        std::fs::metadata(self.path(blob)).is_ok_and(|file| file.len() == bytes)
    }

    /// Moves an imported file into `blobs/`.
    pub(super) fn put(&self, blob: &BlobId, from: &Path) -> io::Result<()> {
        std::fs::create_dir_all(self.blobs_directory())?;
        std::fs::rename(from, self.path(blob))
    }

    /// Links a blob's file into this process's directory.
    pub(super) fn link_privately(&self, blob: &BlobId) -> io::Result<PathBuf> {
        let name = self.new_private_path()?;
        link_or_copy(&self.path(blob), &name)?;
        Ok(name)
    }

    pub(super) fn remove(&self, blob: &BlobId) {
        match std::fs::remove_file(self.path(blob)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%blob, %error, "cannot remove the file of a cached result");
            }
            _ => {}
        }
    }

    /// All blobs that have a file.
    pub(super) fn list(&self) -> Vec<BlobId> {
        let entries = std::fs::read_dir(self.blobs_directory()).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }
}
