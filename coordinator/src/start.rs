//! Starts a cluster's coordinator, and connects its components.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allhands_authority::IntermediateAuthority;
use allhands_authority::renewal;
use allhands_common::chain::chain;
use allhands_common::id::CoordinatorId;
use allhands_common::net::endpoint::{BindError, Endpoint};
use allhands_common::net::host_port::{self, HostPort};
use allhands_common::net::spawn::BoxFuture;
use allhands_common::wire::members::Members;
use allhands_history::History;
use allhands_server::log::{CORE_REQUESTS_MAX, Leadership};
use allhands_server::peers::{OtherCoordinators, Peers, certificate_name};
use allhands_server::segments::{CACHE_BYTES, Segments};
use allhands_server::{ClusteredConfig, cache};
use rustix::io::Errno;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::admission::{Admission, AdmissionError, AdmissionTask};
use crate::config::Config;
use crate::directory::{self, DataDirectory, DirectoryError};
use crate::history;
use crate::links::Acceptor;
use crate::members::MembershipChanger;
use crate::observer::Observer;
use crate::peer_service::PeerService;
use crate::peers::QuicPeers;
use crate::protocol;
use crate::raft::config::{Compaction, Config as RaftConfig};
use crate::raft::error::{StartError, StoppedError};
use crate::raft::node::Node;
use crate::threads::{SecondThread, Threads};
use crate::worker_certificates::WorkerCertificates;

