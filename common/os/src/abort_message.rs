//! Prints a suppressed panic message if the panic goes on to abort the process.
//!
//! A panic hook cannot tell whether its panic will unwind: that depends on how the final program
//! was linked.

#![expect(unsafe_code, reason = "neither std nor rustix handles signals")]

use std::cell::RefCell;
use std::mem::MaybeUninit;
use std::ptr;
use std::sync::{Once, OnceLock};

thread_local! {
    static PANIC_MESSAGE: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The action for SIGABRT before [`record`] replaced it.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

/// Records `message`, to be printed if this thread's panic aborts the process. Call this in a panic
/// hook. Earlier messages are kept, up to `bytes_max` in all, because a panic that cannot unwind
/// causes a second panic.
pub fn record(message: &str, bytes_max: usize) {
    static INSTALLED: Once = Once::new();
    // `try_with` fails only while the thread is exiting.
    _ = PANIC_MESSAGE.try_with(|all| {
        let mut all = all.borrow_mut();
        all.push_str(message);
        let excess = all.ceil_char_boundary(all.len().saturating_sub(bytes_max));
        all.drain(..excess);
    });
    INSTALLED.call_once(|| {
        let mut before = MaybeUninit::uninit();
        // SAFETY: `before` has room for the current action, and a null action changes nothing.
        if unsafe { libc::sigaction(libc::SIGABRT, ptr::null(), before.as_mut_ptr()) } != 0 {
            return;
        }
        // SAFETY: `sigaction` returned 0, so it has initialised `before`.
        PREVIOUS_ACTION.get_or_init(|| unsafe { before.assume_init() });
        let handler = on_abort as extern "C" fn(libc::c_int) as libc::sighandler_t;
        // SAFETY: the handler has the right signature, takes no lock, and allocates nothing.
        unsafe { libc::signal(libc::SIGABRT, handler) };
    });
}

/// Discards the message of a panic that was caught.
pub fn clear() {
    PANIC_MESSAGE.take();
}

/// Prints the message, and passes the signal on to the previous action.
extern "C" fn on_abort(signal: libc::c_int) {
    if std::thread::panicking() {
        _ = PANIC_MESSAGE.try_with(|message| {
            let Ok(message) = message.try_borrow() else { return };
            // SAFETY: the pointer and the length are those of a borrowed string.
            unsafe { libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len()) };
        });
    }
    if let Some(before) = PREVIOUS_ACTION.get() {
        // SAFETY: the action is the one that `sigaction` returned.
        unsafe { libc::sigaction(signal, before, ptr::null_mut()) };
        // SAFETY: `raise` has no preconditions.
        unsafe { libc::raise(signal) };
    }
}
