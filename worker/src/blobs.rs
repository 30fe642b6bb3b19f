//! The data that tasks on this machine map into memory: blobs in the chunk store, and *files in
//! place*, which belong to a client in this process and are mapped without a copy.
//!
//! Executors ask for data over their blob socket and get file descriptors (`fetch`, then `lend`).
//! The embedded cluster's client puts its arrays straight into the same store, and registers its
//! files in place. That cluster opens the store on first use, because most programs never need it.
//! `results` holds the blobs that tasks produce, and `kept` those that the leader has told the
//! worker to keep.

mod kept;
mod results;
mod window;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use allhands_common::blob::{BlobId, Content, FileRef};
use allhands_common::chain::chain;
use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::ClusterId;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::sorted::SortedMap;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::blobs::{OpenStoreError, ReadError, Store};
use allhands_store::in_place::{FileInPlace, InPlaceError};
use allhands_store::map::FileRange;
use allhands_store::scratch::usable_bytes;
use allhands_transfer::node::FetchError as Unfetched;
use allhands_transfer::store::BlobGuard;
use tokio::sync::watch;

use self::kept::KeptBlobs;
pub(crate) use self::results::Producer;
use self::results::ResultBlobs;
use crate::fetch::{FetchError, Fetcher};

/// The data that executors can borrow. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Blobs(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    lazy_store: LazyStore,
    /// Fetches remote blobs and announces local ones. `None` in an embedded cluster, whose client
    /// claims results directly.
    fetcher: Option<Fetcher>,
    results: Mutex<ResultBlobs>,
    kept: Mutex<KeptBlobs>,
    files: Mutex<InPlaceFiles>,
    /// Signals that a writer needs space in the store, so executors should unmap unused blobs.
    store_full: watch::Sender<()>,
}

/// The client files that executors map directly, without a copy in the store. Closed files are
/// removed when another is registered.
#[derive(Debug, Default)]
struct InPlaceFiles {
    open: SortedMap<FileRef, Weak<FileInPlace>>,
    /// Each file by its pseudo blob id, and by the id of any real blob with the same contents.
    by_blob_id: HashMap<BlobId, FileRef>,
}

/// Bytes that an executor may map.
#[derive(Debug)]
pub(crate) struct LentRange {
    /// Offset of the first byte within the blob or file.
    pub(crate) start: u64,
    pub(crate) file: FileRange,
    /// The client's file that contains the bytes. `None` if they are in the store.
    pub(crate) client_file: Option<FileRef>,
}

/// The chunk store.
#[derive(Debug)]
enum LazyStore {
    Open(Store),
    /// To be opened when it is first needed.
    Unopened(StoreConfig, Mutex<Option<Store>>),
}

/// The location and quota of a store that is not opened yet.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// Created if it is missing.
    pub dir: PathBuf,
    pub cluster: ClusterId,
    /// The most disk space that the store may use, in bytes.
    pub quota_bytes: u64,
}

impl StoreConfig {
    /// A store in the temporary directory `dir`, with a quota derived from the free space there.
    ///
    /// # Errors
    /// The free space cannot be determined.
    pub fn temporary(dir: PathBuf, cluster: ClusterId) -> io::Result<Self> {
        let quota_bytes = usable_bytes(&dir)?;
        Ok(Self { dir, cluster, quota_bytes })
    }
}

impl Blobs {
    /// Creates the blobs of an embedded cluster's worker. The store is opened on first use, and
    /// deletes a blob as soon as nothing holds it.
    pub fn embedded(config: StoreConfig) -> Self {
        Self::with_store(LazyStore::Unopened(config, Mutex::default()), None)
    }

    /// Creates the blobs of a worker daemon. `fetcher` brings missing blobs into `store`.
    pub fn for_daemon(store: Store, fetcher: Fetcher) -> Self {
        Self::with_store(LazyStore::Open(store), Some(fetcher))
    }

    fn with_store(lazy_store: LazyStore, fetcher: Option<Fetcher>) -> Self {
        let results = Mutex::default();
        let kept = Mutex::default();
        let files = Mutex::default();
        let store_full = watch::Sender::default();
        let blobs = Self(Arc::new(Inner { lazy_store, fetcher, results, kept, files, store_full }));
        if let LazyStore::Open(store) = &blobs.0.lazy_store {
            blobs.install_hooks(store);
        }
        blobs
    }

