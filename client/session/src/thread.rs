//! Starts a session's thread, with links to a remote cluster or with an embedded cluster.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use allhands_calls::error::{Error, chain};
use allhands_calls::limits::check_job_name;
use allhands_calls::outputs::collection::Collection;
use allhands_calls::promise::OutcomeSource;
use allhands_common::id::{ClusterId, SessionId};
#[cfg(any(test, feature = "played"))]
use allhands_common::net::channel::Channel;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_common::net::local;
use allhands_os::sync::{Mutex, MutexGuard};

pub use allhands_common::net::random::bytes as random_id;
#[cfg(any(test, feature = "played"))]
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_os::{exit_status, open_files};
use allhands_protocol::{BATCHES_MAX, Config, JobKind};
use tokio::sync::mpsc::unbounded_channel;

use super::data_plane::DataPlane;
use super::program::{Executable, JOB_NAME, SCRIPT, program_name};
use super::{EmbeddedConfig, LoopParameters, Session, link, run};
use crate::blobs::SessionBlobs;
use crate::notice::notice;
use crate::originals::Originals;
use crate::{plan, progress};

/// How long a call waits for a leader before it fails. This is longer than any failover, but short
/// enough for a waiting user.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long ending a session waits for the session's thread to disconnect and to stop any embedded
/// executors.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// The shutdown timeout of a Python program. It is longer, because Python executors also run exit
/// handlers.
#[cfg(feature = "embedded")]
const SCRIPT_SHUTDOWN_TIMEOUT: Duration =
    allhands_worker::SHUTDOWN_TIMEOUT.saturating_add(Duration::from_secs(1));
#[cfg(not(feature = "embedded"))]
const SCRIPT_SHUTDOWN_TIMEOUT: Duration = SHUTDOWN_TIMEOUT;

/// Where the coordinators are.
#[derive(Debug)]
pub enum ClusterLocation {
    /// The coordinators are at `addresses`, and the session authenticates with `identity`.
    Remote { identity: Identity, addresses: Vec<HostPort>, job: JobSpec },
    /// The cluster runs inside this process.
    Embedded(EmbeddedConfig),
}

/// The name and kind of a session's job.
#[derive(Debug)]
pub struct JobSpec {
    /// The job's name. Defaults to the program's name.
    pub name: Option<String>,
    pub job_kind: JobKind,
    /// Set if the job is a whole program, whose files this session fetches.
    pub collection: Option<Collection>,
}

impl JobSpec {
    /// An ordinary job, which ends with its session.
    pub const ORDINARY: Self = Self { name: None, job_kind: JobKind::Ordinary, collection: None };
    /// No job, for a session that only moves blobs.
    pub const BLOBS_ONLY: Self =
        Self { name: None, job_kind: JobKind::BlobsOnly, collection: None };
}

/// How long a session may be without a leader.
#[derive(Debug, Clone, Copy)]
pub struct SessionTimeouts {
    /// How long the session's calls wait for a leader before they fail.
    pub leader_timeout: Duration,
    /// How long the cluster keeps the calls of a disconnected session. `None` selects the default.
    pub lease: Option<Duration>,
}

impl Default for SessionTimeouts {
    fn default() -> Self {
        Self { leader_timeout: LEADER_TIMEOUT, lease: None }
    }
}

/// A session and its running thread. Dropping this value ends both.
#[derive(Debug)]
pub struct RunningSession {
    pub session: Arc<Session>,
    /// Stores and fetches the session's arrays and other large values.
    pub data: SessionBlobs,
    pub timeouts: SessionTimeouts,
    /// A separate session for named runs, which a later program can resume. It lives as long as the
    /// main session, because arrays in the runs' results depend on it.
    named_runs: Mutex<Option<Arc<Self>>>,
    /// Closed when the thread has ended.
    ended: Mutex<mpsc::Receiver<()>>,
}

/// The sessions of this process.
static SESSIONS: Mutex<Vec<Weak<RunningSession>>> = Mutex::new(Vec::new());

fn all_sessions() -> MutexGuard<'static, Vec<Weak<RunningSession>>> {
    SESSIONS.lock()
}

/// Clears the list of sessions in a forked child, because the sessions belong to the parent.
pub fn forget_sessions() {
    all_sessions().clear();
}

/// Whether this process has a session with any cluster.
pub fn has_sessions() -> bool {
    all_sessions().iter().any(|running| running.strong_count() > 0)
}

