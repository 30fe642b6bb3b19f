//! Holds the text of the error that a task's function returned. It is formatted only if dependent tasks or the history may show
//! it.

use std::cell::{Cell, RefCell};

thread_local! {
    /// Whether errors of this thread's tasks are formatted.
    static WANTED: Cell<bool> = const { Cell::new(false) };
    /// The text of the last error.
    static ERROR: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Sets whether errors of this thread's next tasks are formatted.
pub(super) fn want(wanted: bool) {
    WANTED.set(wanted);
}

/// Records the error that a function returned. `text` is called only if the error is wanted.
pub fn note(text: impl FnOnce() -> String) {
    if WANTED.get() {
        ERROR.set(text());
    }
}

/// The error that was noted last.
pub(super) fn take() -> String {
    ERROR.take()
}
