//! The blobs that this process holds for a remote cluster. A blob is either in the process's own
//! store, or is a user's file that is served in place. A blob is offered to the cluster while an
//! [`OfferGuard`] for it exists. Array handles and calls hold such guards, and so does the session
//! if tasks have passed the blob to further calls.
//!
//! The store is in a temporary directory, which is removed on drop. If the program is killed, the
//! user's next program removes the directory. Nothing has to survive: a program's blobs are needed
//! only while it runs, and workers have their own copies for a [detached](super::detached) job.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use allhands_calls::arrays::transport::{BlobOfferGuard, BlobPinner};
use allhands_calls::outcomes::FetchedBlob;
use allhands_common::blob::{BlobId, BlobRef, Manifest};
use allhands_common::chain::chain;
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::ClusterId;
use allhands_common::limit::{CHANGED_PATH_BYTES_MAX, SESSION_OFFERS_MAX};
use allhands_common::sorted::SortedSet;
use allhands_common::wire::client::Offer;
use allhands_common::wire::data::{ChunkRange, ChunkSet};
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::blobs::{Blob, InUse, OpenStoreError, PutError, Store};
use allhands_store::in_place::{FileInPlace, InPlaceError};
use allhands_store::map::{FileRange, Map};
use allhands_store::scratch::{Directory, temporary_parent, usable_bytes};
use allhands_transfer::neighbours::{Lender, LentBlob};
use allhands_transfer::store::{BlobGuard, ChunkLookup, ChunkStore, StoreError, VerifiedChunk};

use super::Session;

/// The blobs that this process holds for the cluster. Cheap to clone. Dropping the last clone
/// removes the store.
#[derive(Debug, Clone)]
pub struct Holdings(Arc<HoldingsInner>);

#[derive(Debug)]
struct HoldingsInner {
    store: Store,
    inventory: Mutex<Inventory>,
    session: Arc<Session>,
    /// This field is declared last, so that the directory is removed after the store is closed.
    _directory: Directory,
}

#[derive(Debug, Default)]
struct Inventory {
    /// The number of guards on each offered blob.
    offer_counts: HashMap<BlobId, usize>,
    /// The user's files that are served in place, by the hash of their content. Several files may
    /// have the same content.
    files_in_place: HashMap<BlobId, Vec<Arc<FileInPlace>>>,
    /// Blobs whose files were reported to the cluster as changed.
    reported_changed: HashSet<BlobId>,
    /// The number of guards on each result from a worker.
    received_counts: HashMap<BlobId, usize>,
    /// The number of `put` calls in progress. Such a call may be using a blob that is not offered
    /// yet, which must not be removed.
    puts_in_progress: usize,
    /// Blobs that are no longer offered, and are to be removed.
    to_remove: SortedSet<BlobId>,
}

/// Why a blob could not be put into this process's store.
#[derive(Debug, thiserror::Error)]
pub enum LocalPutError {
    #[error(
        "cannot store the data in {} (set TMPDIR to use another disk)",
        temporary_parent().display()
    )]
    NoRoom(#[source] PutError),
    #[error(transparent)]
    Other(PutError),
}

impl From<PutError> for LocalPutError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Full(_) | PutError::DiskFull { .. } => Self::NoRoom(error),
            _ => Self::Other(error),
        }
    }
}

/// Why this process cannot hold a blob.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    /// The blob cannot be written to the store.
    #[error(transparent)]
    Put(#[from] LocalPutError),
    /// The file cannot be used.
    #[error(transparent)]
    File(#[from] InPlaceError),
    /// The session already offers the maximum number of blobs.
    #[error(
        "this program already shares {SESSION_OFFERS_MAX} arrays and other large values with the \
         cluster, which is the limit: drop some, or combine them"
    )]
    TooManyOffers,
}

impl From<PutError> for HoldError {
    fn from(error: PutError) -> Self {
        Self::Put(error.into())
    }
}

