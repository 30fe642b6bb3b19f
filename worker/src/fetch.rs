//! Fetches blobs from other machines: finds the holders of missing chunks, and transfers the
//! chunks.
//!
//! ```text
//!             Fetcher::fetch            ask, hear            the leader's directory
//! executors' ───────────────► wants ◄───────────── shell ◄──────────────────────────►
//!  arguments        │           │ holders
//!                   ▼           ▼
//!                chunk store ◄─ Transfer ◄══ bulk endpoint ══► workers, clients
//!                   │      ◄─ Neighbours: files of other stores of this machine, asked first
//!                   │
//!                   └─ reporter: what has come and gone ─► shell ─► the leader's directory
//! ```
//!
//! [`start`] returns a [`Fetcher`], for code that needs bytes, and a [`DataPlane`], through which
//! the worker's loop relays the fetcher's messages to and from the leader. Open requests are resent
//! to each new leader. A fetch gives up only after a timeout ([`FetchError`]).
//!
//! After a crash the store keeps the chunks that had arrived, and the next registration reports
//! them.

mod error;
mod holder_requests;
mod program;
mod reporter;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_common::blob::{BlobId, BlobRef, chunks_covering};
use allhands_common::chain::chain;
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::spawn::{JoinSet, spawn_blocking};
use allhands_common::sorted::SortedMap;
use allhands_common::trust::RevokedName;
use allhands_common::wire::data::{ADDRESSES_MAX, Holder};
use allhands_common::wire::driver::Grant;
use allhands_common::wire::worker::{FromWorker, StoreInfo};
use allhands_os::sync::Mutex;
use allhands_store::blobs::Store;
use allhands_transfer::exchange::Config;
use allhands_transfer::inquiry::FETCH_TIMEOUT;
use allhands_transfer::neighbours::Neighbours;
use allhands_transfer::node::{Fetch, FetchError as Unfetched, Options, Report, Transfer};
use allhands_transfer::obtain::obtain;
use allhands_transfer::store::{BlobGuard, ProgramOverlay};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

pub use error::FetchError;
use holder_requests::HolderRequests;
pub(crate) use program::ProgramFetch;
use reporter::BlobReporter;

use crate::direct::DirectLinks;

/// The most messages to the leader that may wait for the worker's loop.
const MESSAGES_MAX: usize = 256;

/// What a worker needs to send and receive chunks.
#[derive(Debug)]
pub struct TransferConfig {
    /// The endpoint for chunks. It should be bound with [`Endpoint::bind_bulk`].
    pub endpoint: Endpoint,
    /// The addresses at which other nodes can reach the endpoint. At most [`ADDRESSES_MAX`] are
    /// announced.
    pub addresses: Vec<SocketAddr>,
    /// Where chunks are kept.
    pub store: Store,
    /// The directory of programs, whose chunks other workers fetch too.
    pub programs_dir: Option<PathBuf>,
    /// This process's temporary directory, through which other stores on this machine find this
    /// one. `None` disables that.
    pub scratch_dir: Option<PathBuf>,
}

/// Gets blobs into the chunk store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Fetcher {
    transfer: Transfer,
    neighbours: Option<Neighbours>,
    store: Store,
    programs: Arc<ProgramOverlay>,
    requests: HolderRequests,
    reporter: BlobReporter,
    /// The runtime that transfers chunks.
    runtime: Handle,
}

/// The worker loop's end of the [`Fetcher`]: it carries messages to and from the leader.
#[derive(Debug)]
pub struct DataPlane {
    fetcher: Fetcher,
    endpoint: Endpoint,
    /// Connections to nodes that could not dial this worker, by name. `None` while dialling.
    reverse_connections: Arc<Mutex<SortedMap<String, Option<Connection>>>>,
    addresses: Vec<SocketAddr>,
    messages: mpsc::Receiver<FromWorker>,
    /// The fetcher's background tasks, which are aborted on drop.
    _tasks: JoinSet<()>,
}

