//! The result cache of this coordinator.
//!
//! ```text
//! core loop ── look up, publish ──► service ──► table on disk
//!     ▲                                │
//!     └──────────── answers ◄──────────┘
//! ```
//! The log determines which results exist: every coordinator publishes the results of applied
//! entries to its own table, so a new leader has them too. The leader looks results up before it
//! assigns their tasks. A service thread, started on first use, does all of this work, so the loop
//! never waits for a disk.
//!
//! Results published just before a crash may be lost, and are then computed again. Results
//! published while this coordinator was away are copied from another one
//! (`coordinator/server/src/shell/catch_up.rs`).
//!
//! For large results, and for arrays that a result refers to, the table stores only blob ids.
//! Workers keep the bytes as long as the table needs them (`ServiceEvent::BlobsChanged`). An
//! embedded cluster keeps them in files next to the table, because its worker's store ends with the
//! program.
//!
//! Clearing goes through the log, so all coordinators clear the same results.
//!
//! A result's last use is known only to the hour, and only to the coordinator that led at the time.
//! So full coordinators may evict different results. An array counts against the size limit once
//! for each result that refers to it.

mod blob_files;
mod checks;
mod entry;
mod evict;
mod large_results;
mod lmdb;
mod local;
mod lookup;
mod outcomes;
mod refresh;
mod service;
mod stale;
mod statistics;
mod table;
mod teammates;
mod verdicts;

use crate::extent::Extent;

use std::collections::VecDeque;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{SystemTime, UNIX_EPOCH};

use allhands_common::blob::BlobRef;
use allhands_common::caching::{
    CacheKey, CacheLimits, CacheRequest, CacheResponse, CacheSelection, Caching, RUN_PREFIX,
};
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::{BatchId, BlobId, LogIndex, SegmentId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::result_refs::required_blobs;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_common::sorted::SortedSet;
use allhands_common::wire::cache_transfer::TransferResponse;
use allhands_common::wire::client::ToClient;
use allhands_store::blobs::{Blob, Store};
use bytes::Bytes;
use tokio::sync::{mpsc as answers, oneshot};

pub(crate) use checks::{Checked, Checks, ORDER_RECORD_BYTES_MAX};
use entry::ResultHeader;
use lmdb::OpenError;
pub use local::LocalCache;
pub use lookup::{CacheHit, Lookup};
use refresh::{PendingRefresh, UnwrittenKeys};
use service::Service;
pub(crate) use service::transfer::Transfer;
pub(crate) use table::{Page, Table};
pub(crate) use teammates::Teammates;

/// A page of another coordinator's results.
#[derive(Debug)]
pub(crate) struct CopiedPage {
    /// The page starts after this key.
    pub(crate) start_after: Bound<CacheKey>,
    /// The last log entry that the sender had applied.
    pub(crate) applied_index: LogIndex,
    pub(crate) page: Page,
}

/// Location and size limits of the cache.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory of the table.
    pub directory: PathBuf,
    /// Size limit for all results, in bytes.
    pub bytes_max: u64,
    /// Size limit for the results of one namespace, in bytes.
    pub namespace_bytes_max: u64,
    /// The worker's store, in an embedded cluster.
    pub local_store: Option<LocalStore>,
}

/// The store of the worker in this process, where tasks leave large results. Opened on first use.
#[derive(Clone)]
pub struct LocalStore {
    open: Arc<dyn Fn() -> Option<Store> + Send + Sync>,
    /// Keys that the program must not read from the table yet.
    unwritten: Arc<UnwrittenKeys>,
}

impl LocalStore {
    /// Creates a handle that calls `open` whenever the store is needed.
    pub fn new(open: impl Fn() -> Option<Store> + Send + Sync + 'static) -> Self {
        Self { open: Arc::new(open), unwritten: Arc::default() }
    }

    fn store(&self) -> Option<Store> {
        (self.open)()
    }
}

impl std::fmt::Debug for LocalStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalStore")
    }
}

/// The owner of results. It is part of every key in the table, so owners find each other's
/// results only as [`Teammates`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner([u8; 8]);

impl Owner {
    /// The owner with this certificate name.
    pub(crate) fn from_name(name: &str) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(name.as_bytes()).as_bytes();
        Self([a, b, c, d, e, f, g, h])
    }

    /// Converts the owner's key to the key in the table.
    pub(crate) fn table_key(self, key: &CacheKey) -> CacheKey {
        let mut table_key = *key;
        table_key.0[..8].copy_from_slice(&self.0);
        table_key
    }
}

