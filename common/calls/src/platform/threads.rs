//! The platform of a build whose tasks run on the program's threads.

mod file;
mod memory;

use std::io;
use std::thread::{Builder, JoinHandle};

pub use self::file::{FileInPlace, InPlaceError};
pub use self::memory::{Blob, FileRange, Map, PrivateMap};

pub type ReadError = io::Error;

pub fn allocate_buffer(bytes: usize) -> Vec<u8> {
    Vec::with_capacity(bytes)
}

/// Starts a thread that belongs to allhands.
///
/// # Errors
/// The system has no thread to spare.
pub fn spawn_own_thread<T: Send + 'static>(
    builder: Builder,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    builder.spawn(work)
}

/// Without a process of its own, a task has no last words: the previous panic hook prints them.
pub(crate) mod abort_message {
    pub(crate) const fn record(_: &str, _: usize) {}

    pub(crate) const fn clear() {}
}