/// Why this process has no store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot create a data directory in {}", temporary_parent().display())]
    Directory(#[source] io::Error),
    #[error("cannot set up temporary storage")]
    Store(#[from] OpenStoreError),
}

/// A guard that keeps a blob offered to the cluster.
#[derive(Debug)]
pub struct OfferGuard {
    holdings: Holdings,
    blob: BlobId,
    /// The blob in the store, or `None` if the blob is a user's file that is served in place.
    stored_blob: Option<Blob>,
    file: Option<Arc<FileInPlace>>,
}

impl Holdings {
    /// Opens an empty store in a temporary directory.
    pub(super) fn open(cluster: ClusterId, session: Arc<Session>) -> Result<Self, OpenError> {
        let directory = Directory::temporary().map_err(OpenError::Directory)?;
        let quota_bytes = usable_bytes(directory.path()).map_err(OpenError::Directory)?;
        let store = Store::open(directory.path(), cluster, quota_bytes)?;
        let inventory = Mutex::default();
        Ok(Self(Arc::new(HoldingsInner { store, inventory, session, _directory: directory })))
    }

    /// Stores `bytes` as a blob, and offers the blob to the cluster.
    pub fn put_bytes(&self, bytes: &[u8]) -> Result<OfferGuard, HoldError> {
        self.put(|store| store.put_bytes(bytes))
    }

    /// Calls the closure `put` to store a blob, and offers that blob to the cluster.
    pub fn put(
        &self,
        put: impl FnOnce(&Store) -> Result<Blob, PutError>,
    ) -> Result<OfferGuard, HoldError> {
        let _putting = PutGuard::begin(&self.0);
        let blob = put(&self.0.store)?;
        self.offer(blob_ref_of(blob.manifest()), Some(blob), None)
    }

    /// Offers a file to the cluster without copying it into the store. The file is hashed now,
    /// unless its hash is known. Its chunks are read again when workers request them.
    pub fn offer_file(&self, file: Arc<FileInPlace>) -> Result<OfferGuard, HoldError> {
        let manifest = file.manifest()?;
        self.offer(blob_ref_of(&manifest), None, Some(file))
    }

    fn offer(
        &self,
        reference: BlobRef,
        stored_blob: Option<Blob>,
        file: Option<Arc<FileInPlace>>,
    ) -> Result<OfferGuard, HoldError> {
        let blob = reference.id;
        let mut inventory = self.0.inventory();
        if inventory.offer_counts.len() >= SESSION_OFFERS_MAX
            && !inventory.offer_counts.contains_key(&blob)
        {
            inventory.to_remove.extend(stored_blob.map(|stored| stored.id()));
            return Err(HoldError::TooManyOffers);
        }
        let guards = inventory.offer_counts.entry(blob).or_default();
        *guards += 1;
        let is_new = *guards == 1;
        if inventory.reported_changed.remove(&blob) || is_new {
            self.0.session.offer_blob(Offer { blob: reference, changed_path: None, held: false });
        }
        inventory.to_remove.remove(&blob);
        if let Some(file) = &file {
            inventory.files_in_place.entry(blob).or_default().push(Arc::clone(file));
        }
        drop(inventory);
        Ok(OfferGuard { holdings: self.clone(), blob, stored_blob, file })
    }

    /// Offers a fetched blob to the cluster. Returns `None` if it is incomplete, or one too many.
    pub(super) fn offer_fetched(&self, blob: BlobId) -> Option<OfferGuard> {
        let _received = self.receive(blob);
        let stored = self.0.store.get(&blob).filter(Blob::is_complete)?;
        self.offer(blob_ref_of(stored.manifest()), Some(stored), None).ok()
    }

    /// Returns another guard on `blob`, or `None` if it is not offered.
    pub(super) fn retain_offer(&self, blob: BlobId) -> Option<OfferGuard> {
        let mut inventory = self.0.inventory();
        *inventory.offer_counts.get_mut(&blob)? += 1;
        let files = inventory.files_in_place.get_mut(&blob);
        let file = files.and_then(|files| {
            let file = files.first().cloned()?;
            files.push(Arc::clone(&file));
            Some(file)
        });
        drop(inventory);
        let stored_blob = if file.is_none() { self.0.store.peek(&blob) } else { None };
        Some(OfferGuard { holdings: self.clone(), blob, stored_blob, file })
    }

    fn files_with_content(&self, blob: BlobId) -> Vec<Arc<FileInPlace>> {
        self.0.inventory().files_in_place.get(&blob).cloned().unwrap_or_default()
    }
}

impl HoldingsInner {
    fn inventory(&self) -> MutexGuard<'_, Inventory> {
        self.inventory.lock()
    }

    /// Removes the blobs that are no longer offered. Existing mappings stay valid.
    fn remove_unoffered(&self, mut inventory: MutexGuard<'_, Inventory>) {
        let mut removed = Vec::new();
        for blob in std::mem::take(&mut inventory.to_remove) {
            // The blob is still in use as a fetched result. Dropping its last `ReceivedBlob` marks
            // it for removal again.
            if inventory.received_counts.contains_key(&blob) {
                continue;
            }
            if inventory.puts_in_progress > 0 {
                removed.extend(self.store.remove_unused(&blob));
                if self.store.peek(&blob).is_some() {
                    // Check again when the put ends, unless it has offered the blob by then.
                    inventory.to_remove.insert(blob);
                }
                continue;
            }
            match self.store.remove(&blob) {
                Ok(gone) => removed.extend(gone),
                Err(error) => {
                    tracing::debug!(
                        %blob,
                        %error,
                        "cannot delete temporary data"
                    );
                }
            }
        }
        // Unlock first: freeing the space of large arrays is slow.
        drop(inventory);
        drop(removed);
    }
}

