//! A session: this process's connection to a cluster, and the thread that runs it.
//!
//! [`Client`](allhands_protocol::Client) decides what to send. The session's event loop ([`run`])
//! owns the links and clocks, and carries out the client's actions. The loop runs wherever
//! `spawn_local` works. An embedded cluster shares the loop's thread, because waking another thread
//! would double the cost of a short call. A caller submits a batch through an
//! [`outbox`](allhands_calls::outbox), and receives the outcomes in an
//! [`inbox`](allhands_calls::inbox). Callers queue their changes in the session, and one wake-up of
//! the loop handles all queued changes.
//!
//! Nothing here survives the process. The cluster drops a disconnected program's state when the
//! program's lease expires.

pub mod abrupt_end;
mod advice;
mod answers;
mod append;
pub mod blobs;
mod cache_requests;
pub mod caller;
mod certificates;
pub mod checkpoints;
pub mod data_plane;
mod deliveries;
pub mod detached;
mod direct;
pub mod driver;
#[cfg(feature = "embedded")]
mod embedded;
pub mod ending;
pub mod fetching;
pub mod holdings;
pub mod kept_blob;
pub mod libraries;
pub mod lineage;
pub mod link;
pub mod listeners;

pub mod old_coordinators;
mod originals;
pub mod outputs;
mod pipelines;
pub mod plan;
mod problems;
pub mod program;
mod progress;
mod readiness;
pub mod refusals;
pub mod remote;
mod retained;
pub mod run_logs;
mod shell;
pub mod submits;
pub mod thread;
mod usage;
mod warning_queue;
pub mod warnings;
mod workers;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{RecvError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use allhands_os::sync::{Condvar, Mutex, MutexGuard};

#[cfg(feature = "embedded")]
use allhands_calls::arrays::mapping::{Mapping, StoredBlob};
use allhands_calls::arrays::transport::BlobPinner;
use allhands_calls::outbox::Outbox;
use allhands_calls::promise::Outcome;
use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheKey, Caching};
use allhands_common::id::{BlobId, ClusterId};
use allhands_common::limit::SESSION_PINS_MAX;
use allhands_common::wire::client::{KeepRequest, Offer};
use allhands_common::wire::report::Exit;
#[cfg(feature = "embedded")]
use allhands_server::cache::{CacheHit, Lookup};
#[cfg(feature = "embedded")]
use allhands_variables::ALLHANDS_CACHE;
use tokio::sync::{Notify, mpsc, watch};

pub use allhands_calls::error::NoLink;
pub use allhands_calls::notice;
use allhands_common::batch_end::BatchEnd;
use allhands_protocol::{Event, JobKind, WorkerLinkId};
use cache_requests::CacheRequests;
use data_plane::DialRequest;
use detached::DetachedJobs;
use direct::DirectEvent;
use fetching::FetchOrder;
pub use fetching::LoadError;
use holdings::ReceivedBlob;
use listeners::Listeners;
pub use shell::{LoopParameters, run};
use workers::WorkerNames;

#[cfg(feature = "embedded")]
use crate::notice::notice;

/// The owner of jobs and cached results in an embedded cluster. An owner normally comes from a
/// certificate, but an embedded cluster has none.
pub const EMBEDDED_OWNER: &str = "embedded";

/// The settings of an embedded cluster.
#[derive(Debug)]
pub struct EmbeddedConfig {
    /// The cluster's id, which is chosen at random.
    pub cluster: ClusterId,
    /// How many tasks run at once.
    pub slots: u32,
    /// The directory of the result cache. With `None`, the cache starts empty and ends with the
    /// cluster, which keeps no history either.
    pub cache_dir: Option<PathBuf>,
    /// The size limit of the result cache.
    pub cache_bytes: u64,
    /// The command-line arguments with which this program is started as an executor. Normally these
    /// are the program's own arguments. In a test binary, they select a single `#[allhands::test]`.
    pub executor_arguments: Vec<OsString>,
}

