//! Avoids fetching chunks that are already on this machine.
//!
//! An array that was edited in one place shares all other chunks with its earlier version. Those
//! are copied from the other blob, and each is checked. Chunks can also be copied from a file of
//! another process on this machine.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU32, Ordering};

use super::checksums::HashedChunk;
use super::error::{ReadError, ReserveError, WriteError};
use super::{Blob, InUse};
use crate::buffer::Buffer;
use crate::threads;

/// Why collecting a blob's chunks from local sources failed. Trying again may help.
#[derive(Debug, thiserror::Error)]
pub enum GatherError {
    /// A chunk that is recorded as stored cannot be verified.
    #[error("cannot verify the part of the data that is already on this machine's disk")]
    VerifyExisting(#[source] ReadError),
    /// There is no space for the missing chunks.
    #[error(transparent)]
    NoSpace(ReserveError),
    /// Writing the copy of a locally found chunk failed.
    #[error("copying from a local file failed")]
    Copy(#[source] WriteError),
}

impl Blob {
    /// Reserves the byte `range` as [`Blob::reserve`] does, verifies the chunks that are recorded
    /// as stored, and copies missing chunks from other blobs of the store. Afterwards
    /// [`Blob::present_chunks`] lists the intact chunks. A damaged chunk counts as missing.
    ///
    /// # Errors
    /// There is no room, or the disk refuses.
    pub fn gather_local(&self, range: Range<u64>) -> Result<InUse, GatherError> {
        self.gather_with_file(range, None)
    }

    /// As [`Blob::gather_local`], but also copies from `file`, which should hold the same bytes as
    /// this blob. Only chunks with the right hash are copied.
    ///
    /// # Errors
    /// As [`Blob::gather_local`].
    pub fn gather_with_file(
        &self,
        range: Range<u64>,
        file: Option<&File>,
    ) -> Result<InUse, GatherError> {
        let chunks = self.manifest().chunks_covering(range.clone());
        let in_use = self.reserve(range).map_err(GatherError::NoSpace)?;
        self.body.scrub(chunks.clone()).map_err(GatherError::VerifyExisting)?;
        let here = self.body.chunk_presence();
        let missing: Vec<u32> = chunks.filter(|index| !here[*index as usize]).collect();
        let next = AtomicU32::new(0);
        threads::run_in_parallel(missing.len(), || {
            let mut bytes = Buffer::from_pool();
            while let Some(index) = missing.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                let is_here = self.copy_from_other_blobs(*index, &mut bytes)?;
                if let Some(file) = file.filter(|_| !is_here) {
                    self.copy_from_file(file, *index, &mut bytes)?;
                }
            }
            Ok(())
        })?;
        Ok(in_use)
    }

    /// Copies a chunk from `file`, if the file has the right bytes there.
    fn copy_from_file(
        &self,
        file: &File,
        index: u32,
        bytes: &mut Buffer,
    ) -> Result<(), GatherError> {
        let Some(range) = self.manifest().chunk_byte_range(index) else { return Ok(()) };
        let is_read =
            file.read_exact_at(bytes.resize(range.end - range.start), range.start).is_ok();
        if is_read && self.body.check_chunk(index, bytes).is_ok() {
            self.body.write_hashed(index, HashedChunk::of(bytes)).map_err(GatherError::Copy)?;
        }
        Ok(())
    }

    /// Copies a chunk from another blob. Returns whether one had it.
    fn copy_from_other_blobs(&self, index: u32, bytes: &mut Buffer) -> Result<bool, GatherError> {
        let Some(chunk) = self.manifest().chunks().get(index as usize) else { return Ok(false) };
        for (other, at) in self.store().blobs_with_chunk(chunk, &self.id()) {
            // An unreadable chunk counts as absent. The length is checked because a manifest may
            // list a chunk at an index where it does not fit.
            if other.body.read_chunk(at, bytes).is_ok()
                && self.body.has_expected_length(index, bytes)
            {
                self.body.write_hashed(index, HashedChunk::of(bytes)).map_err(GatherError::Copy)?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}
