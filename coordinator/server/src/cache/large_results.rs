//! The thread that imports large results of an embedded cluster into its cache. Writing them would
//! block the service for too long. Until they are written, lookups find them in the worker's store.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use allhands_common::caching::{CacheKey, CachedFunction};
use allhands_common::chain::chain;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::blobs::Blob;

use super::refresh::PendingRefresh;
use super::table::{Changes, Table};
use super::{Config, evict};

/// Limit on pending bytes, which must all fit into the program's store. If the cache's disk cannot
/// keep up, further results are not cached.
const PENDING_BYTES_MAX: u64 = 1 << 30;

/// A large result waiting to be written.
#[derive(Debug, Clone)]
pub(super) struct PendingResult {
    /// The encoded result.
    pub(super) encoded: Vec<u8>,
    /// The blobs that the result needs, pinned in the program's store.
    pub(super) blobs: Vec<Blob>,
    /// Hides an older result in the table until this one is written.
    pub(super) _pending_refresh: Option<Arc<PendingRefresh>>,
}

type PendingByKey = HashMap<CacheKey, PendingResult>;

/// The pending large results, and the thread that writes them.
#[derive(Debug, Default)]
pub(super) struct LargeResultWriter {
    pending: Arc<Mutex<PendingByKey>>,
    writer: Option<(Sender<ImportJob>, JoinHandle<()>)>,
}

/// One result to import, with its function.
struct ImportJob {
    key: CacheKey,
    result: PendingResult,
    function: (u64, CachedFunction),
}

impl LargeResultWriter {
    /// Locks the pending results.
    pub(super) fn pending(&self) -> MutexGuard<'_, PendingByKey> {
        self.pending.lock()
    }

    /// Queues a result for import. Returns `false` if too much is pending, or no thread can be
    /// started.
    pub(super) fn queue_import(
        &mut self,
        table: &Arc<Table>,
        config: &Config,
        key: CacheKey,
        result: PendingResult,
        function: (u64, CachedFunction),
    ) -> bool {
        let bytes = |pending: &PendingResult| {
            pending.blobs.iter().map(|blob| blob.manifest().bytes()).sum::<u64>()
        };
        let pending: u64 = self.pending().values().map(bytes).sum();
        if pending > 0 && pending + bytes(&result) > PENDING_BYTES_MAX {
            tracing::warn!(
                function = function.1.function,
                bytes = bytes(&result),
                "the result cache's disk is too slow; a large result was not cached"
            );
            return false;
        }
        self.pending().insert(key, result.clone());
        if self.writer.is_none() {
            let (jobs, receiver) = mpsc::channel::<ImportJob>();
            let table = Arc::clone(table);
            let config = config.clone();
            let pending = Arc::clone(&self.pending);
            let work = move || {
                if let Err(error) = table.remove_orphan_files() {
                    tracing::debug!(%error, "cannot clean up leftover files in the result cache");
                }
                for job in &receiver {
                    run_import(&table, &config, &pending, job);
                }
            };
            match thread::Builder::new().name("allhands-archive".into()).spawn(work) {
                Ok(thread) => self.writer = Some((jobs, thread)),
                Err(error) => {
                    tracing::warn!(%error, "cannot start the result cache's thread; a large result was not cached");
                    drop(self.pending().remove(&key));
                    return false;
                }
            }
        }
        if let Some((jobs, _)) = &self.writer {
            // The thread runs until this sender is dropped.
            _ = jobs.send(ImportJob { key, result, function });
        }
        true
    }

    /// Waits until all pending results are written.
    pub(super) fn wait_until_written(&mut self) {
        if let Some((jobs, thread)) = self.writer.take() {
            drop(jobs);
            _ = thread.join();
        }
    }
}

/// Writes a result with its blobs. Returns whether that succeeded.
fn write_result(
    table: &Table,
    key: &CacheKey,
    PendingResult { encoded, blobs, .. }: &PendingResult,
    function: (u64, CachedFunction),
) -> bool {
    let imported = match table.import_blobs(key, blobs) {
        Ok(imported) => imported,
        Err(error) => {
            let error = chain(&error);
            tracing::warn!(
                error,
                "cannot copy a large result into the cache; it will be computed again"
            );
            return false;
        }
    };
    let results = HashMap::from([(*key, Some(encoded.clone()))]);
    let changes = Changes { results, ..Changes::default() };
    let kept = table.write_with_blobs(&changes, &BTreeMap::from([function]), imported);
    match &kept {
        Ok(true) => {}
        Ok(false) => tracing::debug!(
            "a large result was not cached: it was evicted while it was being stored"
        ),
        Err(error) => {
            tracing::warn!(%error, "cannot write a large result to the cache; it will be computed again");
        }
    }
    kept.unwrap_or(false)
}

fn run_import(table: &Table, config: &Config, pending: &Mutex<PendingByKey>, job: ImportJob) {
    let ImportJob { key, result, function } = job;
    if !write_result(table, &key, &result, function)
        // The write failed, so remove the key's previous result, which is outdated.
        && let Err(error) = table.remove(&[key])
    {
        tracing::warn!(%error, "cannot remove stale results from the cache");
    }
    // Remove the pending result, unless a newer one has replaced it.
    let is_this_result = |of: &CacheKey, pending: &mut PendingResult| {
        *of == key && pending.encoded == result.encoded
    };
    pending.lock().extract_if(is_this_result).for_each(drop);
    drop(result);
    if let Err(error) = evict::evict_to_limits(table, config, &mut || {}) {
        tracing::warn!(%error, "cannot shrink the result cache");
    }
}
