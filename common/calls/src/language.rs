//! The language of this process's program, so that messages name only what its author knows.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_PYTHON: AtomicBool = AtomicBool::new(false);

/// Marks this process as a Python program, or as one of its executors.
pub fn set_python() {
    IS_PYTHON.store(true, Ordering::Relaxed);
}

pub fn is_python() -> bool {
    IS_PYTHON.load(Ordering::Relaxed)
}

/// Returns the text for the program's language.
pub fn rust_or_python<'a>(rust: &'a str, python: &'a str) -> &'a str {
    if is_python() { python } else { rust }
}
