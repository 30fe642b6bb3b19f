//! A test cluster and its sessions in one process. Each coordinator has its own runtime, and each
//! worker its own thread, so that they can be killed.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use allhands_agent::AgentConfig;
use allhands_authority::Authority;
use allhands_common::id::{BlobId, BootId, ClusterId, CoordinatorId, WorkerId};
use allhands_common::net::access::Purpose;
use allhands_common::net::dial::Dialler;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_common::net::link::Link;
use allhands_common::net::local;
use allhands_common::net::validity::Validity;
use allhands_common::resources::Resources;
use allhands_common::role::Role;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, Blobs};
use allhands_coordinator::{Coordinator, RunError};
use allhands_server::Durability;
use allhands_session::holdings::Holdings;
use allhands_session::thread::{ClusterLocation, JobSpec, SessionTimeouts, random_id, start};
use allhands_store::blobs::Store;
use allhands_test_support::eventually_async;
use allhands_worker::blobs;
use allhands_worker::fetch::{self, FetchError, Fetcher, TransferConfig};
use allhands_worker::pool::{DaemonLaunch, Launch};
use allhands_worker::{Coordinators, platform};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::cluster::Cluster;

const CLUSTER: ClusterId = ClusterId([3; 16]);

/// A timeout that only guards against hangs. No step should take a tenth of this time.
const DEADLINE: Duration = Duration::from_secs(60);

/// A connection ends after this much silence, and the data in flight is then sent again.
pub(super) const SILENCE: Duration = Duration::from_millis(1500);

const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;

pub(super) struct TestCluster {
    authority: Authority,
    pub(super) dir: TempDir,
    places: Vec<HostPort>,
    coordinators: Vec<(Coordinator, Runtime)>,
}