/// How long a hand-over of leadership may take. An election takes longer.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failed DNS lookup of the coordinator's own host name.
const DNS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a coordinator failed to start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The listening address cannot be bound.
    #[error("cannot listen")]
    Bind(#[from] BindError),
    /// The certificate is another coordinator's.
    #[error(
        "the identity belongs to `{name}`, but this coordinator was started as {expected}: pass \
         the identity folder of {expected}"
    )]
    Identity {
        /// The name in the certificate.
        name: String,
        /// The certificate name that belongs to this coordinator's id.
        expected: String,
    },
    /// The segment files or the stored programs cannot be opened.
    #[error(transparent)]
    Server(#[from] allhands_server::StartError),
    /// The thread that writes the job history cannot be started.
    #[error("cannot start the thread that writes the job history")]
    History(#[source] std::io::Error),
    /// The thread for network connections cannot be started.
    #[error("cannot start the thread for network connections")]
    Thread(#[source] std::io::Error),
    /// The log cannot be opened or joined.
    #[error("the coordinator's startup failed")]
    Raft(#[from] StartError),
    /// The data directory is not the one that this coordinator used last.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The coordinator cannot be admitted to the cluster.
    #[error("the coordinator's startup failed")]
    Admission(#[from] AdmissionError),
    /// The coordinator has stopped because of a failure.
    #[error("{source}. The data directory is {dir}{}", operator_advice(source))]
    Stopped {
        /// The coordinator's data directory.
        dir: PathBuf,
        /// Why Raft stopped.
        source: StoppedError,
    },
}

/// Advice for the operator after a stop, if there is any.
fn operator_advice(source: &StoppedError) -> &'static str {
    // openraft passes the error on as text.
    let is_full =
        |errno: Errno| source.cause.contains(&format!("(os error {})", errno.raw_os_error()));
    if [Errno::NOSPC, Errno::DQUOT, Errno::FBIG].into_iter().any(is_full) {
        ": free space on that disk, then start the coordinator again"
    } else {
        ""
    }
}

/// A running coordinator.
#[derive(Debug)]
pub struct Coordinator {
    endpoint: Endpoint,
    node: Node,
    peers: Arc<QuicPeers>,
    segments: Segments,
    observer: Observer,
    admission: watch::Receiver<Admission>,
    admission_task: Mutex<JoinHandle<Result<(), AdmissionError>>>,
    background_tasks: Vec<JoinHandle<()>>,
    address: SocketAddr,
    dir: PathBuf,
    threads: Threads,
    _second_thread: SecondThread,
}

/// Starts a coordinator of a cluster.
///
/// # Errors
/// Fails if the address, the data directory or the identity cannot be used.
pub fn run(config: Config) -> BoxFuture<'static, Result<Coordinator, RunError>> {
    Box::pin(start(config))
}

async fn start(config: Config) -> Result<Coordinator, RunError> {
    // The other coordinators know this one by the name in its certificate.
    let name = config.identity.subject().name.clone();
    let expected = certificate_name(config.id);
    if name != expected {
        return Err(RunError::Identity { name, expected });
    }

    let directory = DataDirectory::open(&config.dir, &config.identity_dir, config.data_lost)?;
    let endpoint = Endpoint::bind(config.identity.clone(), config.listen)?.open_to_joiners()?;
    let address = endpoint.local_address()?;
    let (threads, _second_thread) = Threads::start().map_err(RunError::Thread)?;
    let segments = Segments::open(&config.dir.join("segments"), config.durability, CACHE_BYTES)
        .map_err(allhands_server::StartError::from)?;

    let addresses: BTreeMap<u64, HostPort> =
        config.members.iter().map(|(id, place)| (id.0, place.clone())).collect();
    let peers = Arc::new(QuicPeers::new(endpoint.clone(), config.listen.ip(), addresses.clone()));
    let other_ids = addresses.keys().copied().filter(|id| *id != config.id.0).map(CoordinatorId);
    let others =
        OtherCoordinators { peers: Arc::clone(&peers) as Arc<dyn Peers>, ids: other_ids.collect() };

    let issuer = load_issuer(&config);
    let history = History::open(config.dir.join("history"), config.id, config.history)
        .map_err(RunError::History)?;
    let parts = ClusteredConfig {
        id: config.id,
        segments: segments.clone(),
        programs_dir: programs_dir(&config),
        others,
        identity: config.identity.clone(),
        issuer: issuer.clone().map(|issuer| issuer as _),
        data_listen: config.data_listen,
        advertised_ip: advertised_ip(&config).await,
        cache: cache_config(&config),
        recorder: Box::new(history::HistoryRecorder(history.clone())),
    };

    // Raft restores the state through the core loop. So the loop starts first, and receives the log
    // once Raft is running.
    let (core, core_requests) = mpsc::channel(CORE_REQUESTS_MAX);
    let (log_sender, log_ready) = tokio::sync::oneshot::channel();
    let (server, core_loop) = allhands_server::clustered(parts, core_requests, log_ready)?;
    let core_loop = tokio::spawn(core_loop);
    let raft = raft_config(&config, &directory);
    let node = Node::start(raft, segments.clone(), Arc::clone(&peers), core).await?;
    // Sending fails only if the core loop has stopped, which `Coordinator::stopped` reports.
    let _ = log_sender.send(Arc::new(node.clone()));

    let (admission_sender, admission) =
        watch::channel(Admission::Waiting { responding: 1, required: addresses.len() });
    let observer = Observer {
        node: node.clone(),
        server: server.clone(),
        admission: admission.clone(),
        peers: Arc::clone(&peers),
        history: history.clone(),
        dashboard_url: Arc::default(),
        login_tickets: Arc::default(),
        dashboard_connections: Arc::default(),
        identity: config.identity.clone(),
        worker_certificates: WorkerCertificates::default(),
    };

    let copying = tokio::spawn(history::replicate(history, node.clone(), Arc::clone(&peers)));
    let raising = protocol::raise_while_leading(node.clone(), Arc::clone(&peers), server);
    let raising = tokio::spawn(raising);

    // Links are served before this coordinator is admitted. The coordinators of a new cluster would
    // otherwise wait for each other's responses.
    let acceptor = new_acceptor(&config, &observer, issuer);
    let accepting = tokio::spawn(acceptor.serve(endpoint.clone(), threads.clone()));

    let followed_peers = Arc::clone(&peers);
    let members = node.members();
    let following = tokio::spawn(async move { followed_peers.follow_members(members).await });

    let admission_task =
        AdmissionTask { node: node.clone(), peers: Arc::clone(&peers), addresses, directory };
    let admission_task = tokio::spawn(async move { admission_task.run(&admission_sender).await });
    let renewing = tokio::spawn(renewal::keep_renewed(config.identity, Vec::new()));

    Ok(Coordinator {
        endpoint,
        node,
        peers,
        segments,
        observer,
        admission,
        admission_task: Mutex::new(admission_task),
        background_tasks: vec![core_loop, accepting, following, raising, renewing, copying],
        address,
        dir: config.dir,
        threads,
        _second_thread,
    })
}

/// The authority that issues certificates for tokens. A coordinator can do all else without it, so
/// one that cannot be loaded does not prevent the start.
fn load_issuer(config: &Config) -> Option<Arc<IntermediateAuthority>> {
    match IntermediateAuthority::load(&config.identity_dir, &config.identity) {
        Ok(issuer) => issuer.map(Arc::new),
        Err(error) => {
            tracing::warn!(
                error = chain(&error),
                "joining with a token is disabled on this coordinator"
            );
            None
        }
    }
}

fn programs_dir(config: &Config) -> PathBuf {
    config.dir.join("programs")
}

fn cache_config(config: &Config) -> cache::Config {
    cache::Config {
        directory: config.dir.join("cache"),
        bytes_max: config.cache_bytes,
        namespace_bytes_max: config.cache_namespace_bytes.unwrap_or(config.cache_bytes),
        local_store: None,
    }
}

fn raft_config(config: &Config, data_directory: &DataDirectory) -> RaftConfig {
    RaftConfig {
        cluster: config.identity.subject().cluster,
        node: config.id.0,
        dir: config.dir.join("raft"),
        durability: config.durability,
        compaction: Compaction::default(),
        // A log that is still being copied may lack entries that this coordinator has acknowledged.
        may_campaign: data_directory.log_status() != directory::LogStatus::Copying,
    }
}

/// Builds what serves incoming links, from the components that `observer` has handles on.
fn new_acceptor(
    config: &Config,
    observer: &Observer,
    issuer: Option<Arc<IntermediateAuthority>>,
) -> Acceptor {
    let Observer { node, server, admission, peers, .. } = observer;
    let peer_service = PeerService {
        observer: observer.clone(),
        node: node.clone(),
        programs_dir: programs_dir(config).into(),
        server: server.clone(),
        admission: admission.clone(),
    };
    let changer = MembershipChanger {
        node: node.clone(),
        peers: Arc::clone(peers),
        server: server.clone(),
        identity: config.identity.clone(),
        step_lock: Arc::default(),
    };

    Acceptor::new(server.clone(), peer_service, changer, issuer, config.programs_max)
}

/// The IP address at which other nodes reach this machine. It is the listening address until the
/// coordinator's own host name resolves, because DNS may learn of a machine only after its start.
async fn advertised_ip(config: &Config) -> watch::Receiver<IpAddr> {
    let listen = config.listen.ip();
    let (sender, receiver) = watch::channel(listen);
    let own = config.members.iter().find(|(id, _)| *id == config.id);
    let Some((_, place)) = own.cloned() else { return receiver };
    let publish = move |sender: &watch::Sender<_>, addresses| {
        sender.send_replace(
            host_port::reachable_from(listen, addresses).first().map_or(listen, SocketAddr::ip),
        );
    };
    if let Ok(addresses) = place.addresses().await {
        publish(&sender, addresses);
        return receiver;
    }
    tokio::spawn(async move {
        while timeout(DNS_RETRY_DELAY, sender.closed()).await.is_err() {
            if let Ok(addresses) = place.addresses().await {
                return publish(&sender, addresses);
            }
        }
    });
    receiver
}

impl Coordinator {
    /// The address on which the coordinator listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The runtime for work that must not delay Raft, such as serving the dashboard. It ends with
    /// the coordinator.
    pub const fn background_runtime(&self) -> &Handle {
        &self.threads.second_runtime
    }

    /// A handle for inspecting the coordinator from this process.
    pub fn observer(&self) -> Observer {
        self.observer.clone()
    }

    /// The current leader, as far as this coordinator knows.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node.leader()
    }

    /// The coordinator's progress in joining the replicated log. The channel closes once admission
    /// has succeeded or failed for good.
    pub fn admission(&self) -> watch::Receiver<Admission> {
        self.admission.clone()
    }

    /// Waits until the coordinator is fully admitted to the replicated log.
    ///
    /// # Errors
    /// Admission has failed for good.
    pub async fn admitted(&self) -> Result<(), RunError> {
        // The channel closes when the admission task ends.
        let mut admission = self.admission.clone();
        while admission.changed().await.is_ok() {}
        let mut admission_task = self.admission_task.lock().await;
        if *self.admission.borrow() == Admission::Admitted {
            return Ok(());
        }
        match (&mut *admission_task).await {
            Ok(entered) => Ok(entered?),
            Err(_) => Err(self.stopped().await),
        }
    }

    /// All members of the cluster, according to the local log.
    ///
    /// # Errors
    /// Fails if the coordinator has stopped.
    pub async fn members(&self) -> Result<Members, RunError> {
        let members = self.node.effective_members().await;
        members.map_err(|source| RunError::Stopped { source, dir: self.dir.clone() })
    }

    /// Waits until another coordinator reports that this coordinator was removed from the cluster.
    pub async fn removed(&self) {
        self.peers.wait_until_removed().await;
    }

    /// Waits until the coordinator stops because of a failure, and tells all connected peers the
    /// cause.
    pub async fn stopped(&self) -> RunError {
        let error = RunError::Stopped {
            source: self.node.wait_until_stopped().await,
            dir: self.dir.clone(),
        };
        self.endpoint.close_with_fatal_error(&chain(&error)).await;
        error
    }

    /// Stops the coordinator. All acknowledged writes are already on disk. A leader first transfers
    /// its leadership, so that programs need not wait for an election.
    pub async fn stop(self) {
        if timeout(HAND_OVER_TIMEOUT, self.node.hand_over_leadership()).await.is_err() {
            tracing::warn!(
                "leadership transfer timed out; the other coordinators will elect a leader"
            );
        }
        self.endpoint.close("the coordinator is shutting down").await;
        self.admission_task.into_inner().abort();
        self.node.stop().await;
        for task in &self.background_tasks {
            task.abort();
        }
        // This flushes the history, which responds only after it has handled all earlier requests.
        _ = timeout(HAND_OVER_TIMEOUT, self.observer.history.list_files()).await;
        // A failure loses nothing, because the log has the segments too. Syncing saves work at the
        // next start.
        _ = spawn_blocking(move || self.segments.sync()).await;
    }
}
