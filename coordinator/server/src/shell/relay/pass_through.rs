//! The store that the relay serves from. It appears to have every blob in full, and fetches each
//! chunk on request.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use allhands_common::blob::{BlobId, BlobRef, Manifest};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::{ChunkRange, ChunkSet, Holder};
use allhands_os::sync::Mutex;
use allhands_transfer::node::{Fetch, Transfer};
use allhands_transfer::store::{BlobGuard, ChunkLookup, ChunkStore, StoreError, VerifiedChunk};
use tokio::runtime::Handle;

use super::cache::Cache;

/// The most blobs whose holders the relay remembers. If a blob's entry is dropped, the node that
/// needs the blob asks the leader again.
const SOURCES_MAX: usize = 4096;

/// Timeout for one chunk. The requester has given up by then.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The holders of the relayed blobs.
#[derive(Debug, Default)]
pub(super) struct Sources(Mutex<SortedMap<BlobId, Source>>);

/// A blob's length and holders.
type Source = (u64, Vec<(Holder, bool)>);

impl Sources {
    pub(super) fn insert(&self, blob: BlobRef, holders: Vec<(Holder, bool)>) {
        let mut entries = self.0.lock();
        if entries.len() >= SOURCES_MAX && !entries.contains_key(&blob.id) {
            entries.pop_first();
        }
        entries.insert(blob.id, (blob.bytes, holders));
    }

    fn get(&self, blob: BlobId) -> Option<Source> {
        self.0.lock().get(&blob).cloned()
    }
}

#[derive(Debug)]
pub(super) struct PassThroughStore {
    cache: Arc<Cache>,
    sources: Arc<Sources>,
    /// The transfer node that serves this store, and also fetches for it.
    node: OnceLock<Transfer>,
    /// The manifests of the blobs that are files of this coordinator, while those exist.
    files: Mutex<SortedMap<BlobId, Weak<Manifest>>>,
    runtime: Handle,
}

impl PassThroughStore {
    pub(super) const fn new(cache: Arc<Cache>, sources: Arc<Sources>, runtime: Handle) -> Self {
        Self { cache, sources, node: OnceLock::new(), files: Mutex::new(SortedMap::new()), runtime }
    }

    /// Sets the node that fetches requested chunks.
    pub(super) fn set_node(&self, node: Transfer) {
        self.node.get_or_init(|| node);
    }

    pub(super) fn add_file(&self, manifest: &Arc<Manifest>) {
        let mut files = self.files.lock();
        files.retain(|_, manifest| manifest.strong_count() > 0);
        files.insert(manifest.id(), Arc::downgrade(manifest));
    }

    fn file_manifest(&self, blob: BlobId) -> Option<Arc<Manifest>> {
        self.files.lock().get(&blob)?.upgrade()
    }

    /// Fetches a byte range of a blob into the cache, and returns the manifest. Blocks.
    fn fetch_range(&self, blob: BlobId, bytes: Range<u64>) -> Option<Arc<Manifest>> {
        let (blob_bytes, holders) = self.sources.get(blob)?;
        let fetch =
            Fetch { blob, blob_bytes, byte_range: Some(bytes), holders, timeout: FETCH_TIMEOUT };
        match self.runtime.block_on(self.node.get()?.fetch(fetch)) {
            Ok(fetched) => Some(fetched.manifest),
            Err(error) => {
                let error = allhands_common::chain::chain(&error);
                tracing::warn!(%blob, error, "cannot fetch the data to relay to a program or worker");
                None
            }
        }
    }
}

impl ChunkStore for PassThroughStore {
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError> {
        let known = self.cache.manifest(blob)?.or_else(|| self.file_manifest(blob));
        Ok(known.or_else(|| self.fetch_range(blob, 0..0)))
    }

    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError> {
        let manifest = self.manifest(blob)?;
        let chunks = manifest.map_or(0, |manifest| manifest.chunks().len());
        let all = ChunkRange::new(0, u32::try_from(chunks).unwrap_or(u32::MAX));
        Ok(Some(all).filter(|all| !all.is_empty()).into_iter().collect())
    }

    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError> {
        if let Some(bytes) = self.cache.chunk(blob, chunk) {
            return Ok(ChunkLookup::Intact(bytes));
        }
        let range = self.manifest(blob)?.and_then(|manifest| manifest.chunk_byte_range(chunk));
        let fetched = range.and_then(|range| self.fetch_range(blob, range));
        let bytes = fetched.and_then(|_| self.cache.chunk(blob, chunk));
        Ok(bytes.map_or(ChunkLookup::Absent, ChunkLookup::Intact))
    }

    fn prepare_fetch(
        &self,
        _manifest: &Manifest,
        _bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError> {
        Err(read_only_error())
    }

    fn open_blob(&self, _manifest: &Manifest) -> Result<BlobGuard, StoreError> {
        Err(read_only_error())
    }

    fn write(&self, _blob: BlobId, _chunk: u32, _bytes: &VerifiedChunk) -> Result<(), StoreError> {
        Err(read_only_error())
    }
}

/// The error for writes to this store. Fetched chunks go to the cache instead.
fn read_only_error() -> StoreError {
    StoreError {
        what: "the relay was asked to store data, but only forwards it (this is a bug in allhands)"
            .into(),
        retry_can_help: false,
        source: None,
    }
}
