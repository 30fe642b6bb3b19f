//! Errors of files used in place. Each says whether trying again can help.

use std::io;
use std::path::PathBuf;

use allhands_common::blob::ManifestError;

use crate::map::MapError;

/// Why a file cannot be used in place.
#[derive(Debug, thiserror::Error)]
pub enum InPlaceError {
    /// An I/O error.
    #[error("cannot use the file {path}: {what} failed")]
    Io {
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// It is a directory, a pipe, or the like. Trying again cannot help.
    #[error(
        "{path} is not a regular file: give the path of one, or, for a pipe or device, read its \
         content and store that with `put`"
    )]
    NotAFile { path: PathBuf },
    /// The file has changed. Opening it again helps once nobody writes it.
    #[error(
        "{path} was changed after it was opened: open it again, and do not modify a file while a \
         shared array uses it"
    )]
    Changed { path: PathBuf },
    /// The position is beyond the file's end. Trying again cannot help.
    #[error("{path} has {bytes} bytes, so offset {at} is out of range")]
    OutOfRange {
        path: PathBuf,
        bytes: u64,
        /// The requested position.
        at: u64,
    },
    /// The file cannot be memory-mapped.
    #[error("cannot map {path}")]
    Map {
        path: PathBuf,
        #[source]
        source: MapError,
    },
    /// The file exceeds the maximum size of a blob. Trying again cannot help.
    #[error("{path} is too large to transfer")]
    TooLarge {
        path: PathBuf,
        #[source]
        source: ManifestError,
    },
}
