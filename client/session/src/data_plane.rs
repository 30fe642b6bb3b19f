//! The data plane serves chunks of blobs to workers, [fetches](super::fetching) large results from
//! workers, and owns the direct links to them. It has its own endpoint and threads, so that calls
//! never wait behind bulk data. The endpoint and threads start on first use.
//!
//! A program accepts no connections. When a worker wants one of the program's blobs, the leader
//! tells the program
//! ([`ToClient::BlobWanted`](allhands_common::wire::client::ToClient::BlobWanted)). The program
//! then dials the worker, which requests chunks over that connection. There is one such connection
//! per worker. To fetch from a worker that was not dialled before, the program opens a new
//! connection.

pub mod trees;

use std::ops::Range;
use std::sync::{Arc, mpsc as blocking};
use std::time::Duration;

use allhands_calls::arrays::mapping;
use allhands_calls::error::{Error, ErrorKind};
use allhands_common::blob::BlobRef;
use allhands_common::chain::chain;
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::ClusterId;
use allhands_common::net::connection::Connection;
use allhands_common::net::endpoint::{ConnectError, Endpoint, ExpectedPeer};
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_common::net::spawn::JoinSet;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::{ADDRESSES_MAX, Holder};
use allhands_os::sync::Mutex;
use allhands_store::scratch::Directory;
use allhands_transfer::exchange::Config;
use allhands_transfer::neighbours::Neighbours;
use allhands_transfer::node::{Options, Transfer, runtime_builder};
use allhands_transfer::store::BlobGuard;
use tokio::sync::{mpsc, oneshot};

use super::Session;
use super::direct::{LinkRequest, WorkerLinks};
use super::fetching::{FetchOrder, LoadError, ResultFetcher};
use super::holdings::Holdings;
use crate::notice::notice;
use trees::Trees;

/// The timeout for connecting to one address of a worker. A live worker takes a few milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of workers that are dialled at a time.
const CONCURRENT_DIALS_MAX: usize = 64;

/// The maximum number of workers that wait to be dialled. A worker whose request is dropped asks
/// again.
const DIAL_QUEUE_MAX: usize = 1024;

/// How long the data plane's threads may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// A request to connect to a worker, or to the relay.
#[derive(Debug)]
pub(super) struct DialRequest {
    pub(super) node: Holder,
    /// The direct link to open on the connection. `None` if the node wants chunks.
    pub(super) link: Option<LinkRequest>,
}

/// A session's bulk transfers to and from workers. Starts on first use.
#[derive(Debug)]
pub struct DataPlane {
    session: Arc<Session>,
    /// The identity and the coordinators' addresses are needed to bind the data plane's own socket.
    identity: Identity,
    coordinators: Vec<HostPort>,
    started: Mutex<Option<(Holdings, TransferThreads)>>,
    trees: Trees,
}

/// The data plane's threads. Dropping this stops them.
#[derive(Debug)]
struct TransferThreads {
    stop_sender: Option<oneshot::Sender<()>>,
    exit_receiver: blocking::Receiver<()>,
}

impl DataPlane {
    pub(super) fn new(
        session: Arc<Session>,
        identity: Identity,
        coordinators: Vec<HostPort>,
    ) -> Self {
        mapping::note_remote_session();
        Self { session, identity, coordinators, started: Mutex::new(None), trees: Trees::default() }
    }

    /// This process's identity, and the addresses of the coordinators.
    pub fn identity_and_addresses(&self) -> (Identity, Vec<HostPort>) {
        (self.identity.clone(), self.coordinators.clone())
    }

    pub fn cluster(&self) -> ClusterId {
        self.identity.subject().cluster
    }

    /// The blobs that this process holds for the cluster. The first call starts the data plane.
    ///
    /// # Errors
    /// The directory, socket or thread cannot be created, or the session has ended.
    pub fn holdings(&self) -> Result<Holdings, Error> {
        if self.session.has_ended() {
            return Err(Error::new(ErrorKind::Closed));
        }
        let mut started = self.started.lock();
        if let Some((holdings, _)) = &*started {
            return Ok(holdings.clone());
        }
        let opened = Holdings::open(self.cluster(), Arc::clone(&self.session));
        let holdings = opened.map_err(|error| Error::data_plane(chain(&error)))?;
        let node = TransferThreads::start(self, holdings.clone())?;
        Ok(started.insert((holdings, node)).0.clone())
    }

    /// Starts fetching a result. The session's loop is notified of success or failure.
    ///
    /// # Errors
    /// Fails in the same cases as [`holdings`](Self::holdings).
    pub(super) fn start_fetch(&self, result: BlobRef) -> Result<(), Error> {
        self.holdings()?;
        match self.session.send_to_fetcher(FetchOrder::FetchWhole(result)) {
            true => Ok(()),
            false => {
                Err(Error::data_plane("this program's data transfer thread has exited".into()))
            }
        }
    }

