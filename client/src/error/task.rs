//! The error of a single task.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, TaskId, WorkerId};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{Error, RunError, chain};
use crate::payload::{Codec, decode};

/// Longest text of a task's arguments that a message shows, in bytes.
const ARGUMENTS_BYTES_MAX: usize = 300;

/// A task failed. The error names the task, its worker and the cause.
///
/// `Debug` prints the message, and a panic's backtrace. That is also the error's `source()`, so
/// that anyhow and eyre print it.
#[derive(Clone)]
pub struct TaskError(Box<Inner>);

#[derive(Clone)]
struct Inner {
    index: usize,
    function: String,
    arguments: String,
    kind: TaskErrorKind,
    worker: Option<WorkerId>,
    worker_name: Option<String>,
    attempt: Option<AttemptId>,
    tries: u32,
    execution: Option<TaskId>,
    /// The task's stack trace at the moment when its timeout killed it.
    stack: Option<String>,
    backtrace: Option<TaskBacktrace>,
}

/// The frames of a task that has panicked.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the task's backtrace, innermost call first:\n{0}")]
struct TaskBacktrace(String);

/// Why a task has no value.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum TaskErrorKind {
    /// The function returned `Err`, and the caller treats that as a failure (`try_run`,
    /// `Execution::ok`).
    Failed(FunctionError),
    /// The task ended without returning, for example by a panic, a crash or a timeout.
    Ended(Cause),
    /// The whole call failed before this task had a result.
    Call(Arc<RunError>),
    /// An execution's outcome cannot be fetched from the cluster.
    Cluster(Arc<Error>),
    /// An execution did not end within the caller's timeout. It keeps running.
    Overdue {
        /// How long the caller waited.
        waited: Duration,
    },
    /// The task's value does not decode as the type that the caller expects.
    Undecodable {
        /// Names the actual type and the expected type, and includes the decoder's error.
        message: String,
    },
}

/// A function's own `Err`, still encoded.
#[derive(Debug, Clone)]
pub struct FunctionError {
    /// The function's encoded return value: the whole `Result`, not only the error in it.
    bytes: Bytes,
    codec: Codec,
    text: Option<String>,
}

impl TaskError {
    pub(crate) fn new(
        index: usize,
        function: String,
        arguments: String,
        kind: TaskErrorKind,
    ) -> Self {
        let arguments = truncate_arguments(arguments);
        let worker = None;
        let worker_name = None;
        let attempt = None;
        let tries = 0;
        let execution = None;
        let backtrace = match &kind {
            TaskErrorKind::Ended(Cause::Panicked { backtrace, .. }) if !backtrace.is_empty() => {
                Some(TaskBacktrace(backtrace.clone()))
            }
            _ => None,
        };
        Self(Box::new(Inner {
            index,
            function,
            arguments,
            kind,
            worker,
            worker_name,
            attempt,
            tries,
            execution,
            stack: None,
            backtrace,
        }))
    }

    pub(crate) fn with_attempt(
        mut self,
        worker: Option<WorkerId>,
        attempt: Option<AttemptId>,
        tries: u32,
    ) -> Self {
        self.0.worker = worker;
        self.0.attempt = attempt;
        self.0.tries = tries;
        self
    }

    /// Marks the error as that of an execution, not of a task of a `Parallel`.
    pub(crate) fn with_execution(mut self, execution: TaskId) -> Self {
        self.0.execution = Some(execution);
        self
    }

    /// Sets the worker's name, if it is known.
    pub(crate) fn with_worker_name(mut self, worker_name: Option<String>) -> Self {
        self.0.worker_name = worker_name;
        self
    }

    pub(crate) fn with_stack(mut self, stack: Option<Box<str>>) -> Self {
        self.0.stack = stack.map(String::from);
        self
    }

    /// The error of the whole run, if that has ended this task. Else the run fails with this task.
    pub(crate) fn into_run_error(mut self) -> RunError {
        if let TaskErrorKind::Call(run) = self.0.kind {
            match Arc::try_unwrap(run) {
                Ok(run) => return run,
                Err(shared) => self.0.kind = TaskErrorKind::Call(shared),
            }
        }
        self.into()
    }

    /// Sets the text of the function's own error.
    pub(crate) fn set_error_text(&mut self, text: String) {
        if let TaskErrorKind::Failed(error) = &mut self.0.kind {
            error.text = Some(text);
        }
    }

    /// The frames of the panic that has ended this task, or its whole call.
    fn backtrace(&self) -> Option<&TaskBacktrace> {
        match &self.0.kind {
            TaskErrorKind::Call(run) => run.task()?.backtrace(),
            _ => self.0.backtrace.as_ref(),
        }
    }

    /// Adds the frames of a panic to a message.
    pub(super) fn write_backtrace(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backtrace().map_or(Ok(()), |TaskBacktrace(frames)| write!(f, "\n{frames}"))
    }

    /// The execution's id, if the error is from an execution.
    pub fn execution(&self) -> Option<TaskId> {
        self.0.execution
    }

    /// The task's index in its call, from 0. It is 0 for an execution.
    pub fn index(&self) -> usize {
        self.0.index
    }

    /// The function's name.
    pub fn function(&self) -> &str {
        &self.0.function
    }

