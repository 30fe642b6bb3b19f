//! The files of a SQLite database. Its journal or log holds pages of one version of the database,
//! and corrupts any other: <https://sqlite.org/howtocorrupt.html#mispairing_database_files_and_hot_journals>.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::disk::{Open, disk};

/// The ends of the names of the rollback journal, the write-ahead log, and that log's index.
const SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b"-shm"];

/// How a database, a journal and the two kinds of log begin.
const MAGIC_NUMBERS: [&[u8]; 4] = [
    b"SQLite format 3\0",
    b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7",
    b"\x37\x7f\x06\x82",
    b"\x37\x7f\x06\x83",
];

/// The size of a database is a multiple of this.
pub const PAGE_BYTES_MIN: u64 = 512;

/// The database, if `path` is named like its journal, log or index.
pub fn database_of(path: &Path) -> Option<&Path> {
    let name = path.file_name()?.as_bytes();
    let suffix = SUFFIXES.iter().find(|end| name.ends_with(end) && name.len() > end.len())?;
    Some(OsStr::from_bytes(path.as_os_str().as_bytes().strip_suffix(*suffix)?).as_ref())
}

/// A database, its journal, its log and its index.
pub fn files_of(database: &Path) -> [PathBuf; 4] {
    let [journal, log, index] = SUFFIXES.map(|suffix| {
        OsStr::from_bytes(&[database.as_os_str().as_bytes(), suffix].concat()).into()
    });
    [database.into(), journal, log, index]
}

/// Whether the file at `path` begins like a database, a journal or a log.
pub fn is_sqlite_file(path: &Path) -> bool {
    let mut start = Vec::new();
    disk().open(path, Open::Read).and_then(|file| file.take(16).read_to_end(&mut start)).is_ok()
        && MAGIC_NUMBERS.iter().any(|magic| start.starts_with(magic))
}
