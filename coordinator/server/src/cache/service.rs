//! The thread that reads and writes the table. It handles requests in order, so a lookup finds
//! every result published before it, even one that is not written yet.

mod copy;
mod log_links;
mod lookups;
mod requests;
mod spools;
mod teams;
pub(super) mod transfer;

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use allhands_common::blob::BlobRef;
use allhands_common::caching::{
    CacheKey, CacheLimits, CacheSelection, CachedFunction, Caching, RUN_PREFIX, key_of,
};
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::id::{BatchId, BlobId, SegmentId};
use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::ARITY_MAX;
use allhands_store::blobs::Blob;
use allhands_store::spool::Spool;
use tokio::sync::mpsc::UnboundedSender;

use super::entry::{self, Outcome, ResultHeader, hour_of};
use super::large_results::{LargeResultWriter, PendingResult};
use super::outcomes::HitsBuilder;
use super::refresh::PendingRefresh;
use super::stale::StaleCalls;
use super::table::{Changes, Removal, Table, function_id};
use super::{Config, Owner, Request, Rows, ServiceEvent, Teammates, evict};
use crate::extent::Extent;

/// Published results are written after this long without a request.
const IDLE_FLUSH_DELAY: Duration = Duration::from_millis(5);
/// Published results are written after this long at the latest.
const FLUSH_DELAY_MAX: Duration = Duration::from_millis(100);
/// Published results are written once there are this many, or once they take
/// `FLUSH_THRESHOLD_BYTES`. The write blocks requests for about 10 ms.
const FLUSH_THRESHOLD_RESULTS: usize = 2048;
const FLUSH_THRESHOLD_BYTES: usize = 4 << 20;

/// How long statistics stay unwritten if nothing else changes, so that a hit costs no write.
const STATISTICS_FLUSH_DELAY: Duration = Duration::from_mins(1);

/// The state of the service thread.
pub(super) struct Service {
    config: Config,
    requests: Receiver<Request>,
    /// A request deferred until the running eviction ends.
    deferred_request: Option<Request>,
    is_evicting: bool,
    /// Whether the table gets the results that it has missed from other coordinators.
    catches_up: bool,
    /// `None` until first use. Then the table, or the reason why it cannot be opened.
    table: Option<Result<Arc<Table>, String>>,
    /// Changes that are not written yet.
    buffered: Changes,
    buffered_bytes: usize,
    /// These guards hide outdated results from an embedded cluster's program until `buffered` is
    /// written.
    pending_refresh: Vec<Arc<PendingRefresh>>,
    /// When the oldest result in `buffered` was added.
    oldest_result_at: Option<Instant>,
    /// When the oldest statistics in `buffered` were added.
    oldest_statistics_at: Option<Instant>,
    /// Functions that this process has seen, by id.
    functions: BTreeMap<u64, CachedFunction>,
    /// Identifies calls that were made before their key was invalidated. Their results are not
    /// cached.
    stale_calls: StaleCalls,
    /// Large results of an embedded cluster.
    large_results: LargeResultWriter,
    spools: HashMap<BatchId, Spool>,
    log_links: log_links::LogLinks,
    unpublished_bytes: Arc<AtomicUsize>,
    events: UnboundedSender<ServiceEvent>,
}

/// The results in a [`Request::Publish`]. The fields are described there.
#[derive(Clone, Copy)]
struct Publication<'a> {
    arguments: &'a Rows,
    outcomes: &'a Rows,
    extent: Option<&'a Extent>,
    held_blobs: &'a [Blob],
    teammates: &'a Teammates,
    argument_segment: SegmentId,
    at_ms: u64,
    task_us: u32,
}

/// Responds to a [`Request::LookUp`] as if there were no results.
pub(super) fn respond_without_hits(
    batch: BatchId,
    range: TaskRange,
    events: &UnboundedSender<ServiceEvent>,
) {
    let keys = vec![None; range.len() as usize];
    let found = HitsBuilder::default();
    _ = events.send(ServiceEvent::LookedUp(found.finish(batch, range, keys)));
}

