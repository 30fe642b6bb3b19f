//! Processes that a task has started and that left the process group of their executor, as `setsid` and daemons do.
//!
//! The executor's `TMPDIR` marks them: it is that executor's alone, and whoever is started inherits it.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// Ends all whose `TMPDIR` is `scratch`.
pub(super) fn end(scratch: &Path) {
    let mark = [b"TMPDIR=", scratch.as_os_str().as_bytes()].concat();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for process in numbers.filter_map(Pid::from_raw) {
        // Held before it is looked at: the number may be another's a moment later.
        let Ok(held) = pidfd_open(process, PidfdFlags::empty()) else { continue };
        let variables = fs::read(format!("/proc/{process}/environ")).unwrap_or_default();
        if variables.split(|byte| *byte == 0).any(|variable| variable == mark) {
            _ = pidfd_send_signal(held, Signal::KILL);
        }
    }
}