/// Starts serving the store on the current tokio runtime, which should be [a dedicated
/// one](allhands_transfer::node::runtime).
pub fn start(bulk: TransferConfig) -> (Fetcher, DataPlane) {
    let TransferConfig { endpoint, mut addresses, store, programs_dir, scratch_dir } = bulk;
    addresses.truncate(ADDRESSES_MAX);
    let place = blake3::hash(endpoint.identity().subject().name.as_bytes());
    let seed = place.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let config = Config { seed, ..Config::default() };
    let options = Options { addresses: addresses.clone(), config };
    let programs = ProgramOverlay::new(programs_dir, Arc::new(store.clone()));
    let (transfer, reports) =
        Transfer::start(endpoint.clone(), Arc::clone(&programs) as _, options);
    let (to_leader, messages) = mpsc::channel(MESSAGES_MAX);
    let requests = HolderRequests::new(to_leader.clone());
    let reporter = BlobReporter::default();
    let cluster = endpoint.identity().subject().cluster;
    let neighbours = scratch_dir.and_then(|scratch| {
        Neighbours::start(cluster, &scratch, store.clone(), Arc::new(store.clone()))
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    ?scratch,
                    "cannot share files with other processes on this machine; transferring data \
                     over the network instead"
                );
            })
            .ok()
    });
    let fetcher = Fetcher {
        transfer,
        neighbours,
        store: store.clone(),
        programs,
        requests,
        reporter: reporter.clone(),
        runtime: Handle::current(),
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(reporter.run(store, to_leader));
    tasks.spawn(handle_reports(fetcher.clone(), reports));
    let reverse_connections = Arc::default();
    (
        fetcher.clone(),
        DataPlane { fetcher, endpoint, reverse_connections, addresses, messages, _tasks: tasks },
    )
}