    /// The arguments as text, shortened. A `#[task]` function's arguments have their names. An
    /// argument that cannot be decoded is shown by its length and first bytes.
    pub fn arguments(&self) -> &str {
        &self.0.arguments
    }

    /// Why the task has no value.
    pub fn kind(&self) -> &TaskErrorKind {
        &self.0.kind
    }

    /// The cause, if the task ended without returning ([`TaskErrorKind::Ended`]).
    pub fn cause(&self) -> Option<&Cause> {
        match &self.0.kind {
            TaskErrorKind::Ended(cause) => Some(cause),
            TaskErrorKind::Failed(_)
            | TaskErrorKind::Call(_)
            | TaskErrorKind::Cluster(_)
            | TaskErrorKind::Overdue { .. }
            | TaskErrorKind::Undecodable { .. } => None,
        }
    }

    /// The task's worker, if the task had reached one.
    pub fn worker(&self) -> Option<WorkerId> {
        self.0.worker
    }

    /// The worker's name (`allhands worker --name`, or its host name), with its number if several
    /// workers share the name. `None` if the cluster did not report it.
    pub fn worker_name(&self) -> Option<&str> {
        self.0.worker_name.as_deref()
    }

    /// The failed attempt, if there was one.
    pub fn attempt(&self) -> Option<AttemptId> {
        self.0.attempt
    }

    /// How many times the task was tried. This is 0 if the task never started.
    pub fn tries(&self) -> u32 {
        self.0.tries
    }

    /// Decodes the function's own error, if the task returned one and `E` is its type.
    pub fn downcast<E: DeserializeOwned>(&self) -> Option<E> {
        match &self.0.kind {
            TaskErrorKind::Failed(error) => error.decode(),
            TaskErrorKind::Ended(_)
            | TaskErrorKind::Call(_)
            | TaskErrorKind::Cluster(_)
            | TaskErrorKind::Overdue { .. }
            | TaskErrorKind::Undecodable { .. } => None,
        }
    }

    /// Whether the call might succeed if it is submitted again.
    pub fn retry_can_help(&self) -> bool {
        match &self.0.kind {
            TaskErrorKind::Ended(cause) => cause.retry_can_help(),
            TaskErrorKind::Failed(_) => true,
            TaskErrorKind::Call(error) => error.retry_can_help(),
            TaskErrorKind::Cluster(error) => error.retry_can_help(),
            TaskErrorKind::Overdue { .. } => true,
            TaskErrorKind::Undecodable { .. } => false,
        }
    }
}

impl TaskErrorKind {
    pub(crate) const fn failed(bytes: Bytes, codec: Codec) -> Self {
        Self::Failed(FunctionError { bytes, codec, text: None })
    }
}

impl FunctionError {
    /// Decodes the error, if `E` is its type.
    pub fn decode<E: DeserializeOwned>(&self) -> Option<E> {
        // The bytes hold an `Err`, so the `Ok` type does not matter.
        decode::<Result<(), E>>(self.codec, &self.bytes).ok()?.err()
    }
}

impl fmt::Display for TaskErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(FunctionError { text: Some(text), .. }) => {
                write!(f, "returned Err({text})")
            }
            Self::Failed(_) => f.write_str("returned an error"),
            Self::Ended(cause) => cause.fmt(f),
            Self::Call(error) => match error.cluster() {
                Some(error) => write!(f, "the whole call failed: {}", chain(error)),
                None => write!(f, "the whole call failed: {error}"),
            },
            Self::Cluster(error) => write!(f, "cannot get the task's result: {}", chain(&**error)),
            Self::Overdue { waited } => write!(f, "the task has not ended within {waited:?}"),
            Self::Undecodable { message } => {
                write!(f, "cannot read the task's result: {message}")
            }
        }
    }
}

impl fmt::Display for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.execution {
            Some(execution) => write!(f, "execution {execution}")?,
            None => write!(f, "task {}", self.index)?,
        }
        let gap = if self.function.is_empty() { "" } else { ", " };
        write!(f, "{gap}{}{}: {}", self.function, self.arguments, self.kind)?;
        let mut open = " (";
        let mut part = |f: &mut fmt::Formatter<'_>, text: fmt::Arguments<'_>| {
            f.write_str(open)?;
            open = ", ";
            f.write_fmt(text)
        };
        match (&self.worker_name, self.worker) {
            (Some(name), _) => part(f, format_args!("on worker {name}"))?,
            (None, Some(worker)) => part(f, format_args!("on worker {worker}"))?,
            (None, None) => {}
        }
        if self.tries > 1 {
            part(f, format_args!("tried {} times", self.tries))?;
        }
        if open == ", " {
            f.write_str(")")?;
        }
        self.stack
            .iter()
            .try_for_each(|stack| write!(f, "\nStack trace, innermost call first:\n{stack}"))
    }
}

impl fmt::Display for TaskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for TaskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        self.write_backtrace(f)
    }
}

impl std::error::Error for TaskError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.backtrace().map(|backtrace| backtrace as _)
    }
}

fn truncate_arguments(mut text: String) -> String {
    if text.len() > ARGUMENTS_BYTES_MAX {
        text.truncate(text.floor_char_boundary(ARGUMENTS_BYTES_MAX));
        text.push('…');
    }
    text
}