impl Service {
    pub(super) fn new(
        config: Config,
        requests: Receiver<Request>,
        events: UnboundedSender<ServiceEvent>,
        unpublished_bytes: Arc<AtomicUsize>,
    ) -> Self {
        Self {
            config,
            requests,
            deferred_request: None,
            is_evicting: false,
            catches_up: false,
            table: None,
            buffered: Changes::default(),
            buffered_bytes: 0,
            pending_refresh: Vec::new(),
            oldest_result_at: None,
            oldest_statistics_at: None,
            functions: BTreeMap::new(),
            stale_calls: StaleCalls::default(),
            large_results: LargeResultWriter::default(),
            spools: HashMap::default(),
            log_links: log_links::LogLinks::default(),
            unpublished_bytes,
            events,
        }
    }

    /// Serves requests until the handle is dropped, then writes everything.
    pub(super) fn run(mut self) {
        loop {
            let wait = match (self.oldest_result_at, self.oldest_statistics_at) {
                (Some(since), _) => {
                    FLUSH_DELAY_MAX.saturating_sub(since.elapsed()).min(IDLE_FLUSH_DELAY)
                }
                (None, Some(since)) => STATISTICS_FLUSH_DELAY.saturating_sub(since.elapsed()),
                // Nothing to write: wait for a request.
                (None, None) => Duration::MAX,
            };
            let trim_wait = self.log_links.time_until_trim();
            let next = self.deferred_request.take().map(Ok);
            match next.unwrap_or_else(|| self.requests.recv_timeout(wait.min(trim_wait))) {
                Ok(request) => self.handle_catching_panics(request),
                Err(RecvTimeoutError::Timeout) if trim_wait < wait => {}
                Err(RecvTimeoutError::Timeout) => self.flush_and_evict(),
                Err(RecvTimeoutError::Disconnected) => return self.flush_all(),
            }
            let waits = |since: Option<Instant>, most| since.is_some_and(|s| s.elapsed() >= most);
            if self.is_buffer_full()
                || waits(self.oldest_result_at, FLUSH_DELAY_MAX)
                || waits(self.oldest_statistics_at, STATISTICS_FLUSH_DELAY)
            {
                self.flush_and_evict();
            }
            self.trim_if_due();
        }
    }

    fn is_buffer_full(&self) -> bool {
        let is_much = self.buffered.results.len() >= FLUSH_THRESHOLD_RESULTS
            || self.buffered_bytes >= FLUSH_THRESHOLD_BYTES;
        self.oldest_result_at.is_some() && is_much
    }

    /// Runs between two steps of an eviction, which may take minutes. Serves the requests that
    /// tasks wait for, in order, and stops at the first request of another kind.
    fn serve_during_eviction(&mut self) {
        while self.deferred_request.is_none()
            && let Ok(request) = self.requests.try_recv()
        {
            match request {
                Request::LookUp { .. }
                | Request::Peek { .. }
                | Request::Publish { .. }
                | Request::Invalidate { .. }
                | Request::BeginSpool { .. }
                | Request::EndSpool { .. }
                | Request::Find { .. } => {
                    self.handle_catching_panics(request);
                    if self.is_buffer_full() {
                        self.flush_and_evict();
                    }
                }
                other => self.deferred_request = Some(other),
            }
        }
    }

    /// Handles a request. After a panic, a lookup is answered without hits, because tasks wait for
    /// the response.
    fn handle_catching_panics(&mut self, request: Request) {
        let lookup = match &request {
            Request::LookUp { batch, range, .. } => Some((*batch, *range)),
            _ => None,
        };
        // Continuing after a panic is safe, because a cache may lose results.
        if catch_unwind(AssertUnwindSafe(|| self.handle(request))).is_err() {
            tracing::error!(
                "the result cache panicked while handling a request (this is a bug in allhands); continuing"
            );
            self.is_evicting = false;
            if let Some((batch, range)) = lookup {
                respond_without_hits(batch, range, &self.events);
            }
        }
    }

