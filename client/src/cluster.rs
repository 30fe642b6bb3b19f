//! The handle on a cluster. All clones of a handle share one session.
//!
//! Calls that name no cluster use the program's choice ([`Cluster::set_default`]), or else the one
//! from the environment ([`Cluster::from_env`]):
//!
//! | variable | value |
//! |---|---|
//! | `ALLHANDS_CLUSTER` | addresses of all coordinators, `host:port,host:port,...`, or `exec:` and a command that prints them; or the directory that `allhands dev --dir DIR` or `allhands init DIR` wrote, which has them in its file `cluster`; unset: an embedded cluster |
//! | `ALLHANDS_IDENTITY` | the directory of the client's identity; unset: `client` in the directory that `ALLHANDS_CLUSTER` names |

mod default;
mod embedded;
mod remote;

pub(crate) use default::DefaultCluster;
pub use default::TestCluster;
pub use embedded::EmbeddedBuilder;
pub use remote::RemoteBuilder;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allhands_calls::error::Error as ClusterError;
use allhands_calls::promise::OutcomeSource;
use allhands_common::chain::chain;
use allhands_common::id::ClusterId;
use allhands_common::net::host_port::ADDRESSES_FILE;
use allhands_common::net::host_port::{self, HostPort};
use allhands_common::wire::note::Note;
use allhands_os::sync::MutexGuard;
use allhands_protocol::JobKind;
use allhands_session::Session;
use allhands_session::blobs::SessionBlobs;
use allhands_session::ending;
use allhands_session::thread::{
    self, ClusterLocation, JobSpec, RunningSession, SessionTimeouts, start,
};
use allhands_variables::ALLHANDS_IDENTITY;

use crate::callbacks;
use crate::error::{Error, ErrorKind, Result, job_request_error};

/// The timeout of the first connection. It allows for two attempts, and for the leader election of
/// a cluster that is just starting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) fn default_cluster() -> MutexGuard<'static, Option<Cluster>> {
    DefaultCluster::current().lock()
}

/// Waits for the calls that the program has submitted, and then ends the session with the default
/// cluster ([`Cluster::from_env`]).
///
/// It does not wait for a call that was cancelled, that recurs, or for which a wait has timed out.
/// Nor does it wait if the program is failing. If a call has failed and nobody has read that, the
/// failure is printed, and the program exits with status 1.
///
/// An embedded cluster stops its executors and removes its files. A real cluster forgets this
/// process and its data. A later call starts a new session, or fails if the program has
/// [chosen](Cluster::set_default) its default.
///
/// [`#[allhands::main]`](macro@crate::main) calls this when `main` returns. `process::exit` does
/// the same, and so does the end of a program that uses [`init`](crate::init()).
pub fn shutdown() {
    wait_for_calls(Duration::MAX);
    ending::end_lingering();
    disconnect();
}

/// Waits for the submitted calls and their callbacks. Returns `false` if one callback takes longer
/// than `callback_timeout`.
pub(crate) fn wait_for_calls(callback_timeout: Duration) -> bool {
    // A callback may submit further calls.
    loop {
        let ended_before = callbacks::ended_count();
        ending::wait_for_calls(true);
        let have_returned = callbacks::wait_for_scheduled(callback_timeout);
        if callbacks::ended_count() == ended_before {
            return have_returned;
        }
    }
}

/// Ends the session with the default cluster, which cancels its unfinished calls.
pub fn disconnect() {
    let ended = default_cluster().take();
    if let Some(cluster) = ended {
        cluster.0.end();
    }
}

/// A connection to a cluster.
///
/// Clones are cheap, and share one session. The session ends when the last clone is dropped, and
/// the calls that were submitted to it have ended. To end those sooner, [`cancel`](Self::cancel)
/// them.
#[derive(Debug, Clone)]
pub struct Cluster(Arc<RunningSession>);

