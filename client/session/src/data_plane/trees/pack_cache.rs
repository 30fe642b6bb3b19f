//! Keeps the packs of Python environments between programs. A job that outlives its program needs
//! all of them at each start, and reading a pack is many times faster than making it.
//!
//! A file is named `PACK-BLOB`, so a damaged one is noticed by its hash. Nothing depends on this
//! cache, and its errors are ignored.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_calls::outputs::change::file_clock;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BlobId, PackId};

const BYTES_MAX: u64 = 4 << 30;

pub(super) struct PackCache {
    directory: PathBuf,
    blobs: HashMap<PackId, BlobId>,
    added_bytes: AtomicU64,
}

impl PackCache {
    pub(super) fn open(directory: PathBuf) -> Option<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
        let blobs = fs::read_dir(&directory).ok()?.flatten().filter_map(|entry| {
            let name = entry.file_name();
            let (pack, blob) = name.to_str()?.split_once('-')?;
            Some((pack.parse().ok()?, blob.parse().ok()?))
        });
        Some(Self { blobs: blobs.collect(), directory, added_bytes: AtomicU64::new(0) })
    }

    fn path(&self, pack: PackId, blob: BlobId) -> PathBuf {
        self.directory.join(format!("{pack}-{blob}"))
    }

    /// A pack's file, and the id that its contents must have.
    pub(super) fn get(&self, pack: PackId) -> Option<(File, BlobId)> {
        let blob = *self.blobs.get(&pack)?;
        let file = File::open(self.path(pack, blob)).ok()?;
        _ = file.set_modified(file_clock());
        Some((file, blob))
    }

    pub(super) fn add(&self, pack: PackId, blob: BlobId, bytes: &[u8]) {
        let added = self.added_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        // The program's temporary copy of the environment may need the same disk.
        let disk = rustix::fs::statvfs(&self.directory);
        let has_room = disk.is_ok_and(|disk| disk.f_bavail * disk.f_frsize > BYTES_MAX);
        if added < BYTES_MAX && has_room && fs::write(self.path(pack, blob), bytes).is_err() {
            _ = fs::remove_file(self.path(pack, blob));
        }
    }
}

impl Drop for PackCache {
    /// Removes the least recently used packs beyond the limit.
    fn drop(&mut self) {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let mut files: Vec<_> = entries.filter_map(|it| Some((it.metadata().ok()?, it))).collect();
        files.sort_by_key(|(stat, _)| Reverse(stat.modified().ok()));
        let mut bytes = 0;
        for (stat, entry) in files {
            bytes += stat.len();
            if bytes > BYTES_MAX {
                _ = fs::remove_file(entry.path());
            }
        }
    }
}
