//! Acts as a container's init process, which must reap all orphaned processes, such as a task's
//! `sleep 1 &`.
//!
//! The worker cannot reap orphans itself: waiting for any child would steal exit statuses from the
//! threads that wait for executors. So the worker runs as a child of this process.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) fn is_init_process() -> bool {
    getpid().is_init()
}

/// Runs this command again as a child process, forwards signals to the child, and returns the
/// child's exit code.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut ended = signal(SignalKind::child())?;
        let mut command = Command::new(std::env::current_exe()?);
        // The child gets its own process group, so that it does not receive a Ctrl-C twice.
        command.args(std::env::args_os().skip(1)).process_group(0);
        let child = Pid::from_child(
            &command.spawn().context("cannot start this command as a child of process 1")?,
        );
        loop {
            tokio::select! {
                _ = terminate.recv() => kill_process(child, Signal::TERM)?,
                _ = interrupt.recv() => kill_process(child, Signal::INT)?,
                _ = ended.recv() => {}
            }
            while let Some((process, status)) = wait(WaitOptions::NOHANG)? {
                if process == child {
                    let code =
                        status.exit_status().or_else(|| Some(128 + status.terminating_signal()?));
                    return Ok(code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)));
                }
            }
        }
    })
}
