//! The error of a `Parallel` call, with the results that had finished.

use std::fmt;

use allhands_calls::language::rust_or_python;
use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::referenced::ReferencedExecution;
use allhands_common::execution::TASK_ID_BYTES;
use allhands_common::segment::{DONE, FAILED, FORWARDED, STORED};
use serde::de::DeserializeOwned;

use super::{Error, NotInExecutable, TaskError};
use crate::indices::IndexSpan;
use crate::payload::{ArgumentError, Codec, EncodeError, decode};

/// A call of [`Parallel`](crate::Parallel) failed. [`partial`](Self::partial) has the results that
/// had finished.
///
/// `Debug` prints the message, and adds a panic's backtrace or the causes of a cluster error.
pub struct RunError(Box<Inner>);

struct Inner {
    reason: RunFailure,
    partial_outcomes: PartialOutcomes,
}

/// Why a call failed.
pub(crate) enum RunFailure {
    /// One task failed.
    Task(TaskError),
    /// The number of failed tasks reached the failure limit.
    TooManyFailures { failures: u64, first: TaskError },
    /// The cluster is unavailable, or rejects the call.
    Cluster(Error),
    /// An argument cannot be encoded.
    Argument { index: usize, source: ArgumentError },
    /// The context that the calls share cannot be encoded.
    Context { source: EncodeError },
    /// What a loop's closure has captured cannot be sent.
    Capture(String),
    /// The function cannot be found by other processes.
    Function { index: usize, source: NotInExecutable },
    /// The encoded arguments of one task exceed the size limit of a segment.
    TooLarge { what: String, bytes: usize, limit: usize },
    /// An option is invalid.
    InvalidOption(&'static str),
    /// The initializer cannot be sent.
    Initializer(String),
    /// The call would give another result than on a thread. The text has the cause and the cure.
    Refused(String),
}

/// Outcomes that came before a call failed, still encoded.
#[derive(Default)]
pub(crate) struct PartialOutcomes {
    /// The number of tasks that the call had taken from its iterator.
    pub(crate) task_count: usize,
    pub(crate) segments: Vec<(Vec<IndexSpan>, Outcomes)>,
    /// The executions in those results that this process has encoded. Nothing else keeps them.
    pub(crate) _executions: Vec<ReferencedExecution>,
}

impl RunError {
    pub(crate) fn new(reason: RunFailure, partial_outcomes: PartialOutcomes) -> Self {
        Self(Box::new(Inner { reason, partial_outcomes }))
    }

    /// Returns the results of the finished tasks, by the index of their call. Other tasks have
    /// `None`.
    ///
    /// `R` is the calls' return type. The vector has one entry for each call that was read from the
    /// iterator.
    ///
    /// ```no_run
    /// # use allhands::{Parallel, delayed};
    /// # fn heavy(n: u64) -> u64 { n }
    /// let error = Parallel::new().run((0..9).map(delayed(heavy))).unwrap_err();
    /// let done = error.partial::<u64>().into_iter().flatten().count();
    /// println!("{error}; {done} of 9 had finished");
    /// ```
    pub fn partial<R: DeserializeOwned>(&self) -> Vec<Option<R>> {
        let PartialOutcomes { task_count, segments, .. } = &self.0.partial_outcomes;
        let mut results: Vec<Option<R>> = Vec::new();
        results.resize_with(*task_count, || None);
        for (runs, segment) in segments {
            let Some(codec) = Codec::from_byte(segment.codec()) else {
                continue;
            };
            for (row, index) in runs.iter().flat_map(|run| run.indexed_rows()) {
                let Some(place) = results.get_mut(index) else { continue };
                let read = |bytes: &[u8]| segment.decode_value(bytes, |it| decode(codec, it).ok());
                *place = match segment.tag_and_value(row) {
                    Some((DONE | FAILED, bytes)) => read(bytes),
                    Some((FORWARDED, bytes)) => bytes.get(TASK_ID_BYTES..).and_then(read),
                    Some((STORED, reference)) => {
                        segment.map_large_result(reference).ok().and_then(|bytes| read(&bytes))
                    }
                    _ => None,
                };
            }
        }
        results
    }

    /// The error of the first failed task, if failed tasks ended the call.
    pub fn task(&self) -> Option<&TaskError> {
        match &self.0.reason {
            RunFailure::Task(error) | RunFailure::TooManyFailures { first: error, .. } => {
                Some(error)
            }
            RunFailure::Cluster(_)
            | RunFailure::Argument { .. }
            | RunFailure::Context { .. }
            | RunFailure::Capture(_)
            | RunFailure::Function { .. }
            | RunFailure::TooLarge { .. }
            | RunFailure::Initializer(_)
            | RunFailure::Refused(_)
            | RunFailure::InvalidOption(_) => None,
        }
    }