/// This process's session with the cluster `id`. A zero id matches if all sessions are with one
/// cluster.
pub fn session_with(id: ClusterId) -> Option<Arc<RunningSession>> {
    let all = running_sessions();
    if id == ClusterId::default() {
        // A task does not know its cluster's id. If there is only one cluster, it must be that one.
        let mut clusters = all.iter().map(|connected| connected.data.cluster());
        let first = clusters.next();
        return all.first().filter(|_| clusters.all(|other| Some(other) == first)).cloned();
    }
    all.into_iter().find(|running| running.data.cluster() == id)
}

/// The session that `source` is, if it is one and still runs.
pub fn session_of(source: &Arc<dyn OutcomeSource>) -> Option<Arc<RunningSession>> {
    running_sessions()
        .into_iter()
        .find(|running| std::ptr::addr_eq(Arc::as_ptr(&running.session), Arc::as_ptr(source)))
}

/// Reports for the sessions that a program has not ended before it exits.
pub(crate) fn report_failures_at_exit() {
    exit_status::add_step(exit_status::Step::Failures, |_| {
        running_sessions().iter().for_each(|running| running.report_unobserved_failures());
    });
}

/// Copies the list, because a search may drop the last handle of a session, which must not happen
/// under the lock.
pub fn running_sessions() -> Vec<Arc<RunningSession>> {
    all_sessions().iter().filter_map(Weak::upgrade).collect()
}

/// Starts a session on a thread of its own.
///
/// # Errors
/// The thread, socket, executable or embedded cluster is unavailable. Unreachable coordinators are
/// not an error here: see [`Session::wait_attached`].
pub fn start(source: ClusterLocation, timeouts: SessionTimeouts) -> Result<RunningSession, Error> {
    progress::watch_hashing();
    let collection = match &source {
        ClusterLocation::Remote { job, .. } => job.collection.clone(),
        ClusterLocation::Embedded(_) => None,
    };
    let session =
        Arc::new(Session { originals: Originals::open(collection)?, ..Session::default() });
    let (started, start_result) = mpsc::sync_channel(1);
    let (alive, ended) = mpsc::sync_channel(1);
    let thread_session = Arc::clone(&session);
    std::thread::Builder::new()
        .name("allhands-session".into())
        .spawn(move || {
            run_thread(thread_session, source, timeouts, started);
            drop(alive);
        })
        .map_err(Error::thread)?;
    match start_result.recv() {
        Ok(started) => started.map(|data| RunningSession::new(session, data, timeouts, ended)),
        Err(mpsc::RecvError) => Err(Error::thread(std::io::Error::other("it panicked"))),
    }
}

impl RunningSession {
    const fn new(
        session: Arc<Session>,
        data: SessionBlobs,
        timeouts: SessionTimeouts,
        ended: mpsc::Receiver<()>,
    ) -> Self {
        Self { session, data, timeouts, named_runs: Mutex::new(None), ended: Mutex::new(ended) }
    }

    /// Locks the separate session for named runs, which is `None` until the first named run.
    pub fn named_runs(&self) -> MutexGuard<'_, Option<Arc<Self>>> {
        self.named_runs.lock()
    }

    /// Registers the session, so that [`session_with`] finds it.
    pub fn register(self) -> Arc<Self> {
        let running = Arc::new(self);
        let mut sessions = all_sessions();
        sessions.retain(|other| other.strong_count() > 0);
        sessions.push(Arc::downgrade(&running));
        drop(sessions);
        running
    }

    fn report_unobserved_failures(&self) {
        let failures = self.session.take_unobserved_failures();
        let Some(text) = failures.summary() else { return };

        if failures.fatal_fault().is_some() || self.session.is_strict() {
            exit_status::fail_at_exit();
            plan::fail_instead_of_succeeding(&text);
        }
        notice(text);
    }

    /// Tells the session to end, and the user what is lost by that. Does not wait.
    pub(crate) fn close(&self) {
        self.report_unobserved_failures();
        if let left @ 1.. = self.session.close() {
            notice(format_args!("unfinished executions were cancelled: {left}"));
        }
    }

    /// Ends the session, however many handles exist. Waits a limited time for its thread.
    pub fn end(&self) {
        let named_runs = self.named_runs().take();
        if let Some(named_runs) = &named_runs {
            named_runs.end();
        }
        // A program that is already exiting reads no more values.
        if plan::program_exit().is_none() && !plan::is_ending_abruptly() {
            self.session.fetch_remaining_values();
        }
        self.close();

        // Whether the thread has ended or the wait timed out, nothing is left to do.
        let ended = self.ended.lock();
        _ = ended.recv_timeout(if SCRIPT.get().is_some() {
            SCRIPT_SHUTDOWN_TIMEOUT
        } else {
            SHUTDOWN_TIMEOUT
        });
        drop(ended);
        self.session.originals.close();
        self.data.shut_down();
    }

    /// Makes a handle that takes the session over from this one, which is being dropped.
    pub(crate) fn heir(&self) -> Arc<Self> {
        let ended = std::mem::replace(&mut *self.ended.lock(), mpsc::channel().1);
        let heir = Self::new(Arc::clone(&self.session), self.data.clone(), self.timeouts, ended);
        *heir.named_runs() = self.named_runs().take();
        heir.register()
    }
}

