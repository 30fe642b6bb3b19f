//! The layout of a store's directory.
//!
//! ```text
//! lock                    locked by the process that has the store open
//! stamp                   the nameplate: version of this layout, and whose store it is
//! blobs/BLOB.bytes        a blob's bytes: its length from the beginning, never cut;
//!                         holes where nothing is wanted
//! blobs/BLOB.entry        its manifest, which chunks are there, its last use        (entry.rs)
//! blobs/BLOB.renewed      a copy that did not take the place of a damaged one;
//!                         nothing of it survives a start
//! pins/OWNER.BLOB         an empty file: this owner pins this blob
//! incoming/NUMBER         bytes whose name is not known yet; nothing of it survives a start
//! ```
//! BLOB is the blob's id. The file names serve as the persistent index, since the file system keeps
//! them safe through a crash.

use std::path::{Path, PathBuf};

use allhands_common::blob::BlobId;

use super::owner::Owner;

/// The directories and files of one store.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub(super) root: PathBuf,
    pub(super) blobs: PathBuf,
    pub(super) pins: PathBuf,
    pub(super) incoming: PathBuf,
}

/// The files of one blob.
#[derive(Debug, Clone)]
pub(super) struct BlobPaths {
    pub(super) data: PathBuf,
    pub(super) entry: PathBuf,
    pub(super) renewed: PathBuf,
}

/// A parsed file name in `blobs/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlobFile {
    Bytes(BlobId),
    Entry(BlobId),
    Renewed(BlobId),
}

impl Layout {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            blobs: root.join("blobs"),
            pins: root.join("pins"),
            incoming: root.join("incoming"),
        }
    }

    pub(super) fn lock_path(&self) -> PathBuf {
        self.root.join("lock")
    }

    pub(super) fn nameplate_path(&self) -> PathBuf {
        self.root.join("stamp")
    }

    pub(super) fn blob_paths(&self, id: &BlobId) -> BlobPaths {
        BlobPaths {
            data: self.blobs.join(format!("{id}.bytes")),
            entry: self.blobs.join(format!("{id}.entry")),
            renewed: self.blobs.join(format!("{id}.renewed")),
        }
    }

    pub(super) fn pin_path(&self, owner: Owner, id: &BlobId) -> PathBuf {
        self.pins.join(format!("{owner}.{id}"))
    }

    pub(super) fn incoming_path(&self, number: u64) -> PathBuf {
        self.incoming.join(number.to_string())
    }
}

/// Parses the name of a file in `blobs/`. Returns `None` for a name that the store did not create;
/// such files are left alone.
pub(super) fn parse_blob_file_name(name: &str) -> Option<BlobFile> {
    match name.split_once('.')? {
        (id, "bytes") => id.parse().ok().map(BlobFile::Bytes),
        (id, "entry") => id.parse().ok().map(BlobFile::Entry),
        (id, "renewed") => id.parse().ok().map(BlobFile::Renewed),
        _ => None,
    }
}

/// Parses the name of a file in `pins/`. Returns `None` for a name that the store did not create.
pub(super) fn parse_pin_file_name(name: &str) -> Option<(Owner, BlobId)> {
    let (owner, id) = name.split_once('.')?;
    Some((owner.parse().ok()?, id.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use allhands_common::id::JobId;

    use super::*;

    #[test]
    fn file_names_round_trip() {
        let layout = Layout::new(Path::new("/s"));
        let id = BlobId([7; 32]);
        let owner = Owner::Job(JobId(3));
        let name = |path: &Path| path.file_name().unwrap().to_str().unwrap().to_owned();
        let paths = layout.blob_paths(&id);
        assert_eq!(parse_blob_file_name(&name(&paths.data)), Some(BlobFile::Bytes(id)));
        assert_eq!(parse_blob_file_name(&name(&paths.entry)), Some(BlobFile::Entry(id)));
        assert_eq!(parse_blob_file_name(&name(&paths.renewed)), Some(BlobFile::Renewed(id)));
        assert_eq!(parse_pin_file_name(&name(&layout.pin_path(owner, &id))), Some((owner, id)));
        assert_eq!(parse_blob_file_name("lost+found"), None);
        assert_eq!(parse_blob_file_name("0.bytes"), None);
        assert_eq!(parse_pin_file_name("job-3"), None);
    }
}
