//! The memory mappings behind array handles, and the registry in which a decoded handle finds its
//! mapping.
//!
//! The registry holds every live mapping of this process: in a program, the arrays that it has
//! stored or opened, and in an executor, the arrays that earlier tasks have mapped. If an array is
//! missing there, an executor asks its worker for the open file, and may cache the new mapping for
//! later tasks.

use std::cell::RefCell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use crate::platform::Blob;
use crate::platform::{FileInPlace, InPlaceError};
use crate::platform::{Map, PrivateMap};
use allhands_common::blob::{BlobId, BlobRef, Content};
use allhands_common::chain::chain;
use allhands_common::failure::Cause;
use allhands_common::id::ClusterId;
use allhands_common::limit::SESSION_PINS_MAX;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::KeepRequest;
use allhands_portable::sync::{Mutex, MutexGuard};
use allhands_variables::ALLHANDS_CLUSTER;

use super::loan::{Loan, keep_mapped, note_borrowed};
use super::transport::{BlobOfferGuard, BlobPinner, RemoteBlob};
use super::{handles, task};
use crate::context;
use crate::error::{Error, ErrorKind, Result};

/// A mapping of one blob or file, shared by all handles on it.
#[derive(Debug)]
pub struct Mapping {
    /// Identifies the blob or file.
    content: Content,
    /// The bytes of the blob or file that `map` covers.
    mapped_range: Range<u64>,
    /// Empty until the bytes are first needed.
    map: OnceLock<Map>,
    origin: Origin,
    /// Whether a task of this process has stored the array with the worker.
    is_stored_by_local_task: AtomicBool,
    /// Whether the result of a task has had a handle on the array.
    was_returned: AtomicBool,
    /// Replicas on workers, requested with `replicate`.
    replication: Mutex<Option<ReplicationGuard>>,
    /// For a user's file that is used in place: its blob id and size, once the file has been
    /// hashed.
    hashed_content: OnceLock<Content>,
    last_used: LastUsed,
}

/// Where an array's bytes come from. Each variant owns what keeps the bytes available.
#[derive(Debug)]
pub enum Origin {
    /// This process has put the bytes into a blob store.
    Put(StoredBlob),
    /// A task has stored the bytes with a worker on another machine.
    Remote(Box<dyn RemoteBlob>),
    /// The bytes are in a user's file that this process has opened.
    InPlace { file: Arc<FileInPlace>, offers: FileOfferGuards },
    /// A task has borrowed the bytes.
    Lent(Loan),
}

/// A blob that this process has put into a store for a cluster. The store keeps the blob until this
/// is dropped.
#[derive(Debug)]
pub struct StoredBlob {
    cluster: ClusterId,
    blob: Blob,
    /// While this guard lives, workers on other machines can fetch the blob.
    offer_guard: Option<Box<dyn BlobOfferGuard>>,
}

impl StoredBlob {
    /// A blob in the store of an embedded cluster.
    pub const fn local(cluster: ClusterId, blob: Blob) -> Self {
        Self { cluster, blob, offer_guard: None }
    }

    /// A blob in this process's store, offered to the workers of `cluster`.
    pub fn offered(cluster: ClusterId, blob: Blob, offering: Box<dyn BlobOfferGuard>) -> Self {
        Self { cluster, blob, offer_guard: Some(offering) }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The reference that a task gets in place of the bytes.
    pub fn blob_ref(&self) -> BlobRef {
        BlobRef { id: self.blob.id(), bytes: self.blob.manifest().bytes() }
    }
}

/// A guard that makes workers keep replicas of a blob.
#[derive(Debug)]
struct ReplicationGuard {
    pinner: Arc<dyn BlobPinner>,
    blob: BlobId,
    replica_count: u8,
}

impl Drop for ReplicationGuard {
    fn drop(&mut self) {
        self.pinner.release(self.blob);
    }
}

/// The error message for reaching `SESSION_PINS_MAX`.
pub fn too_many_pins_message() -> String {
    format!(
        "this program already holds handles to {SESSION_PINS_MAX} arrays stored on workers, \
         which is the limit: drop some handles, or have tasks return fewer, larger arrays"
    )
}

impl Mapping {
    /// Maps a whole file.
    pub fn from_file_in_place(file: Arc<FileInPlace>) -> Result<Arc<Self>> {
        #[cfg(unix)]
        allhands_portable::sigbus::install_handler();

        let file_ref = file.file_ref();
        let mapped = 0..file_ref.bytes;
        let map = file.map(mapped.clone()).map_err(Error::data)?;
        let content = Content::File(file_ref);
        let offers = FileOfferGuards::default();
        Ok(register(Self::new(content, mapped, Some(map), Origin::InPlace { file, offers })))
    }