fn run_thread(
    session: Arc<Session>,
    source: ClusterLocation,
    timeouts: SessionTimeouts,
    started: mpsc::SyncSender<Result<SessionBlobs, Error>>,
) {
    open_files::raise_limit(open_files::PROGRAM_LIMIT);
    let error_sender = started.clone();
    let run_result = local::run(async move {
        match source {
            ClusterLocation::Remote { identity, addresses, job } => {
                run_remote(session, identity, addresses, job, timeouts, &started).await;
            }
            ClusterLocation::Embedded(config) => {
                embedded(session, config, timeouts, &started).await;
            }
        }
    });
    if let Err(error) = run_result {
        // If the session had already started, the receiver is gone.
        _ = error_sender.try_send(Err(Error::thread(error)));
    }
}

async fn run_remote(
    session: Arc<Session>,
    identity: Identity,
    addresses: Vec<HostPort>,
    job: JobSpec,
    timeouts: SessionTimeouts,
    started: &mpsc::SyncSender<Result<SessionBlobs, Error>>,
) {
    let executable = if job.job_kind == JobKind::BlobsOnly {
        Executable::empty()
    } else {
        Executable::for_remote()
    };
    let prepared = session_config(identity.subject().cluster, job, timeouts, executable).and_then(
        |prepared| {
            let data_plane =
                DataPlane::new(Arc::clone(&session), identity.clone(), addresses.clone());
            let data = SessionBlobs::remote(data_plane);
            let bound = Endpoint::bind_to_dial(identity, &addresses);
            Ok((prepared, data, bound.map_err(|error| Error::socket(chain(&error)))?))
        },
    );
    let ((config, executable), blobs, endpoint) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            _ = started.send(Err(error));
            return;
        }
    };
    session.job_kind.get_or_init(|| config.job_kind);
    let (events, link_events) = unbounded_channel();
    let coordinator_count = addresses.len();
    let dialled = link::Links::start(endpoint.clone(), addresses, events);
    session.init_batch_ids(config.cluster, config.session);
    _ = started.send(Ok(blobs.clone()));
    run(session, LoopParameters { config, executable, blobs, coordinator_count, link_events })
        .await;
    dialled.wait_closed().await;
    _ = tokio::time::timeout(
        Duration::from_millis(500),
        endpoint.close_promptly("the client program is disconnecting"),
    )
    .await;
}

#[cfg(feature = "embedded")]
async fn embedded(
    session: Arc<Session>,
    embedded: EmbeddedConfig,
    timeouts: SessionTimeouts,
    started: &mpsc::SyncSender<Result<SessionBlobs, Error>>,
) {
    let slots = session.wanted_slots.subscribe();
    // An executor's next lines wait until its last are logged, which bounds this queue.
    let (logs, mut logged) = unbounded_channel();
    let prepared =
        session_config(embedded.cluster, JobSpec::ORDINARY, timeouts, Executable::for_embedded())
            .and_then(|prepared| Ok((prepared, super::embedded::start(embedded, slots, logs)?)));
    let ((config, executable), (cluster, client, fatal_error)) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            _ = started.send(Err(error));
            return;
        }
    };
    let data = SessionBlobs::local(config.cluster, cluster.blobs());
    session.cache_lookup.get_or_init(|| cluster.cache_lookup());
    session.has_embedded_history.get_or_init(|| cluster.has_history());
    session.init_batch_ids(config.cluster, config.session);
    _ = started.send(Ok(data.clone()));

    // The worker adds at most one piece of lines for each executor to the link's events.
    let events = unbounded_channel();
    let of_worker = events.0.clone();
    allhands_common::net::spawn::spawn_local(async move {
        while let Some((lines, done)) = logged.recv().await {
            _ = of_worker.send(link::LinkEvent::Logged(lines, done));
        }
    });
    run_over_channel(session, config, executable, data, client, fatal_error, events).await;
    cluster.shut_down().await;
}

