//! The files of programs, each named by the hash of its chunks.
//!
//! A file gets its name only after it is synced. A file found at start is served only after its
//! hash was checked, so neither a crash nor an outside change can make the store serve wrong bytes.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::blob::Manifest;
use allhands_common::program::{Piece, ProgramId};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_store::program::{self, id_of, manifest_of};
use bytes::Bytes;

/// Unused programs are evicted while all programs together take more than this.
pub(super) const STORE_BYTES_MAX: u64 = 8 << 30;

/// The programs stored on this coordinator.
#[derive(Debug)]
pub(super) struct Store {
    dir: PathBuf,
    bytes_max: u64,
    programs: SortedMap<ProgramId, StoredProgram>,
    /// A logical clock that advances at each use of a program.
    use_counter: u64,
}

#[derive(Debug)]
struct StoredProgram {
    size_bytes: u64,
    /// The store's `use_counter` at the program's last use.
    last_used: u64,
    /// Set once this process has written or verified the file.
    manifest: Option<Arc<Manifest>>,
}

impl Store {
    /// Lists the programs in `dir` without checking them. Removes partial files left by a crash.
    pub(super) fn open(dir: PathBuf, bytes_max: u64) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        let mut found = Vec::new();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let name = entry.file_name();
            match name.to_str().and_then(|name| name.parse::<ProgramId>().ok()) {
                Some(id) => {
                    let file = entry.metadata()?;
                    found.push((file.modified()?, id, file.len()));
                }
                None => fs::remove_file(entry.path())?,
            }
        }
        // Uses before this process started are unknown, so modification times approximate their
        // order.
        found.sort();
        let mut store = Self { dir, bytes_max, programs: SortedMap::new(), use_counter: 0 };
        for (_, id, bytes) in found {
            store.insert(id, bytes, None);
        }
        Ok(store)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path of a program's file.
    pub(super) fn path(&self, id: ProgramId) -> PathBuf {
        program::path(&self.dir, id)
    }

    /// Records a program that was stored or verified.
    pub(super) fn add_verified(&mut self, manifest: Arc<Manifest>) {
        self.insert(id_of(&manifest), manifest.bytes(), Some(manifest));
    }

    fn insert(&mut self, id: ProgramId, size_bytes: u64, manifest: Option<Arc<Manifest>>) {
        self.use_counter += 1;
        self.programs
            .insert(id, StoredProgram { size_bytes, last_used: self.use_counter, manifest });
    }

    pub(super) fn contains(&self, id: ProgramId) -> bool {
        self.programs.contains_key(&id)
    }

    /// Whether a program's file is verified, or `None` if the program is not stored. Also marks the
    /// program as recently used.
    pub(super) fn is_verified(&mut self, id: ProgramId) -> Option<bool> {
        self.use_counter += 1;
        let program = self.programs.get_mut(&id)?;
        program.last_used = self.use_counter;
        Some(program.manifest.is_some())
    }

    /// The manifest of a verified program.
    pub(super) fn manifest(&self, id: ProgramId) -> Option<Arc<Manifest>> {
        self.programs.get(&id)?.manifest.clone()
    }

    /// Removes a program and its file.
    pub(super) fn remove(&mut self, id: ProgramId) {
        self.programs.remove(&id);
        // A file that cannot be removed is found again at the next start.
        _ = fs::remove_file(self.path(id));
    }

    /// Removes the least recently used programs until the rest fits. Never removes a `live` one.
    pub(super) fn evict(&mut self, live: &SortedSet<ProgramId>) {
        let mut total: u64 = self.programs.values().map(|stored| stored.size_bytes).sum();
        while total > self.bytes_max {
            let idle = self.programs.iter().filter(|(id, _)| !live.contains(id));
            let Some((id, stored)) = idle.min_by_key(|(_, stored)| stored.last_used) else {
                return;
            };
            let id = *id;
            let bytes = stored.size_bytes;
            tracing::info!(program = %id, bytes, "deleting an unused executable from this coordinator's disk to make room");
            self.remove(id);
            total -= bytes;
        }
    }
}

/// Reads a piece of a program in `dir`, or returns `None` if it is missing. The piece is not
/// verified, because the coordinator that requested it does so. Blocks on the disk.
pub fn read_piece(dir: &Path, id: ProgramId, piece: Piece) -> Option<Bytes> {
    // A file has this name only once it is complete and synced.
    let file = File::open(program::path(dir, id)).ok()?;
    let piece = match piece {
        Piece::Manifest => {
            manifest_of(&file).and_then(|manifest| program::encode_manifest(&manifest))
        }
        Piece::Chunk(chunk) => program::read_chunk(&file, chunk),
        Piece::Compressed { .. } | Piece::Patch { .. } => return None,
    };
    piece.ok()
}

/// Hashes the file at `path`, and returns its manifest if it matches the program `id`. Blocks on
/// the disk.
pub(super) fn verify_file(path: &Path, id: ProgramId) -> io::Result<Option<Arc<Manifest>>> {
    let manifest = manifest_of(&File::open(path)?)?;
    Ok((id_of(&manifest) == id).then(|| Arc::new(manifest)))
}
