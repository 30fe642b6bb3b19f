//! A node of the chunk transfer: an event loop that connects the
//! [`Exchange`](crate::exchange::Exchange) state machine to network links, a store and a clock.
//!
//! ```text
//! fetch() ─► ┌──────────┐ ─► link to ask on, one a holder ─► its reader ─► back into the loop
//!            │ one loop │
//! peers ───► └──────────┘ ─► jobs on the blocking pool: read, or verify and write
//! ```
//!
//! One task owns the exchange and all peer state, and never blocks. Chunks are verified and written
//! on the blocking pool while the next ones are received. The exchange bounds memory by limiting
//! the chunks requested and being sent. If the loop falls behind, readers wait, and QUIC's flow
//! control stops the sender.

mod error;
mod holder_link;
mod peers;
mod pending;
mod repair;
mod serving;
mod shell;
mod store_io;
mod traffic;

use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use allhands_common::blob::{BlobId, Manifest};
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::{BULK_SOCKETS_MAX, ConnectError, Endpoint};
use allhands_common::net::handshake::IncomingLink;
use allhands_common::net::spawn::{BoxFuture, spawn};
use allhands_common::wire::data::{Holder, Node};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::error::FetchError;
use self::shell::{Input, NewWant, NodeHandles, Shell};
pub use self::traffic::Traffic;
use self::traffic::TrafficCounter;
use crate::exchange::{Config, WantId};
use crate::store::{BlobGuard, ChunkStore};

/// The capacity of the loop's input queue. Each input may hold a chunk, so this is at most 32 MiB.
const QUEUED_INPUTS_MAX: usize = 32;

/// The capacity of the report queue. Further reports are only logged.
const QUEUED_REPORTS_MAX: usize = 64;

/// The maximum number of incoming direct links (from programs to this worker) that may wait to be
/// accepted. Further links are refused.
const PENDING_DIRECT_LINKS_MAX: usize = 64;

const NETWORK_THREAD_NAME: &str = "allhands-chunks";
const DISK_THREAD_NAME: &str = "allhands-disk";

/// This node's release, which is sent to peers so that they can log it.
const RELEASE_NAME: &str = concat!("allhands ", env!("CARGO_PKG_VERSION"));

/// The settings of a node.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The addresses of this node's bulk endpoint. Empty for a client, which accepts no
    /// connections.
    pub addresses: Vec<SocketAddr>,
    /// Limits and timeouts.
    pub config: Config,
}

/// A request to fetch a blob, or part of one.
#[derive(Debug, Clone)]
pub struct Fetch {
    pub blob: BlobId,
    /// The blob's length according to its handle. It bounds the size of the manifest that is
    /// accepted.
    pub blob_bytes: u64,
    /// The wanted bytes; `None` for all.
    pub byte_range: Option<Range<u64>>,
    /// Known holders, and whether each has the whole blob.
    pub holders: Vec<(Holder, bool)>,
    /// How long the whole fetch may take.
    pub timeout: Duration,
}

/// The result of a fetch.
#[derive(Debug, Clone)]
pub struct CompletedFetch {
    pub manifest: Arc<Manifest>,
    /// Keeps the bytes in the store. Drop it once they are pinned otherwise, or no longer needed.
    pub guard: BlobGuard,
}

/// A problem that the leader should know about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// A node sent wrong bytes.
    CorruptData { node: Node, blob: BlobId },
    /// A node and the blob's handle disagree about its length. Either may be wrong.
    LengthMismatch {
        node: Node,
        blob: BlobId,
        /// The length according to `node`.
        reported_bytes: u64,
    },
    /// A local chunk is damaged on disk. This node tries to refetch it from the peer that requested
    /// it. If the receiver of this report knows other holders, it should fetch the chunk from them.
    Damaged { blob: BlobId, chunk: u32 },
}

/// Generates a unique id for each *want*, a local caller's request for chunks.
#[derive(Debug, Clone, Default)]
struct WantIdGenerator(Arc<AtomicU64>);

