//! A handle on one blob of the store.

use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use allhands_common::blob::{BlobId, Manifest};
use bytes::Bytes;

use super::Store;
use super::body::{BlobBody, WriteOutcome};
use super::checksums::HashedChunk;
use super::error::{ReadError, ReserveError, WriteError};
use super::in_use::InUse;
use super::verified::VerifiedChunk;
use crate::buffer::Buffer;
use crate::map::{FileRange, Map, MapError};

/// A handle on a blob, complete or not. The blob is not evicted while a clone of the handle exists.
/// Memory maps stay valid after the handle is dropped. A partial handle ([`Store::reserve_part`])
/// protects only the chunks that are [in use](InUse).
#[derive(Debug, Clone)]
pub struct Blob {
    pub(super) body: Arc<BlobBody>,
    guard: Arc<HandleGuard>,
}

/// Releases the handle when the last clone is dropped.
#[derive(Debug)]
struct HandleGuard {
    store: Store,
    body: Arc<BlobBody>,
    /// Whether the handle protects only the chunks in use, instead of the whole blob.
    is_partial: bool,
}

impl Drop for HandleGuard {
    fn drop(&mut self) {
        drop(self.store.release_handle(&self.body, self.is_partial));
    }
}

impl Blob {
    /// The index must already count this handle.
    pub(super) fn new(store: Store, body: Arc<BlobBody>, is_partial: bool) -> Self {
        Self { body: body.clone(), guard: Arc::new(HandleGuard { store, body, is_partial }) }
    }