    /// Fetches the byte range `range` of `result` into this process's store, and blocks until it
    /// has arrived. The returned guard protects the bytes from eviction. Once that guard is
    /// dropped, a [`receive`](Holdings::receive) guard keeps the bytes only while the store has
    /// room.
    ///
    /// # Errors
    /// The bytes are lost, or unavailable for now.
    pub fn fetch_range(&self, result: BlobRef, range: Range<u64>) -> Result<BlobGuard, LoadError> {
        let ended = || LoadError::Transient("the program's cluster session has ended".into());
        self.holdings().map_err(|error| LoadError::Transient(chain(&error)))?;
        let (reply, response) = blocking::sync_channel(1);
        if !self.session.send_to_fetcher(FetchOrder::FetchRange { result, range, reply }) {
            return Err(ended());
        }
        response.recv().unwrap_or_else(|blocking::RecvError| Err(ended()))
    }

    pub const fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Stops the threads.
    pub fn shut_down(&self) {
        self.trees.shut_down();
        drop(self.started.lock().take());
    }
}

impl TransferThreads {
    fn start(data_plane: &DataPlane, holdings: Holdings) -> Result<Self, Error> {
        let (wanted, wants) = mpsc::channel(DIAL_QUEUE_MAX);
        // The channel is bounded in practice: the session sends at most `deliveries::FETCHES_MAX`
        // fetches at a time, plus the leader's responses about them.
        let (fetching, orders) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let (begun, begins) = blocking::sync_channel(1);
        let (alive, exit_receiver) = blocking::sync_channel(1);
        let identity = data_plane.identity.clone();
        let places = data_plane.coordinators.clone();
        let session = Arc::clone(&data_plane.session);
        std::thread::Builder::new()
            .name("allhands-data".into())
            .spawn(move || {
                let node = async move {
                    let cluster = identity.subject().cluster;
                    match Endpoint::bind_bulk_to_dial(identity, &places) {
                        Ok(endpoint) => {
                            _ = begun.send(Ok(()));
                            let local_peers = LocalPeers::new(cluster, &holdings);
                            serve(endpoint, holdings, session, local_peers, wants, orders, stopped)
                                .await;
                        }
                        Err(error) => _ = begun.send(Err(Error::data_plane(chain(&error)))),
                    }
                };
                // This thread does no work itself. It exists to own the runtime, because dropping a
                // runtime blocks.
                let lived = runtime_builder()
                    .build()
                    .and_then(|runtime| Ok(runtime.block_on(runtime.spawn(node))?));
                if let Err(error) = lived {
                    tracing::error!(%error, "the thread that serves data to workers has exited");
                }
                drop(alive);
            })
            .map_err(|error| Error::data_plane(error.to_string()))?;
        match begins.recv() {
            Ok(begun) => begun?,
            Err(blocking::RecvError) => {
                return Err(Error::data_plane(
                    "cannot start the data transfer thread: see this program's log".into(),
                ));
            }
        }
        data_plane.session.set_dial_sender(wanted);
        data_plane.session.set_fetch_sender(fetching);
        Ok(Self { stop_sender: Some(stop), exit_receiver })
    }
}

impl Drop for TransferThreads {
    fn drop(&mut self) {
        drop(self.stop_sender.take());
        // Whether the thread has ended or the wait timed out, nothing is left to do.
        _ = self.exit_receiver.recv_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Shares files with workers and programs on this machine.
#[derive(Debug)]
struct LocalPeers {
    neighbours: Neighbours,
    /// Contains the socket on which local peers reach this process.
    _directory: Directory,
}

impl LocalPeers {
    /// Returns `None` if the socket cannot be created. Local transfers then use the network.
    fn new(cluster: ClusterId, holdings: &Holdings) -> Option<Self> {
        let started = Directory::for_sockets().and_then(|directory| {
            let store = holdings.store().clone();
            let lender = Arc::new(holdings.clone());
            let neighbours = Neighbours::start(cluster, directory.path(), store, lender)?;
            Ok(Self { neighbours, _directory: directory })
        });
        started
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    "cannot give workers on this machine direct access to this program's data \
                     files; they will fetch the data over the network instead"
                );
            })
            .ok()
    }
}

