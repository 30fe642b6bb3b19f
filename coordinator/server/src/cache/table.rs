//! The results on disk, and their statistics.
//!
//! One directory holds five LMDB databases: results by key, function statistics by function id,
//! blobs with their reference counts, the locations of [`logged_values`], and metadata. A process
//! has one handle, however many clusters it embeds. Several processes may share a directory, and
//! one writes at a time. Committed changes survive a crash. An unreadable table is moved aside and
//! replaced by an empty one, since it is only a cache.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
#[cfg(test)]
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use allhands_common::blob::{BlobRef, Manifest};
use allhands_common::caching::{CacheKey, CacheLimits, CachedFunction, Caching};
use allhands_common::codec;
use allhands_common::id::BlobId;
use allhands_common::sorted::SortedMap;
use allhands_os::sync::Mutex;
use allhands_store::blobs::{Blob, Store};
use heed::types::Bytes;
use heed::{Database, Env, MdbError, RoTxn, RwTxn, WithTls};

use super::blob_files::BlobFiles;
use super::entry::{self, Outcome, ResultHeader};
use super::evict::UsageByHour;
use super::lmdb::{self, OpenError};

mod blobs;
mod copy;
mod export;
mod logged_values;
mod promises;

use blobs::decode_manifest;
pub(crate) use copy::Page;

/// Approximate overhead of a result: its key, and its share of the branch pages.
const RESULT_OVERHEAD_BYTES: u64 = 64;

/// From this length on, LMDB gives a value its own overflow pages, which begin with a header.
const OVERFLOW_BYTES_MIN: u64 = 1_999;
const PAGE_BYTES: u64 = 4096;
const PAGE_HEADER_BYTES: u64 = 16;

/// Results removed in one transaction. Their keys are collected in memory.
const EVICTION_BATCH_SIZE: usize = 4096;

/// Results scanned before other work gets a turn: a few milliseconds.
const SCAN_BATCH_SIZE: usize = if cfg!(test) { 16 } else { 1 << 14 };

/// How long to wait for another thread to close the last handle.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The open tables of this process.
static OPEN_TABLES: Mutex<SortedMap<PathBuf, Weak<Table>>> = Mutex::new(SortedMap::new());

/// Results by key.
#[derive(Debug)]
pub(crate) struct Table {
    env: Env,
    results: Database<Bytes, Bytes>,
    functions: Database<Bytes, Bytes>,
    /// By blob id: reference count (u64), length (u64), and, if its file is here, the ids of its
    /// chunks.
    blobs: Database<Bytes, Bytes>,
    metadata: Database<Bytes, Bytes>,
    blob_files: BlobFiles,
    logged_values: logged_values::LoggedValues,
    /// Fault injection for tests: this many of the next writes fail.
    #[cfg(test)]
    pub(super) writes_to_fail: std::sync::atomic::AtomicU32,
}

/// The id of a function. It differs by owner, namespace and version.
pub(super) fn function_id(owner: &str, caching: &Caching) -> u64 {
    hash_names([owner, &caching.namespace, &caching.function, &caching.version])
}

fn hash_names(names: [&str; 4]) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 function of the cache");
    for name in names {
        hasher.update(&(name.len() as u64).to_le_bytes()).update(name.as_bytes());
    }
    let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Changes that are written in one transaction.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// New results, encoded. `None` removes a result.
    pub(super) results: HashMap<CacheKey, Option<Vec<u8>>>,
    /// The hour in which each result was last used.
    pub(super) last_used: HashMap<CacheKey, u32>,
    /// Changes to the statistics, by function id.
    pub(super) statistics_deltas: SortedMap<u64, StatisticsDelta>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.results.is_empty() && self.last_used.is_empty() && self.statistics_deltas.is_empty()
    }
}

