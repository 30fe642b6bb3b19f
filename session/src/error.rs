//! What can go wrong between a program and its cluster, in the words that a user reads.
//!
//! Each message names the thing, the cause and what to do; each error says whether the same again
//! might end otherwise (`retry_can_help`).

mod message;

pub use self::Kind as ErrorKind;
pub use allhands_common::chain::chain;

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::id::{BlobId, ClusterId, JobId, TaskId};
use allhands_common::wire::client::Placement;
use allhands_scheduler::client::End;

/// What most functions of this crate return.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Something is wrong with the cluster, or between this process and it.
///
/// `Debug` prints what `Display` prints, for a `main` that returns it.
pub struct Error {
    kind: Box<Kind>,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The kinds of [`Error`].
#[derive(Debug)]
pub enum Kind {
    /// No coordinator answers, or none leads: causes by address.
    NoCluster { causes: Vec<(String, Option<NoLink>)> },
    /// The address list cannot be read.
    Address { text: String, cause: String },
    /// The identity's directory cannot be used.
    Identity { directory: String },
    /// `ALLHANDS_CLUSTER` is set and not what it should be.
    Environment { cause: String },
    /// `init()` was not called.
    NotInitialised,
    /// This process is an executor.
    InExecutor,
    /// The library was built without the embedded cluster.
    #[cfg(not(feature = "embedded"))]
    NoEmbedded,
    /// The embedded cluster does not start.
    #[cfg(feature = "embedded")]
    Embedded { cause: String },
    /// The embedded cluster has ended of itself.
    EmbeddedEnded { cause: String },
    /// The own thread, socket or executable cannot be had.
    Own { what: &'static str, cause: String },
    /// The cluster does not run this program.
    ProgramRefused { reason: String },
    /// The cluster does not take the call.
    Refused { reason: String },
    /// The result cache does not do what it was asked for.
    Cache { cause: String },
    /// No coordinator has led for so long.
    Leaderless { waited: Duration, reached: bool, last_words: Option<String> },
    /// The session's lease had run out.
    Expired,
    /// The cluster forgot a call that it had taken.
    Forgotten,
    /// Results are stored and cannot be read.
    Unreadable { reason: String },
    /// The session has ended.
    Closed,
    /// An array of another shape, or at another place, than can be.
    Shape(String),
    /// An array cannot be stored, opened or mapped.
    Data,
    /// A handle on a file in place was written before this process spoke with the cluster.
    Early,
    /// An array was put into another cluster than the one that is to use it.
    OtherCluster,
    /// An execution's cluster is not known here; whether another is.
    Homeless { cluster: ClusterId, others: bool },
    /// A call names an execution of another cluster.
    OtherExecution { execution: TaskId, cluster: ClusterId },
    /// A call names more executions than one may.
    TooManyNamed { function: String, named: usize, limit: usize },
    /// A job that goes on without this process was asked of an embedded cluster.
    EmbeddedJob,
    /// A process leaves a job whose calls the cluster does not have.
    Uncommitted { job: JobId, calls: usize },
    /// Calls of such a job name more arrays and long arguments than they may.
    TooManyEntrusted,
    /// A process leaves a job, and workers do not have what its calls name.
    Unplaced { job: JobId, blobs: Vec<(BlobId, Placement)> },
    /// A call was submitted to another's job.
    OthersJob { job: JobId },
    /// Why a task cannot call or wait for another.
    InTask(String),
    /// An array that a task has left with a worker cannot be had, or one cannot be left there.
    Blob(Cause),
    /// An array was put on a thread of an executor on which no task runs.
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
        Self::new(Kind::Own { what: "the thread of the session", cause: error.to_string() })
    }

    pub fn socket(cause: String) -> Self {
        Self::new(Kind::Own { what: "the UDP socket of the session", cause })
    }

    pub fn data_plane(cause: String) -> Self {
        Self::new(Kind::Own { what: "what gives this program's data to workers", cause })
    }

    pub fn executable(error: std::io::Error) -> Self {
        Self::new(Kind::Own {
            what: "the program's own file (/proc/self/exe)",
            cause: error.to_string(),
        })
    }

