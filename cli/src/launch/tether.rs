//! Makes a process exit with its parent, even if the parent is killed.
//!
//! Two mechanisms are used. The kernel kills the process when its direct parent dies
//! (`PR_SET_PDEATHSIG`). In case the kernel has cleared that setting, the process also exits when
//! its standard input closes, which is a pipe that only the parent holds open.

use std::io::{Read, stdin};

use allhands_common::chain::chain;
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use crate::args::Tether;
use crate::exit;

impl Tether {
    /// Ties this process to its parent, if `--tether` was given.
    pub(crate) fn tie_to_parent(&self) -> anyhow::Result<()> {
        let Some(parent) = self.parent else {
            return Ok(());
        };
        set_parent_process_death_signal(Some(Signal::KILL))
            .context("cannot ask the kernel to kill this process when its parent exits")?;
        let alive = i32::try_from(parent).ok().and_then(Pid::from_raw) == getppid();
        ensure!(alive, "cannot start: the parent process ({parent}) has already exited");
        std::thread::Builder::new()
            .name("tether".into())
            .spawn(exit_when_stdin_closes)
            .context("cannot start the thread that watches the parent")?;
        Ok(())
    }

    /// Leaves a daemon's error where its parent finds it, if `--error-file` was given.
    pub(crate) fn pass_on(&self, result: anyhow::Result<()>) -> anyhow::Result<()> {
        if let (Err(error), Some(path)) = (&result, &self.error_file) {
            // If this fails, the parent shows the end of the log.
            _ = std::fs::write(path, chain(&**error));
        }
        result
    }
}

#[expect(
    clippy::exit,
    clippy::disallowed_methods,
    reason = "the parent was killed, and this process must not outlive it"
)]
fn exit_when_stdin_closes() {
    let mut byte = [0];
    while matches!(stdin().read(&mut byte), Ok(1..)) {}
    std::process::exit(exit::INTERRUPTED.into())
}
