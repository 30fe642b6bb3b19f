//! Opens a store: takes its lock, checks its nameplate (the file with the format version and
//! cluster id), and cleans up after a crash.
//!
//! Each blob has a data file and an *entry* file with its metadata. Opening removes data files
//! without an entry, entries without a data file of the right length, torn entries, pins of absent
//! blobs, and everything in `incoming/`. Files with unknown names are left alone. No data is read,
//! because an entry's list of stored chunks is trusted until their first use (`body.rs`).

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use allhands_common::blob::BlobId;
use allhands_common::id::ClusterId;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::disk::{Access, Disk};
use allhands_os::lock;
use allhands_os::sync::Mutex;

use super::body::ChunkState;
use super::entry::{self, Entry};
use super::error::OpenStoreError;
use super::index::Index;
use super::layout::{self, BlobFile, Layout};
use super::{FullCallbacks, Store, StoreInner};

/// The first bytes of a store's nameplate; the cluster's id follows.
const MAGIC: [u8; 8] = *b"AHSTORE1";
const NAMEPLATE_BYTES: usize = 24;

pub(super) fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    cluster: ClusterId,
    quota_bytes: u64,
) -> Result<Store, OpenStoreError> {
    let io = |what| {
        let dir = dir.to_owned();
        move |source| OpenStoreError::Io { dir, what, source }
    };
    let layout = Layout::new(dir);
    disk.make_directory(dir).map_err(io("creating the directory"))?;
    let lock = lock_directory(&layout)?;
    check_or_write_nameplate(&*disk, &layout, cluster)?;
    for directory in [&layout.blobs, &layout.pins, &layout.incoming] {
        disk.make_directory(directory).map_err(io("creating a directory"))?;
    }
    disk.sync_directory(dir).map_err(io("syncing the directory"))?;

    for name in disk.list(&layout.incoming).map_err(io("listing partly written blobs"))? {
        remove_orphan(&*disk, &layout.incoming.join(name));
    }
    let found = load_entries(&*disk, &layout).map_err(io("reading the list of stored blobs"))?;
    let shared = StoreInner {
        disk,
        layout,
        index: Mutex::new(Index::new(quota_bytes)),
        next_incoming_number: AtomicU64::new(0),
        removes_unreferenced: AtomicBool::new(false),
        full_callbacks: FullCallbacks::default(),
        _lock: lock,
    };
    let store = Store { inner: Arc::new(shared) };
    store.populate_index(found);
    store.load_pins().map_err(io("listing the blobs that are protected from eviction"))?;
    // If pinned blobs alone exceed the quota, the store opens but accepts nothing new.
    while store.usage().used_bytes > quota_bytes && store.evict_one() {}
    Ok(store)
}

fn lock_directory(layout: &Layout) -> Result<File, OpenStoreError> {
    let dir = || layout.root.clone();
    let io = |what| move |source| OpenStoreError::Io { dir: dir(), what, source };
    let file = File::options().write(true).create(true).truncate(false).open(layout.lock_path());
    let file = file.map_err(io("creating the lock file"))?;
    match lock::acquire_exclusive(&file) {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenStoreError::InUse { dir: dir() }),
        Err(TryLockError::Error(source)) => Err(io("locking it")(source)),
    }
}

/// Checks the nameplate's version and cluster, or writes the nameplate of a new store.
fn check_or_write_nameplate(
    disk: &dyn Disk,
    layout: &Layout,
    cluster: ClusterId,
) -> Result<(), OpenStoreError> {
    let dir = layout.root.clone();
    let path = layout.nameplate_path();
    let io = |source| OpenStoreError::Io {
        dir: dir.clone(),
        what: "reading the store's marker file",
        source,
    };
    let mut nameplate = [0; NAMEPLATE_BYTES];
    match disk.open(&path, Access::Read) {
        Ok(file) => {
            if file.length().map_err(io)? != NAMEPLATE_BYTES as u64 {
                return Err(OpenStoreError::BadMarkerFile { dir, path });
            }
            file.read_at(&mut nameplate, 0).map_err(io)?;
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            nameplate[..8].copy_from_slice(&MAGIC);
            nameplate[8..].copy_from_slice(&cluster.0);
            return disk.replace(&layout.nameplate_path(), &nameplate).map_err(|source| {
                OpenStoreError::Io { dir, what: "writing the store's marker file", source }
            });
        }
        Err(error) => return Err(io(error)),
    }
    let mut found = ClusterId([0; 16]);
    found.0.copy_from_slice(&nameplate[8..]);
    match (nameplate.starts_with(&MAGIC), found == cluster) {
        (false, _) => Err(OpenStoreError::BadMarkerFile { dir, path }),
        (true, false) => Err(OpenStoreError::WrongCluster { dir, found, wanted: cluster }),
        (true, true) => Ok(()),
    }
}

