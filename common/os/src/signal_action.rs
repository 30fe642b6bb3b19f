//! Reads and replaces the actions of the signals that ask a process to end.

#![expect(unsafe_code, reason = "rustix has no signal handlers")]

use std::ffi::c_int;

use libc::{SIG_DFL, SIGHUP, SIGINT, SIGTERM, sighandler_t};

pub(crate) const ENDING_SIGNALS: [c_int; 3] = [SIGHUP, SIGINT, SIGTERM];

/// A handler that uses only atomics and system calls.
pub(crate) type Handler = extern "C" fn(c_int);

/// Installs `handler`, unless the program handles or ignores `signal`.
pub(crate) fn install(signal: c_int, handler: Handler) {
    swap(signal, SIG_DFL, handler as sighandler_t);
}

/// Gives `signal` its default action again, unless the program has replaced `handler`.
pub(crate) fn remove(signal: c_int, handler: Handler) {
    swap(signal, handler as sighandler_t, SIG_DFL);
}

/// Whether the program has replaced `handler`. Its own handler may still call the replaced one, as
/// those of tokio and signal-hook do.
pub(crate) fn is_replaced(signal: c_int, handler: Handler) -> bool {
    ![SIG_DFL, handler as sighandler_t].contains(&action_of(signal).sa_sigaction)
}

/// Ends the process as the default action of `signal` does.
pub(crate) fn die_by(signal: c_int) -> ! {
    // SAFETY: all zeros are the empty set.
    let mut only_this = unsafe { std::mem::zeroed() };
    // SAFETY: the set is valid for writing.
    unsafe { libc::sigaddset(&raw mut only_this, signal) };
    // SAFETY: the set is valid, and the old one is not asked for.
    unsafe { libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const only_this, std::ptr::null_mut()) };

    // SAFETY: the default action is no function.
    unsafe { libc::signal(signal, SIG_DFL) };
    // SAFETY: this has no preconditions.
    unsafe { libc::raise(signal) };

    // The first process of a container does not die of its own signals.
    // SAFETY: this has no preconditions.
    unsafe { libc::_exit(128 + signal) }
}

fn action_of(signal: c_int) -> libc::sigaction {
    // SAFETY: all zeros are a valid action.
    let mut action = unsafe { std::mem::zeroed() };
    // SAFETY: the action is valid for writing, and nothing is installed.
    unsafe { libc::sigaction(signal, std::ptr::null(), &raw mut action) };
    action
}

/// Installs the handler `new` if `signal` has the handler `old`.
fn swap(signal: c_int, old: sighandler_t, new: sighandler_t) {
    let mut action = action_of(signal);
    if action.sa_sigaction == old {
        action.sa_sigaction = new;
        action.sa_flags = libc::SA_RESTART;
        // SAFETY: `new` is the default or a `Handler`.
        unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) };
    }
}
