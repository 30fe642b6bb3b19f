//! The errors that users see.
//!
//! There are three layers. [`Error`] is about the cluster, [`TaskError`] about one task, and
//! [`RunError`] about one call of [`Parallel`](crate::Parallel). A `RunError` may wrap either of
//! the others, and carries the finished results. Each message names the thing, the cause and what
//! to do. `retry_can_help` says whether a repeat might succeed.

mod run;
mod task;

pub(crate) use allhands_calls::error::Kind as ErrorKind;
pub(crate) use allhands_common::chain::chain;
pub(crate) use run::{PartialOutcomes, RunFailure};
pub use run::{RunError, TryError};
pub use task::{FunctionError, TaskError, TaskErrorKind};

use std::error::Error as StdError;
use std::fmt;

use allhands_calls::error::{self, Error as ClusterError};
use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::Cause;
use allhands_common::id::BlobId;
use allhands_common::wire::client::Placement;

/// The result type of most functions in this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A problem with the cluster or with the connection to it. The `?` operator also converts the
/// error of a failed call into this type.
///
/// `Debug` prints the message with all its causes, so a `main` that returns this error shows them.
pub struct Error(Kind);

enum Kind {
    Cluster(ClusterError),
    /// A call failed.
    Run(Box<RunError>),
}

impl Error {
    pub(crate) fn new(kind: ErrorKind) -> Self {
        ClusterError::new(kind).into()
    }

    /// The error for an array that cannot be stored, opened or mapped.
    pub(crate) fn from_array_error(source: impl StdError + Send + Sync + 'static) -> Self {
        ClusterError::data(source).into()
    }

    /// The error for data that cannot be fetched from, or stored with, a worker.
    pub(crate) fn from_blob_failure(cause: Cause) -> Self {
        ClusterError::blob(cause).into()
    }

    /// Why the data of a [`Shared`](crate::Shared) array could not be fetched from the workers:
    /// [`Cause::BlobLost`] if it is lost, [`Cause::Unlent`] if a later try may succeed.
    pub fn cause(&self) -> Option<&Cause> {
        self.as_cluster_error()?.cause()
    }

    /// After [`Detached::leave`](crate::Detached::leave) has failed: the arrays and large arguments
    /// of the [detached](crate::Cluster::detached) job that no worker keeps, each with its state.
    pub fn unplaced(&self) -> Option<&[(BlobId, Placement)]> {
        self.as_cluster_error()?.unplaced()
    }

    /// Whether the same operation might succeed if it is simply repeated.
    pub fn retry_can_help(&self) -> bool {
        match &self.0 {
            Kind::Cluster(error) => error.retry_can_help(),
            Kind::Run(error) => error.retry_can_help(),
        }
    }

    /// The [`RunError`], if this error is a failed call.
    pub fn as_run(&self) -> Option<&RunError> {
        match &self.0 {
            Kind::Cluster(_) => None,
            Kind::Run(error) => Some(error),
        }
    }

    pub(crate) const fn as_cluster_error(&self) -> Option<&ClusterError> {
        match &self.0 {
            Kind::Cluster(error) => Some(error),
            Kind::Run(_) => None,
        }
    }
}

/// The cluster error that ended a batch, if there was one.
pub(crate) fn batch_end_error(end: &BatchEnd) -> Option<Error> {
    error::error_of_end(end).map(Error::from)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Cluster(error) => error.fmt(f),
            Kind::Run(error) => error.fmt(f),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match &self.0 {
            Kind::Cluster(error) => error.source(),
            Kind::Run(error) => error.source(),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Cluster(error) => write!(f, "{}", chain(error)),
            Kind::Run(error) => fmt::Debug::fmt(error, f),
        }
    }
}

impl From<ClusterError> for Error {
    fn from(error: ClusterError) -> Self {
        Self(Kind::Cluster(error))
    }
}

impl From<RunError> for Error {
    fn from(error: RunError) -> Self {
        Self(Kind::Run(Box::new(error)))
    }
}

impl From<TaskError> for Error {
    fn from(error: TaskError) -> Self {
        RunError::from(error).into()
    }
}

/// The function is not part of the executable, so other processes cannot find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{function}` is not in the executable (it is part of a plugin, an extension module or a \
     notebook cell), so other processes cannot find it: move it into a program that has \
     #[allhands::main], or run it in this process with `n_jobs(1)`"
)]
pub struct NotInExecutable {
    /// The function's path.
    pub function: &'static str,
}

#[cfg(test)]
mod tests;
