//! The process's exit handler. It runs the last [steps](Step) in a fixed order, and turns a success
//! into a failure after an error that no caller could be given.

#![expect(unsafe_code, reason = "std has no handlers for the exit")]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The process that is to fail. A forked child inherits the handler, but not the failure.
static FAILING_PROCESS: AtomicU32 = AtomicU32::new(0);

/// What is done at the exit, in this order.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// Waits for the program's calls, and ends its sessions.
    Sessions,
    /// Reports the failures that nobody has read.
    Failures,
    /// Lets no more files arrive. The calls that were waited for may have sent some.
    Shield,
    /// Lets a signal that has come meanwhile end the process.
    Signal,
}

/// Does a step. It gets the exit status, if the C library tells that.
type Action = fn(Option<u8>);

/// The action of each step, and the process that has added it.
static STEPS: [OnceLock<(AtomicU32, Action)>; 4] = [const { OnceLock::new() }; 4];

/// Makes this process exit with the status 1 in place of 0.
pub fn fail_at_exit() {
    FAILING_PROCESS.store(std::process::id(), Ordering::SeqCst);
    register();
}

/// Has `action` called when this process exits, where it may still call [`fail_at_exit`]. Only the
/// first action of a step counts.
pub fn add_step(step: Step, action: Action) {
    let (owner, _) = STEPS[step as usize].get_or_init(|| (AtomicU32::new(0), action));
    owner.store(std::process::id(), Ordering::SeqCst);
    register();
}

fn register() {
    static IS_REGISTERED: OnceLock<()> = OnceLock::new();
    IS_REGISTERED.get_or_init(add_handler);
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn add_handler() {
    use std::ffi::{c_int, c_void};

    unsafe extern "C" {
        fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
    }
    extern "C" fn exits_with(status: c_int, _: *mut c_void) {
        exits(Some(status as u8));
    }
    // SAFETY: this is glibc's signature, and the handler ignores its argument.
    unsafe { on_exit(exits_with, std::ptr::null_mut()) };
}

/// Only glibc tells a handler the status.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn add_handler() {
    extern "C" fn exits_somehow() {
        if !are_other_threads_killed() {
            exits(None);
        }
    }
    // SAFETY: the handler is a plain function that does not unwind.
    unsafe { libc::atexit(exits_somehow) };
}

/// `process::exit` on Windows may get here after it has killed all other threads, in the midst of
/// whatever they were doing and with their locks held.
#[cfg(windows)]
fn are_other_threads_killed() -> bool {
    #[link(name = "ntdll")]
    unsafe extern "system" {
        safe fn RtlDllShutdownInProgress() -> u8;
    }
    RtlDllShutdownInProgress() != 0
}

#[cfg(not(any(windows, all(target_os = "linux", target_env = "gnu"))))]
const fn are_other_threads_killed() -> bool {
    false
}

fn exits(status: Option<u8>) {
    let process = std::process::id();
    for (owner, action) in STEPS.iter().filter_map(OnceLock::get) {
        if owner.load(Ordering::SeqCst) == process {
            action(status);
        }
    }

    if status.unwrap_or(0) == 0 && FAILING_PROCESS.load(Ordering::SeqCst) == process {
        // SAFETY: the process is exiting anyway.
        unsafe { exit_again() };
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
unsafe fn exit_again() {
    // SAFETY: glibc goes on with the remaining handlers, and takes the later status.
    unsafe { libc::exit(1) }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
unsafe fn exit_again() {
    // SAFETY: neither function has preconditions.
    unsafe { libc::fflush(std::ptr::null_mut()) };
    // SAFETY: as above.
    unsafe { libc::_exit(1) }
}
