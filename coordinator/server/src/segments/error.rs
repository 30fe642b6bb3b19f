//! One enum per operation on segments; each says whether trying again can help.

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
    /// The id is taken by other bytes: two entries of the log gave the same id. Trying again cannot
    /// help.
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
    /// The disk gave back other bytes than were written; another coordinator has them.
    #[error("task data segment {id} is damaged on disk, at byte {offset} of {path}")]
    Mismatch {
        id: SegmentId,
        path: PathBuf,
        /// Where its bytes begin.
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
