//! A program's handle on its session.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::arrays::handles::ReferencedArray;
use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::caller::Caller;
use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_calls::keep_alive::KeepAlive;
use allhands_calls::notice::notice;
use allhands_calls::promise::{Outcome, OutcomeSource};
use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheKey, CacheRequest, CacheResponse, Caching};
use allhands_common::id::{ClusterId, TaskId, WorkerId};
use allhands_common::limit::CACHE_BYTES_DEFAULT;
use allhands_common::net::host_port::cache_directory;
use allhands_common::net::identity::Identity;
use allhands_common::net::tunnel::{Gateway, LOGIN_TIMEOUT};
use allhands_common::wire::note::Note;
use allhands_os::machine;
use allhands_protocol::JobKind;
use allhands_session::blobs::SessionBlobs;
pub(crate) use allhands_session::caller::fetch_large_result;
pub(crate) use allhands_session::plan::Plan;
pub(crate) use allhands_session::thread::LEADER_TIMEOUT;
use allhands_session::thread::{
    self, ClusterLocation, JobSpec, RunningSession, SessionTimeouts, random_id, start,
};
use allhands_session::{EMBEDDED_OWNER, EmbeddedConfig, Session};

use super::addresses::{identity_from_env, parse_cluster_variables, resolve_addresses};
use super::jobs::job_request_error;
use crate::backend::{Embedded, Remote};

/// The timeout of the first connection. It allows for two attempts, and for the leader election of
/// a cluster that is just starting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

/// The cluster that a value of `ALLHANDS_CLUSTER` names, or `None` for an embedded one. `identity`
/// takes precedence over `ALLHANDS_IDENTITY`.
pub(crate) fn locate(
    cluster: Option<OsString>,
    identity: Option<PathBuf>,
) -> Result<Option<Remote>> {
    let found = parse_cluster_variables(cluster, identity.or_else(identity_from_env))?;
    Ok(found.map(|(addresses, identity)| Remote {
        addresses,
        identity,
        patience: None,
        lease: None,
    }))
}

/// Whether the cached results of `owner` are those of an embedded cluster.
pub(crate) fn is_embedded_owner(owner: &str) -> bool {
    owner == EMBEDDED_OWNER
}

/// All clones share one session, which ends with the last of them.
#[derive(Debug, Clone)]
pub(crate) struct Link(pub(super) Arc<RunningSession>);

// Opening and finding a session.
impl Link {
    /// Starts an embedded cluster. With `executor_arguments`, this program becomes its executor.
    pub(crate) fn embedded(settings: Embedded, executor_arguments: Vec<OsString>) -> Result<Self> {
        let Embedded { slots, cache_directory: named, is_cache_lasting, cache_bytes } = settings;
        let config = EmbeddedConfig {
            cluster: ClusterId(random_id().map_err(Error::thread)?),
            slots: slots.unwrap_or_else(machine::cores),
            executor_arguments,
            cache_dir: named.or_else(|| is_cache_lasting.then(cache_directory)),
            cache_bytes: cache_bytes.unwrap_or(CACHE_BYTES_DEFAULT),
        };
        let running = start(ClusterLocation::Embedded(config), SessionTimeouts::default())?;

        // The embedded coordinator leads from the start. Its first message reports the slots.
        _ = running.session.wait_attached(LEADER_TIMEOUT);
        Ok(Self::register(running))
    }

    pub(crate) fn connect(remote: Remote) -> Result<Self> {
        let identity = Identity::load(&remote.identity);
        let has_gateways =
            identity.as_ref().is_ok_and(|one| !Gateway::load_all(one, notice).is_empty());
        let addresses = resolve_addresses(&remote.addresses, has_gateways)?;
        let identity = identity.map_err(|error| {
            let directory = remote.identity.display().to_string();
            Error::caused(ErrorKind::Identity { directory }, error)
        })?;
        let names: Vec<String> = addresses.iter().map(|place| place.name().to_owned()).collect();
        let least = remote.lease.map_or(LEADER_TIMEOUT, |lease| lease.max(LEADER_TIMEOUT));
        let timeouts = SessionTimeouts {
            leader_timeout: remote.patience.unwrap_or(least),
            lease: remote.lease,
        };
        let running = start(
            ClusterLocation::Remote { identity, addresses, job: JobSpec::ORDINARY },
            timeouts,
        )?;
        let login = if has_gateways { LOGIN_TIMEOUT } else { Duration::ZERO };
        running.session.wait_attached(CONNECT_TIMEOUT + login).map_err(|causes| {
            // There may be more errors than addresses, because followers may name coordinators that
            // the user did not list.
            let others = std::iter::repeat_with(|| "another coordinator".to_owned());
            let causes = names.into_iter().chain(others).zip(causes).collect();
            Error::new(ErrorKind::NoCluster { causes })
        })?;
        Ok(Self::register(running))
    }

    /// Wraps a started session, and registers it for [`by_id`](Self::by_id).
    pub(crate) fn register(running: RunningSession) -> Self {
        Self(running.register())
    }

    /// A zero id selects the only cluster.
    pub(crate) fn by_id(id: ClusterId) -> Option<Self> {
        thread::session_with(id).map(Self)
    }

    pub(crate) fn by_source(source: &Arc<dyn OutcomeSource>) -> Option<Self> {
        thread::session_of(source).map(Self)
    }

    pub(crate) fn exists_any() -> bool {
        thread::has_sessions()
    }

