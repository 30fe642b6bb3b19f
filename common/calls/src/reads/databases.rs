//! SQLite keeps the latest commits of a database in a log beside it, and an index of that log. Even
//! a reader makes and removes both.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A log is an input although the call has made it. An empty one counts as missing.
pub(super) fn is_log(path: &Path) -> bool {
    is_beside_database(path, b"-wal")
}

/// An index follows from its log, and is no input.
pub(super) fn is_index(path: &Path) -> bool {
    is_beside_database(path, b"-shm")
}

fn is_beside_database(path: &Path, suffix: &[u8]) -> bool {
    let database = path.as_os_str().as_bytes().strip_suffix(suffix);
    database.is_some_and(|database| Path::new(OsStr::from_bytes(database)).is_file())
}