/// Tolerated clock skew between machines, or after a clock correction, in milliseconds.
const CLOCK_SKEW_MS: u64 = 10_000;

/// Wall-clock time in milliseconds. Results outlive the cluster, so they cannot use the cluster's
/// time.
#[expect(clippy::disallowed_methods, reason = "nothing else outlives a restart")]
pub(crate) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Whether a result is within `max_age_ms`. A result from the future is not: a clock was set back,
/// so its age is unknown.
fn is_young_enough(caching: &Caching, head: &ResultHeader, now_ms: u64) -> bool {
    let is_known = head.computed_at_ms <= now_ms.saturating_add(CLOCK_SKEW_MS);
    let age = now_ms.saturating_sub(head.computed_at_ms);
    caching.max_age_ms.is_none_or(|most| is_known && age <= most)
}

/// Rows of a segment that belong to consecutive tasks.
#[derive(Debug, Clone)]
pub(crate) struct Rows {
    pub(crate) segment: Segment,
    pub(crate) rows: TaskRange,
    /// The task of the first row.
    pub(crate) first_task: u32,
}

/// A request to the service thread.
#[derive(Debug)]
pub(crate) enum Request {
    /// Look up results for the tasks in `range`.
    LookUp {
        batch: BatchId,
        range: TaskRange,
        /// The arguments that still exist. Those of finished tasks may be gone.
        arguments: Vec<Rows>,
        owner: String,
        teammates: Teammates,
        caching: Caching,
        checked: Checked,
        now_ms: u64,
    },
    /// Send a client the cached results of tasks that it has submitted, without waiting for the
    /// commit.
    Peek {
        batch: BatchId,
        range: TaskRange,
        arguments: Rows,
        owner: String,
        teammates: Teammates,
        caching: Caching,
        checked: Checked,
        now_ms: u64,
        client: answers::UnboundedSender<ToClient>,
        /// Whether all tasks of the client's previous peek were hits. The service updates the flag
        /// after this peek.
        all_hits: Arc<AtomicBool>,
    },
    /// Store the outcomes of tasks.
    Publish {
        arguments: Rows,
        outcomes: Rows,
        /// The position of the outcome segment in the log's files.
        extent: Option<Extent>,
        /// Blobs that the outcomes need, held in the embedded worker's store.
        held_blobs: Vec<Blob>,
        /// Set if the table may have older results for these keys.
        pending_refresh: Option<Arc<PendingRefresh>>,
        owner: String,
        teammates: Teammates,
        caching: Caching,
        /// The id of the argument segment. Segment ids increase, so they show which of two calls is
        /// newer.
        argument_segment: SegmentId,
        at_ms: u64,
        task_us: u32,
    },
    /// Remove these keys, and reject the results of calls whose arguments precede
    /// `argument_segment`. Replaces a dropped `Publish`.
    Invalidate {
        keys: Vec<CacheKey>,
        teammates: Teammates,
        argument_segment: SegmentId,
        pending_refresh: Option<Arc<PendingRefresh>>,
    },
    /// Remove results until the rest fits `limits`, and report how many were removed. Calls made
    /// after this request have their arguments in segment `next_segment` or later.
    Reduce {
        owner: Option<String>,
        teammates: Teammates,
        selection: CacheSelection,
        limits: CacheLimits,
        now_ms: u64,
        next_segment: SegmentId,
        responder: Option<Responder>,
    },
    /// Let the executors of an embedded cluster [spool](allhands_store::spool) the results of a
    /// named run's batch.
    BeginSpool { batch: BatchId, owner: String, caching: Caching },
    /// Write the results, and remove the batch's spool.
    EndSpool { batch: BatchId },
    /// Report the blobs that results need.
    ListNeededBlobs,
    /// Report the statistics of functions.
    Statistics { owner: Option<String>, teammates: Teammates, now_ms: u64, responder: Responder },
    /// Report which keys have results.
    Find {
        owner: String,
        teammates: Teammates,
        keys: Vec<CacheKey>,
        now_ms: u64,
        responder: Responder,
    },
    /// Report what remains to be copied from other coordinators. If this coordinator has `missed`
    /// log entries, clear the table first.
    CatchUp { missed: bool },
    /// Store a page from another coordinator.
    ImportPage(CopiedPage),
    /// Write everything up to entry `applied`, then hand out the table for another coordinator to
    /// copy.
    Export { applied: LogIndex, to: oneshot::Sender<(LogIndex, Arc<Table>)> },
    /// Take a step of a user's export or import.
    Transfer(Transfer),
}

