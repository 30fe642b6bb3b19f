//! Errors between a program and its cluster, as users read them.
//!
//! Each message names the thing, the cause and the remedy. `retry_can_help` says whether a retry
//! might succeed.

mod message;

pub use self::Kind as ErrorKind;
pub use allhands_common::chain::chain;

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::Cause;
use allhands_common::id::{BlobId, ClusterId, JobId, TaskId};
use allhands_common::wire::client::Placement;

/// The result type of most functions of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the cluster, or of this process's connection to it.
///
/// `Debug` prints what `Display` prints, for a `main` that returns it.
pub struct Error {
    kind: Box<Kind>,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The kinds of [`Error`].
#[derive(Debug)]
pub enum Kind {
    /// No coordinator responds, or none is the leader. `causes` has the reason for each address.
    NoCluster { causes: Vec<(String, Option<NoLink>)> },
    /// The list of coordinator addresses cannot be parsed.
    Address { text: String, cause: String },
    /// The directory with the TLS certificate and key cannot be used.
    Identity { directory: String },
    /// `ALLHANDS_CLUSTER` is set, but the environment is invalid.
    Environment { cause: String },
    /// `init()` was not called.
    NotInitialised,
    /// This code is in a shared library, which workers cannot start.
    InSharedLibrary,
    /// A task tried to open a cluster from its executor process.
    InExecutor,
    /// The library was built without the embedded cluster.
    NoEmbedded,
    /// The thing that is named needs more than the threads that this build runs calls on.
    BeyondThreads(String),
    /// The embedded cluster failed to start.
    Embedded { cause: String },
    /// The embedded cluster has ended unexpectedly.
    EmbeddedEnded { cause: String },
    /// A thread, a socket or the executable of this process is unavailable. `what` is the action
    /// that failed.
    LocalResource { what: &'static str, cause: String },
    /// The cluster refuses to run this program.
    ProgramRefused { reason: String },
    /// The cluster refused the call.
    Refused { reason: String },
    /// The result cache has failed or did not answer.
    Cache { cause: String },
    /// No leader was found within `waited`.
    Leaderless { waited: Duration, reached: bool, fatal_error: Option<String> },
    /// No leader has answered a check within `waited`.
    NoAnswer { waited: Duration, fatal_error: Option<String> },
    /// A leader has answered a check, but has had no slots for `waited`.
    NoSlots { waited: Duration },
    /// The session that the program has made its default has ended.
    DefaultEnded,
    /// This process was disconnected for longer than its session's lease.
    Expired,
    /// The cluster accepted a call, but has lost its record of the call.
    CallForgotten,
    /// The cluster has stored the results, but cannot read them back.
    Unreadable { reason: String },
    /// The session has ended.
    Closed,
    /// An array's shape, range or use is invalid.
    Shape(String),
    /// Files that tasks need cannot be read or packed.
    Files { cause: String },
    /// An array cannot be stored, opened or mapped.
    Data,
    /// A handle from `Shared::open` was serialized before this process connected to the cluster.
    HandleBeforeConnect,
    /// An array was stored in one cluster and used with another.
    OtherCluster,
    /// This process has no session with an execution's cluster. `others` says whether it has a
    /// session with another cluster.
    NoSession { cluster: ClusterId, others: bool },
    /// A call depends on an execution that belongs to another cluster.
    OtherExecution { execution: TaskId, cluster: ClusterId },
    /// A call depends on too many executions.
    TooManyDependencies { function: String, named: usize, limit: usize },
    /// A detached job was requested from an embedded cluster.
    EmbeddedJob,
    /// The process left a detached job before all its calls were committed.
    Uncommitted { job: JobId, calls: usize },
    /// The calls of a detached job refer to too many arrays and large arguments.
    TooManyPersisted,
    /// The process left a detached job before the arrays and large arguments of the job's calls
    /// were copied to workers.
    Unplaced { job: JobId, blobs: Vec<(BlobId, Placement)> },
    /// A call was submitted to a job of another process.
    ForeignJob { job: JobId },
    /// Why a task cannot call or wait for another.
    InTask(String),
    /// An array cannot be fetched from a worker, or stored with one.
    Blob(Cause),
    /// `put` was called in an executor, from a thread that belongs to no task.
    NoTask,
}

impl Error {
    pub fn new(kind: Kind) -> Self {
        Self { kind: Box::new(kind), source: None }
    }

    pub fn caused(kind: Kind, source: impl StdError + Send + Sync + 'static) -> Self {
        Self { kind: Box::new(kind), source: Some(Box::new(source)) }
    }

    pub fn thread(error: std::io::Error) -> Self {
        Self::new(Kind::LocalResource {
            what: "start the thread that talks to the cluster",
            cause: error.to_string(),
        })
    }

    pub fn socket(cause: String) -> Self {
        Self::new(Kind::LocalResource { what: "open a connection to the cluster", cause })
    }

    pub fn data_plane(cause: String) -> Self {
        Self::new(Kind::LocalResource { what: "exchange data with workers", cause })
    }

    pub fn executable(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::FileTooLarge {
            return Self::new(Kind::ProgramRefused { reason: error.to_string() });
        }
        Self::new(Kind::LocalResource {
            what: "read this program's executable (/proc/self/exe)",
            cause: error.to_string(),
        })
    }

