//! The embedded cluster: a coordinator and a worker that run on the session's own thread, connected
//! by in-memory channels. Tasks still run in separate processes, started from this program's
//! executable.
//!
//! Only cached results and the history survive the process. A change is acknowledged as soon as it
//! is applied in memory.

mod history;

use std::cell::OnceCell;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use allhands_agent::AgentConfig;
use allhands_calls::error::{Error, chain};
use allhands_common::blob::BlobId;
use allhands_common::id::{BootId, TaskId, WorkerId};
use allhands_common::net::channel::Channel;
use allhands_common::net::random;
use allhands_common::net::spawn::spawn_local;
use allhands_common::resources::Resources;
use allhands_os::machine;
use allhands_server::{ServerHandle, cache};
use allhands_store::blobs::{Blob, Store};
use allhands_store::in_place::FileInPlace;
use allhands_store::scratch::Directory;
use allhands_worker::blobs::{Blobs, StoreConfig};
use allhands_worker::pool::{Environment, ExecutorCommand, Launch};
use allhands_worker::{Config, Coordinators, LogSink, platform};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::blobs::LocalWorker;
use crate::link::ClientChannel;
use crate::program::SCRIPT;
use crate::{EMBEDDED_OWNER, EmbeddedConfig};
use history::History;

/// How long shutdown may take: the worker's grace period for executors, plus its own exit.
const SHUTDOWN_TIMEOUT: Duration =
    allhands_worker::SHUTDOWN_TIMEOUT.saturating_add(Duration::from_millis(300));

/// Why the cluster ended unexpectedly. The cause is set before the session's channel to the
/// coordinator closes.
pub(super) type ExitCause = Rc<OnceCell<String>>;

/// A cluster on this thread.
#[derive(Debug)]
pub(super) struct EmbeddedCluster {
    coordinator: JoinHandle<()>,
    worker: JoinHandle<()>,
    /// Passes the session's messages to the coordinator, and ends after the last one.
    session_link: JoinHandle<()>,
    blobs: Blobs,
    cache_directory: PathBuf,
    local_store: cache::LocalStore,
    history: Option<(History, ServerHandle)>,
    _directories: [Directory; 2],
}

impl EmbeddedCluster {
    /// The worker's blobs.
    pub(super) fn blobs(&self) -> Blobs {
        self.blobs.clone()
    }

    /// Direct access to the result cache, for callers.
    pub(super) fn cache_lookup(&self) -> cache::Lookup {
        cache::Lookup::new(self.cache_directory.clone(), EMBEDDED_OWNER, self.local_store.clone())
    }

    pub(super) const fn has_history(&self) -> bool {
        self.history.is_some()
    }

    /// Shuts the cluster down. The executors are stopped before the directories that they write to
    /// are removed.
    pub(super) async fn shut_down(self) {
        if let Some((history, server)) = self.history {
            // The last messages say how the program has ended. If the history were closed before
            // they arrive, it would show the job as lost.
            _ = self.session_link.await;
            history.finish(&server).await;
        }
        // This closes the coordinator's channels. The worker then ends its executors.
        self.coordinator.abort();
        if !self.worker.is_finished() {
            _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.worker).await;
        }
    }
}

impl LocalWorker for Blobs {
    fn store(&self) -> Result<Store, Error> {
        self.store().map_err(Error::data)
    }

    fn claim_blob(&self, task: TaskId, id: &BlobId) -> Option<Blob> {
        self.claim(task.batch, task.index, id)
    }

    fn register_file(&self, file: &Arc<FileInPlace>, blob: Option<BlobId>) {
        self.register_file(file, blob);
    }
}