/// A guard that keeps a worker's result in the store, during and after its fetch.
#[derive(Debug)]
pub struct ReceivedBlob {
    holdings: Holdings,
    id: BlobId,
    blob: Option<Blob>,
}

impl Holdings {
    /// Returns a guard that keeps the fetched chunks of blob `id`.
    pub fn receive(&self, id: BlobId) -> ReceivedBlob {
        *self.0.inventory().received_counts.entry(id).or_default() += 1;
        ReceivedBlob { holdings: self.clone(), id, blob: None }
    }
}

impl ReceivedBlob {
    /// Returns the blob if it is complete in the local store. If a user's file has the same
    /// content, that file is copied into the store first, which blocks.
    pub(super) fn complete_blob(&mut self) -> Result<Option<&Blob>, HoldError> {
        let shared = &self.holdings.0;
        if self.blob.is_none() {
            let stored = shared.store.get(&self.id).filter(Blob::is_complete);
            self.blob = match (stored, self.holdings.files_with_content(self.id).first()) {
                (Some(stored), _) => Some(stored),
                (None, Some(file)) => {
                    // If the file has changed, the copy has a different id and is of no use.
                    let copy = shared.store.put(file.reader())?;
                    Some(copy).filter(|copy| copy.id() == self.id)
                }
                (None, None) => None,
            };
        }
        Ok(self.blob.as_ref())
    }

    /// Memory-maps the byte range `range`, if all of it is available locally.
    pub fn map(&self, range: Range<u64>) -> Option<Map> {
        let stored = |range| self.holdings.0.store.get(&self.id)?.map(range).ok();
        stored(range.clone()).or_else(|| self.copy_from_file(range.clone())?.blob().map(range).ok())
    }

    /// Like [`map`](Self::map), but returns the file range for the caller to map.
    pub fn file_range(&self, range: Range<u64>) -> Option<FileRange> {
        let stored = |range| self.holdings.0.store.get(&self.id)?.file_range(range).ok();
        let copied =
            |range: Range<u64>| self.copy_from_file(range.clone())?.blob().file_range(range).ok();
        stored(range.clone()).or_else(|| copied(range))
    }

    /// Copies the range `bytes` into the store from a user's file with the same content. A copy is
    /// needed because the file may change, whereas a result must not.
    fn copy_from_file(&self, bytes: Range<u64>) -> Option<InUse> {
        let LentBlob { manifest, file, .. } = self.holdings.lend_file(self.id)?;
        let blob = self.holdings.0.store.reserve_part(&manifest, 0..0).ok()?;
        blob.gather_with_file(bytes, Some(&file.into())).ok()
    }
}