/// The part of a session that calling threads share with the session's event loop.
#[derive(Debug, Default)]
pub struct Session {
    state: Mutex<State>,
    /// Calls that are submitted one by one.
    submits: submits::SubmittedCalls,
    task_plans: Mutex<plan::PlanTotals>,
    /// Wakes the session's loop.
    wake_loop: Notify,
    /// Wakes the threads that wait until a leader first accepts the session, or until connecting
    /// fails.
    attach_changed: Condvar,
    /// The cluster's number of slots, as the leader last reported it.
    slots: AtomicU32,
    /// Tells the worker of an embedded cluster how many slots to have.
    wanted_slots: watch::Sender<u32>,
    /// How long the leader took to answer the last `Attach`, in microseconds.
    round_trip_us: AtomicU32,
    /// Whether any task has ended.
    has_any_task_ended: AtomicBool,
    /// Whether a task has made a call for which the program's end must not wait.
    has_abandoning_tasks: AtomicBool,
    /// The number of handles on blobs that workers keep for this process.
    pin_count: AtomicU32,
    worker_names: Mutex<WorkerNames>,
    /// Limits the memory used for lineage, the arguments that are kept so that tasks with lost
    /// results can be rerun.
    lineage_budget: lineage::MemoryBudget,
    value_usage: usage::ValueUsage,
    /// Receivers of the tasks' log lines and progress.
    pub listeners: Listeners,
    /// The kind of the session's job. It is set only for a remote cluster, when the session starts.
    job_kind: OnceLock<JobKind>,
    detached_job: DetachedJobs,
    originals: originals::Originals,
    cache_requests: CacheRequests,
    /// Whether the session's cluster is embedded and records a job history.
    has_embedded_history: OnceLock<bool>,
    /// Direct access to the result cache of an embedded cluster.
    #[cfg(feature = "embedded")]
    cache_lookup: OnceLock<Lookup>,
}

/// Whether a lost blob was recomputed, or why not.
type RecomputeResult = Result<(), String>;

#[derive(Debug, Default)]
struct State {
    /// Batches with changes that the loop has not seen.
    changed_outboxes: Vec<Arc<Outbox>>,
    /// The changes to offered blobs that the loop has not handled yet, in order. `None` withdraws
    /// an offer.
    offer_changes: Vec<(BlobId, Option<Offer>)>,
    /// Tells the data plane which workers to dial.
    dial_sender: Option<mpsc::Sender<DialRequest>>,
    /// Events on direct links that the loop has not seen.
    direct_events: Vec<(WorkerLinkId, DirectEvent)>,
    /// Tells the data plane which results to fetch.
    fetch_sender: Option<mpsc::UnboundedSender<FetchOrder>>,
    /// The queued events that start or cancel a query to the leader about which nodes hold a blob.
    holder_queries: Vec<Event>,
    /// The pins that the loop has yet to send. Each makes workers keep a blob that this process has
    /// a new handle on.
    pending_pins: Vec<KeepRequest>,
    /// The blobs whose handles were dropped, and whose pins the loop has yet to release.
    pending_unpins: Vec<BlobId>,
    /// Finished fetches that the loop has not seen.
    finished_fetches: Vec<(BlobId, Result<Arc<ReceivedBlob>, LoadError>)>,
    /// The outcomes whose output files have been written, and which the loop has yet to deliver.
    written_arrivals: Vec<outputs::Written>,
    /// Lost blobs to recompute, each with the channel for the response.
    recompute_requests: Vec<(BlobId, SyncSender<RecomputeResult>)>,
    /// The stamps (identifiers) of file trees, for which the loop has yet to ask all workers
    /// whether they see the files.
    tree_probes: Vec<String>,
    /// Whether the last handle on the cluster was dropped, so that the loop must end.
    is_closing: bool,
    /// How the program ends, if that was known when the session was closed.
    program_exit: Option<Exit>,
    /// Why the loop has ended. Once this is set, `changed_outboxes` is never read again.
    end_reason: Option<BatchEnd>,
    /// A leader has accepted the session at least once.
    has_attached: bool,
    /// Why the link to each coordinator is down, indexed by peer number.
    link_errors: Vec<Option<NoLink>>,
    /// How many coordinators there are.
    coordinator_count: usize,
}

impl State {
    /// Whether every address has failed in a way that retrying cannot fix.
    fn has_failed_permanently(&self) -> bool {
        let refused = |cause: &Option<NoLink>| cause.as_ref().is_some_and(|c| !c.retry_can_help);
        !self.link_errors.is_empty() && self.link_errors.iter().all(refused)
    }
}

impl Session {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The first fatal error that a coordinator has reported, if any.
    fn fatal_error(&self) -> Option<String> {
        let state = self.state();
        state.link_errors.iter().flatten().find_map(|cause| cause.fatal_error.clone())
    }

