//! Direct lookups by an embedded program: it reads the table on the caller's thread, without any
//! message.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_common::caching::{CacheKey, Caching};
use allhands_common::chain::chain;
use allhands_common::result_refs::ResultRefs;
use allhands_os::sync::Mutex;
use allhands_store::blobs::Blob;
use bytes::Bytes;

use super::entry::{ResultHeader, hour_of};
use super::table::{Changes, Table};
use super::{LocalStore, Owner, is_young_enough, wall_clock_ms};

/// Reads one owner's cached results directly from a cache directory.
#[derive(Debug)]
pub struct Lookup {
    directory: PathBuf,
    owner: Owner,
    local_store: LocalStore,
    /// The table, opened on the first lookup, or the reason why that failed.
    table: OnceLock<Result<Arc<Table>, String>>,
    /// Whether `take_open_error` has already returned the error.
    has_warned: AtomicBool,
    /// Hits that are not written to the table yet.
    unwritten_hits: Mutex<Changes>,
    /// The hour in which hits were last written. Eviction needs them only by the hour.
    last_flush_hour: AtomicU32,
}

/// A cache hit: the outcome of a task.
#[derive(Debug)]
pub struct CacheHit {
    /// The kind of outcome.
    pub tag: u16,
    /// The codec of the value.
    pub codec: u8,
    /// The value, or a reference to its blob.
    pub value: Bytes,
    /// The blobs that the result needs, pinned in the embedded worker's store. A large value is
    /// itself one of these blobs.
    pub blobs: Vec<Blob>,
}

impl Lookup {
    /// Looks up results of `owner` in `directory`. Their blobs go to the store `local_store`.
    pub fn new(directory: PathBuf, owner: &str, local_store: LocalStore) -> Self {
        let owner = Owner::from_name(owner);
        let unwritten_hits = Mutex::default();
        Self {
            directory,
            owner,
            local_store,
            table: OnceLock::new(),
            has_warned: AtomicBool::new(false),
            unwritten_hits,
            last_flush_hour: AtomicU32::new(0),
        }
    }

    fn table(&self) -> &Result<Arc<Table>, String> {
        self.table.get_or_init(|| Table::open(&self.directory).map_err(|error| chain(&error)))
    }

    /// Looks up a result. One that was just computed may not be written yet.
    pub fn find(&self, caching: &Caching, key: &CacheKey) -> Option<CacheHit> {
        let table = self.table();
        let key = self.owner.table_key(key);
        let now_ms = wall_clock_ms();
        if self.last_flush_hour.swap(hour_of(now_ms), Ordering::Relaxed) != hour_of(now_ms) {
            self.flush_hits();
        }
        if self.local_store.unwritten.contains(&key) {
            return None;
        }
        let reader = table.as_ref().ok()?.read().ok()?;
        let mut buffer = Vec::new();
        let (head, outcome) = reader
            .get(&key, &mut buffer)
            .filter(|(head, _)| is_young_enough(caching, head, now_ms))?;
        // Only an executor checks what a call has read. And an imported result may have output
        // files, which only the result of a batch writes.
        if ResultRefs::decode_with_outputs(outcome.blob_refs).is_ok_and(|(_, it)| !it.is_empty()) {
            return None;
        }
        let blobs = match &*outcome.blobs()? {
            [] => Vec::new(),
            needs => reader.load_blobs(needs, &self.local_store.store()?)?,
        };
        self.record_hit(key, head, now_ms);
        let value = Bytes::copy_from_slice(outcome.value);
        Some(CacheHit { tag: outcome.tag, codec: outcome.codec, value, blobs })
    }

    /// Why the table cannot be opened. Meant for the user, so it is returned only once.
    pub fn take_open_error(&self) -> Option<&str> {
        let why = self.table().as_ref().err()?;
        (!self.has_warned.swap(true, Ordering::Relaxed)).then_some(why)
    }

    /// Records a hit in memory, until `flush_hits` writes it to the table.
    fn record_hit(&self, key: CacheKey, head: ResultHeader, now_ms: u64) {
        let mut used = self.unwritten_hits.lock();
        let count = used.statistics_deltas.entry(head.function_id).or_default();
        count.hits += 1;
        count.saved_us += u64::from(head.task_us);
        count.last_used_ms = now_ms;
        if head.last_used_hour < hour_of(now_ms) {
            used.last_used.insert(key, hour_of(now_ms));
        }
    }

    /// Writes the recorded hits to the table, for statistics and eviction.
    pub fn flush_hits(&self) {
        let used = std::mem::take(&mut *self.unwritten_hits.lock());
        if let Some(Ok(table)) = self.table.get()
            && !used.is_empty()
            && let Err(error) = table.write(&used, &BTreeMap::new())
        {
            tracing::debug!(%error, "cannot update the usage counts of cached results");
        }
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.flush_hits();
    }
}
