//! Why a task has failed. This is the wire form, from which the user's `TaskError` is built.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::id::{AttemptId, BlobId, TaskId, WorkerId};
use crate::segment::{ERROR, SegmentBuilder};

/// A task's failure: what happened, where, and at which try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub cause: Cause,
    /// The worker on which the task failed, if the task had reached a worker.
    pub worker: Option<WorkerId>,
    /// The failed attempt, if there was one.
    pub attempt: Option<AttemptId>,
    /// The number of the failed try, counted from 1; 0 if the task never started.
    pub tries: u32,
}

impl Failed {
    /// An outcome segment of one task that has ended with this failure.
    #[doc(hidden)]
    pub fn to_outcome(&self) -> Bytes {
        let mut text = Vec::new();
        // Encoding strings and numbers cannot fail.
        _ = codec::encode(self, &mut text);
        SegmentBuilder::repeated(0, ERROR, &[&text], 1)
    }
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
        /// The shortened backtrace, if one was captured.
        backtrace: String,
    },
    /// The task has repeatedly crashed its executor process, even when it ran alone.
    ExecutorDied {
        /// The signal that ended the process.
        signal: Option<i32>,
        /// The process's exit code, unless a signal ended the process.
        exit: Option<i32>,
        /// The worker's diagnosis, if it has one, then the last lines of the process's standard
        /// error.
        stderr_tail: String,
        /// How many executors the task has killed.
        deaths: u8,
    },
    /// The task ran longer than its `timeout`.
    TimedOut {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// The task waited for a slot longer than its `queue_timeout`.
    QueueTimedOut {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// The whole call ran longer than its `deadline`.
    DeadlinePassed {
        /// The limit, in milliseconds.
        limit_ms: u64,
    },
    /// The task was cancelled.
    Cancelled {
        /// Who cancelled the task, or why.
        reason: String,
    },
    /// Each worker that the task was assigned to was lost. `workers` is their number.
    Lost { workers: u8 },
    /// The task's worker was lost after the task had started. The task is not idempotent and may
    /// have taken effect, so it is not retried.
    Abandoned,
    /// An argument does not decode as the function's parameter.
    BadArgument {
        /// The argument's index, from 0. Messages count from 1.
        position: u8,
        /// Names the sent type and the expected type, and gives the codec's error.
        message: String,
    },
    /// The function's result cannot be encoded.
    BadResult {
        /// The codec's error.
        message: String,
    },
    /// The program cannot run on the worker, or has no such function. Or the task was refused,
    /// because its result or its files would have been wrong.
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
        /// The blob's id, if no node has the blob. A program that remembers which task produced the
        /// blob may rerun that task.
        blob: Option<BlobId>,
    },
    /// A file that the task mapped in place was changed.
    SourceChanged {
        /// The file's path on the machine that opened it.
        path: String,
    },
    /// The worker could not provide or store the task's data, for example because its disk is full.
    Unlent { message: String },
    /// The task has returned, but its result cannot be fetched from the worker that stored it.
    ResultLost { message: String },
    /// The task did not run, because it takes the result of another task that failed.
    DependencyFailed {
        /// The task that failed first, possibly several dependencies away.
        root: TaskId,
        /// Why the root failed.
        message: String,
    },
    /// The outcome is unavailable: the cluster no longer keeps it, or the task belongs to another
    /// cluster.
    Expired {
        /// Names the outcome, and says what the user can do.
        message: String,
    },
    /// The task would wait for itself.
    Cycle {
        /// The executions that form the cycle.
        message: String,
    },
    /// The task needs a resource whose holders are all waiting for this task, directly or
    /// indirectly.
    ResourceDeadlock {
        /// The amount and the resource, such as `1 gpu`.
        need: String,
        /// Lists the tasks that hold the resource, with their functions and workers.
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

/// Explains a signal that a task's own code can cause. The numbers are those of Linux.
const fn signal_meaning(signal: i32) -> &'static str {
    match signal {
        4 => {
            " (illegal instruction: if the code was built with `target-cpu=native` or \
             `-march=native`, build it for the oldest processor among the workers)"
        }
        6 => " (aborted)",
        7 => " (bus error)",
        8 => " (arithmetic error)",
        11 => " (segmentation fault)",
        _ => "",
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
                    (Some(signal), _) => write!(
                        f,
                        "its executor died of signal {signal}{}",
                        signal_meaning(*signal)
                    )?,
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
                    "lost: {workers} workers were lost while the task was assigned to them. Whether \
                     the task caused that is unknown: see their logs, and check that it does not \
                     exhaust a machine's memory or disk"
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
            Self::Unlent { message } => write!(f, "cannot store or transfer data: {message}"),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_after_lost_workers_leaves_the_cause_open() {
        let text = alloc::format!("{}", Cause::Lost { workers: 4 });
        assert!(text.contains("4 workers") && text.contains("caused that is unknown"), "{text}");
    }
}