    pub fn id(&self) -> BlobId {
        self.body.id
    }

    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.body.manifest
    }

    /// Whether all chunks are here. Chunks found when the store was opened are assumed intact until
    /// their first use.
    pub fn is_complete(&self) -> bool {
        self.body.is_complete()
    }

    /// The index ranges of the chunks that are believed to be on disk, verified or not.
    pub fn present_chunks(&self) -> Vec<Range<u32>> {
        matching_ranges(self.body.chunk_presence(), true)
    }

    /// The index ranges of the chunks that are not on disk.
    pub fn missing_chunks(&self) -> Vec<Range<u32>> {
        matching_ranges(self.body.chunk_presence(), false)
    }

    /// Allocates disk space for the chunks that cover the byte `range`, so that they can be written
    /// however full the disk gets. The returned guard protects them from eviction. If others use
    /// the needed space, waits for a limited time, and reserves nothing meanwhile.
    ///
    /// # Errors
    /// There is no room, even after evicting everything possible.
    pub fn reserve(&self, range: Range<u64>) -> Result<InUse, ReserveError> {
        let chunks = self.manifest().chunks_covering(range);
        let bytes = self.body.disk_bytes_of(std::slice::from_ref(&chunks));
        self.store().retry_while_full(bytes, || {
            let in_use = InUse::new(self, chunks.clone());
            self.store().allocate_space(&self.body, chunks.clone()).map(|()| in_use)
        })
    }

    /// Writes chunk `index`, unless it is here. Several threads may write chunks of one blob. If
    /// they write the same chunk, it is written once. Durable after [`Store::make_durable`].
    ///
    /// # Errors
    /// The bytes do not match the chunk's hash, or the write fails.
    pub fn write_chunk(&self, index: u32, bytes: &[u8]) -> Result<WriteOutcome, WriteError> {
        self.body.check_chunk(index, bytes)?;
        self.write_checked(index, bytes)
    }

    /// As [`Blob::write_chunk`], without hashing again: only compares the verified id with the
    /// manifest.
    ///
    /// # Errors
    /// The id is not that of chunk `index`, or the write fails.
    pub fn write_verified(
        &self,
        index: u32,
        chunk: &VerifiedChunk,
    ) -> Result<WriteOutcome, WriteError> {
        self.body.check_verified(index, chunk)?;
        self.write_checked(index, chunk.bytes())
    }

    fn write_checked(&self, index: u32, bytes: &[u8]) -> Result<WriteOutcome, WriteError> {
        let _in_use = InUse::new(self, index..index + 1);
        self.store().allocate_space(&self.body, index..index + 1).map_err(WriteError::NoSpace)?;
        self.body.write_hashed(index, HashedChunk::of(bytes))
    }

    /// Reads chunk `index`. Every read checks it for corruption.
    ///
    /// # Errors
    /// The chunk is missing or damaged. A damaged chunk counts as missing from then on.
    pub fn read_chunk(&self, index: u32) -> Result<Bytes, ReadError> {
        let mut bytes = Buffer::from_pool();
        self.body.read_chunk(index, &mut bytes)?;
        Ok(bytes.freeze())
    }

    /// Checks all chunks that were not checked since the store was opened, or not recently.
    ///
    /// # Errors
    /// A chunk is missing or damaged. A damaged chunk counts as missing from then on.
    pub fn verify(&self) -> Result<(), ReadError> {
        self.body.open_verified(0..self.manifest().chunks().len() as u32).map(drop)
    }

    /// Whether the chunks that cover the byte `range` are believed to be on disk.
    pub fn has_range(&self, range: Range<u64>) -> bool {
        self.body.has_chunks(self.manifest().chunks_covering(range))
    }

    /// Whether the chunks that cover the byte `range` are on disk and were verified recently.
    pub fn has_verified(&self, range: Range<u64>) -> bool {
        self.body.has_verified(self.manifest().chunks_covering(range))
    }

    /// Protects the chunks that cover the bytes `range` from eviction.
    pub fn protect(&self, range: Range<u64>) -> InUse {
        InUse::new(self, self.manifest().chunks_covering(range))
    }

    /// Maps the bytes `range`. Only the chunks that cover it must be here, and only they are
    /// checked.
    ///
    /// # Errors
    /// A chunk is not here or is damaged, the blob is shorter, or the system refuses.
    pub fn map(&self, range: Range<u64>) -> Result<Map, ReadError> {
        let length = self.check_range(&range)?;
        let file = self.body.open_verified(self.manifest().chunks_covering(range.clone()))?;
        crate::map::map(file.as_fd(), range.start, length).map_err(|source| self.map_error(source))
    }

    /// Returns the bytes `range` as a read-only descriptor, for another process to map.
    ///
    /// # Errors
    /// As [`Blob::map`].
    pub fn file_range(&self, range: Range<u64>) -> Result<FileRange, ReadError> {
        let bytes = self.check_range(&range)?;
        let file = self.body.open_verified(self.manifest().chunks_covering(range.clone()))?;
        let file = file.as_fd().try_clone_to_owned().map_err(|source| {
            let path = self.body.paths.data.clone();
            ReadError::Io { id: self.id(), path, source }
        })?;
        Ok(FileRange { file, offset: range.start, bytes })
    }

    pub(super) fn store(&self) -> &Store {
        &self.guard.store
    }

    /// Checks that `range` is within the blob, and returns its length.
    fn check_range(&self, range: &Range<u64>) -> Result<u64, ReadError> {
        let id = self.id();
        let bytes = self.manifest().bytes();
        let at = range.start.max(range.end);
        if at > bytes {
            return Err(ReadError::OutOfRange { id, bytes, at });
        }
        Ok(range.end.saturating_sub(range.start))
    }

    fn map_error(&self, source: MapError) -> ReadError {
        ReadError::Map { id: self.id(), source }
    }
}

/// The ranges of indices at which `flags` equals `wanted`.
pub(super) fn matching_ranges(
    flags: impl IntoIterator<Item = bool>,
    wanted: bool,
) -> Vec<Range<u32>> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for (index, flag) in (0..).zip(flags) {
        match runs.last_mut() {
            _ if flag != wanted => {}
            Some(last) if last.end == index => last.end += 1,
            _ => runs.push(index..index + 1),
        }
    }
    runs
}