    /// Hooks into the store: executors are notified when it is full, and writers wait if space will
    /// be freed soon.
    fn install_hooks(&self, store: &Store) {
        let store_full = self.0.store_full.clone();
        store.set_unmap_callback(move || store_full.send_replace(()));
        let blobs = Arc::downgrade(&self.0);
        store.set_wait_callback(move || {
            blobs.upgrade().is_some_and(|blobs| Self(blobs).will_free_space())
        });
    }

    /// Changes whenever executors should drop their cached memory maps.
    pub(crate) fn subscribe_store_full(&self) -> watch::Receiver<()> {
        self.0.store_full.subscribe()
    }

    /// The chunk store, which is opened on first use.
    ///
    /// # Errors
    /// It cannot be opened; the next call tries again.
    pub fn store(&self) -> Result<Store, OpenStoreError> {
        let (config, opened) = match &self.0.lazy_store {
            LazyStore::Open(store) => return Ok(store.clone()),
            LazyStore::Unopened(config, opened) => (config, opened),
        };
        let mut opened = opened.lock();
        if let Some(store) = &*opened {
            return Ok(store.clone());
        }
        let store = Store::open(&config.dir, config.cluster, config.quota_bytes)?;
        store.enable_eager_removal();
        self.install_hooks(&store);
        Ok(opened.insert(store).clone())
    }

    /// The store's directory. It may not exist yet.
    pub(crate) fn dir(&self) -> &Path {
        match &self.0.lazy_store {
            LazyStore::Open(store) => store.dir(),
            LazyStore::Unopened(config, _) => &config.dir,
        }
    }

    /// Lets executors map `file` for as long as its owner keeps it open. If `blob` is given, the
    /// file can also be requested by that id.
    pub fn register_file(&self, file: &Arc<FileInPlace>, blob: Option<BlobId>) {
        let file_ref = file.file_ref();
        let mut files = self.files();
        if !files.open.contains_key(&file_ref) {
            files.open.retain(|_, held| held.strong_count() > 0);
            let InPlaceFiles { open, by_blob_id } = &mut *files;
            by_blob_id.retain(|_, file| open.contains_key(file));
        }
        files.open.insert(file_ref, Arc::downgrade(file));
        let names = blob.into_iter().chain([file_ref.pseudo_blob().id]);
        files.by_blob_id.extend(names.map(|name| (name, file_ref)));
    }

    /// Fetches the bytes `range` of a blob from other machines, if needed. Keep the returned guard
    /// until the bytes are lent, so that they are not evicted.
    pub(crate) async fn fetch(
        &self,
        content: Content,
        range: Range<u64>,
    ) -> Result<Option<BlobGuard>, Cause> {
        match (content, &self.0.fetcher) {
            (Content::Blob { id, bytes }, Some(fetcher)) => {
                match fetcher.fetch(id, bytes, range).await {
                    Ok(hold) => Ok(Some(hold)),
                    // Others may have parts of the blob, but not the missing ones.
                    Err(
                        error @ (FetchError::NobodyHasIt { .. }
                        | FetchError::Transfer(Unfetched::BlobLost { .. })),
                    ) => Err(Cause::BlobLost { message: chain(&error), blob: Some(id) }),
                    Err(FetchError::SourceChanged { path, .. }) => {
                        Err(Cause::SourceChanged { path })
                    }
                    Err(error) => Err(Cause::Unlent { message: chain(&error) }),
                }
            }
            (Content::Blob { .. } | Content::File(_), _) => Ok(None),
        }
    }

    /// Lends the bytes `range` of `content` for an executor to map. The range is widened to aligned
    /// boundaries if the extra bytes are available at once. This blocks on the disk, because chunks
    /// found at startup are hashed before they are first lent.
    pub(crate) fn lend(&self, content: Content, range: Range<u64>) -> Result<LentRange, Cause> {
        match content {
            Content::Blob { id, .. } => self.lend_blob(id, range),
            Content::File(file) => self.lend_file(file, range),
        }
    }

    /// Deletes a blob, unless it is held, kept or mapped. Must be called inside a runtime.
    pub(crate) fn discard(&self, id: &BlobId) {
        let Some(removed) = self.store().ok().and_then(|store| store.remove_unmapped(id)) else {
            return;
        };
        if let Some(fetcher) = &self.0.fetcher {
            fetcher.announce(*id);
        }

        // Freeing the pages takes a while, and the worker's loop must go on.
        spawn_blocking(move || drop(removed));
    }

