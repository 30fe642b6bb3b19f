//! Ends the executor when its worker dies, by two independent means.
//!
//! Until the watch thread runs, the kernel sends SIGKILL when the parent dies. From then on the
//! thread waits for the socket to close *or* the worker's process to end (a child that the worker
//! forked may hold the socket open), and kills the whole process group. The kernel's signal is then
//! switched off: it would kill only the executor, often before the socket closes, and leave behind
//! the processes that tasks have started.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;

use allhands_os::{own_threads, proc};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, getpgrp, getpid, getppid, kill_current_process_group, kill_process,
    pidfd_open, set_parent_process_death_signal,
};

use crate::KILL_SIGNAL;

/// The worker's process id.
static WORKER_PID: OnceLock<Pid> = OnceLock::new();
/// The worker's `status` file in `/proc`, which is opened on first use.
static WORKER_STATUS_FILE: OnceLock<Option<File>> = OnceLock::new();

/// Whether the worker is known to be in good health. Ends this process if a signal is killing the
/// worker.
///
/// A large worker process dies slowly. Tasks can see its children die and its sockets close while
/// it still exists.
pub(super) fn is_worker_alive() -> bool {
    let open = || proc::open_status_file(WORKER_PID.get()?.as_raw_pid());
    let mut status = [0; 8 << 10];
    let read =
        WORKER_STATUS_FILE.get_or_init(open).as_ref().map(|file| file.read_at(&mut status, 0));
    let status = String::from_utf8_lossy(&status[..read.and_then(Result::ok).unwrap_or(0)]);
    if is_being_killed(&status) {
        kill_process_group();
    }
    // An exiting process loses its memory before it closes any file.
    status.contains("\nVmSize:")
}

/// Whether a process's `status` shows a fatal signal. Such a signal stays pending until the process
/// is gone.
fn is_being_killed(status: &str) -> bool {
    let mask = |name| {
        let digits = status.split_once(name).and_then(|(_, rest)| rest.lines().next());
        digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or(0)
    };
    let fatal = [Signal::HUP, Signal::INT, Signal::KILL, Signal::TERM, Signal::USR1, Signal::USR2];
    let pending = mask("ShdPnd:") & fatal.iter().fold(0, |all, one| all | 1 << (one.as_raw() - 1));
    pending != 0 && pending & !(mask("SigBlk:") | mask("SigIgn:") | mask("SigCgt:")) != 0
}

/// Asks the kernel to end this process with the worker.
pub(super) fn die_with_worker(worker: Pid) -> io::Result<()> {
    set_parent_process_death_signal(Some(KILL_SIGNAL))?;
    _ = WORKER_PID.set(worker);
    if getppid() != Some(worker) {
        return Err(io::Error::other("the worker has already exited"));
    }
    Ok(())
}

/// Ends this process and all of its group when the other end of `socket`, or `worker`, is gone.
pub(super) fn watch(worker: Pid, socket: OwnedFd) -> io::Result<()> {
    let process = pidfd_open(worker, PidfdFlags::empty()).ok();
    let thread = std::thread::Builder::new().name("allhands-watch".into()).stack_size(64 << 10);
    own_threads::spawn(thread, move || {
        wait_for_worker_exit(&socket, process.as_ref());
        kill_process_group();
    })?;
    Ok(set_parent_process_death_signal(None)?)
}

fn wait_for_worker_exit(socket: &OwnedFd, process: Option<&OwnedFd>) {
    loop {
        let mut waiting = vec![PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::RDHUP)];
        waiting.extend(
            process.map(|process| PollFd::from_borrowed_fd(process.as_fd(), PollFlags::IN)),
        );
        match poll(&mut waiting, None) {
            Err(Errno::INTR) => {}
            Ok(_) | Err(_) => return,
        }
    }
}

/// Kills everything that was started here, and this process.
pub(super) fn kill_process_group() -> ! {
    if getpgrp() == getpid() {
        _ = kill_current_process_group(KILL_SIGNAL);
    }
    _ = kill_process(getpid(), KILL_SIGNAL);
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn process_counts_as_killed_as_soon_as_the_signal_is_sent() {
        for signal in [Signal::KILL, Signal::TERM] {
            let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
            let path = format!("/proc/{}/status", child.id());
            let is_killed = || is_being_killed(&std::fs::read_to_string(&path).unwrap());
            let before = is_killed();
            kill_process(Pid::from_child(&child), signal).unwrap();
            assert_eq!((before, is_killed()), (false, true));
            child.wait().unwrap();
        }
    }
}