pub(super) struct TestWorker {
    pub(super) fetcher: Fetcher,
    pub(super) store: Store,
    end: Option<oneshot::Sender<()>>,
    drain: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Returns `bytes` pseudo-random bytes. Each length gives different content.
pub(super) fn content(bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new().update(&bytes.to_le_bytes()).finalize_xof().fill(&mut content);
    content
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn identity(authority: &Authority, role: Role, name: &str) -> Identity {
    let now = SystemTime::now();
    let files =
        authority.issue(role, name, Validity::for_days(now, 1), PathBuf::from(name)).unwrap();
    Identity::verify(&files, now).unwrap()
}

/// Free ports outside the system's ephemeral range.
fn free_ports(count: usize) -> Vec<SocketAddr> {
    let first = u16::from_le_bytes(allhands_common::net::random::bytes().unwrap());
    let candidates = (0..10_000).map(|step| 20_000 + first.wrapping_add(step) % 10_000);
    let held: Vec<UdpSocket> =
        candidates.filter_map(|port| UdpSocket::bind((LOOPBACK, port)).ok()).take(count).collect();
    held.iter().map(|socket| socket.local_addr().unwrap()).collect()
}

impl TestCluster {
    pub(super) fn start(coordinators: usize) -> Self {
        (0..10).find_map(|_| Self::start_at(&free_ports(coordinators))).unwrap()
    }

    /// Starts coordinators at `addresses`. Returns `None` if another process has taken one of the
    /// ports.
    fn start_at(addresses: &[SocketAddr]) -> Option<Self> {
        let authority = Authority::create(CLUSTER).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let ids = (1..).map(CoordinatorId);
        let places = addresses.iter().map(|address| HostPort::new(&address.to_string()).unwrap());
        let members: Vec<_> = ids.zip(places).collect();
        let running = members.iter().zip(addresses).map(|((id, _), listen)| {
            let name = format!("coordinator-{id}");
            let dir = dir.path().join(&name);
            let config = allhands_coordinator::Config {
                id: *id,
                identity: identity(&authority, Role::Coordinator, &name),
                identity_dir: dir.clone(),
                listen: *listen,
                data_listen: SocketAddr::new(listen.ip(), 0),
                dir,
                data_lost: false,
                members: members.clone(),
                cache_bytes: 64 << 20,
                cache_namespace_bytes: None,
                history: allhands_coordinator::Retention::default(),
                programs_max: 100,
                durability: Durability::Process,
            };
            for part in ["raft", "segments", "programs", "cache"] {
                std::fs::create_dir_all(config.dir.join(part)).unwrap();
            }
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
            let runtime = runtime.unwrap();
            match runtime.block_on(allhands_coordinator::run(config)) {
                Err(RunError::Bind(_)) => None,
                coordinator => Some((coordinator.unwrap(), runtime)),
            }
        });
        let coordinators = running.collect::<Option<Vec<_>>>()?;
        // Wait until every coordinator may vote. One that starts late first copies the Raft log,
        // and until then the cluster could not replace a killed leader.
        for (coordinator, _) in &coordinators {
            poll_until("a coordinator is admitted", async || Some(coordinator.admitted().await))
                .unwrap();
        }
        let places = members.into_iter().map(|(_, place)| place).collect();
        Some(Self { authority, dir, places, coordinators })
    }

    /// Kills the leader without notice to its peers.
    pub(super) fn kill_leader(&mut self) {
        let leads = |running: &Coordinator| running.leadership().borrow().am_leader;
        let leader = poll_until("a leader", async || {
            self.coordinators.iter().position(|(running, _)| leads(running))
        });
        let (coordinator, runtime) = self.coordinators.remove(leader);
        runtime.shutdown_background();
        drop(coordinator);
    }

    /// Waits until the leader knows that `by` workers want the blob.
    pub(super) fn until_wanted(&self, blob: BlobId, by: u32) {
        poll_until("the leader's answer", async || {
            let view = self.blobs().await?.blobs.into_iter().find(|view| view.blob == blob)?;
            (view.wanted_by == by).then_some(())
        });
    }

    /// Waits until the leader knows that `by` workers have the whole blob.
    pub(super) fn until_held(&self, blob: BlobId, by: usize) {
        poll_until("the leader's answer", async || {
            let view = self.blobs().await?.blobs.into_iter().find(|view| view.blob == blob)?;
            (view.workers.iter().filter(|(_, whole)| *whole).count() == by).then_some(())
        });
    }

    /// Waits until the leader lists `many` workers.
    pub(super) fn until_workers(&self, many: usize) {
        poll_until("the leader's answer", async || {
            let AdminResponse::Status(status) = self.ask(AdminRequest::Status).await? else {
                return None;
            };
            (status.workers.len() == many).then_some(())
        });
    }

    /// Asks the leader for its list of blobs, as an operator would.
    async fn blobs(&self) -> Option<Blobs> {
        match self.ask(AdminRequest::Blobs).await? {
            AdminResponse::Blobs(blobs) => Some(blobs),
            _ => None,
        }
    }

    async fn ask(&self, request: AdminRequest) -> Option<AdminResponse> {
        let identity = identity(&self.authority, Role::Admin, "admin");
        let endpoint = Endpoint::bind_to_dial(identity, &self.places).unwrap();
        for address in self.places.clone() {
            let endpoint = endpoint.clone();
            let purpose = Purpose::Admin;
            let dialler = Dialler { endpoint, address, purpose, build_version: "test" };
            let dialled: Result<(Link<AdminRequest, AdminResponse>, _), _> = dialler.dial().await;
            let Ok((link, _connection)) = dialled else { continue };
            let (mut sender, mut receiver) = link.split();
            sender.feed_message(request.clone()).await.unwrap();
            sender.flush().await.unwrap();
            match receiver.recv_message().await {
                Ok(Some(AdminResponse::NotLeader { .. })) | Ok(None) | Err(_) => {}
                Ok(Some(response)) => return Some(response),
            }
        }
        None
    }

    pub(super) fn worker(&self, name: &str) -> TestWorker {
        self.worker_with(name, 1 << 30)
    }

    /// A worker whose store may hold `quota_bytes`.
    pub(super) fn worker_with(&self, name: &str, quota_bytes: u64) -> TestWorker {
        let dir = self.dir.path().join(name);
        for part in ["programs", "blobs", "scratch"] {
            std::fs::create_dir_all(dir.join(part)).unwrap();
        }
        let identity = identity(&self.authority, Role::Worker, name);
        let places = self.places.clone();
        let name = name.to_owned();
        let store = Store::open(&dir.join("blobs"), CLUSTER, quota_bytes).unwrap();
        let (begun, begins) = mpsc::channel();
        let (end, ended) = oneshot::channel();
        let (drain, drains) = oneshot::channel::<()>();
        let kept = store.clone();
        let thread = std::thread::spawn(move || {
            local::run(async move {
                let endpoint = Endpoint::bind_bulk(identity.clone(), (LOOPBACK, 0).into()).unwrap();
                let own = endpoint.local_address().unwrap();
                let addresses = vec![own];
                let bulk = TransferConfig {
                    endpoint,
                    addresses,
                    store: kept.clone(),
                    programs_dir: None,
                    scratch_dir: None,
                };
                let (fetcher, plane) = fetch::start(bulk);
                let blobs = blobs::Blobs::for_daemon(kept, fetcher.clone());
                begun.send(fetcher).unwrap();
                let config = config(&name, &dir, blobs, plane);
                let endpoint = Endpoint::bind_to_dial(identity, &places).unwrap();
                let coordinators = Coordinators::Remote { endpoint, addresses: places };
                let told = async {
                    if drains.await.is_err() {
                        std::future::pending::<()>().await;
                    }
                };
                tokio::select! {
                    run = allhands_worker::run(config, coordinators, Box::pin(told)) => run.unwrap(),
                    _ = ended => {}
                }
            })
            .unwrap();
        });
        let fetcher = begins.recv().unwrap();
        let end = Some(end);
        let drain = Some(drain);
        TestWorker { fetcher, store, end, drain, thread: Some(thread) }
    }

    pub(super) fn client(&self) -> Cluster {
        let identity = identity(&self.authority, Role::Client, "client");
        let source = ClusterLocation::Remote {
            identity,
            addresses: self.places.clone(),
            job: JobSpec::ORDINARY,
        };
        let running =
            start(source, SessionTimeouts { leader_timeout: DEADLINE, lease: None }).unwrap();
        running.session.wait_attached(DEADLINE).unwrap();
        Cluster::from_link(crate::backend::Link::register(running))
    }
}

/// Polls `check` until it returns a value.
fn poll_until<T>(what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(eventually_async(what, check))
}

fn config(
    name: &str,
    dir: &Path,
    blobs: blobs::Blobs,
    plane: fetch::DataPlane,
) -> allhands_worker::Config {
    let boot: [u8; 16] = random_id().unwrap();
    let [a, b, c, d, ..] = boot;
    allhands_worker::Config {
        agent: AgentConfig {
            worker: WorkerId(u64::from(u32::from_le_bytes([a, b, c, d]))),
            boot: BootId(boot),
            name: name.to_owned(),
            resources: Resources::cpus(1),
            platform: platform::of_this_machine(),
        },
        launch: Launch::Daemon(DaemonLaunch {
            executable: None,
            programs_dir: dir.join("programs"),
            helper: "/proc/self/exe".into(),
            users: allhands_worker::users::Users::Single(None),
            variables: Vec::new(),
            path_mode: allhands_common::wire::measurement::PathMode::Same,
            mounter: Err("it is a test".into()),
            home: None,
        }),
        scratch: dir.join("scratch").join("x"),
        output: tokio::sync::mpsc::channel(1).0,
        blobs,
        data_plane: Some(plane),
        leaderless_timeout: Duration::ZERO,
        idle_timeout: None,
        status_requests: tokio::sync::mpsc::channel(1).1,
        served: None,
        slot_updates: None,
        logs: None,
    }
}

impl TestWorker {
    pub(super) fn fetch(&self, blob: BlobId, bytes: usize) -> Result<(), FetchError> {
        self.fetch_range(blob, bytes, 0..bytes as u64)
    }

    pub(super) fn fetch_range(
        &self,
        blob: BlobId,
        bytes: usize,
        range: Range<u64>,
    ) -> Result<(), FetchError> {
        wait(&self.fetcher, blob, bytes, range)
    }

    /// Fetches a whole blob on another thread.
    pub(super) fn spawn_fetch(
        &self,
        blob: BlobId,
        bytes: usize,
    ) -> JoinHandle<Result<(), FetchError>> {
        let fetcher = self.fetcher.clone();
        std::thread::spawn(move || wait(&fetcher, blob, bytes, 0..bytes as u64))
    }

    /// Returns the bytes of a whole blob, read through a memory map. Panics if a chunk is missing.
    pub(super) fn bytes(&self, blob: BlobId) -> Vec<u8> {
        let blob = self.store.get(&blob).unwrap();
        blob.map(0..blob.manifest().bytes()).unwrap().to_vec()
    }

    /// Stops the worker as if it had crashed: its sockets just fall silent.
    pub(super) fn kill(mut self) {
        self.stop();
    }

    /// Tells the worker to drain, without waiting for it.
    pub(super) fn drain(&mut self) {
        self.drain.take().unwrap().send(()).unwrap();
    }

    /// Waits until the worker has ended.
    pub(super) fn ended(mut self) {
        self.thread.take().unwrap().join().unwrap();
    }

    fn stop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for TestWorker {
    fn drop(&mut self) {
        self.stop();
    }
}

fn wait(
    fetcher: &Fetcher,
    blob: BlobId,
    bytes: usize,
    range: Range<u64>,
) -> Result<(), FetchError> {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let fetch = fetcher.fetch(blob, bytes as u64, range);
        tokio::time::timeout(DEADLINE, fetch).await.unwrap().map(drop)
    })
}

/// Returns the blobs that the program `client` holds for its cluster.
pub(super) fn holdings(client: &Cluster) -> Holdings {
    client.link().blobs().data_plane().unwrap().holdings().unwrap()
}
