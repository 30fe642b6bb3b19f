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
//!
//! A process hashes a file before it first uses it. A damaged file makes its results misses, and is
//! replaced when any result with that blob has been computed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_common::blob::Manifest;
use allhands_common::id::BlobId;
use allhands_os::sync::Mutex;
use allhands_store::blobs::{is_file_intact, link_or_copy};
use allhands_store::scratch::Directory;

use super::verdicts::{Verdict, Verdicts};

/// The blob files of one table.
#[derive(Debug)]
pub(super) struct BlobFiles {
    root: PathBuf,
    /// This process's private directory, created on first use.
    private_directory: Mutex<Option<Directory>>,
    next_file_number: AtomicU64,
    verdicts: Verdicts,
}

impl BlobFiles {
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            private_directory: Mutex::new(None),
            next_file_number: AtomicU64::new(0),
            verdicts: Verdicts::default(),
        }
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

    /// Whether the blob's file has the right bytes. Finding out may take as long as reading it.
    pub(super) fn is_intact(&self, manifest: &Manifest) -> bool {
        matches!(self.verify(&manifest.id(), manifest), Ok(Verdict::Intact))
    }

    /// Moves an imported file into `blobs/`. It was verified when it was saved.
    pub(super) fn put(&self, blob: &BlobId, from: &Path) -> io::Result<()> {
        let file = std::fs::metadata(from)?;
        std::fs::create_dir_all(self.blobs_directory())?;
        std::fs::rename(from, self.path(blob))?;

        self.verdicts.record(*blob, &file, Verdict::Intact);
        Ok(())
    }

    /// Links a blob's file into this process's directory. Returns `None` if the file is missing,
    /// unreadable or damaged.
    pub(super) fn link_if_intact(&self, manifest: &Manifest) -> Option<PathBuf> {
        let blob = manifest.id();
        let link = || {
            if self.verify(&blob, manifest)? == Verdict::Damaged {
                return Ok(None);
            }

            // If another process has replaced the file since, it has verified the new one.
            let name = self.new_private_path()?;
            link_or_copy(&self.path(&blob), &name)?;
            Ok(Some(name))
        };

        link().unwrap_or_else(|error: io::Error| {
            // Other processes evict files at any time.
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%blob, %error, "cannot read the file of a cached result; it will be computed again");
            }
            None
        })
    }

    /// Hashes a blob's file, unless this process has done so already.
    fn verify(&self, blob: &BlobId, manifest: &Manifest) -> io::Result<Verdict> {
        let path = self.path(blob);
        let file = std::fs::metadata(&path)?;
        if let Some(verdict) = self.verdicts.get(blob, &file) {
            return Ok(verdict);
        }

        let verdict = if is_file_intact(&path, manifest)? {
            Verdict::Intact
        } else {
            tracing::warn!(path = %path.display(), "the file of a cached result is damaged; it will be computed again");
            Verdict::Damaged
        };

        self.verdicts.record(*blob, &file, verdict);
        Ok(verdict)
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

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::SystemTime;

    use allhands_common::blob::ChunkId;

    use super::*;

    #[test]
    fn each_process_hashes_a_file_once_and_again_if_it_was_written() {
        let root = tempfile::tempdir().unwrap();
        let start_process = || BlobFiles::new(root.path().to_owned());
        let manifest = Manifest::new(5, vec![ChunkId::of(b"right")]).unwrap();
        let blob = manifest.id();
        let files = start_process();
        let write_unnoticed = |bytes: &[u8]| {
            fs::write(files.path(&blob), bytes).unwrap();
            File::open(files.path(&blob)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };
        assert_eq!(files.link_if_intact(&manifest), None, "the file is missing");

        fs::create_dir(files.blobs_directory()).unwrap();
        write_unnoticed(b"right");
        assert!(files.link_if_intact(&manifest).is_some());

        write_unnoticed(b"wrong");
        assert!(files.link_if_intact(&manifest).is_some(), "a later hit should not hash it");
        assert_eq!(start_process().link_if_intact(&manifest), None);

        fs::write(files.path(&blob), b"wrong").unwrap();
        assert_eq!(files.link_if_intact(&manifest), None);

        let imported = files.new_private_path().unwrap();
        fs::write(&imported, b"right").unwrap();
        files.put(&blob, &imported).unwrap();
        assert_eq!(fs::read(files.link_if_intact(&manifest).unwrap()).unwrap(), b"right");
    }
}