/// A change to a function's statistics.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StatisticsDelta {
    pub(super) hits: u64,
    pub(super) misses: u64,
    pub(super) saved_us: u64,
    pub(super) last_used_ms: u64,
    /// The `keep` of a named run that has called the function.
    pub(super) keep_ms: Option<u64>,
    results: i64,
    bytes: i64,
}

impl StatisticsDelta {
    /// Counts an encoded result as added (`sign` 1) or removed (-1).
    fn adjust_for_result(&mut self, bytes: &[u8], sign: i64) {
        self.results += sign;
        self.bytes += sign * i64::try_from(stored_bytes(bytes)).unwrap_or(i64::MAX);
    }

    fn apply(self, function: &mut CachedFunction) {
        function.results = function.results.saturating_add_signed(self.results);
        function.bytes = function.bytes.saturating_add_signed(self.bytes);
        function.hits += self.hits;
        function.misses += self.misses;
        function.saved_us = function.saved_us.saturating_add(self.saved_us);
        function.used_ms = function.used_ms.max(self.last_used_ms);
    }
}

/// The space that an encoded result takes. A blob counts in full for every result that needs it.
fn stored_bytes(bytes: &[u8]) -> u64 {
    let blobs: u64 = blobs_of(bytes).iter().map(|blob| blob.bytes).sum();
    let bytes =
        bytes.len() as u64 + entry::log_location(bytes).map_or(0, |place| u64::from(place.length));
    let written = match bytes >= OVERFLOW_BYTES_MIN {
        true => (bytes + PAGE_HEADER_BYTES).next_multiple_of(PAGE_BYTES),
        false => bytes,
    };
    written + RESULT_OVERHEAD_BYTES + blobs
}

/// The blobs that an encoded result needs.
fn blobs_of(bytes: &[u8]) -> Vec<BlobRef> {
    entry::decode_outcome(bytes).and_then(Outcome::blobs).unwrap_or_default()
}

/// Changes to the reference counts of blobs.
type RefCountDeltas = SortedMap<BlobRef, i64>;

/// What a removal took out of the table.
#[derive(Debug, Default)]
pub(super) struct Removal {
    /// Number of results.
    pub(super) result_count: u64,
    /// Blobs that no result needs any more.
    pub(super) released_blobs: Vec<BlobId>,
}

/// A blob saved in this process's directory, ready to be moved into `blobs/`.
#[derive(Debug)]
pub(super) struct ImportedBlob {
    manifest: Arc<Manifest>,
    path: PathBuf,
}

/// A read transaction: a consistent view of the table.
pub(super) struct Reader<'a> {
    table: &'a Table,
    txn: RoTxn<'a, WithTls>,
}

impl std::fmt::Debug for Reader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reader")
    }
}

impl Reader<'_> {
    /// A result, if it exists and its checksum matches. A large value may be read into `buffer`.
    pub(super) fn get<'a>(
        &'a self,
        key: &CacheKey,
        buffer: &'a mut Vec<u8>,
    ) -> Option<(ResultHeader, Outcome<'a>)> {
        self.decode(key, self.table.results.get(&self.txn, &key.0).ok()??, buffer)
    }

    /// Like [`Self::get`], for an encoded result that may not be in the table yet.
    pub(super) fn decode<'a>(
        &self,
        key: &CacheKey,
        bytes: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Option<(ResultHeader, Outcome<'a>)> {
        entry::decode(key, self.table.logged_values.with_inline_value(bytes, buffer)?)
    }

    /// A result's header, if the result exists and its checksum matches.
    pub(super) fn header(&self, key: &CacheKey) -> Option<ResultHeader> {
        self.get(key, &mut Vec::new()).map(|(head, _)| head)
    }

    /// Like [`Self::header`], without reading the value to verify the checksum.
    pub(super) fn unverified_header(&self, key: &CacheKey) -> Option<ResultHeader> {
        entry::decode_header(self.table.results.get(&self.txn, &key.0).ok()??)
    }

    pub(super) fn function(&self, id: u64) -> Option<CachedFunction> {
        decode_function(self.table.functions.get(&self.txn, &id.to_le_bytes()).ok()??)
    }

    /// Gets these blobs from `store`, and links missing ones into it from the cache's files. `None`
    /// if any is in neither, or its file is damaged.
    pub(super) fn load_blobs(&self, blobs: &[BlobRef], store: &Store) -> Option<Vec<Blob>> {
        let lend = |blob: &BlobRef| {
            let there = store.get(&blob.id).filter(Blob::is_complete);
            there.or_else(|| {
                let row = self.table.blobs.get(&self.txn, &blob.id.0).ok()??;
                let manifest = decode_manifest(row).filter(|manifest| manifest.id() == blob.id)?;
                let file = self.table.blob_files.link_if_intact(&manifest)?;
                store.add_external(manifest, file)
            })
        };
        blobs.iter().map(lend).collect()
    }
}