/// Runs the session against a coordinator on this thread. The coordinator sets `fatal_error` before
/// it ends unexpectedly.
#[cfg(any(feature = "embedded", test, feature = "played"))]
async fn run_over_channel(
    session: Arc<Session>,
    config: Config,
    executable: Executable,
    blobs: SessionBlobs,
    client: link::ClientChannel,
    fatal_error: std::rc::Rc<std::cell::OnceCell<String>>,
    (events, link_events): (
        tokio::sync::mpsc::UnboundedSender<link::LinkEvent>,
        tokio::sync::mpsc::UnboundedReceiver<link::LinkEvent>,
    ),
) {
    allhands_common::net::spawn::spawn_local(async move {
        if let Some(link_ended) =
            link::serve_channel(allhands_protocol::Peer(0), client, &events).await
        {
            let cause = fatal_error.get().cloned().unwrap_or(link_ended);
            _ = events.send(link::LinkEvent::EmbeddedClusterEnded { cause });
        }
    });
    run(session, LoopParameters { config, executable, blobs, coordinator_count: 1, link_events })
        .await;
}

/// Starts a session against a fake coordinator, for tests.
#[cfg(any(test, feature = "played"))]
#[expect(clippy::unwrap_used, reason = "a test that cannot set up its session fails")]
pub fn start_with_fake<F: Future<Output = ()> + 'static>(
    coordinator: impl FnOnce(Channel<ToClient, FromClient>) -> F + Send + 'static,
) -> RunningSession {
    use super::blobs::NoWorker;

    let session = Arc::new(Session::default());
    let (alive, ended) = mpsc::sync_channel(1);
    let thread_session = Arc::clone(&session);
    // Handles find their cluster by its id, so each test needs a different id.
    let cluster = ClusterId(random_id().unwrap());
    std::thread::spawn(move || {
        local::run(async move {
            let (client, theirs) = Channel::pair();
            allhands_common::net::spawn::spawn_local(coordinator(theirs));
            let executable = Executable::for_remote();
            let (config, executable) =
                session_config(cluster, JobSpec::ORDINARY, SessionTimeouts::default(), executable)
                    .unwrap();
            let data = SessionBlobs::local(cluster, NoWorker);
            let (no_error, events) = (Default::default(), unbounded_channel());
            run_over_channel(thread_session, config, executable, data, client, no_error, events)
                .await;
        })
        .unwrap();
        drop(alive);
    });
    RunningSession::new(
        session,
        SessionBlobs::local(cluster, NoWorker),
        SessionTimeouts::default(),
        ended,
    )
}

#[cfg(not(feature = "embedded"))]
async fn embedded(
    _session: Arc<Session>,
    _embedded: EmbeddedConfig,
    _absence: SessionTimeouts,
    begun: &mpsc::SyncSender<Result<SessionBlobs, Error>>,
) {
    _ = begun.send(Err(Error::no_embedded()));
}

pub(super) fn session_config(
    cluster: ClusterId,
    job: JobSpec,
    timeouts: SessionTimeouts,
    executable: std::io::Result<Executable>,
) -> Result<(Config, Executable), Error> {
    let executable = executable.map_err(Error::executable)?;
    let session = SessionId(random_id().map_err(Error::thread)?);
    let program = executable.program.clone();
    let JobSpec { name, job_kind, .. } = job;
    let name = name.or_else(|| JOB_NAME.lock().clone());
    let job_name = name.unwrap_or_else(program_name);
    check_job_name(&job_name)?;
    let batches_max = BATCHES_MAX;
    let SessionTimeouts { leader_timeout, lease } = timeouts;
    let config = Config {
        cluster,
        session,
        program,
        job_name,
        job_kind,
        leader_timeout,
        lease,
        batches_max,
    };
    Ok((config, executable))
}
