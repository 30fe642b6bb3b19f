//! The errors of the segment store, with one enum for each operation.

use std::io;
use std::path::PathBuf;

use allhands_common::id::SegmentId;

/// Why a segment was not stored.
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    /// Larger than a segment may be: it should have been a blob. Trying again cannot help.
    #[error(
        "task data segment {id} has {bytes} bytes, more than the limit of {max} (this is a bug in allhands)"
    )]
    TooLarge { id: SegmentId, bytes: usize, max: usize },
    /// A segment with this id but different bytes is already stored, so two log entries used the
    /// same id. Trying again cannot help.
    #[error(
        "task data segment {id} is already stored with different content (this is a bug in allhands)"
    )]
    Conflict { id: SegmentId },
    /// An earlier write or sync failed; the node must stop.
    #[error("cannot write task data: an earlier write to the disk failed")]
    Poisoned,
    /// This write failed; the node must stop.
    #[error(
        "cannot write task data to {path}: {source}; free space if the disk is full, then restart the coordinator"
    )]
    Io {
        id: SegmentId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Why a segment cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Not stored here: discarded, or never received.
    #[error("task data segment {id} is not stored on this coordinator")]
    Unknown { id: SegmentId },
    /// The bytes read from disk differ from those that were written. Other coordinators have intact
    /// copies.
    #[error("task data segment {id} is damaged on disk, at byte {offset} of {path}")]
    Mismatch {
        id: SegmentId,
        path: PathBuf,
        /// The segment's offset in the file.
        offset: u64,
    },
    /// An I/O error.
    #[error("cannot read task data segment {id} from {path}")]
    Io {
        id: SegmentId,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl ReadError {
    /// Converts to an `io::Error`, for other crates' traits. The kind tells a missing file from a
    /// damaged one.
    pub fn into_io(self) -> io::Error {
        let kind = match &self {
            Self::Unknown { .. } => io::ErrorKind::NotFound,
            Self::Mismatch { .. } => io::ErrorKind::InvalidData,
            Self::Io { source, .. } => source.kind(),
        };
        io::Error::new(kind, self)
    }
}

/// Why segments could not be made durable, linked or moved; the node must stop.
#[derive(Debug, thiserror::Error)]
pub enum MaintainError {
    /// An earlier write or sync failed.
    #[error("cannot write task data: an earlier write to the disk failed")]
    Poisoned,
    /// The state refers to a segment that is not here.
    #[error("task data segment {id} is still needed, but is not stored on this coordinator")]
    Missing { id: SegmentId },
    /// An I/O error.
    #[error("cannot maintain the task data files in {dir}: {what} failed")]
    Io {
        dir: PathBuf,
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// A segment could not be moved.
    #[error("cannot read task data while compacting its file")]
    Read(#[from] ReadError),
    /// A segment could not be written again.
    #[error("cannot write task data while compacting its file")]
    Append(#[from] AppendError),
}
