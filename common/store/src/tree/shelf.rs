//! The *shelf* is a worker's disk cache of programs' files. It holds unpacked archives (packs), and
//! the directory trees that are assembled from them with hard links.
//!
//! ```text
//! DIR/NUMBER/root/      a pack's files by number, or a tree's files by their paths
//! DIR/NUMBER/seal       written last: what this is, and a digest of the lengths
//!                       and times in `root`
//! DIR/NUMBER/bytecode   of a tree: Python's prefix for bytecode. It leads to the next directory
//! DIR/bytecode/USER/    what tasks have compiled, by the original paths of the sources
//! ```
//!
//! Nothing is synced, and a task that runs as the worker's user could make a file writable. So an
//! item is compared with its seal before it is reused, and is replaced if it differs. Items count
//! against the quota of the chunk store. Unused ones are evicted when the store needs the space,
//! least recently used first.

mod assemble;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::codec;
use allhands_common::hash_map::HashMap;
use allhands_common::sorted::SortedMap;
use allhands_os::sync::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::stamp::User;
use super::{ListedPack, Listing, PathStyle, encoded, error_context, pack};
use crate::blobs::{Claim, ReserveError, Store};
use crate::scratch;

/// The maximum number of unused trees to keep. Each edit of an editable Python package creates a
/// new tree.
const IDLE_TREES_MAX: usize = 16;

/// The quota that a tree is charged for each directory.
const BYTES_PER_DIRECTORY: u64 = 4096;

/// Names a pack or a tree on a shelf.
pub type Key = [u8; 16];

/// A worker's disk cache of unpacked packs and assembled trees.
#[derive(Debug)]
pub struct Shelf {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// All items, keyed by the logical time of their last use.
    items: SortedMap<u64, Arc<ShelfItem>>,
    /// For each item that is believed to be intact, its key in `items`.
    last_use_by_key: HashMap<Key, u64>,
    /// Counts uses, and numbers new items.
    clock: u64,
}

/// A pack or a tree on the shelf. It cannot be evicted while a clone of its `Arc` exists.
#[derive(Debug)]
pub struct ShelfItem {
    directory: PathBuf,
    seal: Seal,
    /// For a tree, the packs to which its files are hard-linked.
    _packs: Vec<Arc<Self>>,
    _quota_claim: Claim,
}

/// The record that marks an item as complete, and by which later changes to its files are detected.
#[derive(Debug, Serialize, Deserialize)]
struct Seal {
    key: Key,
    disk_bytes: u64,
    /// For a tree, the keys of its packs. `None` for a pack.
    pack_keys: Option<Vec<Key>>,
    metadata_digest: u64,
}

impl ShelfItem {
    /// The directory that stands for `/` in a tree.
    pub fn root(&self) -> PathBuf {
        self.directory.join("root")
    }
}

