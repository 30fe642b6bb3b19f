//! Lets a short piece of work end before the process does.
//!
//! Ctrl-C, `SIGTERM` and `SIGHUP` are put off if they would kill the process. If the program handles
//! one itself and then calls `exit`, that waits. Nothing helps against `SIGKILL` or `_exit`.

#![expect(unsafe_code, reason = "rustix has neither signal handlers nor exit handlers")]

use std::ffi::c_int;
use std::sync::Once;
use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use libc::{SIG_DFL, SIGHUP, SIGINT, SIGTERM, sighandler_t};
use rustix::process::{Signal, getpid, kill_process};

const SIGNALS: [c_int; 3] = [SIGHUP, SIGINT, SIGTERM];

/// The process in which shielded work runs, and the one that is exiting. These are no mutex and no
/// flag, because a forked child would inherit those.
static WORKING: AtomicI32 = AtomicI32::new(0);
static EXITING: AtomicI32 = AtomicI32::new(0);

static POSTPONED_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Puts off the end of the process while it exists. Only one exists at a time.
#[derive(Debug)]
pub struct Shield(());

impl Shield {
    /// Returns `None` if the process is exiting already.
    pub fn raise() -> Option<Self> {
        static REGISTER: Once = Once::new();
        // SAFETY: the handler is a plain function that does not unwind.
        REGISTER.call_once(|| _ = unsafe { libc::atexit(on_exit) });
        while WORKING.swap(own_id(), SeqCst) == own_id() {
            wait();
        }
        let shield = Self(());
        SIGNALS.into_iter().for_each(|signal| swap_handler(signal, SIG_DFL, our_handler()));
        (EXITING.load(SeqCst) != own_id()).then_some(shield)
    }
}

impl Drop for Shield {
    fn drop(&mut self) {
        // The handlers do not stay, since some libraries refuse to replace one.
        SIGNALS.into_iter().for_each(|signal| swap_handler(signal, our_handler(), SIG_DFL));
        WORKING.store(0, SeqCst);
        send_postponed_signal();
    }
}

/// Returns when this process has no [`Shield`].
#[expect(clippy::disallowed_methods, reason = "a condition variable would not survive a fork")]
pub fn wait() {
    while WORKING.load(SeqCst) == own_id() {
        std::thread::sleep(Duration::from_micros(200));
    }
}

fn own_id() -> i32 {
    getpid().as_raw_pid()
}

extern "C" fn on_exit() {
    EXITING.store(own_id(), SeqCst);
    wait();
}

extern "C" fn on_signal(signal: c_int) {
    // A handler that the program has installed meanwhile may call the one that it has replaced.
    if ![SIG_DFL, our_handler()].contains(&action_of(signal).sa_sigaction) {
        return;
    }
    POSTPONED_SIGNAL.store(signal, SeqCst);
    if WORKING.load(SeqCst) != own_id() {
        swap_handler(signal, our_handler(), SIG_DFL);
        send_postponed_signal();
    }
}

fn send_postponed_signal() {
    if let Some(signal) = Signal::from_named_raw(POSTPONED_SIGNAL.swap(0, SeqCst)) {
        _ = kill_process(getpid(), signal);
    }
}

fn our_handler() -> sighandler_t {
    on_signal as *const () as sighandler_t
}

fn action_of(signal: c_int) -> libc::sigaction {
    // SAFETY: all zeros are a valid action.
    let mut action = unsafe { std::mem::zeroed() };
    // SAFETY: the action is valid for writing, and nothing is installed.
    unsafe { libc::sigaction(signal, std::ptr::null(), &raw mut action) };
    action
}

/// Installs the handler `new` if `signal` has the handler `old`.
fn swap_handler(signal: c_int, old: sighandler_t, new: sighandler_t) {
    let mut action = action_of(signal);
    if action.sa_sigaction == old {
        action.sa_sigaction = new;
        action.sa_flags = libc::SA_RESTART;
        // SAFETY: `new` is the default or `on_signal`, which only uses atomics and system calls.
        unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    const ENDING_VARIABLE: &str = "SHIELD_TEST_ENDING";

    #[test]
    #[expect(clippy::disallowed_methods, clippy::exit, reason = "the child ends in this way")]
    fn shielded_work_ends_before_a_signal_or_an_exit_ends_the_process() {
        if let Ok(ending) = std::env::var(ENDING_VARIABLE) {
            let _shield = Shield::raise().unwrap();
            if ending == "signal" {
                kill_process(getpid(), Signal::TERM).unwrap();
                while POSTPONED_SIGNAL.load(SeqCst) == 0 {}
            } else {
                std::thread::spawn(|| std::process::exit(7));
                while EXITING.load(SeqCst) == 0 {}
            }
            rustix::io::write(std::io::stderr(), b"finished").unwrap();
            drop(_shield);
            loop {
                std::thread::park();
            }
        }
        for (ending, status) in [("signal", (Some(SIGTERM), None)), ("exit", (None, Some(7)))] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output = child.arg("shielded_work").env(ENDING_VARIABLE, ending).output().unwrap();
            assert_eq!((output.status.signal(), output.status.code()), status);
            assert_eq!(output.stderr, b"finished");
        }
    }
}