    /// Opens another session with the same cluster, for a job with this name and kind.
    ///
    /// # Errors
    /// The cluster is embedded, and so has only one session. Or the session cannot be started.
    pub(super) fn open_session(&self, job: JobSpec) -> Result<Self> {
        let Some(data_plane) = self.blobs().data_plane() else {
            return Err(Error::new(ErrorKind::EmbeddedJob));
        };
        let (identity, addresses) = data_plane.identity_and_addresses();
        let timeouts = if job.job_kind == JobKind::NamedRuns {
            self.0.timeouts
        } else {
            SessionTimeouts::default()
        };
        Ok(Self::register(start(ClusterLocation::Remote { identity, addresses, job }, timeouts)?))
    }

    /// Returns the session for named runs, which need a job that outlives the program. That is this
    /// one if its job is already detached, or if the cluster is embedded.
    pub(crate) fn for_named_runs(&self) -> Result<Self> {
        if self.is_embedded() || self.session().job_kind() != JobKind::Ordinary {
            return Ok(self.clone());
        }
        let mut runs = self.0.named_runs();
        if let Some(existing) = &*runs {
            return Ok(Self(Arc::clone(existing)));
        }
        let new =
            self.open_session(JobSpec { job_kind: JobKind::NamedRuns, ..JobSpec::ORDINARY })?;

        // Wait until the job is open. The program cannot ask workers whether they need its files
        // until it has a job.
        new.session()
            .wait_for_job_open(self.0.timeouts.leader_timeout)
            .map_err(job_request_error)?;
        new.session().listeners.share_callbacks_of(&self.session().listeners);
        *runs = Some(Arc::clone(&new.0));
        drop(runs);
        Ok(new)
    }

    /// Returns the main session, and the separate session for named runs if there is one.
    fn sessions(&self) -> impl Iterator<Item = Arc<Session>> {
        let runs = self.0.named_runs().as_ref().map(|runs| Arc::clone(&runs.session));
        [Arc::clone(self.session())].into_iter().chain(runs)
    }

    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.0.session
    }

    pub(crate) fn blobs(&self) -> &SessionBlobs {
        &self.0.data
    }
}

// The cluster.
impl Link {
    pub(crate) fn id(&self) -> ClusterId {
        self.blobs().cluster()
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.blobs().data_plane().is_none()
    }

    pub(crate) fn slots(&self) -> u32 {
        self.session().slots()
    }

    pub(crate) fn check_ready(&self, timeout: Duration) -> Result<u32> {
        self.session().check_ready(timeout)
    }

    /// The time that a message takes to the leader and back.
    pub(crate) fn round_trip(&self) -> Duration {
        self.session().round_trip()
    }

    pub(crate) fn worker_name(&self, worker: WorkerId) -> Option<String> {
        self.session().worker_names().name(worker)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.session().has_ended()
    }

    /// Ends the session, which cancels its unfinished calls.
    pub(crate) fn end(&self) {
        self.0.end();
    }
}

// Calls.
impl Link {
    pub(crate) fn caller(&self) -> Arc<dyn Caller> {
        Arc::clone(self.session()) as _
    }

    /// Fails for a session that has only attached to the job of another program.
    pub(crate) fn check_may_submit(&self) -> Result<()> {
        match self.session().job_kind() {
            JobKind::Attach(job) => Err(Error::new(ErrorKind::ForeignJob { job })),
            _ => Ok(()),
        }
    }

    /// Tells the job's status how many tasks a run will have.
    pub(crate) fn plan(&self) -> Plan {
        self.session().plan()
    }

    /// Notes that another call needs `task`, and will handle its failure or fail in turn.
    pub(crate) fn note_passed_on(&self, task: TaskId) {
        self.session().note_passed_on(task);
    }

    /// Lets workers get the bytes of an array.
    pub(crate) fn share_array(&self, mapping: &Mapping) -> Result<()> {
        self.blobs().share_with_workers(mapping)
    }

    /// For a detached job, has workers keep the `arrays` and the `large` arguments of a call.
    pub(crate) fn persist_blobs(
        &self,
        arrays: &[ReferencedArray],
        large: (&[BlobRef], &[KeepAlive]),
    ) -> Result<()> {
        self.session().persist_blobs(arrays, large)
    }

    pub(crate) fn listen(&self, callback: impl FnMut(Note) + Send + 'static) -> Result<()> {
        self.session().listeners.add(callback).map_err(Error::thread)
    }

    pub(crate) fn wait_all(&self) -> Result<()> {
        self.session().wait_all().map_err(job_request_error)
    }

    pub(crate) fn cancel_job(&self, reason: &str) {
        self.sessions().for_each(|session| session.cancel_job(reason.to_owned()));
    }

    pub(crate) fn cancel_group(&self, name: &str) {
        self.sessions().for_each(|session| session.cancel_group(name));
    }
}

// The cache.
impl Link {
    pub(crate) fn query_cache(
        &self,
        request: CacheRequest,
        timeout: Duration,
    ) -> Result<CacheResponse> {
        self.session().query_cache(request, timeout)
    }

    /// Looks up a result without a message, which only an embedded cluster can.
    pub(crate) fn find_cached(&self, caching: &Caching, key: &CacheKey) -> Option<Outcome> {
        self.session().find_cached(self.id(), caching, key)
    }

    /// Marks the results that [`find_cached`](Self::find_cached) has found as used.
    pub(crate) fn record_cache_hits(&self) {
        self.session().record_cache_hits();
    }

    pub(crate) fn warn_if_cache_unusable(&self) {
        self.session().warn_if_cache_unusable();
    }
}
