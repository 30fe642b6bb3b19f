//! Notices to the program's user, on standard error.

use std::fmt::Display;
use std::io::Write;

/// Prints `text`. Write errors are ignored: a closed standard error must not fail a call.
pub fn notice(text: impl Display) {
    _ = writeln!(std::io::stderr(), "allhands: {text}");
}