impl Table {
    /// The table's subdirectory in the cache's directory. Only this is moved aside when the table
    /// is damaged.
    pub(super) fn path(directory: &Path) -> PathBuf {
        directory.join("results")
    }

    /// Opens the table in `directory`, or creates it.
    ///
    /// # Errors
    /// The table can be neither opened nor created.
    pub(super) fn open(directory: &Path) -> Result<Arc<Self>, OpenError> {
        let failed = |source| OpenError { directory: directory.to_owned(), source };
        std::fs::create_dir_all(directory).map_err(|error| failed(heed::Error::Io(error)))?;
        let place = directory.canonicalize().map_err(|error| failed(heed::Error::Io(error)))?;
        let place = Self::path(&place);
        let mut open = OPEN_TABLES.lock();
        open.retain(|_, table| table.strong_count() > 0);
        if let Some(existing) = open.get(&place).and_then(Weak::upgrade) {
            return Ok(existing);
        }
        // Another thread may still be closing the last handle.
        if let Some(closing) = heed::env_closing_event(&place) {
            closing.wait_timeout(CLOSE_TIMEOUT);
        }
        let table = Arc::new(Self::open_or_replace(&place)?);
        open.insert(place, Arc::downgrade(&table));
        Ok(table)
    }

    fn open_or_replace(place: &Path) -> Result<Self, OpenError> {
        let first = Self::open_at(place);
        let Err(OpenError { source: heed::Error::Mdb(damage), .. }) = &first else { return first };
        if !matches!(damage, MdbError::Invalid | MdbError::Corrupted | MdbError::VersionMismatch) {
            return first;
        }
        let aside = place.with_extension("damaged");
        tracing::warn!(error = %damage, path = %place.display(), moving_to = %aside.display(), "the result cache is damaged; starting an empty one");
        let moved = std::fs::remove_dir_all(&aside).or_else(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
        match moved.and_then(|()| std::fs::rename(place, &aside)) {
            Ok(()) => Self::open_at(place),
            Err(_) => first,
        }
    }

    fn open_at(place: &Path) -> Result<Self, OpenError> {
        let env = lmdb::open(place)?;
        let failed = |source| OpenError { directory: place.to_owned(), source };
        let make = || {
            let mut txn = env.write_txn()?;
            let results = env.create_database(&mut txn, Some("results"))?;
            let functions = env.create_database(&mut txn, Some("functions"))?;
            let blobs = env.create_database(&mut txn, Some("blobs"))?;
            let notes = env.create_database(&mut txn, Some("notes"))?;
            let places = env.create_database(&mut txn, Some("places"))?;
            txn.commit()?;
            Ok((results, functions, blobs, notes, places))
        };
        // Readers that were killed prevent old pages from being reused.
        env.clear_stale_readers().map_err(failed)?;
        let (results, functions, blobs, metadata, places) = make().map_err(failed)?;
        let blob_files = BlobFiles::new(place.parent().unwrap_or(place).to_owned());
        Ok(Self {
            env,
            results,
            functions,
            blobs,
            metadata,
            blob_files,
            logged_values: logged_values::LoggedValues::new(place.with_file_name("logged"), places),
            #[cfg(test)]
            writes_to_fail: std::sync::atomic::AtomicU32::new(0),
        })
    }

    /// Begins a read transaction. Drop it soon: writers cannot reuse the pages that it sees.
    ///
    /// # Errors
    /// There are too many concurrent readers.
    pub(super) fn read(&self) -> Result<Reader<'_>, heed::Error> {
        Ok(Reader { table: self, txn: self.env.read_txn()? })
    }