impl Fetcher {
    /// Waits until the bytes `range` of a blob are in the store. They are not evicted while the
    /// returned guard lives. `blob_bytes` is the blob's expected size. Dropping the future cancels
    /// the fetch.
    ///
    /// # Errors
    /// No holder has the bytes or delivers them; the length is wrong; the store cannot keep them;
    /// there is no leader to ask.
    pub async fn fetch(
        &self,
        blob: BlobId,
        blob_bytes: u64,
        range: Range<u64>,
    ) -> Result<BlobGuard, FetchError> {
        let fetch = Fetch {
            blob,
            blob_bytes,
            byte_range: Some(range.clone()),
            holders: Vec::new(),
            timeout: FETCH_TIMEOUT,
        };
        if self.is_in_store(&fetch).await {
            match self.transfer.fetch(fetch.clone()).await {
                Ok(fetched) => return Ok(fetched.guard),
                // The local copy is damaged.
                Err(Unfetched::BlobLost { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let reference = BlobRef { id: blob, bytes: blob_bytes };
        if let Some(neighbours) = &self.neighbours
            && let Some(in_use) = neighbours.fetch(reference, range).await
        {
            self.reporter.report_now(blob);
            return Ok(BlobGuard::new(in_use));
        }
        let mut want = self.requests.add_waiter(reference, &self.reporter).await?;
        self.programs.wait_until_not_assembling(blob).await;
        let changed = want.wait_for_source_change();
        tokio::select! {
            biased;
            fetched = obtain(&self.transfer, &fetch, &mut want) => fetched,
            error = changed => Err(error),
        }
    }

    /// Whether all wanted chunks seem to be in the store.
    async fn is_in_store(&self, fetch: &Fetch) -> bool {
        let store = self.store.clone();
        let blob = fetch.blob;
        let chunks = chunks_covering(fetch.byte_range.clone().unwrap_or(0..fetch.blob_bytes));
        let here = spawn_blocking(move || {
            let Some(blob) = store.get_partial(&blob) else { return false };
            chunks.is_empty()
                || blob
                    .present_chunks()
                    .iter()
                    .any(|run| run.start <= chunks.start && run.end >= chunks.end)
        });
        here.await.unwrap_or(false)
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Tells the leader at once that a blob is here.
    pub(crate) fn announce(&self, blob: BlobId) {
        self.reporter.report_now(blob);
    }

    /// Queues a message to the leader.
    pub(crate) async fn send(&self, message: FromWorker) {
        // This fails only if the worker's loop has ended.
        _ = self.requests.send(message).await;
    }

    /// What this node has sent and received.
    pub fn traffic(&self) -> allhands_transfer::node::Traffic {
        self.transfer.traffic()
    }
}

impl DataPlane {
    pub(crate) fn fetcher(&self) -> Fetcher {
        self.fetcher.clone()
    }

    /// The next message for the leader.
    pub(crate) async fn next(&mut self) -> FromWorker {
        match self.messages.recv().await {
            Some(message) => message,
            // Not reached: `self` holds a sender.
            None => std::future::pending().await,
        }
    }

    /// The queue that [`next`](Self::next) reads.
    pub(crate) fn to_leader(&self) -> mpsc::Sender<FromWorker> {
        self.fetcher.requests.to_leader.clone()
    }

    /// Starts accepting direct links on the bulk endpoint.
    pub(crate) fn direct_links(&self) -> DirectLinks {
        let _entered = self.fetcher.runtime.enter();
        DirectLinks::start(self.fetcher.transfer.clone(), self.endpoint.clone())
    }

    /// Bytes that other nodes have fetched from this one.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.fetcher.traffic().sent_bytes
    }

    /// The store's part of a registration. The caller fills in `result_batches`.
    pub(crate) fn store_info(&self) -> StoreInfo {
        let addresses = self.addresses.clone();
        let blobs = self.fetcher.reporter.list_for_registration();
        // The node's name is left empty, because the coordinator takes it from the certificate.
        StoreInfo { node_name: String::new(), addresses, blobs, result_batches: Vec::new() }
    }

    /// Messages for a leader that has accepted the registration: changes of the store since then,
    /// and all open requests.
    pub(crate) fn messages_after_registration(&self) -> Vec<FromWorker> {
        let mut messages = self.fetcher.reporter.changes_since_registration();
        messages.extend(self.fetcher.requests.resend_all());
        messages
    }

    /// Stops exchanging chunks with identities that the cluster has revoked.
    pub(crate) fn add_revocations(&self, names: Vec<RevokedName>) {
        self.endpoint.identity().add_revocations(names);
    }

    /// Exchanges data only with these drivers from now on.
    pub(crate) fn set_grants(&self, grants: Vec<Grant>) {
        self.endpoint.identity().grants().replace(grants);
    }

    /// Dials a node that wants chunks and cannot dial this worker. That node then asks over the new
    /// connection.
    pub(crate) fn dial(&self, by: Holder) {
        let mut dialled = self.reverse_connections.lock();
        let is_there = match dialled.get(&by.node.name) {
            Some(Some(existing)) => existing.close_cause().is_none(),
            // It is being dialled.
            Some(None) => true,
            None => false,
        };
        if is_there {
            return;
        }
        dialled.insert(by.node.name.clone(), None);
        drop(dialled);
        let endpoint = self.endpoint.clone();
        let transfer = self.fetcher.transfer.clone();
        let dialled = Arc::clone(&self.reverse_connections);
        self.fetcher.runtime.spawn(async move {
            let connection = transfer.dial(&endpoint, &by).await;
            let mut dialled = dialled.lock();
            match connection {
                Ok(connection) => _ = dialled.insert(by.node.name, Some(connection)),
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(node = %by.node, error, "cannot connect to a node that requested data");
                    dialled.remove(&by.node.name);
                }
            }
        });
    }

    /// Passes on the leader's response about a blob's holders.
    pub(crate) fn handle_holders(&self, blob: BlobId, holders: Vec<(Holder, bool)>) {
        self.fetcher.requests.handle_holders(blob, holders);
    }

    /// Passes on the leader's response that a blob's source file has changed.
    pub(crate) fn handle_source_changed(&self, blob: BlobId, path: String) {
        self.fetcher.requests.handle_source_changed(blob, path);
    }

    /// Ends the waits for a blob that the leader has given up on.
    pub(crate) fn handle_loss(&self, blob: BlobId) {
        self.fetcher.requests.handle_loss(blob);
    }
}

/// Fetches damaged chunks again, and reports nodes that send wrong bytes to the leader.
async fn handle_reports(fetcher: Fetcher, mut reports: mpsc::Receiver<Report>) {
    let mut repairs = JoinSet::new();
    while let Some(report) = reports.recv().await {
        while repairs.try_join_next().is_some() {}
        match report {
            Report::Damaged { blob, chunk } => {
                // The reader asks the leader again at once, which must not name this copy then.
                fetcher.announce(blob);
                _ = repairs.spawn(repair(fetcher.clone(), blob, chunk));
            }
            Report::CorruptData { node, blob } => {
                fetcher.send(FromWorker::CorruptData { node, blob }).await;
            }
            // Already logged.
            Report::LengthMismatch { .. } => {}
        }
    }
}

async fn repair(fetcher: Fetcher, blob: BlobId, chunk: u32) {
    let store = fetcher.store.clone();
    let manifest =
        spawn_blocking(move || store.get_partial(&blob).map(|blob| Arc::clone(blob.manifest())));
    let Ok(Some(manifest)) = manifest.await else { return };
    let Some(range) = manifest.chunk_byte_range(chunk) else { return };
    if let Err(error) = fetcher.fetch(blob, manifest.bytes(), range).await {
        let error = chain(&error);
        tracing::warn!(%blob, chunk, error, "cannot refetch a damaged chunk");
    }
}
