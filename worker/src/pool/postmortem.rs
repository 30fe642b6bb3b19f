//! After an executor's death: what it was running, and why it died.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, TaskId};
use allhands_common::wire::executor::{EXIT_CANNOT_RUN, EXIT_LINK_FAILED, StartedTaskRef};
use allhands_os::machine;
use rustix::process::Signal;

use super::handle::{ExecutorHandle, KillReason, StartedTask};
use crate::helper::EXIT_HELPER_FAILED;

/// A task of an attempt, by its index in the batch.
type Task = (AttemptId, u32);

/// The tasks that were running when the executor died, and the one that timed out, if any. Tasks
/// whose outcome arrived do not count.
pub(super) fn running_tasks(handle: &ExecutorHandle) -> (Vec<Task>, Option<Task>) {
    let kill_reason = handle.kill_reason.borrow();
    let mut running = Vec::new();
    let mut culprit = None;
    for task in handle.cell.running_tasks(handle.lanes) {
        let begun = StartedTaskRef { load_sequence: task.sequence, position: task.index };
        let Some(StartedTask { attempt, task: TaskId { index, .. }, .. }) = handle.find_task(begun)
        else {
            continue;
        };
        running.push((attempt, index));
        if let Some(KillReason::TimedOut { culprits, .. }) = &*kill_reason
            && culprits.contains(&(task.sequence, task.index))
        {
            culprit.get_or_insert((attempt, index));
        }
    }
    (running, culprit)
}

/// Whether the kernel has killed the executor for lack of memory. `kills_before` is the kernel's
/// count of such kills when the executor started.
pub(super) fn ran_out_of_memory(status: Option<ExitStatus>, kills_before: u64) -> bool {
    status.and_then(|status| status.signal()) == Some(Signal::KILL.as_raw())
        && machine::out_of_memory_kills() > kills_before
}

/// Works out why the executor died. `status` is `None` if it never started. `changed` returns the
/// path of a file that was modified while the executor had it mapped.
pub(super) fn cause_of_death(
    kill_reason: Option<KillReason>,
    status: Option<ExitStatus>,
    was_ready: bool,
    is_out_of_memory: bool,
    stderr_tail: String,
    changed: impl FnOnce() -> Option<PathBuf>,
) -> Cause {
    let signal = status.and_then(|status| status.signal());
    let was_killed = signal == Some(Signal::KILL.as_raw());
    let why = match kill_reason {
        Some(KillReason::Requested) => {
            return Cause::Cancelled { reason: "the worker stopped the task's process".to_owned() };
        }
        Some(KillReason::TimedOut { limit_ms, .. }) => return Cause::TimedOut { limit_ms },
        Some(KillReason::Broken(why)) if was_killed => format!("the worker killed it: {why}"),
        Some(KillReason::Broken(why)) => why,
        Some(KillReason::Refused(cause)) => return cause,
        // Not every kernel counts its kills, and daemons such as earlyoom kill too.
        None if was_killed && !is_out_of_memory => format!(
            "memory may have run out: the worker has {:.1} GiB for all its tasks. \
             Declare how much a task needs, with the option `resources` or the flag `--memory`",
            machine::memory_bytes() as f64 / f64::from(1 << 30)
        ),
        None if was_ready || is_out_of_memory => String::new(),
        None if status.and_then(|status| status.code()) == Some(EXIT_CANNOT_RUN) => {
            return Cause::Program { message: stderr_tail.trim().to_owned() };
        }
        None if signal.is_some() => {
            "this happened while the program was starting, before it ran any task".to_owned()
        }
        None if matches!(
            status.and_then(|status| status.code()),
            Some(EXIT_LINK_FAILED | EXIT_HELPER_FAILED)
        ) =>
        {
            "the worker could not start the program".to_owned()
        }
        None => "the program did not reach allhands::init(): in Rust, call that first in main, \
                 before arguments are read, or put #[allhands::main] on main"
            .to_owned(),
    };
    // Reading past the end of a truncated mapped file raises SIGBUS.
    if signal == Some(Signal::BUS.as_raw())
        && let Some(path) = changed()
    {
        return Cause::SourceChanged { path: path.display().to_string() };
    }
    let output = match stderr_tail.trim() {
        "" => String::new(),
        tail => format!("its last output: {tail}"),
    };
    // This also covers a program that does not start: the agent decides after several tries that it
    // cannot run.
    Cause::ExecutorDied {
        signal,
        exit: status.and_then(|status| status.code()),
        stderr_tail: format!("{why}\n{output}").trim().to_owned(),
        deaths: 1,
    }
}
