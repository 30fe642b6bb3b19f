//! Implements [`ChunkStore`] for this machine's on-disk [`Store`]. Reading or writing one chunk
//! does not protect the blob's other chunks from eviction.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

use allhands_common::blob::{BlobId, Manifest};
use allhands_common::wire::data::{ChunkRange, ChunkSet};
use allhands_store::blobs::{Blob, GatherError, ReadError, Store, VerifiedChunk, WriteError};

use super::{BlobGuard, ChunkLookup, ChunkStore, StoreError};

/// The message of write errors. The caller adds the blob's id, and the error's source gives the
/// cause.
const WRITE_ERROR_MESSAGE: &str = "cannot store the data";

impl ChunkStore for Store {
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError> {
        Ok(self.get_partial(&blob).map(|blob| Arc::clone(blob.manifest())))
    }

    fn open_blob(&self, manifest: &Manifest) -> Result<BlobGuard, StoreError> {
        // Space is reserved later, by `prepare_fetch`.
        let blob = self
            .reserve_part(manifest, 0..0)
            .map_err(|source| store_error(WRITE_ERROR_MESSAGE, true, source))?;
        Ok(BlobGuard::new(blob))
    }

    fn prepare_fetch(
        &self,
        manifest: &Manifest,
        bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError> {
        let held = self.reserve_part(manifest, 0..0).map_err(GatherError::NoSpace);
        let in_use = held
            .and_then(|held| held.gather_local(bytes))
            .map_err(|source| store_error(WRITE_ERROR_MESSAGE, true, source))?;
        Ok((present_chunks(in_use.blob()), BlobGuard::new(in_use)))
    }

    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError> {
        Ok(self.get_partial(&blob).as_ref().map(present_chunks).unwrap_or_default())
    }

    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError> {
        let Some(held) = self.get_partial(&blob) else { return Ok(ChunkLookup::Absent) };
        match held.read_chunk(chunk) {
            Ok(bytes) => Ok(ChunkLookup::Intact(bytes)),
            Err(ReadError::Damaged { .. }) => Ok(ChunkLookup::Damaged),
            Err(
                ReadError::Missing { .. } | ReadError::OutOfRange { .. } | ReadError::Gone { .. },
            ) => Ok(ChunkLookup::Absent),
            Err(source @ (ReadError::Io { .. } | ReadError::Map { .. })) => {
                Err(store_error("the stored copy is unusable", true, source))
            }
        }
    }

    fn write(&self, blob: BlobId, chunk: u32, bytes: &VerifiedChunk) -> Result<(), StoreError> {
        let gone = || store_error(WRITE_ERROR_MESSAGE, true, WriteError::Gone { id: blob });
        let held = self.get_partial(&blob).ok_or_else(gone)?;
        let written = held.write_verified(chunk, bytes);
        written.map(drop).map_err(|source| {
            let retry_can_help = match source {
                WriteError::Gone { .. } | WriteError::NoSpace(_) | WriteError::Io { .. } => true,
                WriteError::OutOfRange { .. } | WriteError::HashMismatch { .. } => false,
            };
            store_error(WRITE_ERROR_MESSAGE, retry_can_help, source)
        })
    }
}

fn present_chunks(blob: &Blob) -> ChunkSet {
    blob.present_chunks().into_iter().map(|run| ChunkRange::new(run.start, run.end)).collect()
}

fn store_error(
    what: &str,
    retry_can_help: bool,
    source: impl Error + Send + Sync + 'static,
) -> StoreError {
    StoreError { what: what.to_owned(), retry_can_help, source: Some(Box::new(source)) }
}