/// A callback that takes the response to a request.
pub(crate) struct Responder<R = CacheResponse>(Box<dyn FnOnce(R) + Send>);

impl<R> Responder<R> {
    pub(crate) fn new(responder: impl FnOnce(R) + Send + 'static) -> Self {
        Self(Box::new(responder))
    }

    pub(crate) fn respond(self, response: R) {
        (self.0)(response);
    }
}

impl<R> std::fmt::Debug for Responder<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Responder")
    }
}

/// A message from the service thread to the loop.
#[derive(Debug)]
pub(crate) enum ServiceEvent {
    /// The response to a [`Request::LookUp`].
    LookedUp(LookupResult),
    /// Cached results now need `blobs`, and no longer need `released`.
    BlobsChanged { blobs: Vec<BlobRef>, released: Vec<BlobId> },
    /// Results after this key remain to be copied from other coordinators.
    CatchUpFrom(Bound<CacheKey>),
    /// A [`Request::Peek`] had a miss, although the client's previous one had only hits.
    PeekMissed,
}

/// The response to a [`Request::LookUp`].
#[derive(Debug)]
pub(crate) struct LookupResult {
    pub(crate) batch: BatchId,
    /// The tasks that were looked up: a prefix of the requested range.
    pub(crate) range: TaskRange,
    /// The tasks that remain to be looked up.
    pub(crate) remaining: TaskRange,
    /// The key of each task in `range`, if it has one.
    pub(crate) keys: Vec<Option<CacheKey>>,
    pub(crate) hits: RangeSet,
    /// Outcome segments of the hits.
    pub(crate) outcomes: Vec<(TaskRange, Bytes)>,
    /// The tasks that have a result which must be checked first, each with its record.
    pub(crate) unchecked: Vec<(u32, Bytes)>,
    /// Hits that need blobs from workers.
    pub(crate) needed_blobs: Vec<(u32, Vec<BlobId>)>,
    /// Blobs that the hits need, in the embedded worker's store. Held until the batch is forgotten.
    pub(crate) held_blobs: Vec<Blob>,
}

/// Limit on unanswered lookups. At 1 MiB of hits each, up to 64 MiB of responses may wait for the
/// loop.
const LOOKUPS_IN_FLIGHT_MAX: usize = 64;

/// Limit on outcomes waiting to be published, in bytes. If the disk cannot keep up, further
/// outcomes are not cached.
const UNPUBLISHED_BYTES_MAX: usize = 256 << 20;

/// The loop's handle on the cache.
#[derive(Debug)]
pub(crate) struct Cache {
    config: Config,
    service: Option<(mpsc::Sender<Request>, JoinHandle<()>)>,
    /// Bytes of outcomes that the service has not processed yet.
    unpublished_bytes: Arc<AtomicUsize>,
    /// Holds at most [`LOOKUPS_IN_FLIGHT_MAX`] lookup results, plus the service's other events.
    events: answers::UnboundedReceiver<ServiceEvent>,
    event_sender: answers::UnboundedSender<ServiceEvent>,
    /// Ranges waiting to be looked up.
    queued_lookups: VecDeque<(BatchId, TaskRange)>,
    /// Number of unanswered lookups.
    lookups_in_flight: usize,
    /// Blobs held for each batch in the embedded worker's store.
    held_blobs: HashMap<BatchId, Vec<Blob>>,
    pub(crate) checks: Checks,
    /// Batches that have a spool.
    spooled_batches: HashSet<BatchId>,
    /// Callers waiting for the result of a `ReduceCache` log entry, keyed by the number of the
    /// reduction.
    pub(crate) pending_reductions: HashMap<u64, Responder>,
    /// The same for `ImportResults` entries.
    pub(crate) pending_imports: HashMap<u64, Responder<TransferResponse>>,
    /// Number of entries of these two kinds that this coordinator has proposed.
    pub(crate) requests_proposed: u64,
    /// The calls received in this iteration of the loop that will probably be served from the cache
    /// before they are committed. Each is identified by its batch and first task.
    pub(crate) expected_hits: SortedSet<(BatchId, u32)>,
}

impl Cache {
    pub(crate) fn new(config: Config) -> Self {
        let (event_sender, events) = answers::unbounded_channel();
        Self {
            config,
            service: None,
            unpublished_bytes: Arc::default(),
            events,
            event_sender,
            queued_lookups: VecDeque::new(),
            lookups_in_flight: 0,
            held_blobs: HashMap::default(),
            checks: Checks::default(),
            spooled_batches: HashSet::default(),
            pending_reductions: HashMap::default(),
            pending_imports: HashMap::default(),
            requests_proposed: 0,
            expected_hits: SortedSet::new(),
        }
    }