impl WantIdGenerator {
    fn next(&self) -> WantId {
        WantId(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

/// Fetches chunks for this process, and serves the chunks in its store to other nodes. Cheap to
/// clone. The node stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Transfer {
    inputs: mpsc::Sender<Input>,
    store: DynStore,
    want_ids: WantIdGenerator,
    traffic_counter: TrafficCounter,
    _stop: Arc<DropGuard>,
}

#[derive(Clone)]
struct DynStore(Arc<dyn ChunkStore>);

impl core::fmt::Debug for DynStore {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("ChunkStore")
    }
}

/// Prepares a runtime for a node, with a blocking pool for the disk. The runtime has one network
/// thread for every two cores, which leaves the other cores to tasks and hashing.
pub fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(network_thread_count()).thread_name(NETWORK_THREAD_NAME).enable_all();
    builder
}

fn network_thread_count() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get).div_ceil(2).min(BULK_SOCKETS_MAX)
}

/// Builds a daemon's runtime for a node. The many threads that read, hash and write chunks have a
/// lower priority, so that transfers delay no heartbeat. The few network threads keep the normal
/// priority, or peers would consider a busy machine unreachable.
///
/// # Errors
/// The system has no thread or no descriptors left.
pub fn runtime() -> io::Result<Runtime> {
    // Tokio has one naming hook for both kinds of thread. It names the network threads first, while
    // it builds the runtime.
    let named = AtomicUsize::new(0);
    let network = network_thread_count();
    let name = move || match named.fetch_add(1, Ordering::Relaxed) < network {
        true => NETWORK_THREAD_NAME.into(),
        false => DISK_THREAD_NAME.into(),
    };
    let start = || {
        if thread::current().name() == Some(DISK_THREAD_NAME) {
            allhands_os::priority::lower();
        }
    };
    let (tell, parked) = std::sync::mpsc::channel();
    let park = move || _ = tell.send(thread::current().id());
    let mut builder = runtime_builder();
    let runtime =
        builder.thread_name_fn(name).on_thread_start(start).on_thread_park(park).build()?;
    // Wait until all network threads have started. Otherwise a disk thread could take one of their
    // jobs from tokio's queue.
    let mut begun = Vec::new();
    while begun.len() < network
        && let Ok(thread) = parked.recv()
    {
        begun.extend((!begun.contains(&thread)).then_some(thread));
    }
    Ok(runtime)
}

impl Transfer {
    /// Starts a node on `endpoint`, which is best bound with [`Endpoint::bind_bulk`]. Must be
    /// called inside a tokio runtime. The reports are for the leader.
    pub fn start(
        endpoint: Endpoint,
        store: Arc<dyn ChunkStore>,
        options: Options,
    ) -> (Self, mpsc::Receiver<Report>) {
        Self::start_serving_from(endpoint, Arc::clone(&store), store, options)
    }

    /// Like [`Self::start`], but serves other nodes from a second store, `serve_from`. That store
    /// may offer chunks that are not on this machine, for example by fetching them on demand.
    pub fn start_serving_from(
        endpoint: Endpoint,
        store: Arc<dyn ChunkStore>,
        serve_from: Arc<dyn ChunkStore>,
        options: Options,
    ) -> (Self, mpsc::Receiver<Report>) {
        let (inputs, queue) = mpsc::channel(QUEUED_INPUTS_MAX);
        let (reports, reported) = mpsc::channel(QUEUED_REPORTS_MAX);
        let stop = CancellationToken::new();
        let want_ids = WantIdGenerator::default();
        let traffic_counter = TrafficCounter::default();
        let handles = NodeHandles {
            inputs: inputs.clone(),
            want_ids: want_ids.clone(),
            traffic_counter: traffic_counter.clone(),
        };
        let shell = Shell::new(endpoint, options, Arc::clone(&store), serve_from, reports, handles);
        spawn(shell.run(queue, stop.clone()));
        let guard = Arc::new(stop.drop_guard());
        (Self { inputs, store: DynStore(store), want_ids, traffic_counter, _stop: guard }, reported)
    }

    /// Waits until the wanted bytes are in the store. Dropping the future cancels the fetch.
    ///
    /// # Errors
    /// No holder is left, the length differs, the time is up, or the store cannot keep the bytes.
    pub async fn fetch(&self, fetch: Fetch) -> Result<CompletedFetch, FetchError> {
        self.submit_and_wait(fetch, false).await
    }