    /// The cluster's error, if that ended the call.
    pub fn cluster(&self) -> Option<&Error> {
        match &self.0.reason {
            RunFailure::Cluster(error) => Some(error),
            _ => None,
        }
    }

    /// Whether the call might succeed if it is repeated.
    pub fn retry_can_help(&self) -> bool {
        match &self.0.reason {
            RunFailure::Task(error) | RunFailure::TooManyFailures { first: error, .. } => {
                error.retry_can_help()
            }
            RunFailure::Cluster(error) => error.retry_can_help(),
            RunFailure::Argument { .. }
            | RunFailure::Context { .. }
            | RunFailure::Capture(_)
            | RunFailure::Function { .. }
            | RunFailure::TooLarge { .. }
            | RunFailure::Initializer(_)
            | RunFailure::Refused(_)
            | RunFailure::InvalidOption(_) => false,
        }
    }

    pub(crate) fn set_error_text(&mut self, text: String) {
        if let RunFailure::Task(error) = &mut self.0.reason {
            error.set_error_text(text);
        }
    }
}

impl From<TaskError> for RunError {
    fn from(error: TaskError) -> Self {
        Self::new(RunFailure::Task(error), PartialOutcomes::default())
    }
}

impl From<Error> for RunError {
    fn from(error: Error) -> Self {
        Self::new(RunFailure::Cluster(error), PartialOutcomes::default())
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.reason {
            RunFailure::Task(error) => error.fmt(f),
            RunFailure::TooManyFailures { failures, first } => {
                write!(
                    f,
                    "{failures} tasks failed, which reaches the failure limit; the first: {first}"
                )
            }
            RunFailure::Cluster(error) => error.fmt(f),
            RunFailure::Argument { index, source } => {
                write!(f, "task {index}: {source}")
            }
            RunFailure::Context { source } => {
                write!(f, "cannot send the context that the calls share: {source}")
            }
            RunFailure::Function { index, source } => {
                write!(f, "cannot send task {index}: {source}")
            }
            RunFailure::TooLarge { what, bytes, limit } => write!(
                f,
                "cannot send {what}: {bytes} bytes, the limit is {limit}; store a large array \
                 with {}",
                rust_or_python(
                    "`allhands::put` and pass the handle, or use a loop, and list what all \
                     tasks share in `capture!`",
                    "`allhands.put` and pass what that returns"
                )
            ),
            RunFailure::Capture(cause) => write!(f, "cannot send a captured variable: {cause}"),
            RunFailure::InvalidOption(text) => f.write_str(text),
            RunFailure::Initializer(text) | RunFailure::Refused(text) => f.write_str(text),
        }
    }
}

impl fmt::Debug for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.reason {
            RunFailure::Cluster(error) => fmt::Debug::fmt(error, f),
            _ => {
                fmt::Display::fmt(self, f)?;
                self.task().map_or(Ok(()), |task| task.write_backtrace(f))
            }
        }
    }
}

impl std::error::Error for RunError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.0.reason {
            RunFailure::Cluster(error) => error.source(),
            _ => self.task()?.source(),
        }
    }
}

/// A call of [`Parallel::try_run`](crate::Parallel::try_run) failed.
pub enum TryError<E> {
    /// A function returned an error, which ended the call.
    Failed {
        /// The error that the function returned.
        error: E,
        /// The failed task, and the results that had finished.
        run: RunError,
    },
    /// The call failed for another reason.
    Run(RunError),
}

impl<E> TryError<E> {
    /// The failed task, and the results that had finished. Call its `partial` with the type
    /// `Result<T, E>`.
    pub fn run(&self) -> &RunError {
        match self {
            Self::Failed { run, .. } | Self::Run(run) => run,
        }
    }

    /// The function's error, if that ended the call.
    pub fn into_error(self) -> Option<E> {
        match self {
            Self::Failed { error, .. } => Some(error),
            Self::Run(_) => None,
        }
    }
}

impl<E> From<RunError> for TryError<E> {
    fn from(error: RunError) -> Self {
        Self::Run(error)
    }
}

impl<E: fmt::Debug> From<TryError<E>> for Error {
    fn from(error: TryError<E>) -> Self {
        match error {
            TryError::Failed { error, mut run } => {
                run.set_error_text(format!("{error:?}"));
                run.into()
            }
            TryError::Run(run) => run.into(),
        }
    }
}

impl<E: fmt::Debug> fmt::Display for TryError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed { error, run } => write!(f, "{run}: {error:?}"),
            Self::Run(run) => run.fmt(f),
        }
    }
}

impl<E: fmt::Debug> fmt::Debug for TryError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed { .. } => fmt::Display::fmt(self, f),
            Self::Run(run) => fmt::Debug::fmt(run, f),
        }
    }
}

impl<E: fmt::Debug> std::error::Error for TryError<E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.run().source()
    }
}