    /// The names of the workers.
    pub fn worker_names(&self) -> MutexGuard<'_, WorkerNames> {
        self.worker_names.lock()
    }

    /// The time that a message takes to the leader and back.
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed).into())
    }

    pub fn job_kind(&self) -> JobKind {
        self.job_kind.get().copied().unwrap_or(JobKind::Ordinary)
    }

    /// Queues a changed outbox for the loop. If the session has ended, ends the batch instead.
    pub fn queue_outbox(&self, outbox: &Arc<Outbox>) {
        let mut state = self.state();
        if let Some(end) = state.end_reason.clone() {
            drop(state);
            outbox.inbox.end_part(outbox.part_index, end);
            return;
        }
        state.changed_outboxes.push(Arc::clone(outbox));
        drop(state);
        self.wake_loop.notify_one();
    }

    /// Offers a blob to the cluster, or reports that its file has changed.
    pub fn offer_blob(&self, offer: Offer) {
        self.queue_offer_change(offer.blob.id, Some(offer));
    }

    /// Withdraws the offer of a blob.
    pub fn withdraw_blob(&self, blob: BlobId) {
        self.queue_offer_change(blob, None);
    }

    fn queue_offer_change(&self, blob: BlobId, offer: Option<Offer>) {
        let mut state = self.state();
        if state.end_reason.is_some() {
            return;
        }
        state.offer_changes.push((blob, offer));
        drop(state);
        self.wake_loop.notify_one();
    }

    /// Sets the channel for orders to dial workers.
    fn set_dial_sender(&self, dials: mpsc::Sender<DialRequest>) {
        self.state().dial_sender = Some(dials);
    }

    /// Asks the data plane to dial a worker. If the queue is full, the request is dropped, and the
    /// worker asks again later.
    fn request_dial(&self, order: DialRequest) {
        _ = self.state().dial_sender.as_ref().map(|dials| dials.try_send(order));
    }

    /// Reports an event on a direct link to the loop.
    fn queue_direct_event(&self, link: WorkerLinkId, event: DirectEvent) {
        let mut state = self.state();
        if state.end_reason.is_some() {
            return;
        }
        state.direct_events.push((link, event));
        drop(state);
        self.wake_loop.notify_one();
    }

    /// Sets the channel for orders to fetch results.
    fn set_fetch_sender(&self, fetching: mpsc::UnboundedSender<FetchOrder>) {
        self.state().fetch_sender = Some(fetching);
    }

    /// Sends an order to the data plane. Returns `false` if it is not running.
    fn send_to_fetcher(&self, order: FetchOrder) -> bool {
        let state = self.state();
        state.fetch_sender.as_ref().is_some_and(|fetching| fetching.send(order).is_ok())
    }

    /// Asks the leader for the holders of a blob. Set `via_relay` if the holders named so far are
    /// unreachable.
    fn request_holders(&self, blob: BlobRef, via_relay: bool) {
        self.state().holder_queries.push(Event::WantBlob { blob, via_relay });
        self.wake_loop.notify_one();
    }

    /// Ends a query that `request_holders` has started.
    fn cancel_holder_request(&self, blob: BlobId) {
        self.state().holder_queries.push(Event::UnwantBlob { blob });
        self.wake_loop.notify_one();
    }

    /// Asks all workers whether they see the files of a tree.
    fn probe_tree(&self, stamp: String) {
        self.state().tree_probes.push(stamp);
        self.wake_loop.notify_one();
    }

    /// Counts a new handle on a blob that workers keep. Returns `false` if the limit is reached.
    fn try_reserve_pin(&self) -> bool {
        let most = SESSION_PINS_MAX as u32;
        let one_more = |handles: u32| (handles < most).then_some(handles + 1);
        self.pin_count.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_ok()
    }

    /// Reports a finished fetch to the loop.
    fn report_fetched(&self, blob: BlobId, result: Result<Arc<ReceivedBlob>, LoadError>) {
        self.state().finished_fetches.push((blob, result));
        self.wake_loop.notify_one();
    }

    /// Hands outcomes back to the loop after their output files have been written.
    fn report_outputs_written(&self, written: outputs::Written) {
        let mut state = self.state();
        if state.end_reason.is_none() {
            state.written_arrivals.push(written);
        }
        drop(state);
        self.wake_loop.notify_one();
    }

    /// Reruns the task that produced the lost `blob`, and waits until the blob exists again.
    pub fn recompute(&self, blob: BlobId) -> RecomputeResult {
        let ended = || Err("The program's cluster session has ended".to_owned());
        let (reply, response) = sync_channel(1);
        let mut state = self.state();
        if state.end_reason.is_some() {
            return ended();
        }
        state.recompute_requests.push((blob, reply));
        drop(state);
        self.wake_loop.notify_one();
        response.recv().unwrap_or_else(|RecvError| ended())
    }

    /// Tells the loop to detach and end. Returns how many running executions this cancels.
    pub fn close(&self) -> u64 {
        self.report_remaining_arrivals();
        let mut state = self.state();
        let first = !std::mem::replace(&mut state.is_closing, true);
        if first {
            state.program_exit = plan::program_exit();
        }
        drop(state);
        let ends_job = first && self.job_kind() == JobKind::Ordinary;
        let left = if ends_job { self.count_wanted_calls() } else { 0 };
        self.wake_loop.notify_one();
        left
    }

    /// Whether the loop has ended.
    pub fn has_ended(&self) -> bool {
        self.state().end_reason.is_some()
    }

    /// Looks up a result directly in the cache of an embedded cluster.
    #[cfg(feature = "embedded")]
    pub fn find_cached(
        &self,
        cluster: ClusterId,
        caching: &Caching,
        key: &CacheKey,
    ) -> Option<Outcome> {
        let lookup = self.cache_lookup.get()?;
        let found = lookup.find(caching, key);
        if found.is_none() {
            self.warn_if_cache_unusable();
        }
        let CacheHit { tag, codec, value: bytes, blobs } = found?;
        let arrays = blobs
            .into_iter()
            .map(|blob| Mapping::from_task_result(StoredBlob::local(cluster, blob)));
        Some(Outcome {
            tag,
            codec,
            bytes,
            arguments: None,
            arrays: arrays.collect(),
            error_text: None,
        })
    }

    /// Returns `None`: without an embedded cluster there is no local cache.
    #[cfg(not(feature = "embedded"))]
    pub const fn find_cached(&self, _: ClusterId, _: &Caching, _: &CacheKey) -> Option<Outcome> {
        None
    }

    /// Tells the user, once, if the cache of an embedded cluster cannot be used.
    pub fn warn_if_cache_unusable(&self) {
        #[cfg(feature = "embedded")]
        if let Some(why) = self.cache_lookup.get().and_then(Lookup::take_open_error) {
            notice(format_args!(
                "results are not cached: {why} (set `{ALLHANDS_CACHE}` to use another directory)"
            ));
        }
    }

    /// Marks the cached results that this process has read directly as used.
    pub fn record_cache_hits(&self) {
        #[cfg(feature = "embedded")]
        if let Some(lookup) = self.cache_lookup.get() {
            lookup.flush_hits();
        }
    }

    /// The cluster's number of slots, as the leader last reported it.
    pub fn slots(&self) -> u32 {
        self.slots.load(Ordering::Relaxed)
    }

    /// Asks an embedded cluster to run `slots` tasks at once. This has no effect on a remote
    /// cluster.
    pub fn resize(&self, slots: u32) {
        self.wanted_slots.send_replace(slots.max(1));
    }

    /// Waits until a leader first accepts the session.
    ///
    /// # Errors
    /// No leader accepted the session in time, or every address has failed permanently. The error
    /// has the cause for each address.
    pub fn wait_attached(&self, timeout: Duration) -> Result<(), Vec<Option<NoLink>>> {
        let until = Instant::now() + timeout;
        let _progress = progress::Progress::begin("waiting for the cluster to answer");
        let mut state = self.state();
        while !state.has_attached && state.end_reason.is_none() && !state.has_failed_permanently() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.attach_changed.wait_timeout(state, left);
            state = waited.0;
        }
        if state.has_attached { Ok(()) } else { Err(state.link_errors.clone()) }
    }
}

impl BlobPinner for Session {
    fn pin_blob(&self, keep: KeepRequest) -> bool {
        if !self.try_reserve_pin() {
            return false;
        }
        self.state().pending_pins.push(keep);
        self.wake_loop.notify_one();
        true
    }

    fn release(&self, blob: BlobId) {
        self.pin_count.fetch_sub(1, Ordering::Relaxed);
        let mut state = self.state();
        if state.end_reason.is_some() {
            return;
        }
        state.pending_unpins.push(blob);
        drop(state);
        self.wake_loop.notify_one();
    }
}
