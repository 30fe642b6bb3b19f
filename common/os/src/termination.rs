//! Lets a process say goodbye before Ctrl-C, `SIGTERM` or `SIGHUP` kills it.
//!
//! The handler only wakes a thread, which calls the farewell and then lets the signal kill the
//! process after all. A signal that the program handles or ignores is left alone, also if the
//! program installs its handler later.

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicI32, AtomicU32};

use rustix::process::{Signal, getpid};
use rustix::thread::futex;

use crate::exit_status::{self, Step};
use crate::shield;
use crate::signal_action::{self, ENDING_SIGNALS};

/// The process that has the thread. A forked child inherits only the handler.
static WATCHED_PROCESS: AtomicI32 = AtomicI32::new(0);

/// The number of the first signal, or 0. The thread waits for this to change.
static RECEIVED: AtomicU32 = AtomicU32::new(0);

/// Has `farewell` called before a signal kills this process. It must return in bounded time. Only
/// the first `farewell` counts, but each call covers the signals that have their default action
/// now.
pub fn watch(farewell: fn(Signal)) {
    static HAS_THREAD: OnceLock<bool> = OnceLock::new();
    let has_thread = HAS_THREAD.get_or_init(|| {
        WATCHED_PROCESS.store(getpid().as_raw_pid(), SeqCst);
        let thread = std::thread::Builder::new().name("allhands-signal".into());
        thread.spawn(move || await_signal(farewell)).is_ok()
    });

    if *has_thread {
        exit_status::add_step(Step::Signal, |_| yield_to_signal());
        ENDING_SIGNALS.into_iter().for_each(|signal| signal_action::install(signal, on_signal));
    }
}

/// The signal that is about to kill this process.
pub fn pending_signal() -> Option<Signal> {
    Signal::from_named_raw(RECEIVED.load(SeqCst).cast_signed()).filter(|_| is_watched())
}

/// Never returns if a signal is about to kill this process, which must not exit in another way.
fn yield_to_signal() {
    while pending_signal().is_some() {
        _ = futex::wait(&AtomicU32::new(0), futex::Flags::PRIVATE, 0, None);
    }
}

fn is_watched() -> bool {
    WATCHED_PROCESS.load(SeqCst) == getpid().as_raw_pid()
}

fn await_signal(farewell: fn(Signal)) {
    let signal = loop {
        match pending_signal() {
            Some(signal) => break signal,
            None => _ = futex::wait(&RECEIVED, futex::Flags::PRIVATE, 0, None),
        }
    };

    // Even after a panic, the process must die.
    _ = std::panic::catch_unwind(|| farewell(signal));

    shield::forbid_and_wait();
    signal_action::die_by(signal.as_raw());
}

extern "C" fn on_signal(signal: c_int) {
    if signal_action::is_replaced(signal, on_signal) {
        return;
    }
    if !is_watched() {
        signal_action::die_by(signal);
    }

    // A second signal does not cut the farewell short, since `timeout` always sends two.
    _ = RECEIVED.compare_exchange(0, signal.cast_unsigned(), SeqCst, SeqCst);
    _ = futex::wake(&RECEIVED, futex::Flags::PRIVATE, 1);
}
