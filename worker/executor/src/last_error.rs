//! Holds the text of the error that a task's function returned. It is formatted only if dependent tasks or the history may show
//! it.

use std::cell::{Cell, RefCell};

thread_local! {
    /// Whether errors of this thread's tasks are formatted.
    static WANTED: Cell<bool> = const { Cell::new(false) };
    /// The text of the last error.
    static ERROR: RefCell<String> = const { RefCell::new(String::new()) };
    /// Whether the task has given that text itself.
    static IS_FINAL: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether errors of this thread's next tasks are formatted.
pub(super) fn want(wanted: bool) {
    WANTED.set(wanted);
}

/// Records the error that a function returned. `text` is called only if the error is wanted.
pub fn note(text: impl FnOnce() -> String) {
    if WANTED.get() && !IS_FINAL.get() {
        ERROR.set(text());
    }
}

/// Sets the text of the error that the running task is about to return, in place of the encoded error's.
pub fn note_verbatim(text: String) {
    ERROR.set(text);
    IS_FINAL.set(true);
}

/// The error that was noted last.
pub(super) fn take() -> String {
    IS_FINAL.set(false);
    ERROR.take()
}
