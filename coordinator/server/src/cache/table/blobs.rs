//! The blobs of cached results. Only the cache of an embedded cluster has their files. In other
//! clusters, workers keep them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::blob::{BlobRef, ChunkId, Manifest};
use allhands_common::caching::{CacheKey, CachedFunction};
use allhands_common::id::BlobId;
use allhands_store::blobs::{Blob, ReadError};
use heed::RoTxn;

use super::{Changes, ImportedBlob, Table, blobs_of};

impl Table {
    /// Saves those of `blobs` that the cache lacks, or whose files are damaged. Blobs that the
    /// previous result of `key` used are saved in any case, so that a refresh also repairs damage
    /// that came after this process had verified the file.
    ///
    /// # Errors
    /// A blob cannot be read or written.
    pub(in crate::cache) fn import_blobs(
        &self,
        key: &CacheKey,
        blobs: &[Blob],
    ) -> Result<Vec<ImportedBlob>, ReadError> {
        let before = || {
            let txn = self.env.read_txn().ok()?;
            Some(blobs_of(self.results.get(&txn, &key.0).ok()??))
        };
        let before = before().unwrap_or_default();
        let is_there = |blob: &Blob| {
            let is_anew = before.iter().any(|old| old.id == blob.id());
            let txn = self.env.read_txn().ok().filter(|_| !is_anew);
            txn.is_some_and(|txn| self.has_blob_file(&txn, &blob.id()).unwrap_or(false))
                && self.blob_files.is_intact(blob.manifest())
        };
        let missing = blobs.iter().filter(|blob| !is_there(blob));
        let import = missing.map(|blob| {
            let io = |source| ReadError::Io { id: blob.id(), path: PathBuf::new(), source };
            let path = self.blob_files.new_private_path().map_err(io)?;
            blob.save(&path)?;
            Ok(ImportedBlob { manifest: Arc::clone(blob.manifest()), path })
        });
        import.collect()
    }

    /// [Writes](Self::write) results along with their imported blobs. Writes nothing and returns
    /// `false` if a blob is missing.
    pub(in crate::cache) fn write_with_blobs(
        &self,
        changes: &Changes,
        known_functions: &BTreeMap<u64, CachedFunction>,
        imported: Vec<ImportedBlob>,
    ) -> Result<bool, heed::Error> {
        let mut txn = self.write_txn()?;
        for ImportedBlob { manifest, path } in imported {
            let id = manifest.id();
            // May replace a file that was removed, left by a crash, or corrupted.
            self.blob_files.put(&id, &path).map_err(heed::Error::Io)?;
            let uses = self.blobs.get(&txn, &id.0)?.and_then(<[u8]>::first_chunk);
            let uses = uses.copied().unwrap_or_default();
            let mut row = [uses, manifest.bytes().to_le_bytes()].concat();
            for chunk in manifest.chunks() {
                row.extend_from_slice(&chunk.0);
            }
            self.blobs.put(&mut txn, &id.0, &row)?;
        }
        for blob in changes.results.values().flatten().flat_map(|bytes| blobs_of(bytes)) {
            // Another process may have removed a blob that was still there during the import.
            if !self.has_blob_file(&txn, &blob.id)? {
                return Ok(false);
            }
        }
        self.apply_changes(&mut txn, changes, known_functions)?;
        txn.commit()?;
        Ok(true)
    }

    /// Removes files left by a crash, which the table does not know.
    pub(in crate::cache) fn remove_orphan_files(&self) -> Result<(), heed::Error> {
        // The transaction keeps other processes from adding a file meanwhile.
        let txn = self.write_txn()?;
        for blob in self.blob_files.list() {
            if self.blobs.get(&txn, &blob.0)?.is_none() {
                self.blob_files.remove(&blob);
            }
        }
        Ok(())
    }

    fn has_blob_file(&self, txn: &RoTxn<'_>, blob: &BlobId) -> Result<bool, heed::Error> {
        let bytes = self.blobs.get(txn, &blob.0)?.and_then(decode_blob_length);
        Ok(bytes.is_some_and(|bytes| self.blob_files.has_file_of_size(blob, bytes)))
    }

    /// Where an embedded cluster's cache has the file of a blob.
    pub(in crate::cache) fn blob_path(&self, blob: &BlobId) -> PathBuf {
        self.blob_files.path(blob)
    }

    /// All blobs that results need.
    pub(in crate::cache) fn needed_blobs(&self) -> Result<Vec<BlobRef>, heed::Error> {
        let txn = self.env.read_txn()?;
        let mut needed = Vec::new();
        for row in self.blobs.iter(&txn)? {
            let (id, row) = row?;
            if let (Ok(id), Some(bytes)) = (id.try_into(), decode_blob_length(row)) {
                needed.push(BlobRef { id: BlobId(id), bytes });
            }
        }
        Ok(needed)
    }
}

/// Reads a blob's length from its row.
fn decode_blob_length(row: &[u8]) -> Option<u64> {
    let (length, _) = row.get(8..)?.split_first_chunk()?;
    Some(u64::from_le_bytes(*length))
}

/// Reads a blob's manifest from its row.
pub(super) fn decode_manifest(row: &[u8]) -> Option<Manifest> {
    let (chunks, _) = row.get(16..)?.as_chunks();
    Manifest::new(decode_blob_length(row)?, chunks.iter().map(|chunk| ChunkId(*chunk)).collect())
        .ok()
}
