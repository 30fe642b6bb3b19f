//! Notices to the program's user, on standard error.

use std::fmt::Display;
use std::io::Write;

/// Prints `text`. Write errors are ignored: a closed standard error must not fail a call.
pub fn notice(text: impl Display) {
    // Tasks share the stream, and could print between two writes.
    _ = std::io::stderr().write_all(format!("allhands: {text}\n").as_bytes());
}