    /// Maps a blob that this process has stored.
    pub fn from_stored_blob(stored: StoredBlob) -> Result<Arc<Self>> {
        let reference = stored.blob_ref();
        let mapped = 0..reference.bytes;
        let map = stored.blob.map(mapped.clone()).map_err(Error::data)?;
        Ok(register(Self::new(reference.content(), mapped, Some(map), Origin::Put(stored))))
    }

    /// Wraps a blob that a task has left in this process's store. It is mapped on first use.
    pub fn from_task_result(stored: StoredBlob) -> Arc<Self> {
        let reference = stored.blob_ref();
        let all = 0..reference.bytes;
        register(Self::new(reference.content(), all, None, Origin::Put(stored)))
    }

    /// Wraps an array that a task has left on another machine. It is fetched on first use.
    pub fn remote(remote: Box<dyn RemoteBlob>) -> Arc<Self> {
        let reference = remote.blob_ref();
        let all = 0..reference.bytes;
        register(Self::new(reference.content(), all, None, Origin::Remote(remote)))
    }

    fn new(content: Content, mapped_range: Range<u64>, map: Option<Map>, origin: Origin) -> Self {
        let hashed_content = OnceLock::new();
        let last_used = LastUsed::default();
        let is_stored_by_local_task = AtomicBool::new(false);
        let map = map.map_or_else(OnceLock::new, OnceLock::from);
        let replication = Mutex::new(None);
        Self {
            content,
            mapped_range,
            map,
            origin,
            is_stored_by_local_task,
            was_returned: AtomicBool::new(false),
            replication,
            hashed_content,
            last_used,
        }
    }

    pub const fn content(&self) -> Content {
        self.content
    }

    /// How a serialised handle identifies the array's data. If handles may leave this machine, a
    /// file that is used in place is hashed and identified as a blob.
    pub fn serialized_content(self: &Arc<Self>) -> Result<Content, InPlaceError> {
        match &self.origin {
            Origin::InPlace { file, .. } if handles_may_leave_machine() => {
                if let Some(blob) = self.hashed_content.get() {
                    // Workers fetch the blob's chunks from the file, so the file must be unchanged
                    // since it was hashed.
                    file.check_unchanged()?;
                    return Ok(*blob);
                }
                let manifest = file.manifest()?;
                let content = Content::Blob { id: manifest.id(), bytes: manifest.bytes() };
                if self.hashed_content.set(content).is_ok() {
                    lock_live_mappings().entry(content).or_default().push(Arc::downgrade(self));
                }
                Ok(content)
            }
            _ => Ok(self.content),
        }
    }

    /// The array's blob reference. For a file that is used in place, this hashes the file unless
    /// the hash is known.
    pub fn to_blob_ref(&self) -> Result<BlobRef, InPlaceError> {
        if let Content::Blob { id, bytes } = self.content {
            return Ok(BlobRef { id, bytes });
        }
        let manifest = match &self.origin {
            Origin::Put(stored) => return Ok(stored.blob_ref()),
            Origin::Remote(remote) => return Ok(remote.blob_ref()),
            Origin::InPlace { file, .. } => file.manifest()?,
            Origin::Lent(loan) => return loan.to_blob_ref(),
        };
        Ok(BlobRef { id: manifest.id(), bytes: manifest.bytes() })
    }

