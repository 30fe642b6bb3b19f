//! Ends the executor when its worker dies, by two independent means.
//!
//! Until the watch thread runs, the kernel sends SIGKILL when the parent dies. From then on the thread waits for the socket to
//! close *or* the worker's process to end (a child that the worker forked may hold the socket open), and kills the whole
//! process group. The kernel's signal is then switched off: it would kill only the executor, often before the socket closes,
//! and leave behind the processes that tasks have started.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, getpgrp, getpid, getppid, kill_current_process_group, kill_process,
    pidfd_open, set_parent_process_death_signal,
};

use crate::END;

/// The link in `/proc` to the worker's executable, if this process may read it.
static WORKER_EXE: OnceLock<String> = OnceLock::new();

/// Whether the worker lives. A dying process loses its executable before it closes any file, so no task notices its death sooner.
pub(super) fn is_worker_alive() -> bool {
    let error = WORKER_EXE.get().and_then(|exe| std::fs::read_link(exe).err());
    error.is_none_or(|error| error.kind() != io::ErrorKind::NotFound)
}

/// Asks the kernel to end this process with the worker.
pub(super) fn bind_to(worker: Pid) -> io::Result<()> {
    set_parent_process_death_signal(Some(END))?;
    let exe = format!("/proc/{}/exe", worker.as_raw_pid());
    if std::fs::read_link(&exe).is_ok() {
        _ = WORKER_EXE.set(exe);
    }
    if getppid() != Some(worker) {
        return Err(io::Error::other("the worker has already exited"));
    }
    Ok(())
}

/// Ends this process and all of its group when the other end of `socket`, or `worker`, is gone.
pub(super) fn watch(worker: Pid, socket: OwnedFd) -> io::Result<()> {
    let process = pidfd_open(worker, PidfdFlags::empty()).ok();
    std::thread::Builder::new().name("allhands-watch".into()).stack_size(64 << 10).spawn(
        move || {
            wait(&socket, process.as_ref());
            end_group();
        },
    )?;
    Ok(set_parent_process_death_signal(None)?)
}

fn wait(socket: &OwnedFd, process: Option<&OwnedFd>) {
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
pub(super) fn end_group() -> ! {
    if getpgrp() == getpid() {
        _ = kill_current_process_group(END);
    }
    _ = kill_process(getpid(), END);
    loop {
        std::thread::park();
    }
}
