//! Gives the program a process group of its own, as a shell does, so that its `kill 0` spares the
//! driver. If the driver dies, a guard kills that group. What has left the group becomes the
//! driver's child when its parent ends, so that the driver or its worker can find it.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::Pid;

use crate::orphans;

/// Kills the program's group if this process dies, and all that the program has left when it is
/// dropped.
#[derive(Debug)]
pub(super) struct Guard(Child);

impl Guard {
    pub(super) fn spawn(program: &mut Command) -> io::Result<(Child, Self)> {
        orphans::become_subreaper()?;
        let mut child = program.process_group(0).spawn()?;
        let mut guard = Command::new("/bin/sh");
        guard.arg("-c").arg(format!("read -r _; kill -s KILL -- -{}", child.id()));
        guard.env_clear().process_group(0).stdin(Stdio::piped()).stderr(Stdio::null());
        let guard = guard.spawn().inspect_err(|_| _ = child.kill())?;
        Ok((child, Self(guard)))
    }

    pub(super) fn process(&self) -> i32 {
        Pid::from_child(&self.0).as_raw_pid()
    }

    /// Reaps the processes that `program` has left, and that have ended.
    pub(super) fn reap_orphans(&self, program: &Child) {
        orphans::reap(|child| [&self.0, program].map(Pid::from_child).contains(&child));
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Waiting first closes the guard's standard input.
        _ = self.0.wait();
        orphans::kill_all();
    }
}
