//! Blobs that outlive a store: their files are saved elsewhere, and come back as *external* blobs.
//!
//! The store of an embedded cluster is deleted when its program ends, so the result cache keeps
//! blobs in a directory of its own. A later program that finds a blob in the cache hard-links the
//! file into its store, without copying or hashing it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::blob::{BlobId, Manifest};

use super::body::{BlobBody, ChunkState};
use super::error::ReadError;
use super::in_use::InUse;
use super::layout::BlobPaths;
use super::put::hash_chunks;
use super::{Blob, Store};

impl Blob {
    /// Saves the blob durably as the new file `path`, which outlives this store. On the same disk
    /// this is a hard link to a file that is no longer written.
    ///
    /// # Errors
    /// The blob is not complete, or the disk fails.
    pub fn save(&self, path: &Path) -> Result<(), ReadError> {
        let _in_use = InUse::new(self, 0..self.manifest().chunks().len() as u32);
        self.verify()?;
        let saved = link_or_copy(&self.body.paths.data, path);
        saved.and_then(|()| File::open(path)?.sync_all()).map_err(|source| ReadError::Io {
            id: self.id(),
            path: path.to_owned(),
            source,
        })
    }
}

impl Store {
    /// Adds the complete blob in the file `path` as an external blob. The store owns the file from
    /// now on, and removes it with the blob. An external blob does not count towards the quota and
    /// is not hashed: the caller vouches for its bytes. Returns `None` if the file has the wrong
    /// length, or the store has an incomplete copy.
    pub fn add_external(&self, manifest: Manifest, path: PathBuf) -> Option<Blob> {
        let id = manifest.id();
        let is_whole = fs::metadata(&path).is_ok_and(|file| file.len() == manifest.bytes());
        let mut index = self.lock_index();
        if !is_whole || index.get(&id).is_some() {
            drop(index);
            // If this fails, the next cleanup of that directory removes it.
            _ = fs::remove_file(path);
            return self.get(&id).filter(Blob::is_complete);
        }
        let renewed = path.with_extension("renewed");
        let entry = PathBuf::new();
        let paths = BlobPaths { data: path, entry, renewed };
        let chunks = vec![ChunkState::Proven; manifest.chunks().len()];
        let body = BlobBody::new(Arc::clone(&self.inner.disk), paths, id, manifest, chunks);
        let body = Arc::new(body.into_external());
        let used = index.tick();
        index.insert(Arc::clone(&body), used);
        index.acquire_handle(&id, false);
        drop(index);
        Some(self.new_handle(body, None, false))
    }
}

impl Store {
    /// If the store has this blob as an external blob, hashes it for the first time and removes it
    /// if it is corrupt. Called before the same blob is stored again.
    pub(super) fn remove_external_if_corrupt(&self, id: &BlobId) {
        let Some(blob) = self.peek(id).filter(|blob| blob.body.is_external) else { return };
        let found = blob
            .map(0..blob.manifest().bytes())
            .ok()
            .and_then(|map| hash_chunks(&map, |_| ()).ok());
        if found.is_none_or(|(found, _)| found.id() != *id) {
            tracing::warn!(blob = %id, "a stored blob is damaged on disk; replacing it with the new copy");
            let mut index = self.lock_index();
            // Another thread may already have replaced it.
            let damaged = if index.contains_body(&blob.body) {
                self.remove_locked(&mut index, id)
            } else {
                None
            };
            drop(index);
            drop(damaged);
        }
    }
}

/// Makes `to` a hard link to `from`, or a copy if linking fails, as it does across disks.
///
/// # Errors
/// `to` exists, or the disk fails.
pub fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
        Err(_) => fs::copy(from, to).map(drop),
        Ok(()) => Ok(()),
    }
}