    fn results(&self) -> MutexGuard<'_, ResultBlobs> {
        self.0.results.lock()
    }

    fn kept(&self) -> MutexGuard<'_, KeptBlobs> {
        self.0.kept.lock()
    }

    fn lend_blob(&self, id: BlobId, range: Range<u64>) -> Result<LentRange, Cause> {
        let unlent = |error: &dyn std::error::Error| Cause::Unlent { message: chain(error) };
        let store = self.store().map_err(|error| unlent(&error))?;
        let lost = |what: &str| Cause::BlobLost {
            message: format!("an array or large value (blob {id}) {what}"),
            blob: None,
        };
        // Only the lent part is protected: unused chunks may be evicted meanwhile.
        let blob = match store.get_partial(&id) {
            Some(blob) => blob,
            // A file in place that is also sent to other machines is requested by its blob id.
            None => match self.file_with_id(&id) {
                Some(file) => return self.lend_file(file, range),
                None => return Err(lost("is not stored on this worker")),
            },
        };
        let lend = |range: Range<u64>| {
            let start = range.start;
            blob.file_range(range).map(|file| LentRange { start, file, client_file: None })
        };
        let _in_use = blob.protect(range.clone());
        let window = window::size_for_quota(store.quota_bytes());
        let wide = window::widen(&range, blob.manifest().bytes(), window);
        // The chunks around the requested range may be evicted at any moment. Lend them only if
        // their hashes are already verified, so that no task waits for the hashing.
        if blob.has_verified(wide.clone())
            && let Ok(lent) = lend(wide)
        {
            return Ok(lent);
        }
        lend(range).map_err(|error| match error {
            // The chunk was there a moment ago. A retry of the task fetches it again.
            ReadError::Damaged { .. } | ReadError::Missing { .. } if self.0.fetcher.is_some() => {
                unlent(&error)
            }
            ReadError::Missing { .. } | ReadError::Gone { .. } => {
                lost("is only partly stored on this worker")
            }
            ReadError::Damaged { .. } => {
                lost("was damaged on the disk of the only machine that had a copy")
            }
            ReadError::OutOfRange { .. } | ReadError::Io { .. } | ReadError::Map { .. } => {
                unlent(&error)
            }
        })
    }

    /// The file in place that is registered under this id.
    fn file_with_id(&self, id: &BlobId) -> Option<FileRef> {
        self.files().by_blob_id.get(id).copied()
    }

    /// The file in place that is registered under this id, if it is still open.
    fn open_file(&self, name: &BlobId) -> Option<Arc<FileInPlace>> {
        let files = self.files();
        files.open.get(files.by_blob_id.get(name)?).and_then(Weak::upgrade)
    }

    /// Whether the whole blob is here, in the store or as a file in place.
    pub(crate) fn has_whole_blob(&self, id: &BlobId) -> bool {
        self.open_file(id).is_some() || self.store().is_ok_and(|store| store.has_complete(id))
    }

    fn lend_file(&self, file: FileRef, range: Range<u64>) -> Result<LentRange, Cause> {
        let found = self.files().open.get(&file).and_then(Weak::upgrade);
        let found = found.ok_or_else(|| Cause::BlobLost {
            message: format!(
                "the program dropped a file-backed shared array ({} bytes) that the task needs: \
                 keep the array until the task has ended",
                file.bytes
            ),
            blob: None,
        })?;
        let range = window::widen(&range, file.bytes, window::BYTES_MAX);
        let start = range.start;
        let lent = found.file_range(range);
        let lent = lent.map(|lent| LentRange { start, file: lent, client_file: Some(file) });
        lent.map_err(|error| match error {
            InPlaceError::Changed { path } => {
                Cause::SourceChanged { path: path.display().to_string() }
            }
            error => Cause::Unlent { message: chain(&error) },
        })
    }

    /// The path of a lent file in place, if it is still open and has been modified.
    pub(crate) fn path_if_changed(&self, file: &FileRef) -> Option<PathBuf> {
        let found = self.files().open.get(file).and_then(Weak::upgrade)?;
        found.check_unchanged().is_err().then(|| found.path().to_owned())
    }

    fn files(&self) -> MutexGuard<'_, InPlaceFiles> {
        self.0.files.lock()
    }
}

#[cfg(test)]
mod tests;
