//! Processes that a task has started and that left the process group of their executor, as `setsid`
//! and daemons do.
//!
//! Such processes are recognised by the executor's [`Mark`], which they inherit.
//! The executor of a whole program
//! adopts its orphans, so those are found even if they have cleared their variables.

use std::path::Path;

use allhands_common::sorted::SortedSet;
use allhands_os::executor_mark::Mark;
use allhands_os::proc::{self, Stat};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

/// Kills all descendants of the executor that had `socket`.
pub(super) fn kill_descendants(socket: &Path) {
    for process in proc::processes().into_iter().flatten().filter_map(Pid::from_raw) {
        // Open a pidfd first, if the kernel has them: the process id may be reused a moment later.
        let held = pidfd_open(process, PidfdFlags::empty());

        // The mark's parent is ignored, since it may be the worker or a template.
        if Mark::of_process(process.as_raw_pid()).is_some_and(|mark| mark.socket == socket) {
            _ = match held {
                Ok(held) => pidfd_send_signal(held, Signal::KILL),
                Err(_) => kill_process(process, Signal::KILL),
            };
        }
    }
}

/// Stops `executor`, which has adopted its orphans, and kills every process below it.
pub(super) fn kill_adopted(executor: Pid) {
    // Otherwise it would report that its program was killed.
    _ = kill_process(executor, Signal::STOP);
    let mut found = SortedSet::from([executor.as_raw_pid()]);
    loop {
        let count = found.len();
        for process in proc::processes().into_iter().flatten() {
            if Stat::read(process).is_some_and(|stat| found.contains(&stat.parent_pid))
                && found.insert(process)
                && let Some(process) = Pid::from_raw(process)
            {
                _ = kill_process(process, Signal::KILL);
            }
        }
        if found.len() == count {
            return;
        }
    }
}
