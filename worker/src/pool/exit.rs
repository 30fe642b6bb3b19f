//! Waits for an executor's process to exit, without reaping it.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use allhands_os::proc;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A wait usually begins when the executor's socket has closed, so the first checks come quickly.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

pub(super) enum ExitWatch {
    Pidfd(AsyncFd<OwnedFd>),
    /// Kernels before 5.3 have no `pidfd_open`, and old container runtimes forbid it. `SIGCHLD`
    /// would not do: it belongs to the program, and a template's forks are not our children.
    Polled(Pid),
}

impl ExitWatch {
    pub(super) fn new(process: Pid) -> io::Result<Self> {
        match pidfd_open(process, PidfdFlags::empty()) {
            Err(Errno::NOSYS | Errno::PERM) => Ok(Self::Polled(process)),
            #[expect(
                deprecated,
                reason = "its successor is unsafe, for types that are not an OwnedFd"
            )]
            pidfd => AsyncFd::with_interest(pidfd?, Interest::READABLE).map(Self::Pidfd),
        }
    }

    /// Returns when the process has exited. Cancel-safe.
    pub(super) async fn wait(&self) {
        match self {
            Self::Pidfd(pidfd) => _ = pidfd.readable().await,
            Self::Polled(process) => {
                let mut interval = POLL_INTERVAL_MIN;
                loop {
                    tokio::time::sleep(interval).await;
                    if proc::has_exited(*process) {
                        return;
                    }
                    interval = POLL_INTERVAL_MAX.min(interval * 2);
                }
            }
        }
    }
}
