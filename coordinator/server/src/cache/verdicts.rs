//! Remembers which blob files this process has found intact or damaged, so that it hashes each
//! once, and not at every hit.
//!
//! A verdict holds while the file keeps its inode, length and modification time. It is not stored:
//! a disk damages a file without changing any of those, so the next process must look for itself.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;

use allhands_common::hash_map::HashMap;
use allhands_common::id::BlobId;
use allhands_os::sync::Mutex;

/// The most verdicts that are kept, in about 20 MiB. A full cache of the default size has fewer
/// files, unless they are smaller than 80 KiB on average.
const VERDICTS_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct Verdicts(Mutex<HashMap<BlobId, (FileVersion, Verdict)>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Intact,
    Damaged,
}

/// Leaves out the inode's change time, which each new link to the file moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl Verdicts {
    /// The verdict on the blob's file, unless that was replaced or written since.
    pub(super) fn get(&self, blob: &BlobId, file: &Metadata) -> Option<Verdict> {
        let (version, verdict) = *self.0.lock().get(blob)?;
        (version == FileVersion::of(file)).then_some(verdict)
    }

    /// `file` must be from before the bytes were read, so that a write meanwhile voids the verdict.
    pub(super) fn record(&self, blob: BlobId, file: &Metadata, verdict: Verdict) {
        let mut verdicts = self.0.lock();

        // Other processes evict files unnoticed, so old verdicts would pile up for ever.
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }

        verdicts.insert(blob, (FileVersion::of(file), verdict));
    }
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        Self {
            inode: file.ino(),
            bytes: file.len(),
            modified_s: file.mtime(),
            modified_ns: file.mtime_nsec(),
        }
    }
}
