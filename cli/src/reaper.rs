//! Acts as a container's init process, which inherits every orphan, such as a task's `sleep 1 &`,
//! and must reap them.
//!
//! A worker cannot reap them itself, since it would steal the exit statuses of its executors from
//! the threads that wait for them. So the worker runs as a child process.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) fn is_init_process() -> bool {
    getpid().is_init()
}

/// Runs this command again as a child, passes signals on, and ends with it.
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