    /// As [`Self::fetch`], from holders that may still be fetching the blob themselves. All of them
    /// fetch from front to back, so a chunk is passed on as soon as it arrives. No other node is
    /// asked.
    ///
    /// # Errors
    /// As [`Self::fetch`].
    pub async fn fetch_pipelined(&self, fetch: Fetch) -> Result<CompletedFetch, FetchError> {
        self.submit_and_wait(fetch, true).await
    }

    fn submit_and_wait(
        &self,
        fetch: Fetch,
        is_pipelined: bool,
    ) -> BoxFuture<'_, Result<CompletedFetch, FetchError>> {
        Box::pin(async move {
            let blob = fetch.blob;
            let local_blob =
                store_io::open_existing(Arc::clone(&self.store.0), blob, fetch.byte_range.clone())
                    .await
                    .map_err(|source| FetchError::Store { blob, source: Arc::new(source) })?;
            let want = self.want_ids.next();
            let (result_sender, outcome) = oneshot::channel();
            let (mut reply, replied) = oneshot::channel();
            let new =
                NewWant { want, fetch, local_blob, is_repair: false, is_pipelined, result_sender };
            let stopped = |_| FetchError::Stopped { blob };
            self.inputs
                .send(Input::Want(Box::new(new)))
                .await
                .map_err(|_| FetchError::Stopped { blob })?;
            let inputs = self.inputs.clone();
            spawn(async move {
                tokio::select! {
                    outcome = outcome => {
                        // The caller may have stopped waiting for the result.
                        let _ = reply.send(outcome);
                    }
                    () = reply.closed() => {
                        // Sending fails only if the node's event loop has ended.
                        let _ = inputs.send(Input::CancelWant(want)).await;
                    }
                }
            });
            replied.await.map_err(stopped)?.map_err(stopped)?
        })
    }

    /// The number of bytes that this node has sent and received since it started.
    pub fn traffic(&self) -> Traffic {
        self.traffic_counter.snapshot()
    }

    /// Adds holders that the leader has named, if the blob is being fetched.
    pub async fn add_holders(&self, blob: BlobId, holders: Vec<(Holder, bool)>) {
        // Sending fails only if the node's event loop has ended.
        let _ = self.inputs.send(Input::AddHolders { blob, holders }).await;
    }

    /// Dials a node that wants chunks from this node but cannot open the connection itself.
    ///
    /// # Errors
    /// The node does not respond at any of its addresses.
    pub async fn dial(
        &self,
        endpoint: &Endpoint,
        holder: &Holder,
    ) -> Result<Connection, ConnectError> {
        let connection = holder_link::dial(endpoint, &holder.node, &holder.addresses).await?;
        self.add_connection(connection.clone()).await;
        Ok(connection)
    }

    /// Receives the direct links that clients open on this node's connections. Until this is
    /// called, they are refused.
    pub async fn accept_direct_links(&self) -> mpsc::Receiver<IncomingLink> {
        let (applicants, receiver) = mpsc::channel(PENDING_DIRECT_LINKS_MAX);
        // Sending fails only if the node's event loop has ended.
        let _ = self.inputs.send(Input::AcceptDirectLinks(applicants)).await;
        receiver
    }

    /// The open connection with a worker or a coordinator, if there is one.
    pub async fn connection_to(&self, node: Node) -> Option<Connection> {
        let (response, responded) = oneshot::channel();
        self.inputs.send(Input::GetConnection { node, response }).await.ok()?;
        responded.await.ok()?
    }

    /// Serves and requests chunks on a connection that was established elsewhere.
    pub async fn add_connection(&self, connection: Connection) {
        // Sending fails only if the node's event loop has ended.
        let _ = self.inputs.send(Input::Connected(connection)).await;
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;
    use rustix::thread::gettid;

    use super::*;

    #[test]
    fn disk_work_has_a_lower_priority_and_handshakes_do_not() {
        let niceness = || getpriority_process(Some(gettid())).unwrap();
        let runtime = runtime().unwrap();
        let disk = runtime.block_on(runtime.spawn_blocking(niceness)).unwrap();
        let network = runtime.block_on(runtime.spawn(async move { niceness() })).unwrap();
        assert_eq!((network, disk), (niceness(), (niceness() + 10).min(19)));
    }
}
