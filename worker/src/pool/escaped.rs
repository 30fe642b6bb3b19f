//! Processes that a task has started and that left the process group of their executor, as `setsid`
//! and daemons do.
//!
//! Such processes are recognised by the environment variable with the executor's socket path, which
//! is unique to the executor and inherited by its descendants.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use allhands_common::wire::executor::SOCKET_VARIABLE;
use allhands_os::proc;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

/// Kills all descendants of the executor that had `socket`.
pub(super) fn kill_descendants(socket: &Path) {
    // The variable has the form `NAME=PID:PATH`. The process id is ignored, since it may be the
    // worker's or a template's.
    let [name, path] = [[SOCKET_VARIABLE.as_bytes(), b"="], [b":", socket.as_os_str().as_bytes()]];
    let name = name.concat();
    let path = path.concat();
    let is_mark = |variable: &[u8]| variable.starts_with(&name) && variable.ends_with(&path);
    for process in proc::processes().into_iter().flatten().filter_map(Pid::from_raw) {
        // Open a pidfd first, if the kernel has them: the process id may be reused a moment later.
        let held = pidfd_open(process, PidfdFlags::empty());
        let variables = proc::initial_environment(process.as_raw_pid());
        if variables.split(|byte| *byte == 0).any(is_mark) {
            _ = match held {
                Ok(held) => pidfd_send_signal(held, Signal::KILL),
                Err(_) => kill_process(process, Signal::KILL),
            };
        }
    }
}