    #[cfg(not(feature = "embedded"))]
    pub fn no_embedded() -> Self {
        Self::new(Kind::NoEmbedded)
    }

    /// The embedded cluster does not start.
    #[cfg(feature = "embedded")]
    pub fn embedded(cause: String) -> Self {
        Self::new(Kind::Embedded { cause })
    }

    /// An array cannot be stored, opened or mapped, for this reason.
    pub fn data(source: impl StdError + Send + Sync + 'static) -> Self {
        Self::caused(Kind::Data, source)
    }

    /// Data of tasks, for this cause.
    pub fn blob(cause: Cause) -> Self {
        Self::new(Kind::Blob(cause))
    }

    /// What happened to data that lies with workers: [`Cause::BlobLost`] if it is nowhere any more, [`Cause::Unlent`] if it may
    /// be had later.
    pub fn cause(&self) -> Option<&Cause> {
        match &*self.kind {
            Kind::Blob(cause) => Some(cause),
            _ => None,
        }
    }

    /// Which arrays and long arguments workers do not keep that calls of a detached job name, and how it stands with each.
    pub fn unplaced(&self) -> Option<&[(BlobId, Placement)]> {
        match &*self.kind {
            Kind::Unplaced { blobs, .. } => Some(blobs),
            _ => None,
        }
    }

    /// Whether doing the same again, with nothing changed by hand, might succeed.
    pub fn retry_can_help(&self) -> bool {
        match &*self.kind {
            Kind::Blob(cause) => cause.retry_can_help(),
            Kind::NoCluster { causes } => can_come(causes),
            Kind::Leaderless { .. }
            | Kind::Cache { .. }
            | Kind::Expired
            | Kind::Forgotten
            | Kind::Uncommitted { .. }
            | Kind::Unplaced { .. }
            | Kind::Unreadable { .. }
            | Kind::EmbeddedEnded { .. }
            | Kind::Data
            | Kind::Own { .. } => true,
            #[cfg(feature = "embedded")]
            Kind::Embedded { .. } => true,
            Kind::Address { .. }
            | Kind::Identity { .. }
            | Kind::Environment { .. }
            | Kind::NotInitialised
            | Kind::InExecutor
            | Kind::ProgramRefused { .. }
            | Kind::Refused { .. }
            | Kind::Shape(_)
            | Kind::OtherCluster
            | Kind::Early
            | Kind::Homeless { .. }
            | Kind::OtherExecution { .. }
            | Kind::TooManyNamed { .. }
            | Kind::InTask(_)
            | Kind::EmbeddedJob
            | Kind::TooManyEntrusted
            | Kind::OthersJob { .. }
            | Kind::NoTask
            | Kind::Closed => false,
            #[cfg(not(feature = "embedded"))]
            Kind::NoEmbedded => false,
        }
    }
}

/// Why what belongs to a batch that has ended so did not come, if that was about the cluster.
pub fn error_of_end(end: &End) -> Option<Error> {
    let kind = match end {
        End::Complete { .. } => return None,
        End::Refused(reason) => Kind::Refused { reason: reason.clone() },
        End::ProgramRefused(reason) => Kind::ProgramRefused { reason: reason.clone() },
        End::Expired => Kind::Expired,
        End::Forgotten => Kind::Forgotten,
        End::Unreadable(reason) => Kind::Unreadable { reason: reason.clone() },
        End::Leaderless { waited, reached, last_words } => {
            Kind::Leaderless { waited: *waited, reached: *reached, last_words: last_words.clone() }
        }
        End::Lost(cause) => Kind::EmbeddedEnded { cause: cause.clone() },
        End::Closed => Kind::Closed,
        End::InTask(why) => Kind::InTask(why.clone()),
    };
    Some(Error::new(kind))
}

/// Why there is no link to an address.
#[derive(Debug, Clone)]
pub struct NoLink {
    /// For people.
    pub cause: String,
    /// Whether there may be one without anybody's doing.
    pub retry_can_help: bool,
    /// Why the process there could not go on, if it has said so.
    pub last_words: Option<String>,
}

/// Whether one of these links may come to stand without anybody's doing.
fn can_come(causes: &[(String, Option<NoLink>)]) -> bool {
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