    /// Begins a write transaction. Other writers wait until it ends.
    fn write_txn(&self) -> Result<RwTxn<'_>, heed::Error> {
        #[cfg(test)]
        if self.writes_to_fail.try_update(Relaxed, Relaxed, |times| times.checked_sub(1)).is_ok() {
            return Err(heed::Error::Io(std::io::ErrorKind::StorageFull.into()));
        }
        self.env.write_txn()
    }

    /// Writes `changes` atomically. `known_functions` describes the functions that the table may
    /// not have yet. Returns the blobs that are no longer needed.
    pub(super) fn write(
        &self,
        changes: &Changes,
        known_functions: &BTreeMap<u64, CachedFunction>,
    ) -> Result<Vec<BlobId>, heed::Error> {
        let write = || {
            let mut txn = self.write_txn()?;
            let gone = self.apply_changes(&mut txn, changes, known_functions)?;
            txn.commit()?;
            Ok(gone)
        };
        write().map_err(lmdb::explain_address_limit)
    }

    fn apply_changes(
        &self,
        txn: &mut RwTxn<'_>,
        changes: &Changes,
        known_functions: &BTreeMap<u64, CachedFunction>,
    ) -> Result<Vec<BlobId>, heed::Error> {
        let mut counts = changes.statistics_deltas.clone();
        let mut ref_counts = RefCountDeltas::new();
        // Write in key order: neighbours share a page.
        let mut results: Vec<_> = changes.results.iter().collect();
        results.sort_unstable_by_key(|(key, _)| **key);
        for (key, bytes) in results {
            self.subtract_result(txn, &mut counts, &mut ref_counts, key)?;
            let Some(bytes) = bytes else {
                self.results.delete(txn, &key.0)?;
                continue;
            };
            if let Some(head) = entry::decode_header(bytes) {
                counts.entry(head.function_id).or_default().adjust_for_result(bytes, 1);
                for blob in blobs_of(bytes) {
                    *ref_counts.entry(blob).or_default() += 1;
                }
            }
            if let Some(place) = entry::log_location(bytes) {
                self.logged_values.add(txn, place, &key.0)?;
            }
            self.results.put(txn, &key.0, bytes)?;
        }
        for (key, hour) in &changes.last_used {
            let Some(bytes) = self.results.get(txn, &key.0)? else { continue };
            let Some(head) = entry::decode_header(bytes) else { continue };
            let used = entry::with_last_use(bytes, head.last_used_hour.max(*hour));
            self.results.put(txn, &key.0, &used)?;
        }
        self.update_statistics(txn, counts, known_functions)?;
        self.update_ref_counts(txn, ref_counts)
    }

    /// Subtracts the result at `key` from the statistics and the blobs' reference counts, and
    /// removes its log location. Call this before the result is replaced or removed.
    fn subtract_result(
        &self,
        txn: &mut RwTxn<'_>,
        counts: &mut SortedMap<u64, StatisticsDelta>,
        ref_counts: &mut RefCountDeltas,
        key: &CacheKey,
    ) -> Result<(), heed::Error> {
        if let Some(old) = self.results.get(txn, &key.0)?
            && let Some(head) = entry::decode_header(old)
        {
            counts.entry(head.function_id).or_default().adjust_for_result(old, -1);
            for blob in blobs_of(old) {
                *ref_counts.entry(blob).or_default() -= 1;
            }
            if let Some(place) = entry::log_location(old) {
                self.logged_values.remove(txn, place, &key.0)?;
            }
        }
        Ok(())
    }

    /// Updates the reference counts of blobs. Removes and returns those that reach zero, and
    /// deletes their files.
    fn update_ref_counts(
        &self,
        txn: &mut RwTxn<'_>,
        ref_counts: RefCountDeltas,
    ) -> Result<Vec<BlobId>, heed::Error> {
        let mut gone = Vec::new();
        for (blob, change) in ref_counts {
            let stored = self.blobs.get(txn, &blob.id.0)?.and_then(<[u8]>::split_first_chunk);
            let (uses, rest) = match stored {
                Some((uses, rest)) => (u64::from_le_bytes(*uses), rest.to_vec()),
                None => (0, blob.bytes.to_le_bytes().to_vec()),
            };
            match uses.saturating_add_signed(change) {
                0 => {
                    self.blobs.delete(txn, &blob.id.0)?;
                    self.blob_files.remove(&blob.id);
                    gone.push(blob.id);
                }
                uses => {
                    let row = [&uses.to_le_bytes()[..], &rest].concat();
                    self.blobs.put(txn, &blob.id.0, &row)?;
                }
            }
        }
        Ok(gone)
    }

    fn update_statistics(
        &self,
        txn: &mut RwTxn<'_>,
        counts: SortedMap<u64, StatisticsDelta>,
        known_functions: &BTreeMap<u64, CachedFunction>,
    ) -> Result<(), heed::Error> {
        for (id, count) in counts {
            let stored = self.functions.get(txn, &id.to_le_bytes())?.and_then(decode_function);
            let Some(mut function) = stored.or_else(|| known_functions.get(&id).cloned()) else {
                continue;
            };
            count.apply(&mut function);
            if let Some(keep_ms) = count.keep_ms {
                self.extend_promise(txn, id, keep_ms)?;
            }
            self.put_function(txn, id, &function)?;
        }
        Ok(())
    }

    fn put_function(
        &self,
        txn: &mut RwTxn<'_>,
        id: u64,
        function: &CachedFunction,
    ) -> Result<(), heed::Error> {
        let mut bytes = Vec::new();
        // Encoding strings and numbers cannot fail.
        _ = codec::encode(function, &mut bytes);
        self.functions.put(txn, &id.to_le_bytes(), &bytes)
    }

    /// Removes the selected functions that have no results left. Their statistics are added to
    /// their namespace's catch-all entry, which has an empty function name.
    fn remove_empty_functions(&self, is_selected: impl Fn(u64) -> bool) -> Result<(), heed::Error> {
        let mut txn = self.write_txn()?;
        let mut empty = Vec::new();
        for row in self.functions.iter(&txn)? {
            let (id, bytes) = row?;
            let (Ok(id), Some(function)) = (id.try_into(), decode_function(bytes)) else {
                continue;
            };
            let id = u64::from_le_bytes(id);
            if function.results == 0 && !function.function.is_empty() && is_selected(id) {
                empty.push((id, function));
            }
        }
        for (id, function) in empty {
            self.functions.delete(&mut txn, &id.to_le_bytes())?;
            self.forget_promise(&mut txn, id)?;
            let CachedFunction {
                owner,
                namespace,
                hits,
                misses,
                saved_us,
                used_ms: last_used_ms,
                ..
            } = function;
            let all = hash_names([&owner, &namespace, "", ""]);
            let stored = self.functions.get(&txn, &all.to_le_bytes())?.and_then(decode_function);
            let unnamed = || CachedFunction { owner, namespace, ..CachedFunction::default() };
            let mut gone = stored.unwrap_or_else(unnamed);
            StatisticsDelta { hits, misses, saved_us, last_used_ms, ..StatisticsDelta::default() }
                .apply(&mut gone);
            self.put_function(&mut txn, all, &gone)?;
        }
        txn.commit()
    }

    /// The statistics of all functions, by id.
    pub(super) fn functions(&self) -> Result<BTreeMap<u64, CachedFunction>, heed::Error> {
        let txn = self.env.read_txn()?;
        let mut all = BTreeMap::new();
        for row in self.functions.iter(&txn)? {
            let (id, bytes) = row?;
            if let (Ok(id), Some(function)) = (id.try_into(), decode_function(bytes)) {
                all.insert(u64::from_le_bytes(id), function);
            }
        }
        Ok(all)
    }

    /// Removes results of the selected functions until the rest fits `limits`. This can take long,
    /// so it calls `between_steps` every few milliseconds.
    pub(super) fn reduce_to_limits(
        &self,
        is_selected: impl Fn(u64) -> bool,
        limits: CacheLimits,
        now_ms: u64,
        between_steps: &mut dyn FnMut(),
    ) -> Result<Removal, heed::Error> {
        let mut hours = UsageByHour::default();
        let mut from = Bound::Unbounded;
        loop {
            let mut seen = 0;
            let last = self.scan(from, |_, head, bytes| {
                if is_selected(head.function_id) {
                    hours.add(&head, bytes);
                }
                seen += 1;
                seen < SCAN_BATCH_SIZE
            })?;
            let Some(last) = last else { break };
            from = Bound::Excluded(last);
            between_steps();
        }
        let mut plan = hours.plan(limits, now_ms);
        let mut from = Bound::Unbounded;
        let mut gone = Removal::default();
        loop {
            let mut evicted = Vec::new();
            let mut seen = 0;
            let last = self.scan(from, |key, head, bytes| {
                if is_selected(head.function_id) && !plan.keeps(&head, bytes) {
                    evicted.push(key);
                }
                seen += 1;
                evicted.len() < EVICTION_BATCH_SIZE && seen < SCAN_BATCH_SIZE
            })?;
            let more = self.remove(&evicted)?;
            gone.result_count += more.result_count;
            gone.released_blobs.extend(more.released_blobs);
            let Some(last) = last else { break };
            from = Bound::Excluded(last);
            between_steps();
        }
        self.remove_empty_functions(is_selected)?;
        Ok(gone)
    }

    /// Calls `visit` with each result and its size, in key order, until it returns `false`. Returns
    /// the key at which it stopped, or `None` at the end of the table.
    fn scan(
        &self,
        from: Bound<CacheKey>,
        mut visit: impl FnMut(CacheKey, ResultHeader, u64) -> bool,
    ) -> Result<Option<CacheKey>, heed::Error> {
        let txn = self.env.read_txn()?;
        let from = from.as_ref().map(|key| &key.0[..]);
        for row in self.results.range(&txn, &(from, Bound::Unbounded))? {
            let (key, bytes) = row?;
            let (Ok(key), Some(head)) = (key.try_into(), entry::decode_header(bytes)) else {
                continue;
            };
            if !visit(CacheKey(key), head, stored_bytes(bytes)) {
                return Ok(Some(CacheKey(key)));
            }
        }
        Ok(None)
    }

    /// Removes these results.
    pub(super) fn remove(&self, keys: &[CacheKey]) -> Result<Removal, heed::Error> {
        if keys.is_empty() {
            return Ok(Removal::default());
        }
        let mut txn = self.write_txn()?;
        let mut counts = SortedMap::new();
        let mut ref_counts = RefCountDeltas::new();
        let mut result_count = 0;
        for key in keys {
            self.subtract_result(&mut txn, &mut counts, &mut ref_counts, key)?;
            result_count += u64::from(self.results.delete(&mut txn, &key.0)?);
        }
        self.update_statistics(&mut txn, counts, &BTreeMap::new())?;
        let released_blobs = self.update_ref_counts(&mut txn, ref_counts)?;
        txn.commit()?;
        Ok(Removal { result_count, released_blobs })
    }
}

fn decode_function(bytes: &[u8]) -> Option<CachedFunction> {
    codec::decode(bytes).ok()
}
