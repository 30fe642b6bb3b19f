//! What a task without a value says to people, where others may depend on it or a history wants it: which call it was, and the error that its
//! function returned.

use std::cell::{Cell, RefCell};

thread_local! {
    /// Whether the tasks of this thread say it.
    static WANTED: Cell<bool> = const { Cell::new(false) };
    /// The error that the last one returned.
    static ERROR: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Whether the next tasks of this thread are to say it.
pub(super) fn want(wanted: bool) {
    WANTED.set(wanted);
}

/// A function has returned an error, which is made a text if anybody wants it.
pub fn note(text: impl FnOnce() -> String) {
    if WANTED.get() {
        ERROR.set(text());
    }
}

/// The error that was noted last.
pub(super) fn take() -> String {
    ERROR.take()
}
