//! Blocking work, run on the blocking pool: calls into the store, and hashing.

use std::ops::Range;
use std::sync::Arc;

use allhands_common::blob::{BlobId, ChunkId, Manifest};
use allhands_common::chain::chain;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::wire::data::{ChunkSet, MANIFEST_PAGE_IDS_MAX};
use bytes::{BufMut, Bytes, BytesMut};

use super::CompletedFetch;
use crate::store::{BlobGuard, ChunkLookup, ChunkStore, StoreError, VerifiedChunk};

pub(super) type Store = Arc<dyn ChunkStore>;

/// A blob in the store, with room for the wanted bytes, and the chunks that are already present.
#[derive(Debug)]
pub(super) struct OpenedBlob {
    pub(super) manifest: Arc<Manifest>,
    pub(super) present_chunks: ChunkSet,
    /// Keeps the wanted bytes in the store.
    pub(super) guard: BlobGuard,
}

fn open_blob(
    store: &dyn ChunkStore,
    manifest: Arc<Manifest>,
    bytes: Option<Range<u64>>,
) -> Result<OpenedBlob, StoreError> {
    let bytes = bytes.unwrap_or_else(|| 0..manifest.bytes());
    let (present_chunks, guard) = store.prepare_fetch(&manifest, bytes)?;
    Ok(OpenedBlob { manifest, present_chunks, guard })
}

/// The result of verifying and storing a chunk or manifest.
#[derive(Debug)]
pub(super) enum WriteResult<T> {
    Written(T),
    /// Verification failed.
    Corrupt,
    Failed(StoreError),
}

async fn run_blocking<T: Send + 'static>(
    job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    spawn_blocking(job).await.unwrap_or_else(|error| {
        // The panic hook has printed the details. Tokio's message is left out, because users would
        // mistake its task number for one of their own tasks.
        let what = match error.is_panic() {
            true => "the data store panicked (this is a bug in allhands)",
            false => "the data store is shutting down",
        };
        Err(StoreError { what: what.to_owned(), retry_can_help: false, source: None })
    })
}

/// The blob's manifest, if the store has it.
pub(super) async fn manifest(
    store: Store,
    blob: BlobId,
) -> Result<Option<Arc<Manifest>>, StoreError> {
    run_blocking(move || store.manifest(blob)).await
}

/// Opens a blob and reserves room for `bytes`. Returns `None` if the store lacks the manifest.
pub(super) async fn open_existing(
    store: Store,
    blob: BlobId,
    bytes: Option<Range<u64>>,
) -> Result<Option<OpenedBlob>, StoreError> {
    run_blocking(move || {
        let Some(manifest) = store.manifest(blob)? else { return Ok(None) };
        open_blob(&*store, manifest, bytes).map(Some)
    })
    .await
}

/// Joins the pieces of a chunk, verifies it and writes it.
pub(super) async fn store_chunk(
    store: Store,
    blob: BlobId,
    chunk: u32,
    id: ChunkId,
    pieces: Vec<Bytes>,
) -> WriteResult<()> {
    let kept = run_blocking(move || match VerifiedChunk::from_pieces(&pieces, &id) {
        Some(verified) => store.write(blob, chunk, &verified).map(Some),
        None => Ok(None),
    });
    match kept.await {
        Ok(Some(())) => WriteResult::Written(()),
        Ok(None) => WriteResult::Corrupt,
        Err(error) => WriteResult::Failed(error),
    }
}

/// Reserves store space for the byte range `bytes` of the manifest's blob, or for all of it if
/// `None`.
pub(super) async fn reserve(
    store: Store,
    manifest: Arc<Manifest>,
    bytes: Option<Range<u64>>,
) -> Result<OpenedBlob, StoreError> {
    run_blocking(move || open_blob(&*store, manifest, bytes)).await
}

/// Verifies a manifest against the blob's id, and stores it.
pub(super) async fn store_manifest(
    store: Store,
    blob: BlobId,
    bytes: u64,
    ids: Vec<ChunkId>,
) -> WriteResult<CompletedFetch> {
    let kept = run_blocking(move || {
        let Ok(manifest) = Manifest::new(bytes, ids) else { return Ok(None) };
        if manifest.id() != blob {
            return Ok(None);
        }
        let guard = store.open_blob(&manifest)?;
        Ok(Some(CompletedFetch { manifest: Arc::new(manifest), guard }))
    });
    match kept.await {
        Ok(Some(kept)) => WriteResult::Written(kept),
        Ok(None) => WriteResult::Corrupt,
        Err(error) => WriteResult::Failed(error),
    }
}

/// Reads a chunk for a requester. A read error counts as absent.
pub(super) async fn read_chunk(store: Store, blob: BlobId, chunk: u32) -> ChunkLookup {
    let read = run_blocking(move || store.read(blob, chunk)).await;
    read.unwrap_or_else(|error| {
        tracing::warn!(%blob, chunk, error = chain(&error), "cannot send a chunk to a peer");
        ChunkLookup::Absent
    })
}

/// The chunks of a blob that this node can serve.
pub(super) async fn present_chunks(store: Store, blob: BlobId) -> ChunkSet {
    run_blocking(move || store.present_chunks(blob)).await.unwrap_or_else(|error| {
        tracing::warn!(%blob, error = chain(&error), "cannot list the stored chunks of a blob");
        ChunkSet::new()
    })
}

/// Reads a page of a manifest for a requester: the blob's length, and chunk ids from `first` on.
pub(super) async fn manifest_page(store: Store, blob: BlobId, first: u32) -> Option<(u64, Bytes)> {
    let page = run_blocking(move || {
        let Some(manifest) = store.manifest(blob)? else { return Ok(None) };
        let ids = manifest.chunks().get(first as usize..).unwrap_or_default();
        let ids = &ids[..ids.len().min(MANIFEST_PAGE_IDS_MAX as usize)];
        let mut page = BytesMut::with_capacity(ids.len() * 32);
        for id in ids {
            page.put_slice(&id.0);
        }
        Ok(Some((manifest.bytes(), page.freeze())))
    });
    page.await.unwrap_or_else(|error| {
        tracing::warn!(%blob, error = chain(&error), "cannot read a blob's list of chunks");
        None
    })
}
