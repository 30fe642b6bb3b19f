//! Counters for what tasks have done. They are files, because each task may run in another process.

use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Held for each append, since those of two threads can overwrite each other under Wine.
pub(crate) static APPENDING: Mutex<()> = Mutex::new(());

/// Increments the counter in `file`, and returns its new value. Concurrent callers get different
/// values.
pub(crate) fn tally(file: &Path) -> u64 {
    let _turn = APPENDING.lock();
    let mut opened = std::fs::OpenOptions::new().create(true).append(true).open(file).unwrap();
    opened.write_all(b".").unwrap();
    // The position is the end of this write, even if others have appended since.
    opened.stream_position().unwrap()
}

/// The value of the counter in `file`.
pub(crate) fn counted(file: &Path) -> u64 {
    std::fs::metadata(file).map_or(0, |file| file.len())
}

/// A path for a counter, in a new temporary directory.
pub(crate) fn file() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tally");
    (directory, file)
}