    pub const fn origin(&self) -> &Origin {
        &self.origin
    }

    pub fn path(&self) -> Option<&Path> {
        match &self.origin {
            Origin::InPlace { file, .. } => Some(file.path()),
            Origin::Put(_) | Origin::Remote(_) | Origin::Lent(..) => None,
        }
    }

    /// The bytes in `range`, which must lie within `mapped_range`. Returns `None` if the array is
    /// not mapped yet.
    #[inline]
    pub fn bytes_if_mapped(&self, range: &Range<u64>) -> Option<&[u8]> {
        if range.is_empty() {
            return Some(&[]);
        }
        let map = self.map.get()?;
        let at = |offset: u64| (offset - self.mapped_range.start) as usize;
        Some(&map[at(range.start)..at(range.end)])
    }

    /// Maps bytes that are not mapped yet, and fetches them if necessary. For a part of a remote
    /// array, returns a separate map of that part. Otherwise maps the whole array and returns
    /// `None`.
    ///
    /// # Errors
    /// The bytes are lost, or unavailable for now.
    pub fn load(&self, range: &Range<u64>) -> Result<Option<Map>, Cause> {
        let map = match &self.origin {
            Origin::Put(stored) => stored.blob.map(self.mapped_range.clone()).map_err(|error| {
                let message = format!(
                    "cannot read an array, perhaps because its cluster has shut down: {}",
                    chain(&error)
                );
                Cause::BlobLost { message, blob: None }
            })?,
            Origin::Remote(remote) if *range == self.mapped_range => remote.load(range)?,
            Origin::Remote(remote) => return remote.load(range).map(Some),
            // These origins are mapped when they are created.
            Origin::InPlace { .. } | Origin::Lent(..) => return Ok(None),
        };
        // Another thread may have set the map first, which is harmless.
        _ = self.map.set(map);
        Ok(None)
    }

    /// Keeps the array on the given number of workers for as long as `self` lives. Does nothing in
    /// an embedded cluster.
    ///
    /// # Errors
    /// The array is a user's file or was borrowed from the worker, or workers already keep too many
    /// arrays for this process.
    pub fn replicate(&self, workers: u8) -> Result<()> {
        let (pinner, blob) = match &self.origin {
            Origin::Put(stored) => match &stored.offer_guard {
                Some(offering) => (offering.pinner(), stored.blob_ref()),
                None => return Ok(()),
            },
            Origin::Remote(remote) => (remote.pinner(), remote.blob_ref()),
            Origin::InPlace { .. } | Origin::Lent(..) => {
                let what = "cannot set how many workers keep a copy of this array: the array must \
                    come from `put` or a task's result, and the caller must not be a task";
                return Err(Error::new(ErrorKind::Shape(what.into())));
            }
        };
        let mut replication = self.replication.lock();
        let replicas = workers.max(1);
        if !pinner.pin_blob(KeepRequest {
            blob,
            replicas,
            known_holder: None,
            is_recomputable: false,
        }) {
            return Err(Error::new(ErrorKind::Shape(too_many_pins_message())));
        }
        *replication = Some(ReplicationGuard { pinner, blob: blob.id, replica_count: replicas });
        Ok(())
    }

    /// The number of replicas requested with `replicate`, if any.
    pub fn replicas(&self) -> Option<u8> {
        let replication = self.replication.lock();
        replication.as_ref().map(|replication| replication.replica_count)
    }

    /// Whether a task of this process has stored the array with the worker.
    pub fn is_stored_by_local_task(&self) -> bool {
        self.is_stored_by_local_task.load(Ordering::Relaxed)
    }

