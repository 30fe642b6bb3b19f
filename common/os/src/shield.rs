//! Lets a short piece of work end before the process does.
//!
//! Ctrl-C, `SIGTERM` and `SIGHUP` are put off if they would kill the process. If the program handles
//! one itself and then calls `exit`, that waits. Nothing helps against `SIGKILL` or `_exit`.

use std::ffi::c_int;
use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};

use crate::exit_status::{self, Step};
use crate::signal_action::{self, ENDING_SIGNALS};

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
        exit_status::add_step(Step::Shield, |_| forbid_and_wait());
        while WORKING.swap(own_id(), SeqCst) == own_id() {
            wait();
        }
        let shield = Self(());
        ENDING_SIGNALS.into_iter().for_each(|signal| signal_action::install(signal, on_signal));
        (EXITING.load(SeqCst) != own_id()).then_some(shield)
    }
}

impl Drop for Shield {
    fn drop(&mut self) {
        // The handlers do not stay, since some libraries refuse to replace one.
        ENDING_SIGNALS.into_iter().for_each(|signal| signal_action::remove(signal, on_signal));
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

/// Lets no further [`Shield`] be raised, and waits for the one that is.
pub(crate) fn forbid_and_wait() {
    EXITING.store(own_id(), SeqCst);
    wait();
}

extern "C" fn on_signal(signal: c_int) {
    if signal_action::is_replaced(signal, on_signal) {
        return;
    }
    POSTPONED_SIGNAL.store(signal, SeqCst);
    if WORKING.load(SeqCst) != own_id() {
        signal_action::remove(signal, on_signal);
        send_postponed_signal();
    }
}

fn send_postponed_signal() {
    if let Some(signal) = Signal::from_named_raw(POSTPONED_SIGNAL.swap(0, SeqCst)) {
        _ = kill_process(getpid(), signal);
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
        for (ending, status) in [("signal", (Some(libc::SIGTERM), None)), ("exit", (None, Some(7)))]
        {
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output = child.arg("shielded_work").env(ENDING_VARIABLE, ending).output().unwrap();
            assert_eq!((output.status.signal(), output.status.code()), status);
            assert_eq!(output.stderr, b"finished");
        }
    }
}