impl Shelf {
    /// Loads the items in `directory`, and removes those that are incomplete or do not fit the
    /// quota of `store`. Blocks.
    ///
    /// # Errors
    /// The directory cannot be made or read.
    pub fn open(directory: &Path, store: &Store) -> io::Result<Arc<Self>> {
        make_directory(directory, 0o711)?;
        let directory = directory.canonicalize()?;
        let mut state = State::default();
        let mut found = Vec::new();
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            let number = path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok());
            let Some(number) = number else { continue };
            state.clock = state.clock.max(number);
            let bytes = fs::read(path.join("seal")).unwrap_or_default();
            match codec::decode::<Seal>(&bytes) {
                Ok(seal) => found.push((number, path, seal)),
                Err(_) => remove_directory(&path),
            }
        }
        // Load the items in order of creation, so that a tree's packs are loaded before the tree.
        found.sort_by_key(|(number, ..)| *number);
        for (_, directory, seal) in found {
            let packs = seal.pack_keys.iter().flatten().map(|key| state.get(key)).collect();
            match (packs, store.try_claim(seal.disk_bytes)) {
                (Some(_packs), Ok(_quota_claim)) => {
                    _ = state.add(ShelfItem { directory, seal, _packs, _quota_claim });
                }
                _ => remove_directory(&directory),
            }
        }
        let shelf = Arc::new(Self { directory, state: Mutex::new(state) });
        let weak = Arc::downgrade(&shelf);
        store.set_release_callback(move || {
            weak.upgrade().is_some_and(|shelf| shelf.evict_oldest(|_| true))
        });
        Ok(shelf)
    }

    /// Returns the item with this key, if it exists and is intact. Blocks while it checks each of
    /// the item's files.
    pub fn get(&self, key: &Key) -> Option<Arc<ShelfItem>> {
        let item = self.lock().get(key)?;
        if metadata_digest(&item.root()).is_ok_and(|digest| digest == item.seal.metadata_digest) {
            return Some(item);
        }
        tracing::warn!(
            folder = ?item.directory,
            "the worker's copy of a program's files was modified; replacing it"
        );
        self.lock().last_use_by_key.remove(key);
        None
    }

    /// Unpacks a blob using the quota in `room`. Claims more from `store` if a file has grown.
    /// Blocks.
    ///
    /// # Errors
    /// The blob is damaged, or cannot be written.
    pub fn unpack(
        &self,
        key: Key,
        pack: ListedPack,
        blob: &[u8],
        room: Claim,
        store: &Store,
    ) -> io::Result<Arc<ShelfItem>> {
        let claim = |bytes| match bytes <= room.bytes() {
            true => Ok(room),
            false => store.claim(bytes).map_err(storage_full_error),
        };
        self.create_item(key, None, |directory| {
            pack::unpack(blob, pack, &directory.join("root"), claim)
        })
    }

    /// Links the packs of a listing into a tree. `user` is set if tasks run as a different user
    /// than this process. Blocks.
    ///
    /// # Errors
    /// A path is invalid or cannot be made, or `store` has no room.
    pub fn assemble(
        &self,
        key: Key,
        (listing, style): (&Listing, PathStyle),
        packs: Vec<Arc<ShelfItem>>,
        store: &Store,
        user: Option<User>,
    ) -> io::Result<Arc<ShelfItem>> {
        let roots: Vec<PathBuf> = packs.iter().map(|pack| pack.root()).collect();
        let tree = self.create_item(key, Some(packs), |directory| {
            let directories = assemble::link_tree(listing, style, &roots, &directory.join("root"))?;
            if listing.selection.library_path.is_some() {
                assemble::share_bytecode(directory, &self.directory.join("bytecode"), user)?;
            }
            // Grant access through the group. If the tasks' user owned the directory, that user
            // could replace the seal and pass the tree off as another user's.
            if let Some((_, group)) = user {
                chown(directory, None, Some(group))
                    .map_err(error_context("give away", directory))?;
                make_directory(directory, 0o750)?;
            }
            store.claim(directories * BYTES_PER_DIRECTORY).map_err(storage_full_error)
        })?;
        let is_tree = |item: &ShelfItem| item.seal.pack_keys.is_some();
        while self.lock().idle_items().filter(|(_, item)| is_tree(item)).count() > IDLE_TREES_MAX {
            self.evict_oldest(is_tree);
        }
        Ok(tree)
    }

    /// Creates an item, and calls `fill` to populate its directory.
    fn create_item(
        &self,
        key: Key,
        packs: Option<Vec<Arc<ShelfItem>>>,
        fill: impl FnOnce(&Path) -> io::Result<Claim>,
    ) -> io::Result<Arc<ShelfItem>> {
        let directory = self.directory.join(self.lock().tick().to_string());
        let make = || {
            make_directory(&directory, 0o700)?;
            make_directory(&directory.join("root"), 0o755)?;
            let room = fill(&directory)?;
            let pack_keys =
                packs.as_ref().map(|all| all.iter().map(|pack| pack.seal.key).collect());
            let digest = metadata_digest(&directory.join("root"))?;
            let seal = Seal { key, disk_bytes: room.bytes(), pack_keys, metadata_digest: digest };
            fs::write(directory.join("seal"), encoded(&seal))?;
            Ok((seal, room))
        };
        let (seal, _quota_claim) =
            make().inspect_err(|_: &io::Error| remove_directory(&directory))?;
        Ok(self.lock().add(ShelfItem {
            directory,
            seal,
            _packs: packs.unwrap_or_default(),
            _quota_claim,
        }))
    }

    /// Removes the least recently used idle item for which `is_evictable` holds. Returns whether
    /// there was one.
    fn evict_oldest(&self, is_evictable: impl Fn(&ShelfItem) -> bool) -> bool {
        let mut state = self.lock();
        let oldest = state.idle_items().find(|(_, item)| is_evictable(item)).map(|(used, _)| used);
        let Some((used, item)) = oldest.and_then(|used| state.items.remove_entry(&used)) else {
            return false;
        };
        if state.last_use_by_key.get(&item.seal.key) == Some(&used) {
            state.last_use_by_key.remove(&item.seal.key);
        }
        if state.items.is_empty() {
            remove_directory(&self.directory.join("bytecode"));
        }
        drop(state);
        remove_directory(&item.directory);
        true
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn add(&mut self, item: impl Into<Arc<ShelfItem>>) -> Arc<ShelfItem> {
        let item = item.into();
        let now = self.tick();
        self.last_use_by_key.insert(item.seal.key, now);
        self.items.insert(now, Arc::clone(&item));
        item
    }

    /// Returns the intact item with this key, and marks it as the most recently used.
    fn get(&mut self, key: &Key) -> Option<Arc<ShelfItem>> {
        let item = self.items.remove(self.last_use_by_key.get(key)?)?;
        Some(self.add(item))
    }

    fn idle_items(&self) -> impl Iterator<Item = (u64, &ShelfItem)> {
        let idle = self.items.iter().filter(|(_, item)| Arc::strong_count(item) == 1);
        idle.map(|(used, item)| (*used, &**item))
    }
}

fn storage_full_error(error: ReserveError) -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, error)
}

/// A digest of the names, sizes and mtimes of all files under a directory. It does not depend on
/// the order in which they are listed.
fn metadata_digest(directory: &Path) -> io::Result<u64> {
    let mut sum = 0u64;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let stat = entry.metadata()?;
        let state = match stat.is_dir() {
            true => metadata_digest(&entry.path())?,
            false => stat.len().rotate_left(32) ^ (stat.mtime() ^ stat.mtime_nsec() << 31) as u64,
        };
        let name = entry.file_name();
        sum = sum.wrapping_add(XxHash3_64::oneshot_with_seed(state, name.as_encoded_bytes()));
    }
    Ok(sum)
}

/// Makes a directory with this mode, whatever the umask is.
fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .map_err(error_context("make", path))
}

pub(super) fn remove_directory(directory: &Path) {
    _ = fs::remove_file(directory.join("seal"));
    if let Err(error) = scratch::remove_all(directory)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(folder = ?directory, %error, "cannot remove files of a program");
    }
}
