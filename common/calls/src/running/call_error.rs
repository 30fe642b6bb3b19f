//! The errors of the calls that a task makes.

use allhands_common::batch_end::BatchEnd;

/// The most calls that one task may submit individually. Every coordinator remembers each call
/// until the task has ended, so that a retry finds it. That costs about 150 bytes a call, or a
/// kilobyte if the call's outcome is not a plain value.
pub const CALLS_MAX: u32 = 1 << 21;

/// Why a task cannot submit or wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TaskCallError {
    /// The call was not made on the task's own thread, which an interpreter such as Python
    /// requires.
    #[error(
        "executions must be submitted and awaited on the task's own thread: do that before or \
         after the work is spread over threads"
    )]
    AnotherThread,
    /// The caller is on a thread that may belong to several tasks.
    #[error(
        "cannot tell which task this thread works for, because tasks share its process: take `let \
         context = allhands::context();` on the task's own thread, and make this call inside \
         `context.enter(|| ...)`"
    )]
    UnknownTask,
    /// The caller is on a thread that has outlived its task.
    #[error(
        "the task that this thread worked for has ended: let a task join its threads before it \
         returns"
    )]
    Ended,
    /// The task was cancelled.
    #[error("the task was cancelled while it waited")]
    Cancelled,
    /// The task has reached its limit of calls.
    #[error(
        "a task may submit at most {max} calls one by one: use `Parallel`, which has no such \
         limit, or spread the calls over several tasks",
        max = CALLS_MAX
    )]
    TooManyCalls,
    /// A thread that is needed for waiting cannot be started.
    #[error(
        "cannot start a thread to run other tasks while this task waits: raise `ulimit -u` on the \
         worker, or `pids.max` of the worker's cgroup"
    )]
    NoThread,
}

impl From<TaskCallError> for BatchEnd {
    fn from(error: TaskCallError) -> Self {
        Self::TaskCannotWait(error.to_string())
    }
}
