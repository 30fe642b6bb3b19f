//! Explains the crash of a program that reads a mapped file which was truncated.

use std::mem::MaybeUninit;
use std::ptr;
use std::sync::{Once, OnceLock};

/// The message printed on SIGBUS.
const SIGBUS_MESSAGE: &str = "allhands: SIGBUS: this program read past the end of a mapped file. \
     The file behind a shared array was truncated, or a disk has failed. Do not modify a file \
     while a shared array uses it.\n";

/// The SIGBUS action before [`install_handler`] replaced it.
static PREVIOUS_SIGBUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

/// Installs a SIGBUS handler that explains the crash if a mapped file was truncated. The process
/// still dies, because the map has no bytes to show.
#[expect(unsafe_code, reason = "signals are the system's only way to say it")]
pub fn install_handler() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let mut before = MaybeUninit::uninit();
        // SAFETY: `before` has room for the current action, and a null action changes nothing.
        if unsafe { libc::sigaction(libc::SIGBUS, ptr::null(), before.as_mut_ptr()) } != 0 {
            return;
        }
        // SAFETY: `sigaction` returned 0, so it has initialised `before`.
        let before = PREVIOUS_SIGBUS_ACTION.get_or_init(|| unsafe { before.assume_init() });
        let mut action = *before;
        action.sa_sigaction = on_sigbus as *const () as usize;
        action.sa_flags |= libc::SA_SIGINFO;
        // SAFETY: the handler has the signature that SA_SIGINFO requires. It only calls `write` and
        // `sigaction`, which are async-signal-safe.
        unsafe { libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut()) };
    });
}

/// Prints the message and restores the previous action. The faulting read is then repeated, and
/// ends the process as usual.
#[expect(unsafe_code, reason = "signals are the system's only way to say it")]
extern "C" fn on_sigbus(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the pointer and length are those of a static string.
    unsafe {
        libc::write(libc::STDERR_FILENO, SIGBUS_MESSAGE.as_ptr().cast(), SIGBUS_MESSAGE.len())
    };
    if let Some(before) = PREVIOUS_SIGBUS_ACTION.get() {
        // SAFETY: the action is the one that `sigaction` returned.
        unsafe { libc::sigaction(libc::SIGBUS, before, ptr::null_mut()) };
    }
}
