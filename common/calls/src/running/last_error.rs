//! Holds the text of the error that a task's function returned. It is formatted only if dependent
//! tasks or the history may show it.

use std::cell::{Cell, RefCell};

thread_local! {
    /// Whether errors of this thread's tasks are formatted.
    static SHOULD_FORMAT: Cell<bool> = const { Cell::new(false) };
    /// The text of the last error.
    static ERROR_TEXT: RefCell<String> = const { RefCell::new(String::new()) };
    /// Whether the task has set the error text itself.
    static IS_SET_BY_TASK: Cell<bool> = const { Cell::new(false) };
    /// The description of the failed call, if the task bundles several calls.
    static FAILED_CALL: Cell<Option<String>> = const { Cell::new(None) };
}

/// Sets whether errors of this thread's next tasks are formatted.
pub fn set_should_format(wanted: bool) {
    SHOULD_FORMAT.set(wanted);
}

/// Records the error that a function returned. `text` is called only if formatting is enabled.
pub fn record(text: impl FnOnce() -> String) {
    if SHOULD_FORMAT.get() && !IS_SET_BY_TASK.get() {
        ERROR_TEXT.set(text());
    }
}

/// Sets the text for the error that the running task is about to return. It overrides the text from
/// [`record`].
pub fn record_verbatim(text: String) {
    ERROR_TEXT.set(text);
    IS_SET_BY_TASK.set(true);
}

/// Records which call has failed in a task that bundles several. `text` is shown instead of the
/// task's own function and arguments.
pub fn note_failed_call(text: &str) {
    // The call must fit on the first line of the failure's description.
    FAILED_CALL.set(Some(text.replace('\n', " ")));
}

pub fn take_failed_call() -> Option<String> {
    FAILED_CALL.take()
}

/// Takes the text of the last recorded error.
pub fn take() -> String {
    IS_SET_BY_TASK.set(false);
    ERROR_TEXT.take()
}