/// Runs the data plane's event loop until `stopped` fires.
async fn serve(
    endpoint: Endpoint,
    holdings: Holdings,
    session: Arc<Session>,
    local_peers: Option<LocalPeers>,
    mut wants: mpsc::Receiver<DialRequest>,
    mut orders: mpsc::UnboundedReceiver<FetchOrder>,
    mut stopped: oneshot::Receiver<()>,
) {
    // The program's line is the slowest. Workers that read a large file piece by piece ask it for
    // each piece, even minutes apart, before they hear what the others have.
    let config = Config { redirect_window: Duration::from_mins(10), ..Config::default() };
    let options = Options { addresses: Vec::new(), config };
    // The transfer's reports are discarded, because the same information is logged.
    let store = Arc::new(holdings.clone());
    let (transfer, _) = Transfer::start(endpoint.clone(), store, options);
    let neighbours = local_peers.as_ref().map(|local_peers| local_peers.neighbours.clone());
    let mut links = WorkerLinks::new(Arc::clone(&session));
    let mut fetching = ResultFetcher::new(transfer.clone(), neighbours, holdings, session);
    let mut dials = Connections::default();
    loop {
        tokio::select! {
            wanted = wants.recv(), if dials.dial_tasks.len() < CONCURRENT_DIALS_MAX => match wanted {
                Some(DialRequest { node, link }) => {
                    let name = node.node.name.clone();
                    let wants_chunks = link.is_none();
                    if let Some(link) = link {
                        links.enqueue(&name, link);
                    }
                    if let Some(connection) = dials.dial(&endpoint, node, wants_chunks) {
                        links.on_dial_finished(&name, Some(connection));
                    }
                }
                None => break,
            },
            Some(Ok((worker, dialled))) = dials.dial_tasks.join_next() => {
                let connection = dials.finish_dial(&worker, dialled);
                links.on_dial_finished(&worker, connection.as_ref());
                if let Some(connection) = connection {
                    transfer.add_connection(connection).await;
                }
            }
            Some(order) = orders.recv() => fetching.handle(order),
            () = fetching.join_next() => {}
            _ = &mut stopped => break,
        }
    }
    drop((fetching, links));
    drop(transfer);
    _ = tokio::time::timeout(
        SHUTDOWN_TIMEOUT / 2,
        endpoint.close_promptly("the client program is disconnecting"),
    )
    .await;
}

/// Why a worker cannot be reached, with one cause for each of its addresses.
type DialErrors = Vec<String>;

/// Connections to workers.
#[derive(Debug, Default)]
struct Connections {
    established: SortedMap<String, Connection>,
    /// Workers that are being dialled, each with whether it wants chunks.
    dialling: HashMap<String, bool>,
    dial_tasks: JoinSet<(String, Result<Connection, DialErrors>)>,
    /// Unreachable workers that the user was already told about.
    reported_unreachable: HashSet<String>,
}

impl Connections {
    /// Returns the connection to a worker, or starts dialling it.
    fn dial(
        &mut self,
        endpoint: &Endpoint,
        worker: Holder,
        wants_chunks: bool,
    ) -> Option<&Connection> {
        let Holder { node, mut addresses } = worker;
        let worker = node.name;
        self.established.retain(|_, connection| connection.close_cause().is_none());
        if self.established.contains_key(&worker) {
            return self.established.get(&worker);
        }
        if let Some(wanted) = self.dialling.get_mut(&worker) {
            *wanted |= wants_chunks;
            return None;
        }
        self.dialling.insert(worker.clone(), wants_chunks);
        tracing::debug!(worker, "dialling a worker");
        addresses.truncate(ADDRESSES_MAX);
        let endpoint = endpoint.clone();
        self.dial_tasks.spawn(async move {
            let mut causes = DialErrors::new();
            if addresses.is_empty() {
                causes.push(chain(&ConnectError::NoAddress));
            }
            let expected = ExpectedPeer { role: node.role, name: Some(&worker) };
            for address in addresses {
                match endpoint.connect(address, expected, CONNECT_TIMEOUT).await {
                    Ok(connection) => return (worker, Ok(connection)),
                    Err(error) => causes.push(chain(&error)),
                }
            }
            (worker, Err(causes))
        });
        None
    }

    fn finish_dial(
        &mut self,
        worker: &str,
        dialled: Result<Connection, DialErrors>,
    ) -> Option<Connection> {
        let wants_chunks = self.dialling.remove(worker) == Some(true);
        match dialled {
            Ok(connection) => {
                self.reported_unreachable.remove(worker);
                self.established.insert(worker.to_owned(), connection.clone());
                Some(connection)
            }
            // Without a direct link, the data goes through the relay or the replicated log instead,
            // so the user needs no warning.
            Err(causes) if !wants_chunks => {
                tracing::debug!(
                    worker,
                    causes = causes.join("; "),
                    "cannot open a direct connection to a worker"
                );
                None
            }
            Err(causes) => {
                let causes = causes.join("; ");
                tracing::warn!(worker, causes, "cannot reach a worker that requested data");
                if self.reported_unreachable.insert(worker.to_owned()) {
                    notice(format_args!(
                        "worker {worker} needs data from this program but cannot be reached from \
                         here ({causes}): the data is relayed through a coordinator, which is \
                         slower. Allow UDP to the worker's --data-listen address, or give the \
                         worker a --data-address that this machine can reach"
                    ));
                }
                None
            }
        }
    }
}