    pub fn files(cause: String) -> Self {
        Self::new(Kind::Files { cause })
    }

    pub fn no_embedded() -> Self {
        Self::new(Kind::NoEmbedded)
    }

    /// The error for an embedded cluster that failed to start.
    pub fn embedded(cause: String) -> Self {
        Self::new(Kind::Embedded { cause })
    }

    /// The error for an array that cannot be stored, opened or mapped.
    pub fn data(source: impl StdError + Send + Sync + 'static) -> Self {
        Self::caused(Kind::Data, source)
    }

    /// An error about an array that workers store.
    pub fn blob(cause: Cause) -> Self {
        Self::new(Kind::Blob(cause))
    }

    /// The cause, if the error is about data on workers: [`Cause::BlobLost`] if the data is lost,
    /// [`Cause::Unlent`] if it may be available later.
    pub fn cause(&self) -> Option<&Cause> {
        match &*self.kind {
            Kind::Blob(cause) => Some(cause),
            _ => None,
        }
    }

    /// The arrays and large arguments of a detached job that are not stored on workers, each with
    /// its status.
    pub fn unplaced(&self) -> Option<&[(BlobId, Placement)]> {
        match &*self.kind {
            Kind::Unplaced { blobs, .. } => Some(blobs),
            _ => None,
        }
    }

    /// Whether the calls were cancelled because the session's lease had expired.
    pub fn is_expiry(&self) -> bool {
        matches!(*self.kind, Kind::Expired)
    }

    /// Whether a retry might succeed without manual intervention.
    pub fn retry_can_help(&self) -> bool {
        match &*self.kind {
            Kind::Blob(cause) => cause.retry_can_help(),
            Kind::NoCluster { causes } => may_connect_later(causes),
            Kind::Leaderless { .. }
            | Kind::NoAnswer { .. }
            | Kind::NoSlots { .. }
            | Kind::Cache { .. }
            | Kind::Expired
            | Kind::CallForgotten
            | Kind::Uncommitted { .. }
            | Kind::Unplaced { .. }
            | Kind::Unreadable { .. }
            | Kind::EmbeddedEnded { .. }
            | Kind::Data
            | Kind::LocalResource { .. } => true,
            Kind::Embedded { .. } => true,
            Kind::Address { .. }
            | Kind::Files { .. }
            | Kind::Identity { .. }
            | Kind::Environment { .. }
            | Kind::NotInitialised
            | Kind::InSharedLibrary
            | Kind::InExecutor
            | Kind::ProgramRefused { .. }
            | Kind::Refused { .. }
            | Kind::Shape(_)
            | Kind::OtherCluster
            | Kind::HandleBeforeConnect
            | Kind::NoSession { .. }
            | Kind::OtherExecution { .. }
            | Kind::TooManyDependencies { .. }
            | Kind::InTask(_)
            | Kind::EmbeddedJob
            | Kind::TooManyPersisted
            | Kind::ForeignJob { .. }
            | Kind::NoTask
            | Kind::DefaultEnded
            | Kind::Closed => false,
            Kind::NoEmbedded | Kind::BeyondThreads(_) => false,
        }
    }
}

/// The error for a batch that ended with `end`. Returns `None` if the batch completed.
pub fn error_of_end(end: &BatchEnd) -> Option<Error> {
    let kind = match end {
        BatchEnd::Complete { .. } => return None,
        BatchEnd::Refused(reason) => Kind::Refused { reason: reason.clone() },
        BatchEnd::ProgramRefused(reason) => Kind::ProgramRefused { reason: reason.clone() },
        BatchEnd::Expired => Kind::Expired,
        BatchEnd::Forgotten => Kind::CallForgotten,
        BatchEnd::Unreadable(reason) => Kind::Unreadable { reason: reason.clone() },
        BatchEnd::Leaderless { waited, coordinator_reached, fatal_error } => Kind::Leaderless {
            waited: *waited,
            reached: *coordinator_reached,
            fatal_error: fatal_error.clone(),
        },
        BatchEnd::EmbeddedClusterStopped(cause) => Kind::EmbeddedEnded { cause: cause.clone() },
        BatchEnd::Closed => Kind::Closed,
        BatchEnd::BeyondThreads(what) => Kind::BeyondThreads(what.clone()),
        BatchEnd::TaskCannotWait(why) => Kind::InTask(why.clone()),
    };
    Some(Error::new(kind))
}

/// Why connecting to a coordinator's address failed.
#[derive(Debug, Clone)]
pub struct NoLink {
    /// A human-readable description of the failure.
    pub cause: String,
    /// Whether the link may come up without manual intervention.
    pub retry_can_help: bool,
    /// The fatal error that the coordinator reported, if any.
    pub fatal_error: Option<String>,
}

/// Whether any of these links may come up without manual intervention.
fn may_connect_later(causes: &[(String, Option<NoLink>)]) -> bool {
    causes.iter().any(|(_, cause)| cause.as_ref().is_none_or(|cause| cause.retry_can_help))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_ref().map(|source| &**source as _)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", chain(self))
    }
}