    /// The table, or `None` if it cannot be opened.
    fn table(&mut self) -> Option<Arc<Table>> {
        self.try_table().ok()
    }

    /// The table, opened on first use.
    ///
    /// # Errors
    /// The table cannot be opened.
    fn try_table(&mut self) -> Result<Arc<Table>, String> {
        let open = || {
            Table::open(&self.config.directory).map_err(|error| {
                let error = chain(&error);
                tracing::warn!(
                    error,
                    "cannot open the result cache on disk; new results are cached only briefly, in \
                     memory"
                );
                error
            })
        };
        self.table.get_or_insert_with(open).clone()
    }

    fn register_function(&mut self, owner: &str, caching: &Caching) -> u64 {
        let id = function_id(owner, caching);
        if caching.namespace.starts_with(RUN_PREFIX) {
            let delta = self.buffered.statistics_deltas.entry(id).or_default();
            delta.keep_ms = delta.keep_ms.max(caching.max_age_ms);
        }
        self.functions.entry(id).or_insert_with(|| CachedFunction {
            owner: owner.to_owned(),
            namespace: caching.namespace.clone(),
            function: caching.function.clone(),
            version: caching.version.clone(),
            ..CachedFunction::default()
        });
        id
    }

    fn publish(
        &mut self,
        publication: Publication<'_>,
        pending_refresh: Option<&Arc<PendingRefresh>>,
        owner: &str,
        caching: &Caching,
    ) {
        let Publication {
            arguments,
            outcomes,
            extent,
            held_blobs,
            teammates,
            argument_segment,
            at_ms: computed_at_ms,
            task_us,
        } = publication;
        let function_id = self.register_function(owner, caching);
        // Publishing counts as a use too, because a follower sees no lookups.
        let count = self.buffered.statistics_deltas.entry(function_id).or_default();
        count.last_used_ms = count.last_used_ms.max(computed_at_ms);
        let codec = outcomes.segment.codec();
        let head = ResultHeader {
            computed_at_ms,
            function_id,
            last_used_hour: hour_of(computed_at_ms),
            task_us,
        };
        let key_owner = Owner::from_name(owner);
        let mut needed = Vec::new();
        let mut strings = [&[][..]; ARITY_MAX];
        for (index, key) in task_keys(arguments) {
            let row = index - outcomes.first_task + outcomes.rows.start;
            let Some((tag, arity)) = outcomes.segment.row(row, &mut strings) else { continue };
            let value = strings[0];
            let blob_refs = if arity == 2 { strings[1] } else { &[] };
            let outcome = Outcome { tag, codec, value, blob_refs };
            // Cache only values, and none that refer to data that only their program has.
            let Some(needs) = outcome.blobs() else { continue };
            let key = key_owner.table_key(&key);
            if self.is_stale(teammates, key, argument_segment) {
                continue;
            }
            if caching.refresh {
                self.mark_stale(teammates, key, argument_segment);
            }
            self.supersede_teammates(teammates, key);

            if needs.is_empty() {
                let extent = extent.and_then(|it| it.part(outcomes.segment.bytes(), value));
                let bytes = self.encode_result(&key, &head, outcome, extent.as_ref());
                self.buffer_result(key, Some(bytes));
                continue;
            }
            let bytes: u64 = needs.iter().map(|blob| blob.bytes).sum();
            if bytes > evict::result_bytes_max(&self.config) {
                tracing::warn!(
                    function = caching.function,
                    bytes,
                    "a result is too large for the cache; it will be computed again"
                );
                self.buffer_result(key, None);
                continue;
            }
            let names = strip_worker_id(blob_refs);
            let bytes = entry::encode(&key, &head, Outcome { blob_refs: &names, ..outcome });
            if self.config.local_store.is_none() {
                self.buffer_result(key, Some(bytes));
                needed.extend(needs);
            } else if !self.import_large_result(
                key,
                bytes,
                pending_refresh.cloned(),
                &needs,
                held_blobs,
            ) {
                self.buffer_result(key, None);
            }
        }
        self.report_blob_changes(needed, Vec::new());
    }