/// Returns the valid entries, and removes the store's other files from `blobs/`.
fn load_entries(disk: &dyn Disk, layout: &Layout) -> io::Result<Vec<(BlobId, Entry)>> {
    let mut bytes = SortedSet::new();
    let mut entries = SortedSet::new();
    for name in disk.list(&layout.blobs)? {
        match layout::parse_blob_file_name(&name) {
            Some(BlobFile::Bytes(id)) => _ = bytes.insert(id),
            Some(BlobFile::Entry(id)) => _ = entries.insert(id),
            Some(BlobFile::Renewed(id)) => remove_orphan(disk, &layout.blob_paths(&id).renewed),
            None => {}
        }
    }
    let mut found = SortedMap::new();
    for id in &entries {
        match read_entry(disk, layout, id) {
            Ok(Some(entry)) if bytes.contains(id) => _ = found.insert(*id, entry),
            Ok(_) => {}
            Err(error) => {
                // Leave it: the next start may be able to read it, and storing the blob again
                // replaces it.
                tracing::error!(blob = %id, %error, "cannot read a blob; ignoring it");
                bytes.remove(id);
                continue;
            }
        }
        if !found.contains_key(id) {
            remove_orphan(disk, &layout.blob_paths(id).entry);
        }
    }
    for id in bytes.iter().filter(|id| !found.contains_key(id)) {
        remove_orphan(disk, &layout.blob_paths(id).data);
    }
    Ok(found.into_iter().collect())
}

/// Reads a blob's entry. Returns `None` if it is invalid, or the data file is missing or has the
/// wrong length.
fn read_entry(disk: &dyn Disk, layout: &Layout, id: &BlobId) -> io::Result<Option<Entry>> {
    let paths = layout.blob_paths(id);
    let file = disk.open(&paths.entry, Access::Read)?;
    let Some(entry) = entry::read(&*file, id)? else { return Ok(None) };
    match disk.open(&paths.data, Access::Read) {
        Ok(file) => Ok((file.length()? == entry.manifest.bytes()).then_some(entry)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn remove_orphan(disk: &dyn Disk, path: &PathBuf) {
    tracing::debug!(?path, "removing files left by a crash");
    if let Err(error) = disk.remove(path) {
        tracing::warn!(?path, %error, "cannot remove an orphaned file");
    }
}

impl Store {
    /// Adds the blobs found on disk to the index, least recently used first, and gives them
    /// consecutive `last_use` numbers.
    fn populate_index(&self, mut found: Vec<(BlobId, Entry)>) {
        found.sort_by_key(|(_, entry)| entry.last_use);
        let mut index = self.lock_index();
        for (id, entry) in found {
            let chunk = |index| match entry.claims_chunk(index) {
                true => ChunkState::Claimed,
                false => ChunkState::Unallocated,
            };
            let chunks = (0..entry.manifest.chunks().len() as u32).map(chunk).collect();
            let used = index.tick();
            if used != entry.last_use {
                // Persist the new number. With its old, higher number, the blob could seem more
                // recent after the next restart than blobs that were used later.
                self.new_body(id, entry.manifest.clone(), Vec::new()).record_use(used);
            }
            let body = self.new_body(id, entry.manifest, chunks);
            let unallocated = body.unallocated_chunks(0..body.manifest.chunks().len() as u32);
            if !unallocated.is_empty() {
                body.free_leftover_space(&unallocated);
            }
            index.insert(body, used);
        }
    }

    fn load_pins(&self) -> io::Result<()> {
        let StoreInner { disk, layout, .. } = &*self.inner;
        let mut index = self.lock_index();
        for (owner, id) in
            disk.list(&layout.pins)?.iter().filter_map(|name| layout::parse_pin_file_name(name))
        {
            if index.pin(&id, owner).is_none() {
                remove_orphan(&**disk, &layout.pin_path(owner, &id));
            }
        }
        Ok(())
    }
}
