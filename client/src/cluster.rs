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

use allhands_calls::promise::OutcomeSource;
use allhands_common::id::ClusterId;
use allhands_common::wire::note::Note;
use allhands_portable::sync::MutexGuard;

use crate::backend::{Link, Remote, link, process};
use crate::callbacks;
use crate::error::Result;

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
///
/// # Rare cases
///
/// * The wait is announced after two seconds. It includes the calls that tasks have left behind,
///   unless a task has made a call of a kind that is not waited for.
/// * A dropped `.await` counts as a wait that has timed out.
/// * A cancellation is no unread failure, nor is a failure that was read through a dependent call.
/// * `exit(0)` does not wait for a `Parallel` or a loop that is still running on another thread. It
///   waits 10 s for a callback of `on_done`, and then exits with status 1. Rust blocks any second
///   `exit` meanwhile, also that of a handler for Ctrl-C.
/// * `exit(0)` cancels the calls if a logger or a function of `Cluster::listen` calls it. It also
///   cancels them with musl, which tells nobody the status.
/// * An exit first gives the cluster what detached jobs need, as dropping them does. `_exit` tells
///   the cluster nothing.
/// * A signal still kills the process, after at most 2 s if the cluster does not answer. Other
///   threads run until then. The first process of a container, which Linux would spare, exits with
///   128 plus the signal's number.
pub fn shutdown() {
    wait_for_calls(Duration::MAX);
    process::end_lingering();
    disconnect();
}

/// Waits for the submitted calls and their callbacks. Returns `false` if one callback takes longer
/// than `callback_timeout`.
pub(crate) fn wait_for_calls(callback_timeout: Duration) -> bool {
    // A callback may submit further calls.
    loop {
        let ended_before = callbacks::ended_count();
        process::wait_for_calls();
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
pub struct Cluster(Link);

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
        let (addresses, identity) = (addresses.into(), identity.into());
        RemoteBuilder(Remote { addresses, identity, patience: None, lease: None })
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
        self.0.is_embedded()
    }

    /// Checks that a leader answers now and has slots, and returns their number. Slots count also
    /// while they are busy.
    ///
    /// It waits up to `timeout` for both, so a few seconds outlast the election of a new leader.
    ///
    /// # Errors
    /// No leader has answered in time, no worker accepts tasks, or the session has ended.
    pub fn check(&self, timeout: Duration) -> Result<u32> {
        Ok(self.0.check_ready(timeout)?)
    }

    /// Opens a session with what a value of `ALLHANDS_CLUSTER` names. `identity` takes precedence
    /// over `ALLHANDS_IDENTITY`.
    pub(crate) fn from_variables(
        cluster: Option<OsString>,
        identity: Option<PathBuf>,
        lease: Option<Duration>,
    ) -> Result<Self> {
        match link::locate(cluster, identity)? {
            Some(remote) => RemoteBuilder(Remote { lease, ..remote }).connect(),
            None => Self::embedded().start(),
        }
    }

    pub(crate) const fn from_link(link: Link) -> Self {
        Self(link)
    }

    pub(crate) const fn link(&self) -> &Link {
        &self.0
    }

    /// The cluster with this id, if this process has a session with it. A zero id selects the only
    /// cluster.
    pub(crate) fn by_id(id: ClusterId) -> Option<Self> {
        Link::by_id(id).map(Self)
    }

    pub(crate) fn by_source(source: &Arc<dyn OutcomeSource>) -> Option<Self> {
        Link::by_source(source).map(Self)
    }

    /// The cluster's number of slots, as last reported. [`check`](Self::check) asks anew.
    pub fn slots(&self) -> u32 {
        self.0.slots()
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
    /// Spans are rebuilt around a task's `tracing` events, so their times are not the task's. A
    /// field's value is cut to 1 KiB, and an event to 4 KiB. Lines leave the task's process at
    /// once, so they survive a crash. In a flood they wait up to 0.1 s, or until a more severe line
    /// or `log::logger().flush()`. A subscriber that a task installs takes the lines instead, if it
    /// is installed before the first event or span of its process.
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
        Ok(self.0.listen(callback)?)
    }
}
