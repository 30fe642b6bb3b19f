//! Stack traces without ptrace: the worker signals a thread of an executor, and the signal handler
//! writes that thread's stack trace to a file.
//!
//! A signal may interrupt anything, including the allocator. So the handler only forks, and the
//! child writes the trace. If the child hangs, the task is unaffected. Python installs its own
//! handler, which writes the Python stack and then calls this module's handler.
//!
//! The file gets [`BEGIN_MARK`] once the stack has been captured, then the text, then [`END_MARK`].

#![expect(unsafe_code, reason = "neither std nor rustix handles signals")]

use std::fs::File;
use std::hint::black_box;
use std::io::Write as _;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI32, Ordering};

use libc::{c_int, c_long};
use rustix::process::Pid;

/// Requests a stack trace. A process without a handler ignores this signal.
pub const DUMP_SIGNAL: c_int = libc::SIGWINCH;

/// Requests a stack trace and then parks the thread forever, because the process is about to be
/// killed. This is a real-time signal that libraries do not use.
pub const FINAL_DUMP_SIGNAL: c_int = 59;

pub const BEGIN_MARK: u8 = 1;
pub const END_MARK: u8 = 0;

/// The forked child that writes a stack trace is killed after this time.
const FORK_TIMEOUT_SECONDS: u32 = 5;

/// A function that formats the calling thread's stack trace.
pub type FormatStack = fn() -> String;

static DUMP_FILE_AND_FORMATTER: OnceLock<(File, Option<FormatStack>)> = OnceLock::new();

/// The process id of the latest forked child. It is reaped before the next fork.
static LAST_CHILD_PID: AtomicI32 = AtomicI32::new(0);

/// The path of an executor's stack trace file, which the worker creates beside the executor's
/// `socket`.
pub fn dump_path(socket: &Path) -> PathBuf {
    socket.with_file_name("stack")
}

/// Installs the signal handlers, which write into `file`. Only the first call counts. Returns the
/// descriptor that is written to.
pub fn install_handlers(file: File, describe: Option<FormatStack>) -> RawFd {
    let (file, _) = DUMP_FILE_AND_FORMATTER.get_or_init(|| {
        for signal in [DUMP_SIGNAL, FINAL_DUMP_SIGNAL] {
            // SAFETY: the handler has the right signature, and does nothing but system calls
            // outside the forked child. With `libc::signal`, interrupted system calls are
            // restarted.
            unsafe { libc::signal(signal, handle as extern "C" fn(c_int) as libc::sighandler_t) };
        }
        (file, describe)
    });
    file.as_raw_fd()
}

/// Whether this process has installed the signal handlers.
pub fn has_handlers() -> bool {
    DUMP_FILE_AND_FORMATTER.get().is_some()
}

/// Sends `signal` to `thread`. Returns `false` if that fails, for example because `process` has no
/// such thread.
pub fn request_dump(process: Pid, thread: Pid, signal: c_int) -> bool {
    let [process, thread, signal] =
        [process.as_raw_pid(), thread.as_raw_pid(), signal].map(c_long::from);
    // SAFETY: `tgkill` takes only integers.
    unsafe { libc::syscall(libc::SYS_tgkill, process, thread, signal) == 0 }
}

extern "C" fn handle(signal: c_int) {
    // SAFETY: `__errno_location` has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: the pointer is to this thread's `errno`.
    let before = unsafe { *errno };
    match DUMP_FILE_AND_FORMATTER.get() {
        Some((file, Some(describe))) => dump_in_fork(file, *describe),
        Some((file, None)) => _ = rustix::io::write(file, &[END_MARK]),
        None => {}
    }
    if signal == FINAL_DUMP_SIGNAL {
        loop {
            rustix::event::pause();
        }
    }
    // SAFETY: the pointer is to this thread's `errno`.
    unsafe { *errno = before };
}

fn dump_in_fork(mut file: &File, describe: FormatStack) {
    let earlier = LAST_CHILD_PID.swap(0, Ordering::Relaxed);
    if earlier > 0 {
        // SAFETY: only this handler reaps the child, so the process id cannot have been reused.
        unsafe { libc::kill(earlier, libc::SIGKILL) };
        // SAFETY: `waitpid` accepts a null status pointer.
        unsafe { libc::waitpid(earlier, null_mut(), libc::__WALL) };
    }
    const UNUSED_ARGUMENT: c_long = 0;
    // SAFETY: `clone` without flags is a fork that takes none of libc's locks. The task cannot
    // notice the child through `SIGCHLD` or `wait`. The child has its own copy of the memory, and
    // never returns from this function.
    let child_pid = unsafe {
        libc::syscall(
            libc::SYS_clone,
            UNUSED_ARGUMENT,
            UNUSED_ARGUMENT,
            UNUSED_ARGUMENT,
            UNUSED_ARGUMENT,
            UNUSED_ARGUMENT,
        )
    };
    if child_pid != 0 {
        return LAST_CHILD_PID.store(child_pid as i32, Ordering::Relaxed);
    }
    // SAFETY: the default action needs no handler.
    unsafe { libc::signal(libc::SIGALRM, libc::SIG_DFL) };
    // SAFETY: `alarm` has no preconditions.
    unsafe { libc::alarm(FORK_TIMEOUT_SECONDS) };
    // If the allocator is locked, this hangs before `BEGIN_MARK` is written, and the worker sends
    // the signal again.
    drop(black_box(Vec::<u8>::with_capacity(64 << 10)));
    _ = file.write_all(&[BEGIN_MARK]);
    _ = file.write_all(&[describe().as_bytes(), &[END_MARK]].concat());
    // SAFETY: `_exit` ends the child without running the program's exit handlers.
    unsafe { libc::_exit(0) }
}
