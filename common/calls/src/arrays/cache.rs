//! An executor's cache of mappings for later tasks. Eviction is LRU. The cache is emptied when the
//! worker needs the space.
//!
//! A worker deletes no blob that is mapped. Most values of a pipeline are read once, and should go
//! right after that. So a blob is cached only when it is borrowed for the second time.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};
use std::thread;

use allhands_common::blob::Content;
use allhands_os::sync::Mutex;
use rustix::process::{Resource, getrlimit};

use super::mapping::Mapping;

/// The maximum number of cached mappings. Each holds an open file, and most of the process's file
/// limit is left to its tasks.
static MAPS_MAX: LazyLock<usize> = LazyLock::new(|| {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 4).map_or(128, |maps| maps.min(128))
});

/// The maximum total size of the cached mappings.
const CACHED_BYTES_MAX: u64 = 8 << 30;

static CACHED_MAPPINGS: Mutex<Vec<Arc<Mapping>>> = Mutex::new(Vec::new());

/// The blobs that were last borrowed for the first time, the oldest first.
static BORROWED_ONCE: Mutex<VecDeque<Content>> = Mutex::new(VecDeque::new());

/// Caches a mapping that was just borrowed, if it is of a user's file or was borrowed before.
pub fn note_borrowed(mapping: &Arc<Mapping>) {
    let content = mapping.content();
    let mut earlier = BORROWED_ONCE.lock();
    if mapping.is_in_place() || earlier.contains(&content) {
        drop(earlier);
        return insert(mapping);
    }

    if earlier.len() >= *MAPS_MAX {
        earlier.pop_front();
    }
    earlier.push_back(content);
}

/// Caches `mapping`, and evicts others if necessary.
pub fn insert(mapping: &Arc<Mapping>) {
    let mut cached = CACHED_MAPPINGS.lock();
    if cached.iter().any(|other| Arc::ptr_eq(other, mapping)) {
        return;
    }

    // A mapping of a deleted file keeps its disk space in use. Checking for that takes a system
    // call, so only large mappings are checked.
    let is_stale = |cached: &mut Arc<Mapping>| {
        cached.mapped_len() >= 1 << 20 && cached.check_unchanged().is_err()
    };
    let mut evicted: Vec<_> = cached.extract_if(.., is_stale).collect();
    while !cached.is_empty()
        && (cached.len() >= *MAPS_MAX
            || total_bytes(&cached) + mapping.mapped_len() > CACHED_BYTES_MAX)
    {
        let oldest = (0..cached.len()).min_by_key(|at| cached[*at].last_used().get()).unwrap_or(0);
        evicted.push(cached.swap_remove(oldest));
    }
    cached.push(Arc::clone(mapping));
    drop(cached);
    if !evicted.is_empty() {
        // Dropping the last reference to an array frees its space, perhaps gibibytes, and the task
        // should not wait for that. It does wait if no thread can be started.
        _ = thread::Builder::new().name("allhands-unmap".into()).spawn(move || drop(evicted));
    }
}

/// Empties the cache. Mappings that tasks still use stay mapped.
pub fn clear() {
    let evicted = std::mem::take(&mut *CACHED_MAPPINGS.lock());
    drop(evicted);
}

fn total_bytes(cached: &[Arc<Mapping>]) -> u64 {
    cached.iter().map(|mapping| mapping.mapped_len()).sum()
}