    /// Queues a range for lookup. `at_front` is set for the remainder of a partly completed lookup.
    pub(crate) fn queue_lookup(&mut self, batch: BatchId, range: TaskRange, at_front: bool) {
        match at_front {
            true => self.queued_lookups.push_front((batch, range)),
            false => self.queued_lookups.push_back((batch, range)),
        }
    }

    /// The next queued range, unless too many lookups are unanswered.
    pub(crate) fn next_lookup(&mut self) -> Option<(BatchId, TaskRange)> {
        if self.lookups_in_flight >= LOOKUPS_IN_FLIGHT_MAX {
            return None;
        }
        self.queued_lookups.pop_front()
    }

    /// Drops queued lookups when this node steps down. The next leader repeats them.
    pub(crate) fn clear_lookups(&mut self) {
        self.queued_lookups.clear();
        self.checks = Checks::default();
    }

    /// Whether results may exist: the service runs, or its directory exists.
    pub(crate) fn may_have_results(&self) -> bool {
        self.service.is_some() || self.config.directory.exists()
    }

    /// Holds the blobs that these outcomes need in the embedded worker's store, which might
    /// otherwise drop them.
    pub(crate) fn hold_blobs(&self, outcomes: &Rows) -> Vec<Blob> {
        let Some(local_store) = &self.config.local_store else { return Vec::new() };
        let Rows { segment, rows, .. } = outcomes;
        let naming = segment.ranges_with_result_refs().flat_map(|some| {
            let some = some.intersection(*rows);
            some.start..some.end
        });
        let needs = naming.filter_map(|row| {
            let mut strings = [&[][..]; ARITY_MAX];
            let (tag, arity) = segment.row(row, &mut strings)?;
            required_blobs(tag, &strings[..arity])
        });
        let needs: Vec<BlobRef> = needs.flatten().collect();
        // Do not open the store unless there is a large result.
        let store = if needs.is_empty() { None } else { local_store.store() };
        let hold = |store: Store| needs.iter().filter_map(|blob| store.peek(&blob.id)).collect();
        store.map(hold).unwrap_or_default()
    }

    /// Marks the keys of these calls as being refreshed, if older results may exist. An embedded
    /// cluster's program does not read these keys until the new results are written.
    pub(crate) fn mark_pending_refresh(
        &self,
        arguments: &Rows,
        owner: &str,
        caching: &Caching,
    ) -> Option<Arc<PendingRefresh>> {
        let local_store = self.config.local_store.as_ref()?;
        let may_be_there = caching.refresh || caching.max_age_ms.is_some();
        may_be_there.then(|| {
            Arc::new(PendingRefresh::new(table_keys(owner, arguments), &local_store.unwritten))
        })
    }

    /// Holds blobs until `batch` is forgotten.
    pub(crate) fn hold_for_batch(&mut self, batch: BatchId, blobs: Vec<Blob>) {
        if !blobs.is_empty() {
            self.held_blobs.entry(batch).or_default().extend(blobs);
        }
    }

    /// Releases the blobs held for a batch.
    pub(crate) fn forget_batch(&mut self, batch: &BatchId) {
        drop(self.held_blobs.remove(batch));
        self.checks.forget_batch(batch);
        self.end_spool(*batch);
    }

    /// Starts a spool (files from which results are recovered after a crash) if the batch needs
    /// one. Call this before each lookup, so that the spool exists before any task starts.
    fn begin_spool(&mut self, batch: BatchId, owner: &str, caching: &Caching) {
        let is_embedded = self.config.local_store.is_some();
        if is_embedded
            && caching.namespace.starts_with(RUN_PREFIX)
            && self.spooled_batches.insert(batch)
        {
            self.send(Request::BeginSpool { batch, owner: owner.into(), caching: caching.clone() });
        }
    }

    /// Removes the spool of a batch that is over. Results of its cancelled tasks must not be
    /// recovered.
    pub(crate) fn end_spool(&mut self, batch: BatchId) {
        if self.spooled_batches.remove(&batch) {
            self.send(Request::EndSpool { batch });
        }
    }

