//! Why a task has no value. This is the wire form, from which the user's `TaskError` is built.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{AttemptId, BlobId, TaskId, WorkerId};

/// The end of a task without a value: what happened, where, and at which try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub cause: Cause,
    /// The worker where it happened, if the task had reached one.
    pub worker: Option<WorkerId>,
    /// The failed attempt, if there was one.
    pub attempt: Option<AttemptId>,
    /// Which try it was, from 1; 0 when it never started.
    pub tries: u32,
}

/// What happened to a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The function panicked.
    Panicked {
        /// The panic's message.
        message: String,
        /// `file:line:column`.
        location: String,
        /// The backtrace, shortened, where one was captured.
        backtrace: String,
    },
    /// The task has repeatedly crashed its executor process, even when it ran alone.
    ExecutorDied {
        /// The signal that ended the process.
        signal: Option<i32>,
        /// Its exit code, where no signal ended it.
        exit: Option<i32>,
        /// The worker's diagnosis, if it has one, then the last lines of the process's standard
        /// error.
        stderr_tail: String,
        /// How many executors the task has killed.
        deaths: u8,
    },
    /// It ran longer than its `timeout`.
    TimedOut {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// It waited for a slot longer than its `queue_timeout`.
    QueueTimedOut {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// The whole call ran longer than its `deadline`.
    DeadlinePassed {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// It was cancelled.
    Cancelled {
        /// Who cancelled it, or why.
        reason: String,
    },
    /// Every worker that it was given to was lost.
    Lost { workers: u8 },
    /// It is not idempotent, it had been started, and its worker was lost: whether it ran is
    /// unknown.
    Abandoned,
    /// An argument does not decode as the function's parameter.
    BadArgument {
        /// The argument's index, from 0. Messages count from 1.
        position: u8,
        /// Both types, and the codec's error.
        message: String,
    },
    /// The function's result cannot be encoded.
    BadResult {
        /// The codec's error.
        message: String,
    },
    /// The program cannot run on the worker, or has no such function.
    Program { message: String },
    /// No worker has the resources that the task needs.
    Unplaceable {
        /// The resources needed and available.
        message: String,
    },
    /// No copy is left of data that the task uses.
    BlobLost {
        /// Which data, and which nodes were asked.
        message: String,
        /// Set if no node has the blob. A session that knows its lineage may recompute it.
        blob: Option<BlobId>,
    },
    /// A file that it used in place was changed.
    SourceChanged {
        /// The file's path, where it was opened.
        path: String,
    },
    /// Its worker could not provide data that it uses, for example because the store is full.
    Unlent { message: String },
    /// The task has returned, but its result cannot be fetched from the worker that stored it.
    ResultLost { message: String },
    /// It did not run, because an execution whose value it takes ended without one.
    DependencyFailed {
        /// The task that failed first, possibly several dependencies away.
        root: TaskId,
        /// Why the root failed.
        message: String,
    },
    /// The outcome is unavailable: its execution was forgotten, or belongs to another cluster.
    Expired {
        /// Which outcome, and what to do.
        message: String,
    },
    /// The task would wait for itself.
    Cycle {
        /// The executions that form the cycle.
        message: String,
    },
    /// It needs a resource that is held only by tasks that wait for it, directly or indirectly.
    ResourceDeadlock {
        /// The amount and the resource, such as `1 gpu`.
        need: String,
        /// The waiting holders: functions, executions and workers.
        holders: String,
    },
}

impl Cause {
    /// Whether submitting the same call again might end differently.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Panicked { .. }
            | Self::TimedOut { .. }
            | Self::QueueTimedOut { .. }
            | Self::DeadlinePassed { .. }
            | Self::Cancelled { .. }
            | Self::Lost { .. }
            | Self::Unplaceable { .. }
            | Self::Unlent { .. }
            | Self::ResultLost { .. }
            | Self::DependencyFailed { .. }
            | Self::Abandoned => true,
            Self::ExecutorDied { .. }
            | Self::BadArgument { .. }
            | Self::BadResult { .. }
            | Self::BlobLost { .. }
            | Self::SourceChanged { .. }
            | Self::Expired { .. }
            | Self::Cycle { .. }
            | Self::ResourceDeadlock { .. }
            | Self::Program { .. } => false,
        }
    }

    /// Whether the user's `retries` apply. They cover only failures of the function itself.
    pub const fn is_users(&self) -> bool {
        match self {
            Self::Panicked { .. } | Self::TimedOut { .. } => true,
            Self::ExecutorDied { .. }
            | Self::QueueTimedOut { .. }
            | Self::DeadlinePassed { .. }
            | Self::Cancelled { .. }
            | Self::Lost { .. }
            | Self::Abandoned
            | Self::BadArgument { .. }
            | Self::BadResult { .. }
            | Self::Program { .. }
            | Self::BlobLost { .. }
            | Self::SourceChanged { .. }
            | Self::Unlent { .. }
            | Self::ResultLost { .. }
            | Self::DependencyFailed { .. }
            | Self::Expired { .. }
            | Self::Cycle { .. }
            | Self::ResourceDeadlock { .. }
            | Self::Unplaceable { .. } => false,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Panicked { message, location, .. } => {
                write!(f, "panicked at {location}: {message}")
            }
            Self::ExecutorDied { signal, exit, stderr_tail, deaths } => {
                match (signal, exit) {
                    (Some(signal), _) => write!(f, "its executor died of signal {signal}")?,
                    (None, Some(code)) => write!(f, "its executor exited with code {code}")?,
                    (None, None) => f.write_str("its executor failed")?,
                }
                if *deaths > 1 {
                    write!(f, ", in {deaths} tries")?;
                }
                if !stderr_tail.is_empty() {
                    write!(f, "; {stderr_tail}")?;
                }
                Ok(())
            }
            Self::TimedOut { limit_ms } => {
                write!(f, "ran longer than its timeout of {limit_ms} ms")
            }
            Self::QueueTimedOut { limit_ms } => {
                write!(f, "waited for a slot longer than its queue_timeout of {limit_ms} ms")
            }
            Self::DeadlinePassed { limit_ms } => {
                write!(f, "the call's deadline of {limit_ms} ms passed")
            }
            Self::Cancelled { reason } => write!(f, "cancelled: {reason}"),
            Self::Lost { workers } => {
                write!(
                    f,
                    "lost: {workers} workers died while the task was assigned to them, none \
                     because of the task"
                )
            }
            Self::Abandoned => f.write_str(
                "abandoned: its worker or process was lost after the task had started, and the \
                 task is not idempotent",
            ),
            Self::BadArgument { position, message } => {
                write!(f, "cannot read argument {}: {message}", u16::from(*position) + 1)
            }
            Self::BadResult { message } => write!(f, "cannot store the task's output: {message}"),
            Self::Program { message } if message.is_empty() => {
                f.write_str("the program cannot run")
            }
            Self::Program { message } => f.write_str(message),
            Self::Unplaceable { message } => write!(f, "no worker can run it: {message}"),
            Self::BlobLost { message, .. } => write!(f, "data is unavailable: {message}"),
            Self::SourceChanged { path } => write!(
                f,
                "{path} was changed while it was in use: open it again, and write changes to a \
                 new file while this one is in use"
            ),
            Self::Unlent { message } => write!(f, "a data transfer failed: {message}"),
            Self::ResultLost { message } => write!(f, "its result is lost: {message}"),
            Self::DependencyFailed { root, message } => {
                write!(
                    f,
                    "it did not run: execution {root}, on which it depends, failed: {message}"
                )
            }
            Self::Expired { message } => write!(f, "its result is unavailable: {message}"),
            Self::Cycle { message } => {
                write!(f, "deadlock: the caller would wait forever, because {message}")
            }
            Self::ResourceDeadlock { need, holders } => write!(
                f,
                "it needs {need}, but the tasks that hold that resource are waiting for it: \
                 {holders}; a task keeps its resources while it waits for others, so request \
                 them in the tasks that use them, not in their callers"
            ),
        }
    }
}
