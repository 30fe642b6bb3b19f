//! The interface that a node needs from a chunk store.
//!
//! Its functions may block: they are called on the blocking pool. `disk` implements it for the real
//! store; tests wrap that to inject faults. `programs` adds a directory of programs to any store.

mod disk;
mod programs;

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

pub use allhands_store::blobs::VerifiedChunk;

use allhands_common::blob::{BlobId, Manifest};
use allhands_common::wire::data::ChunkSet;
use bytes::Bytes;

pub use self::programs::{AssemblyGuard, ProgramOverlay};

/// A store of chunks, shared by the whole process.
pub trait ChunkStore: Send + Sync + 'static {
    /// The blob's manifest, if the store has it.
    ///
    /// # Errors
    /// The store cannot be read.
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError>;

    /// Stores a blob's manifest, unless it is there already. The returned guard protects the
    /// manifest from eviction.
    ///
    /// # Errors
    /// There is no room, or the store cannot be written.
    fn open_blob(&self, manifest: &Manifest) -> Result<BlobGuard, StoreError>;

    /// Prepares the range `bytes` of a blob for fetching, and returns the chunks that are present.
    /// Within the range, stored chunks are verified, chunks that other blobs contain are copied,
    /// and space is reserved for the rest. The returned guard protects those chunks and their space
    /// from eviction.
    ///
    /// # Errors
    /// There is no room, or the store cannot be read, or written.
    fn prepare_fetch(
        &self,
        manifest: &Manifest,
        bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError>;

    /// The chunks of a blob that the store believes it has. Empty for an unknown blob.
    ///
    /// # Errors
    /// The store cannot be read.
    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError>;

    /// Reads a chunk, if it is present and intact.
    ///
    /// # Errors
    /// The store cannot be read.
    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError>;

    /// Stores a chunk of an open blob. Does nothing if the chunk is present.
    ///
    /// # Errors
    /// The blob is not open any more, or the store cannot be written.
    fn write(&self, blob: BlobId, chunk: u32, bytes: &VerifiedChunk) -> Result<(), StoreError>;
}

/// The result of reading a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkLookup {
    /// The chunk is present and intact.
    Intact(Bytes),
    /// The chunk is not in the store.
    Absent,
    /// The chunk failed verification, and counts as absent from now on.
    Damaged,
}

/// Keeps a blob in its store while any clone exists.
#[derive(Clone)]
pub struct BlobGuard(Arc<dyn Any + Send + Sync>);

impl BlobGuard {
    /// Wraps a `guard` that keeps the blob until it is dropped.
    pub fn new(guard: impl Any + Send + Sync) -> Self {
        Self(Arc::new(guard))
    }
}

impl fmt::Debug for BlobGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hold({})", Arc::strong_count(&self.0))
    }
}

/// An error of a chunk store.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct StoreError {
    /// The message: what failed, and what to do about it.
    pub what: String,
    /// Whether a retry may succeed.
    pub retry_can_help: bool,
    /// The underlying error, if there is one.
    pub source: Option<Box<dyn Error + Send + Sync>>,
}