    /// Encodes a result for the table. If possible, its value stays at `extent` in the log's files.
    fn encode_result(
        &mut self,
        key: &CacheKey,
        head: &ResultHeader,
        outcome: Outcome<'_>,
        extent: Option<&Extent>,
    ) -> Vec<u8> {
        let extent = extent.filter(|_| outcome.blob_refs.is_empty());
        match extent.and_then(|extent| self.link_extent(extent, outcome.value.len())) {
            Some(place) => entry::encode_with_log_location(key, head, outcome, place),
            None => entry::encode(key, head, outcome),
        }
    }

    /// Queues a result for writing. `None` removes the old result, which is outdated if the new one
    /// cannot be stored.
    fn buffer_result(&mut self, key: CacheKey, bytes: Option<Vec<u8>>) {
        if self.large_results.pending().contains_key(&key) {
            // An older large result is pending, and would overwrite this one.
            self.large_results.wait_until_written();
        }
        self.buffered_bytes += bytes.as_ref().map_or(0, Vec::len);
        self.buffered.results.insert(key, bytes);
        self.oldest_result_at.get_or_insert_with(Instant::now);
    }

    /// Queues a large result of an embedded cluster for import. Returns `false` if it cannot be
    /// stored.
    fn import_large_result(
        &mut self,
        key: CacheKey,
        encoded: Vec<u8>,
        pending_refresh: Option<Arc<PendingRefresh>>,
        needs: &[BlobRef],
        held: &[Blob],
    ) -> bool {
        let hold = |need: &BlobRef| held.iter().find(|blob| blob.id() == need.id).cloned();
        let Some(blobs) = needs.iter().map(hold).collect() else { return false };
        let function = entry::decode_header(&encoded).and_then(|head| {
            Some((head.function_id, self.functions.get(&head.function_id)?.clone()))
        });
        let (Some(table), Some(function)) = (self.table(), function) else { return false };
        if self.buffered.results.contains_key(&key) {
            self.flush();
            // If that write failed, the older result is still in `buffered`.
            self.buffered.results.remove(&key);
        }
        let result = PendingResult { encoded, blobs, _pending_refresh: pending_refresh };
        self.large_results.queue_import(&table, &self.config, key, result, function)
    }

    /// Tells the loop which blobs workers must keep, and which they no longer need to keep.
    fn report_blob_changes(&self, blobs: Vec<BlobRef>, released: Vec<BlobId>) {
        if self.config.local_store.is_none() && !(blobs.is_empty() && released.is_empty()) {
            // The loop ignores this event unless this coordinator leads.
            _ = self.events.send(ServiceEvent::BlobsChanged { blobs, released });
        }
    }

    /// Writes everything, including pending large results.
    fn flush_all(&mut self) {
        self.flush_and_evict();
        self.large_results.wait_until_written();
    }

    /// Writes `buffered`, then evicts if the cache is over its limits.
    fn flush_and_evict(&mut self) {
        let is_new = !self.buffered.results.is_empty();
        self.flush();
        if let Some(table) = self.table().filter(|_| is_new && !self.is_evicting) {
            let config = self.config.clone();
            self.is_evicting = true;
            match evict::evict_to_limits(&table, &config, &mut || self.serve_during_eviction()) {
                Ok(gone) => self.report_blob_changes(Vec::new(), gone),
                Err(error) => tracing::warn!(%error, "cannot shrink the result cache"),
            }
            self.is_evicting = false;
        }
    }