impl FetchedBlob for ReceivedBlob {
    fn blob(&self) -> Option<&Blob> {
        self.blob.as_ref()
    }
}

impl Drop for ReceivedBlob {
    fn drop(&mut self) {
        let shared = &self.holdings.0;
        let blob = self.blob.take();
        let mut inventory = shared.inventory();
        let Some(guards) = inventory.received_counts.get_mut(&self.id) else { return };
        *guards -= 1;
        if *guards == 0 {
            inventory.received_counts.remove(&self.id);
            drop(blob);
            if !inventory.offer_counts.contains_key(&self.id) {
                inventory.to_remove.insert(self.id);
                shared.remove_unoffered(inventory);
            }
        }
    }
}

/// A guard that counts a put in progress.
struct PutGuard<'a>(&'a HoldingsInner);

impl<'a> PutGuard<'a> {
    fn begin(shared: &'a HoldingsInner) -> Self {
        shared.inventory().puts_in_progress += 1;
        Self(shared)
    }
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        let mut inventory = self.0.inventory();
        inventory.puts_in_progress -= 1;
        self.0.remove_unoffered(inventory);
    }
}

impl OfferGuard {
    #[cfg(any(test, feature = "played"))]
    pub const fn blob(&self) -> BlobId {
        self.blob
    }

    /// The blob in the store, or `None` for a file in place.
    pub const fn stored_blob(&self) -> Option<&Blob> {
        self.stored_blob.as_ref()
    }
}

impl BlobOfferGuard for OfferGuard {
    fn pinner(&self) -> Arc<dyn BlobPinner> {
        Arc::clone(&self.holdings.0.session) as _
    }
}

impl Drop for OfferGuard {
    fn drop(&mut self) {
        let shared = &self.holdings.0;
        let stored = self.stored_blob.take();
        let mut inventory = shared.inventory();
        if let Some(file) = &self.file
            && let Some(files) = inventory.files_in_place.get_mut(&self.blob)
        {
            if let Some(at) = files.iter().position(|other| Arc::ptr_eq(other, file)) {
                files.swap_remove(at);
            }
            if files.is_empty() {
                inventory.files_in_place.remove(&self.blob);
            }
        }
        let Some(guards) = inventory.offer_counts.get_mut(&self.blob) else { return };
        *guards -= 1;
        if *guards == 0 {
            inventory.offer_counts.remove(&self.blob);
            inventory.reported_changed.remove(&self.blob);
            shared.session.withdraw_blob(self.blob);
            inventory.to_remove.insert(self.blob);
            drop(stored);
            shared.remove_unoffered(inventory);
        }
    }
}

/// Serves chunks from the user's files and from the store. Fetched chunks are written to the store.
impl ChunkStore for Holdings {
    fn manifest(&self, blob: BlobId) -> Result<Option<Arc<Manifest>>, StoreError> {
        for file in self.files_with_content(blob) {
            match file.manifest() {
                // A file that was changed may have been hashed again in the meantime.
                Ok(manifest) if manifest.id() == blob => return Ok(Some(manifest)),
                Ok(_) => {}
                Err(error) => self.handle_read_error(blob, &file, &error),
            }
        }
        ChunkStore::manifest(&self.0.store, blob)
    }

    fn open_blob(&self, manifest: &Manifest) -> Result<BlobGuard, StoreError> {
        match self.files_with_content(manifest.id()).into_iter().next() {
            Some(file) => Ok(BlobGuard::new(file)),
            None => ChunkStore::open_blob(&self.0.store, manifest),
        }
    }

    fn prepare_fetch(
        &self,
        manifest: &Manifest,
        bytes: Range<u64>,
    ) -> Result<(ChunkSet, BlobGuard), StoreError> {
        match self.chunks_in_file(manifest.id()) {
            Some(chunks) => Ok((chunks, self.open_blob(manifest)?)),
            None => ChunkStore::prepare_fetch(&self.0.store, manifest, bytes),
        }
    }