    /// Notes that a task's result has a handle on the array.
    ///
    /// The worker holds a new array for its task. It holds any other only once it has read the
    /// outcome, so until then the map must keep it from being deleted.
    pub fn note_returned(self: &Arc<Self>) {
        let was_returned = self.was_returned.swap(true, Ordering::Relaxed);
        let is_new = self.is_stored_by_local_task() && !was_returned;
        if !is_new && matches!(self.origin, Origin::Lent(_)) {
            keep_mapped(self);
        }
    }

    /// The array's blob id, if it is known without hashing.
    pub fn known_blob_id(&self) -> Option<BlobId> {
        match self.hashed_content.get().unwrap_or(&self.content) {
            Content::Blob { id, .. } => Some(*id),
            Content::File(_) => None,
        }
    }

    /// Whether the array is a user's file that is used in place, and so may change while it is
    /// mapped.
    pub const fn is_in_place(&self) -> bool {
        match &self.origin {
            Origin::InPlace { .. } => true,
            Origin::Lent(loan) => loan.is_in_place(),
            Origin::Put(_) | Origin::Remote(_) => false,
        }
    }

    pub const fn last_used(&self) -> &LastUsed {
        &self.last_used
    }

    /// How many bytes are mapped.
    pub const fn mapped_len(&self) -> u64 {
        self.mapped_range.end - self.mapped_range.start
    }

    /// All mapped bytes. Empty if nothing is mapped yet.
    pub fn mapped_bytes(&self) -> &[u8] {
        self.map.get().map_or(&[], |map| map)
    }

    /// A private, copy-on-write map of the bytes `range`.
    pub fn map_private(&self, range: &Range<u64>) -> Result<PrivateMap> {
        let bytes = range.end - range.start;
        let file = match &self.origin {
            Origin::Put(stored) => stored.blob.file_range(range.clone()).map_err(Error::data)?,
            Origin::Remote(remote) => remote.file_range(range).map_err(Error::blob)?,
            Origin::InPlace { file, .. } => file.file_range(range.clone()).map_err(Error::data)?,
            Origin::Lent(loan) => {
                let skipped = range.start - self.mapped_range.start;
                loan.file_range(skipped, bytes).map_err(Error::data)?
            }
        };
        file.map_private().map_err(Error::data)
    }

    /// Fails if the array is a user's file that has changed since it was opened.
    pub fn check_unchanged(&self) -> Result<(), Cause> {
        let changed = |path: PathBuf| Cause::SourceChanged { path: path.display().to_string() };
        match &self.origin {
            Origin::InPlace { file, .. } => {
                file.check_unchanged().map_err(|_| changed(file.path().to_owned()))
            }
            Origin::Lent(loan) => loan.changed_path().map_or(Ok(()), |path| Err(changed(path))),
            Origin::Put(_) | Origin::Remote(_) => Ok(()),
        }
    }

