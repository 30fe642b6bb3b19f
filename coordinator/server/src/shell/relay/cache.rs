//! The relay's memory: the most recent chunks, kept for other nodes that request them soon.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use allhands_common::blob::{BlobId, Manifest};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::{ChunkRange, ChunkSet};
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_transfer::store::{BlobGuard, ChunkLookup, ChunkStore, StoreError, VerifiedChunk};
use bytes::Bytes;

/// Limit on cached chunks: 128 MiB, twice what may be in flight.
const CHUNKS_MAX: usize = 128;

/// Limit on cached manifests. Each takes 32 bytes per MiB of its blob.
const MANIFESTS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Cache(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    manifests: SortedMap<BlobId, Arc<Manifest>>,
    chunks: SortedMap<(BlobId, u32), Bytes>,
    /// The cached chunks, oldest first.
    eviction_order: VecDeque<(BlobId, u32)>,
}

impl Cache {
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.0.lock()
    }

    pub(super) fn chunk(&self, blob: BlobId, chunk: u32) -> Option<Bytes> {
        self.contents().chunks.get(&(blob, chunk)).cloned()
    }
}

impl ChunkStore for Cache {
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError> {
        Ok(self.contents().manifests.get(&blob).cloned())
    }

    fn open_blob(&self, manifest: &Manifest) -> Result<BlobGuard, StoreError> {
        let mut contents = self.contents();
        if contents.manifests.len() >= MANIFESTS_MAX {
            contents.manifests.pop_first();
        }
        contents.manifests.insert(manifest.id(), Arc::new(manifest.clone()));
        Ok(BlobGuard::new(()))
    }

    fn prepare_fetch(
        &self,
        manifest: &Manifest,
        _bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError> {
        let hold = self.open_blob(manifest)?;
        Ok((self.present_chunks(manifest.id())?, hold))
    }

    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError> {
        let contents = self.contents();
        let here = contents.chunks.range((blob, 0)..=(blob, u32::MAX));
        Ok(here.map(|((_, chunk), _)| ChunkRange::new(*chunk, chunk + 1)).collect())
    }

    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError> {
        Ok(self.chunk(blob, chunk).map_or(ChunkLookup::Absent, ChunkLookup::Intact))
    }

    fn write(&self, blob: BlobId, chunk: u32, bytes: &VerifiedChunk) -> Result<(), StoreError> {
        let mut contents = self.contents();
        if contents.chunks.insert((blob, chunk), bytes.bytes().clone()).is_none() {
            contents.eviction_order.push_back((blob, chunk));
        }
        while contents.eviction_order.len() > CHUNKS_MAX
            && let Some(oldest) = contents.eviction_order.pop_front()
        {
            contents.chunks.remove(&oldest);
        }
        Ok(())
    }
}