impl Cluster {
    /// Configures a cluster inside this process: a coordinator, a worker, and executors of this
    /// program.
    ///
    /// ```no_run
    /// use allhands::{Cluster, Parallel, delayed};
    ///
    /// let cluster = Cluster::embedded().slots(2).start()?;
    /// let squares = Parallel::new().on(&cluster).run((0..100).map(delayed(|n: u64| n * n)))?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn embedded() -> EmbeddedBuilder {
        EmbeddedBuilder::default()
    }

    /// Connects to the cluster whose coordinators are at `addresses` (`host:port,host:port,...`).
    ///
    /// `identity` is the directory of a client identity from `allhands init`.
    ///
    /// # Errors
    /// No leader answers within a few seconds, the identity cannot be used, or `init()` was not
    /// called. If all coordinators reject this program, the error comes at once.
    pub fn connect(addresses: impl AsRef<str>, identity: impl AsRef<Path>) -> Result<Self> {
        Self::remote(addresses.as_ref(), identity.as_ref()).connect()
    }

    /// Like [`connect`](Self::connect), but calls wait up to `timeout` for a leader before they
    /// fail. The default is 30 s.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub fn connect_patiently(
        addresses: impl AsRef<str>,
        identity: impl AsRef<Path>,
        timeout: Duration,
    ) -> Result<Self> {
        Self::remote(addresses.as_ref(), identity.as_ref()).patience(timeout).connect()
    }

    /// Returns a builder for [`connect`](Self::connect) with more options, such as the lease.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # fn main() -> allhands::Result<()> {
    /// let cluster = allhands::Cluster::remote("c1:7100,c2:7100,c3:7100", "/etc/allhands/client")
    ///     .lease(Duration::from_secs(600))
    ///     .connect()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn remote(addresses: impl Into<String>, identity: impl Into<PathBuf>) -> RemoteBuilder {
        RemoteBuilder {
            addresses: addresses.into(),
            identity: identity.into(),
            patience: None,
            lease: None,
        }
    }

    /// Returns the process's default cluster: the one that the program has
    /// [chosen](Self::set_default), else the one that the environment names, else an embedded one.
    ///
    /// The first call starts or joins the cluster. The session then stays open until [`shutdown`].
    ///
    /// * `ALLHANDS_CLUSTER` is the directory that `allhands dev` or `allhands init` wrote, a list
    ///   of all coordinators (`host:port,host:port,...`), or `exec:` and a command that prints that
    ///   list. If it is unset, the cluster is embedded.
    /// * `ALLHANDS_IDENTITY` is the directory of the client's identity. The default is `client` in
    ///   the cluster's directory.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect). The next call tries again.
    pub fn from_env() -> Result<Self> {
        Self::from_env_with_lease(None)
    }

    /// Like [`from_env`](Self::from_env). A new session with a real cluster gets `lease`.
    pub(crate) fn from_env_with_lease(lease: Option<Duration>) -> Result<Self> {
        DefaultCluster::current().get(lease)
    }

    /// Makes this the cluster of all calls, loops and arrays that name none, whatever the
    /// environment says. Calls that were made before stay where they are.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// Cluster::connect("c1:7100,c2:7100,c3:7100", "/etc/allhands/client")?.set_default();
    /// let total: u64 = (0..1_000u64).into_dist_iter().map(|n| n * n).sum()?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// No other cluster ever takes its place. After [`shutdown`], calls fail until the program
    /// chooses again.
    pub fn set_default(&self) {
        DefaultCluster::current().choose(Some(self.clone()));
    }

    /// Whether the cluster runs inside this process, as it does if `ALLHANDS_CLUSTER` is not set.
    pub fn is_embedded(&self) -> bool {
        self.blobs().data_plane().is_none()
    }

    /// Checks that a leader answers now and has slots, and returns their number. Slots count also
    /// while they are busy.
    ///
    /// It waits up to `timeout` for both, so a few seconds outlast the election of a new leader.
    ///
    /// # Errors
    /// No leader has answered in time, no worker accepts tasks, or the session has ended.
    pub fn check(&self, timeout: Duration) -> Result<u32> {
        Ok(self.session().check_ready(timeout)?)
    }

    /// Opens a session with what a value of `ALLHANDS_CLUSTER` names. `identity` takes precedence
    /// over `ALLHANDS_IDENTITY`.
    pub(crate) fn from_variables(
        cluster: Option<OsString>,
        identity: Option<PathBuf>,
        lease: Option<Duration>,
    ) -> Result<Self> {
        match parse_cluster_variables(cluster, identity.or_else(identity_from_env))? {
            Some((addresses, identity)) => {
                RemoteBuilder { lease, ..Self::remote(addresses, identity) }.connect()
            }
            None => Self::embedded().start(),
        }
    }

    /// Opens another session with the same cluster, for a job with this name and kind.
    ///
    /// # Errors
    /// The cluster is embedded, and so has only one session. Or the session cannot be started.
    pub(crate) fn open_session(&self, job: JobSpec) -> Result<Self> {
        let Some(data_plane) = self.blobs().data_plane() else {
            return Err(Error::new(ErrorKind::EmbeddedJob));
        };
        let (identity, addresses) = data_plane.identity_and_addresses();
        let timeouts = if job.job_kind == JobKind::NamedRuns {
            self.0.timeouts
        } else {
            SessionTimeouts::default()
        };
        Ok(Self::from_session(start(
            ClusterLocation::Remote { identity, addresses, job },
            timeouts,
        )?))
    }

    /// Returns the session for named runs, which need a job that outlives the program. Returns
    /// `self` if its job is already detached, or if the cluster is embedded.
    pub(crate) fn for_named_runs(self) -> Result<Self> {
        if self.blobs().data_plane().is_none() || self.session().job_kind() != JobKind::Ordinary {
            return Ok(self);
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
    pub(crate) fn sessions(&self) -> impl Iterator<Item = Arc<Session>> {
        let runs = self.0.named_runs().as_ref().map(|runs| Arc::clone(&runs.session));
        [Arc::clone(self.session())].into_iter().chain(runs)
    }

    /// Wraps a started session, and registers it for [`by_id`](Self::by_id).
    pub(crate) fn from_session(running: RunningSession) -> Self {
        Self(running.register())
    }

    /// The cluster with this id, if this process has a session with it. A zero id selects the only
    /// cluster.
    pub(crate) fn by_id(id: ClusterId) -> Option<Self> {
        thread::session_with(id).map(Self)
    }

    /// All sessions of this process.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        thread::running_sessions().into_iter().map(Self)
    }

    pub(crate) fn by_source(source: &Arc<dyn OutcomeSource>) -> Option<Self> {
        thread::session_of(source).map(Self)
    }

    /// The cluster's number of slots, as last reported. [`check`](Self::check) asks anew.
    pub fn slots(&self) -> u32 {
        self.0.session.slots()
    }

    /// Calls `callback` with each message from this program's tasks
    /// ([`Context::log`](crate::Context::log), [`Context::progress`](crate::Context::progress)).
    ///
    /// `callback` runs on its own thread, and gets only messages that arrive after this call.
    /// A task that logs faster than `callback` can follow has to wait. Reports of progress may be
    /// dropped.
    ///
    /// Without a listener, lines become `tracing` events with the target `allhands::task`.
    ///
    /// ```no_run
    /// use allhands::{Cluster, TaskMessage};
    ///
    /// let cluster = Cluster::embedded().start()?;
    /// cluster.listen(|note| match note.said {
    ///     TaskMessage::Progress { done, total } => println!("{}: {done} of {total}", note.task),
    ///     TaskMessage::Line(line) => println!("{} {}: {line}", line.level, note.task),
    ///     TaskMessage::Dropped(lines) => println!("{lines} lines were left out"),
    /// })?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn listen(&self, callback: impl FnMut(Note) + Send + 'static) -> Result<()> {
        Ok(self.0.session.listeners.add(callback).map_err(ClusterError::thread)?)
    }

    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.0.session
    }

    pub(crate) fn blobs(&self) -> &SessionBlobs {
        &self.0.data
    }
}