    fn flush(&mut self) {
        self.oldest_result_at = None;
        self.oldest_statistics_at = None;
        if self.buffered.is_empty() {
            return;
        }
        let Some(table) = self.table() else { return self.clear_buffer() };
        let written = table.write(&self.buffered, &self.functions).or_else(|error| {
            tracing::warn!(%error, results = self.buffered.results.len(), "cannot write results to the cache; they will be computed again");
            // The previous results of these keys are outdated, so try to remove them.
            for bytes in self.buffered.results.values_mut() {
*bytes = None;
}
            table.write(&self.buffered, &self.functions)
        });
        match written {
            Ok(gone) => {
                self.clear_buffer();
                self.report_blob_changes(Vec::new(), gone);
            }
            Err(error) => self.hide_outdated(&table, &chain(&error)),
        }
    }

    /// Handles a disk that refuses all writes. The removals of outdated results stay in `buffered`,
    /// where they hide those results from lookups until a later write succeeds.
    fn hide_outdated(&mut self, table: &Table, error: &str) {
        tracing::warn!(error, "cannot remove stale results from the cache");
        let reader = table.read();
        let is_there =
            |key: &CacheKey| reader.as_ref().map_or(true, |reader| reader.header(key).is_some());
        let mut results = std::mem::take(&mut self.buffered.results);
        results.retain(|key, _| is_there(key));
        self.buffered = Changes { results, ..Changes::default() };
        self.buffered_bytes = 0;
    }

    fn clear_buffer(&mut self) {
        self.buffered = Changes::default();
        self.buffered_bytes = 0;
        self.pending_refresh.clear();
    }

    /// Removes results, and returns how many.
    ///
    /// # Errors
    /// The disk failed. Some of the results may remain.
    fn reduce_to_limits(
        &mut self,
        owner: Option<&str>,
        teammates: &Teammates,
        selection: &CacheSelection,
        limits: CacheLimits,
        now_ms: u64,
    ) -> Result<u64, String> {
        self.clear_spools(selection);
        self.flush_all();
        let table = self.try_table()?;
        let gone = match selection {
            CacheSelection::Call { key, .. } => {
                let mut keys = self.keys_of_teammates(teammates, *key);
                keys.push(*key);
                table.remove(&keys)
            }
            _ => table.functions().and_then(|functions| {
                let theirs = |id| {
                    functions.get(&id).is_some_and(|function| {
                        is_covered(function, owner, teammates)
                            && selection.includes(&function.namespace, &function.function)
                    })
                };
                self.is_evicting = true;
                let gone = table
                    .reduce_to_limits(theirs, limits, now_ms, &mut || self.serve_during_eviction());
                self.is_evicting = false;
                gone
            }),
        };
        let Removal { result_count, released_blobs } = gone.map_err(|error| {
            let error = chain(&error);
            tracing::warn!(error, "cannot remove results from the cache");
            error
        })?;
        self.report_blob_changes(Vec::new(), released_blobs);
        Ok(result_count)
    }
}

/// Whether a request of `owner` covers the results of `function`. Without an owner, it covers all.
fn is_covered(function: &CachedFunction, owner: Option<&str>, teammates: &Teammates) -> bool {
    owner.is_none_or(|owner| owner == function.owner) || teammates.include(function)
}

/// Re-encodes a result's blob references without the id of the worker that produced the result,
/// because other workers may hold the blobs from now on.
fn strip_worker_id(names: &[u8]) -> Vec<u8> {
    let mut string = Vec::new();
    if let Ok((names, outputs)) = ResultRefs::decode_with_outputs(names) {
        // Encoding numbers cannot fail.
        _ = codec::encode(&ResultRefs { worker: None, ..names }, &mut string);
        string.extend_from_slice(outputs);
    }
    string
}

/// Index and key of each task whose arguments have a key.
pub(super) fn task_keys(rows: &Rows) -> impl Iterator<Item = (u32, CacheKey)> + '_ {
    (rows.first_task..).zip(rows.rows.start..rows.rows.end).filter_map(|(index, row)| {
        let mut strings = [&[][..]; ARITY_MAX];
        let (_, arity) = rows.segment.row(row, &mut strings)?;
        Some((index, key_of(&strings[..arity])?))
    })
}