    fn covers(&self, range: &Range<u64>) -> bool {
        range.is_empty()
            || self.mapped_range.start <= range.start && range.end <= self.mapped_range.end
    }
}

/// When a mapping was last used, on a counter that all mappings share.
#[derive(Debug, Default)]
pub struct LastUsed(AtomicU64);

impl LastUsed {
    pub fn touch(&self) {
        static USE_COUNTER: AtomicU64 = AtomicU64::new(1);
        self.0.store(USE_COUNTER.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The guards that let remote workers fetch a user's file, one for each cluster. They live as long
/// as the file's mapping.
#[derive(Debug, Default)]
pub struct FileOfferGuards(Mutex<Vec<(ClusterId, Box<dyn BlobOfferGuard>)>>);

impl FileOfferGuards {
    /// Calls `offer`, unless the file is already offered to `cluster`.
    pub fn offer_once(
        &self,
        cluster: ClusterId,
        offer: impl FnOnce() -> Result<Box<dyn BlobOfferGuard>>,
    ) -> Result<()> {
        let mut offers = self.0.lock();
        if !offers.iter().any(|(other, _)| *other == cluster) {
            offers.push((cluster, offer()?));
        }
        Ok(())
    }
}

/// Whether this process has started a session with a remote cluster.
static HAS_REMOTE_SESSION: AtomicBool = AtomicBool::new(false);

/// Records that handles may leave this machine from now on.
pub fn note_remote_session() {
    HAS_REMOTE_SESSION.store(true, Ordering::Relaxed);
}

fn handles_may_leave_machine() -> bool {
    static IS_CLUSTER_CONFIGURED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(ALLHANDS_CLUSTER).is_some());
    HAS_REMOTE_SESSION.load(Ordering::Relaxed) || *IS_CLUSTER_CONFIGURED
}

/// All live mappings of this process. A mapping removes itself when it is dropped.
static LIVE_MAPPINGS: Mutex<SortedMap<Content, Vec<Weak<Mapping>>>> = Mutex::new(SortedMap::new());

fn lock_live_mappings() -> MutexGuard<'static, SortedMap<Content, Vec<Weak<Mapping>>>> {
    LIVE_MAPPINGS.lock()
}

/// Clears the registry in the child of a fork, because the mappings belong to the parent's
/// sessions.
pub fn clear_after_fork() {
    lock_live_mappings().clear();
}

fn register(mapping: Mapping) -> Arc<Mapping> {
    handles::enable();
    let mapping = Arc::new(mapping);
    lock_live_mappings().entry(mapping.content).or_default().push(Arc::downgrade(&mapping));
    mapping
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let mut live = lock_live_mappings();
        for name in [Some(&self.content), self.hashed_content.get()].into_iter().flatten() {
            if let Some(maps) = live.get_mut(name) {
                maps.retain(|map| map.strong_count() > 0);
                if maps.is_empty() {
                    live.remove(name);
                }
            }
        }
    }
}

/// Finds a mapping that covers `range` of `content`. If this process has none, asks the worker for
/// the file and maps it.
pub fn find_or_borrow(content: Content, range: &Range<u64>) -> Result<Arc<Mapping>, Cause> {
    // These references must be dropped after the registry is unlocked, because dropping a mapping
    // locks the registry.
    let held: Vec<Arc<Mapping>> = {
        let live = lock_live_mappings();
        live.get(&content).into_iter().flatten().filter_map(Weak::upgrade).collect()
    };
    // A result may have thousands of arrays, so they are searched only if there is a choice.
    let found = if held.len() == 1 { None } else { find_preferred(content, range) };
    let found = found.or_else(|| held.iter().find(|mapping| mapping.covers(range)).cloned());
    // The worker may need the disk space behind these mappings to provide the requested array.
    drop(held);
    // Handle tracking is enabled even if the lookup fails, so that `task::run` notices the failure.
    handles::enable();
    let mapping = match found {
        // A task does not start before all its arrays are mapped.
        Some(mapping) if context::is_set() && mapping.bytes_if_mapped(range).is_none() => {
            mapping.load(range).map(|_| mapping)
        }
        Some(mapping) => Ok(mapping),
        None => borrow_and_cache(content, range.clone()),
    };
    let mapping = mapping.and_then(|mapping| mapping.check_unchanged().map(|()| mapping));
    if let Ok(mapping) = &mapping {
        mapping.last_used.touch();
    }
    task::record_lookup(&mapping);
    mapping
}

/// Like [`map_blob`], for the encoded reference that stands for a large result.
pub fn map_encoded_reference(reference: &[u8]) -> Result<Arc<Mapping>, Cause> {
    let Some(reference) = BlobRef::from_bytes(reference) else {
        let message = "the reference to a stored result is malformed: this is a bug in allhands";
        return Err(Cause::Program { message: message.into() });
    };
    map_blob(reference)
}

/// Maps the whole blob `reference`.
pub fn map_blob(reference: BlobRef) -> Result<Arc<Mapping>, Cause> {
    find_or_borrow(reference.content(), &(0..reference.bytes))
}

fn borrow_and_cache(content: Content, range: Range<u64>) -> Result<Arc<Mapping>, Cause> {
    let mapping = borrow_uncached(content, range)?;
    note_borrowed(&mapping);
    Ok(mapping)
}

fn borrow_uncached(content: Content, range: Range<u64>) -> Result<Arc<Mapping>, Cause> {
    let (loan, mapped_range, map) = Loan::take(content, range)?;
    Ok(register(Mapping::new(content, mapped_range, Some(map), Origin::Lent(loan))))
}

/// Maps an array that a task of this process has just stored with its worker. The mapping is not
/// cached.
pub fn map_new_array(reference: BlobRef) -> Result<Arc<Mapping>, Cause> {
    let content = reference.content();
    let all = 0..reference.bytes;
    let mapping = match find_live(content, |_| true) {
        Some(mapping) => mapping,
        None => borrow_uncached(content, all)?,
    };
    mapping.is_stored_by_local_task.store(true, Ordering::Relaxed);
    Ok(mapping)
}

/// Finds a live mapping of all of `content` that `cluster` can use.
pub fn find_for_cluster(cluster: ClusterId, content: Content) -> Option<Arc<Mapping>> {
    find_live(content, |mapping| match &mapping.origin {
        Origin::Put(stored) => stored.cluster() == cluster,
        Origin::Remote(remote) => remote.cluster() == cluster,
        Origin::InPlace { .. } | Origin::Lent(..) => true,
    })
}

/// Finds the live array `id` that a task has left with a remote worker of `cluster`.
pub fn find_remote(cluster: ClusterId, id: &BlobId) -> Option<Arc<Mapping>> {
    let named = |bytes| Content::Blob { id: *id, bytes };
    let held: Vec<Arc<Mapping>> = {
        let live = lock_live_mappings();
        let named = live.range(named(0)..=named(u64::MAX)).flat_map(|(_, mappings)| mappings);
        named.filter_map(Weak::upgrade).collect()
    };
    let is_match = |mapping: &&Arc<Mapping>| matches!(&mapping.origin, Origin::Remote(remote) if remote.cluster() == cluster);
    held.iter().find(is_match).cloned()
}

fn find_live(content: Content, is_match: impl Fn(&Mapping) -> bool) -> Option<Arc<Mapping>> {
    let all = 0..content.bytes();
    let held: Vec<Arc<Mapping>> = {
        let live = lock_live_mappings();
        live.get(&content).into_iter().flatten().filter_map(Weak::upgrade).collect()
    };
    held.iter().find(|mapping| mapping.covers(&all) && is_match(mapping)).cloned()
}

thread_local! {
    /// Mappings that `find_or_borrow` tries first on this thread; see `with_preferred`.
    static PREFERRED_MAPPINGS: RefCell<Vec<Arc<Mapping>>> = const { RefCell::new(Vec::new()) };
}

/// Runs `read`. Handles that it decodes resolve to `mappings` first, because this process may also
/// have mapped the same data for another cluster.
#[inline]
pub fn with_preferred<R>(mappings: &[Arc<Mapping>], read: impl FnOnce() -> R) -> R {
    struct PreferredMappingsGuard(Vec<Arc<Mapping>>);
    impl Drop for PreferredMappingsGuard {
        fn drop(&mut self) {
            PREFERRED_MAPPINGS.set(std::mem::take(&mut self.0));
        }
    }
    if mappings.is_empty() {
        return read();
    }
    let _restore = PreferredMappingsGuard(PREFERRED_MAPPINGS.replace(mappings.to_vec()));
    read()
}

fn find_preferred(content: Content, range: &Range<u64>) -> Option<Arc<Mapping>> {
    PREFERRED_MAPPINGS.with_borrow(|preferred| {
        let is_match = |mapping: &&Arc<Mapping>| {
            mapping.covers(range)
                && (mapping.content == content || mapping.hashed_content.get() == Some(&content))
        };
        preferred.iter().find(is_match).cloned()
    })
}
