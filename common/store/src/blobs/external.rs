//! Blobs that outlive a store: their files are saved elsewhere, and come back as *external* blobs.
//!
//! The store of an embedded cluster is deleted when its program ends, so the result cache keeps
//! blobs in a directory of its own. A later program that finds a blob in the cache checks the file
//! ([`is_file_intact`]), and hard-links it into its store.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use allhands_common::blob::{BlobId, ChunkId, Manifest};

use super::body::{BlobBody, ChunkState};
use super::error::ReadError;
use super::in_use::InUse;
use super::layout::BlobPaths;
use super::put::hash_chunks;
use super::{Blob, Store};
use crate::buffer::Buffer;
use crate::threads;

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
    /// If the store has this blob as an external blob, hashes it and removes it if it is corrupt.
    /// Called before the same blob is stored again, which is the chance to repair it.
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

/// Whether the file at `path` has exactly the bytes that `manifest` describes.
///
/// # Errors
/// The file cannot be read.
pub fn is_file_intact(path: &Path, manifest: &Manifest) -> io::Result<bool> {
    let file = File::open(path)?;
    if file.metadata()?.len() != manifest.bytes() {
        return Ok(false);
    }

    let next = AtomicU32::new(0);
    let is_intact = AtomicBool::new(true);
    threads::run_in_parallel(manifest.chunks().len(), || -> io::Result<()> {
        let mut buffer = Buffer::from_pool();
        while is_intact.load(Ordering::Relaxed) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(range) = manifest.chunk_byte_range(index) else { break };

            // Through a map, a bad sector would end the process with SIGBUS.
            let bytes = buffer.resize(range.end - range.start);
            file.read_exact_at(bytes, range.start)?;
            if ChunkId::of(bytes) != manifest.chunks()[index as usize] {
                is_intact.store(false, Ordering::Relaxed);
            }
        }
        Ok(())
    })?;

    Ok(is_intact.into_inner())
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