fn identity_from_env() -> Option<PathBuf> {
    std::env::var_os(ALLHANDS_IDENTITY).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Reads the addresses and the identity from the values of `ALLHANDS_CLUSTER` and
/// `ALLHANDS_IDENTITY`. Returns `None` for an embedded cluster.
fn parse_cluster_variables(
    cluster: Option<OsString>,
    identity: Option<PathBuf>,
) -> Result<Option<(String, PathBuf)>> {
    let wrong = |cause: String| Error::new(ErrorKind::Environment { cause });
    let Some(value) = cluster else {
        return Ok(None);
    };
    let directory = Path::new(&value);
    if !directory.is_dir() {
        let value = value.to_str().ok_or_else(|| {
            wrong(format!("{} is neither a directory nor a list of addresses", directory.display()))
        })?;
        if value.trim().is_empty() {
            return Err(wrong(
                "its value is empty: unset the variable to run on this machine".into(),
            ));
        }
        let is_list = !value.contains('/') && value.split(',').all(|place| place.contains(':'));
        if !is_list && host_port::parse_exec_command(value).is_none() {
            let expected = "neither a directory nor a list of HOST:PORT: run `allhands up`, or \
                         unset the variable to run on this machine";
            return Err(wrong(format!("{value} is {expected}")));
        }
        let identity = identity.ok_or_else(|| {
            wrong(format!(
                "{ALLHANDS_IDENTITY} is not set: set it to the directory with the client's \
                 certificate and key"
            ))
        })?;
        return Ok(Some((value.to_owned(), identity)));
    }
    let file = directory.join(ADDRESSES_FILE);
    let addresses = std::fs::read_to_string(&file).map_err(|error| {
        wrong(format!(
            "this program cannot read {}: {error}; set the variable to a directory that \
             `allhands init` has created",
            file.display()
        ))
    })?;
    if addresses.trim().is_empty() {
        return Err(wrong(format!(
            "{} is empty: it must list the coordinators' addresses, as written by `allhands \
             init`",
            file.display()
        )));
    }
    let identity = identity.unwrap_or_else(|| host_port::client_identity_path(directory));
    Ok(Some((addresses.trim().to_owned(), identity)))
}

/// Parses a list of addresses, and resolves the host names. With gateways, the names stay
/// unresolved, because a gateway may resolve them.
fn resolve_addresses(list: &str, has_gateways: bool) -> Result<Vec<HostPort>> {
    let addresses = if has_gateways { host_port::parse(list) } else { host_port::resolve(list) };
    addresses.map_err(|error| {
        Error::new(ErrorKind::Address { text: list.to_owned(), cause: chain(&error) })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn environment_gives_the_cluster_as_addresses_or_as_a_directory() {
        assert_eq!(parse_cluster_variables(None, None).unwrap(), None);
        let both = parse_cluster_variables(Some("a:1,b:2".into()), Some("id".into())).unwrap();
        assert_eq!(both, Some(("a:1,b:2".into(), "id".into())));

        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().to_str().unwrap().to_owned();
        let error =
            parse_cluster_variables(Some(name.clone().into()), None).unwrap_err().to_string();
        assert!(
            error.contains("cannot read")
                && error.contains("cluster: ")
                && error.contains("allhands init"),
            "{error}"
        );
        std::fs::write(directory.path().join(ADDRESSES_FILE), " \n").unwrap();
        let error =
            parse_cluster_variables(Some(name.clone().into()), None).unwrap_err().to_string();
        assert!(error.contains("cluster is empty"), "{error}");
        std::fs::write(directory.path().join(ADDRESSES_FILE), "c:3\n").unwrap();
        let found = parse_cluster_variables(Some(name.into()), None).unwrap();
        assert_eq!(found, Some(("c:3".into(), directory.path().join("client"))));
    }

    #[test]
    fn error_explains_a_missing_or_invalid_cluster_environment_variable() {
        let error = parse_cluster_variables(Some("a:1".into()), None).unwrap_err().to_string();
        assert!(error.contains("ALLHANDS_IDENTITY"), "{error}");
        for (value, says) in [
            (OsString::from("/no/such"), "but /no/such is neither a directory"),
            (OsString::from("clustre"), "but clustre is neither a directory"),
            (OsString::from_vec(vec![b'a', 0xff]), "but a\u{fffd} is neither a directory"),
            (OsString::from(" "), "but its value is empty: unset"),
        ] {
            let error = parse_cluster_variables(Some(value), None).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn address_resolution_accepts_host_port_pairs_and_reports_invalid_addresses() {
        let found = resolve_addresses("127.0.0.1:7001, localhost:7002", false).unwrap();
        let names: Vec<_> = found.iter().map(HostPort::name).collect();
        assert_eq!(names, ["127.0.0.1:7001", "localhost:7002"]);
        for wrong in ["", "nowhere", "127.0.0.1:x"] {
            let error = resolve_addresses(wrong, false).unwrap_err().to_string();
            assert!(error.contains(wrong) && error.contains("host:port"), "{error}");
        }
    }
}