/// Starts a cluster as tasks of this thread (`spawn_local`). Also returns the session's channel to
/// the coordinator.
///
/// # Errors
/// The temporary directory cannot be written.
pub(super) fn start(
    config: EmbeddedConfig,
    slots: watch::Receiver<u32>,
    logs: LogSink,
) -> Result<(EmbeddedCluster, ClientChannel, ExitCause), Error> {
    let failed = |error: io::Error| Error::embedded(chain(&error));
    let data = Directory::temporary().map_err(failed)?;
    let scratch = Directory::for_sockets().map_err(failed)?;
    let boot = BootId(random::bytes().map_err(failed)?);

    // The cache takes large results straight from the worker's store, and puts its hits there.
    let store =
        StoreConfig::temporary(data.path().join("blobs"), config.cluster).map_err(failed)?;
    let blobs = Blobs::embedded(store);
    let workers_blobs = blobs.clone();
    let local_store = cache::LocalStore::new(move || workers_blobs.store().ok());
    let is_lasting = config.cache_dir.is_some();
    let cache_directory = config.cache_dir.unwrap_or_else(|| data.path().join("cache"));
    let cache = cache::Config {
        directory: cache_directory.clone(),
        bytes_max: config.cache_bytes,
        namespace_bytes_max: config.cache_bytes,
        local_store: Some(local_store.clone()),
    };

    let segments = data.path().join("segments");
    let socket = scratch.path().join("questions");
    let history = if is_lasting { History::start(socket.clone()) } else { None };
    let recorder = history.clone().map(|history| Box::new(history) as _);
    let (server, core) = allhands_server::embedded(&segments, cache, recorder)
        .map_err(|error| Error::embedded(chain(&error)))?;
    if let Some(history) = &history {
        history.serve(&socket, &server);
    }
    let history = history.map(|history| (history, server.clone()));

    let command = executor_command(config.executor_arguments, history.is_some(), &cache_directory);
    let worker_config = Config {
        agent: agent_config(boot, config.slots),
        launch: Launch::Embedded(command),
        scratch: scratch.path().join("executors"),
        output: mpsc::channel(1).0,
        blobs: blobs.clone(),
        data_plane: None,
        leaderless_timeout: Duration::ZERO,
        idle_timeout: None,
        status_requests: mpsc::channel(1).1,
        served: None,
        slot_updates: Some(slots),
        logs: Some(logs),
    };

    let exit_cause = ExitCause::default();
    let coordinators_cause = Rc::clone(&exit_cause);
    let coordinator = spawn_local(async move {
        if let Err(error) = core.await {
            _ = coordinators_cause.set(chain(&error));
        }
    });

    let (client, clients_end) = Channel::pair();
    let session_link =
        spawn_local(server.clone().serve_client(EMBEDDED_OWNER.into(), None, clients_end.into()));

    let (workers_channel, workers_end) = Channel::pair();
    let core = coordinator.abort_handle();
    spawn_local(async move {
        server.serve_worker("", workers_end.into()).await;
        // Stop the coordinator when its only worker is gone, since no task could run any more.
        core.abort();
    });
    let coordinators = Coordinators::Embedded(workers_channel);
    let worker = spawn_worker(worker_config, coordinators, Rc::clone(&exit_cause));

    let embedded = EmbeddedCluster {
        coordinator,
        worker,
        session_link,
        blobs,
        cache_directory,
        local_store,
        history,
        _directories: [data, scratch],
    };
    Ok((embedded, client, exit_cause))
}

/// How the worker starts this program as an executor.
fn executor_command(
    arguments: Vec<OsString>,
    has_history: bool,
    cache_directory: &Path,
) -> ExecutorCommand {
    let mut command = ExecutorCommand::for_this_program(arguments);
    command.has_history = has_history;
    // An executor may have another working directory.
    command.cache = std::path::absolute(cache_directory).ok();

    if let Some(script) = SCRIPT.get() {
        command.exe.clone_from(&script.interpreter);
        // Executors start with the process's current environment variables. Each call then carries
        // the environment variables that have changed since.
        command.environment = Environment::Cleared(std::env::vars_os().collect());
    }
    command
}

fn agent_config(boot: BootId, slots: u32) -> AgentConfig {
    AgentConfig {
        worker: WorkerId(u64::from(u32::from_le_bytes(first_four_bytes(boot.0)))),
        boot,
        name: "embedded".into(),
        resources: Resources::cpus(slots).memory(machine::memory_bytes()),
        platform: platform::of_this_machine(),
    }
}

/// Starts the worker. It needs no signal to stop, because it ends with its channel to the
/// coordinator.
fn spawn_worker(
    config: Config,
    coordinators: Coordinators,
    exit_cause: ExitCause,
) -> JoinHandle<()> {
    spawn_local(async move {
        let never = Box::pin(std::future::pending());
        if let Err(error) = allhands_worker::run(config, coordinators, never).await {
            _ = exit_cause.set(chain(&error));
        }
    })
}

fn first_four_bytes(bytes: [u8; 16]) -> [u8; 4] {
    let [a, b, c, d, ..] = bytes;
    [a, b, c, d]
}