    /// Sends a request to the service, and starts its thread on first use.
    pub(crate) fn send(&mut self, request: Request) {
        if let Request::LookUp { batch, owner, caching, .. } = &request {
            self.lookups_in_flight += 1;
            self.begin_spool(*batch, owner, caching);
        }
        if self.service.is_none() {
            let (requests, receiver) = mpsc::channel();
            let config = self.config.clone();
            let unpublished = Arc::clone(&self.unpublished_bytes);
            let service = Service::new(config, receiver, self.event_sender.clone(), unpublished);
            let thread = thread::Builder::new().name("allhands-cache".into());
            match thread.spawn(move || service.run()) {
                Ok(thread) => self.service = Some((requests, thread)),
                Err(error) => {
                    tracing::warn!(%error, "cannot start the result cache's thread; cached results will be computed again");
                    if let Request::LookUp { batch, range, .. } = request {
                        service::respond_without_hits(batch, range, &self.event_sender);
                    }
                    return;
                }
            }
        }
        if let Request::Transfer(transfer) = &request {
            // An import waits only for the leader's disk, so a follower may fall behind.
            if transfer.responder.is_none()
                && self.unpublished_bytes.load(Ordering::Relaxed) > UNPUBLISHED_BYTES_MAX
            {
                tracing::warn!(
                    "the result cache's disk is too slow; imported results were not cached"
                );
                return;
            }
            self.unpublished_bytes.fetch_add(transfer.memory_bytes(), Ordering::Relaxed);
        }
        let request = self.shed_if_overloaded(request);
        if let Some((requests, _)) = &self.service {
            // The thread runs until this sender is dropped.
            _ = requests.send(request);
        }
    }

    /// Turns a `Publish` into an `Invalidate` if too much waits to be published. The results are
    /// then not stored, and a refresh removes the old ones.
    fn shed_if_overloaded(&self, request: Request) -> Request {
        let Request::Publish { outcomes, arguments, owner, caching, argument_segment, .. } =
            &request
        else {
            return request;
        };
        let bytes = outcomes.segment.bytes().len();
        if self.unpublished_bytes.load(Ordering::Relaxed) + bytes <= UNPUBLISHED_BYTES_MAX {
            self.unpublished_bytes.fetch_add(bytes, Ordering::Relaxed);
            return request;
        }
        let results = outcomes.rows.len();
        tracing::warn!(results, "the result cache's disk is too slow; results were not cached");
        let keys = if caching.refresh { table_keys(owner, arguments) } else { Vec::new() };
        let argument_segment = *argument_segment;
        match request {
            Request::Publish { teammates, pending_refresh, .. } => {
                Request::Invalidate { keys, teammates, argument_segment, pending_refresh }
            }
            other => other,
        }
    }

    /// Waits for the next event from the service.
    pub(crate) async fn next_event(&mut self) -> Option<ServiceEvent> {
        let event = self.events.recv().await;
        self.lookups_in_flight -= usize::from(matches!(event, Some(ServiceEvent::LookedUp(_))));
        event
    }
}

impl Drop for Cache {
    /// Waits until published results are written: another process may look them up at once.
    fn drop(&mut self) {
        if let Some((requests, thread)) = self.service.take() {
            drop(requests);
            _ = thread.join();
        }
    }
}

/// The table keys of these calls.
fn table_keys(owner: &str, arguments: &Rows) -> Vec<CacheKey> {
    let whose = Owner::from_name(owner);
    service::task_keys(arguments).map(|(_, key)| whose.table_key(&key)).collect()
}

/// Whether `directory` has a table of results, even an empty one.
pub fn has_table(directory: &Path) -> bool {
    Table::path(directory).is_dir()
}

/// Serves a request directly from the table in `directory`, for `owner` or else for all. Embedded
/// programs may use the table meanwhile.
///
/// # Errors
/// The table cannot be opened.
pub fn query_directory(
    directory: &Path,
    owner: Option<String>,
    request: CacheRequest,
) -> Result<CacheResponse, OpenError> {
    let LocalCache { mut cache, table: _table } = LocalCache::open(directory)?;
    let (sender, receiver) = mpsc::channel();
    let responder = Responder::new(move |reply| _ = sender.send(reply));
    let now_ms = wall_clock_ms();
    let teammates = Teammates::default();
    match request {
        CacheRequest::Functions => {
            cache.send(Request::Statistics { owner, teammates, now_ms, responder });
        }
        CacheRequest::Reduce { selection, limits } => {
            let next_segment = SegmentId(0);
            let responder = Some(responder);
            cache.send(Request::Reduce {
                owner,
                teammates,
                selection,
                limits,
                now_ms,
                next_segment,
                responder,
            });
        }
        // A key cannot be looked up without an owner, so nothing is found.
        CacheRequest::Find(_) => {}
    }
    drop(cache);
    Ok(receiver.recv().unwrap_or(CacheResponse::Found(Vec::new())))
}

#[cfg(test)]
mod tests;