    fn present_chunks(&self, blob: BlobId) -> Result<ChunkSet, StoreError> {
        match self.chunks_in_file(blob) {
            Some(chunks) => Ok(chunks),
            None => ChunkStore::present_chunks(&self.0.store, blob),
        }
    }

    fn read(&self, blob: BlobId, chunk: u32) -> Result<ChunkLookup, StoreError> {
        for file in self.files_with_content(blob) {
            let read = file.manifest().and_then(|manifest| file.read_chunk(&manifest, chunk));
            match read {
                Ok(bytes) => return Ok(ChunkLookup::Intact(bytes)),
                Err(error) => self.handle_read_error(blob, &file, &error),
            }
        }
        ChunkStore::read(&self.0.store, blob, chunk)
    }

    fn write(&self, blob: BlobId, chunk: u32, bytes: &VerifiedChunk) -> Result<(), StoreError> {
        ChunkStore::write(&self.0.store, blob, chunk, bytes)
    }
}

/// Passes open files to workers on this machine, so that they need no network transfer.
impl Lender for Holdings {
    fn lend(&self, blob: BlobId) -> Option<LentBlob> {
        self.lend_file(blob).or_else(|| self.0.store.lend(blob))
    }
}

impl Holdings {
    pub(super) fn store(&self) -> &Store {
        &self.0.store
    }

    /// Returns an open handle on a user's file whose content is `blob`.
    fn lend_file(&self, blob: BlobId) -> Option<LentBlob> {
        self.files_with_content(blob).iter().find_map(|file| {
            let manifest = file.manifest().ok().filter(|manifest| manifest.id() == blob)?;
            let FileRange { file, .. } = file.file_range(0..manifest.bytes()).ok()?;
            Some(LentBlob { manifest, file, is_store_file: false })
        })
    }

    /// All chunks of `blob`, if an unchanged file in place holds it.
    fn chunks_in_file(&self, blob: BlobId) -> Option<ChunkSet> {
        let files = self.files_with_content(blob);
        let file = files.iter().find(|file| file.check_unchanged().is_ok())?;
        Some(all_chunks(&*file.manifest().ok()?))
    }

    /// Handles a failed read of a user's file; to the requester, the data appears to be missing. If
    /// the file has changed and there is no other copy, this tells the cluster, so that no task
    /// waits for the blob.
    fn handle_read_error(&self, blob: BlobId, file: &FileInPlace, error: &InPlaceError) {
        let shared = &self.0;
        let mut inventory = shared.inventory();
        let is_whole = |other: &Arc<FileInPlace>| other.check_unchanged().is_ok();
        let is_there =
            inventory.files_in_place.get(&blob).is_some_and(|files| files.iter().any(is_whole))
                || shared.store.has_complete(&blob);
        let is_changed = matches!(error, InPlaceError::Changed { .. });
        if !is_changed || is_there || !inventory.offer_counts.contains_key(&blob) {
            let error = chain(error);
            tracing::warn!(%blob, error, "cannot read a file that is shared with the cluster");
        } else if inventory.reported_changed.insert(blob) {
            let mut path = file.path().display().to_string();
            path.truncate(path.floor_char_boundary(CHANGED_PATH_BYTES_MAX));
            tracing::warn!(%blob, path, "a file was modified while it was shared with the cluster");
            let blob = BlobRef { id: blob, bytes: file.file_ref().bytes };
            let path = Some(path);
            shared.session.offer_blob(Offer { blob, changed_path: path, held: false });
        }
    }
}

fn all_chunks(manifest: &Manifest) -> ChunkSet {
    let chunks = u32::try_from(manifest.chunks().len()).unwrap_or(u32::MAX);
    ChunkSet::from_iter([ChunkRange::new(0, chunks)])
}

fn blob_ref_of(manifest: &Manifest) -> BlobRef {
    BlobRef { id: manifest.id(), bytes: manifest.bytes() }
}

#[cfg(test)]
mod tests;
