//! Errors of a link.

use std::sync::Arc;

use quinn::{ReadError, WriteError};

use crate::bulk::BulkMismatch;
use crate::codec::{DecodeError, EncodeError};
use crate::frame::FrameError;
use crate::net::cause::Cause;

/// Why sending or receiving a frame failed. Every variant names the peer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    #[error("a message to {peer} exceeds the size limit of allhands' protocol")]
    Oversized { peer: Arc<str>, source: FrameError },
    #[error("cannot encode a message to {peer} (this is a bug in allhands)")]
    Encode { peer: Arc<str>, source: EncodeError },
    #[error("{peer} sent an invalid message (a bug in allhands, or incompatible releases)")]
    BadFrame { peer: Arc<str>, source: FrameError },
    #[error("{peer} sent an unreadable message (a bug in allhands, or incompatible releases)")]
    Decode { peer: Arc<str>, source: DecodeError },
    #[error("{peer} sent a malformed message (this is a bug in allhands)")]
    BulkLengthMismatch { peer: Arc<str>, source: BulkMismatch },
    #[error("{peer} ended the link in the middle of a message")]
    Truncated { peer: Arc<str> },
    #[error("{peer} aborted the link")]
    AbortedByPeer { peer: Arc<str> },
    #[error("{peer} has stopped reading messages from this process")]
    PeerStoppedReading { peer: Arc<str> },
    #[error("the link to {peer} failed before and cannot be used any more")]
    AlreadyClosed { peer: Arc<str> },
    #[error("the connection to {peer} was lost")]
    Lost { peer: Arc<str>, source: Cause },
}

impl LinkError {
    /// Whether a new link to the same peer may work.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::AbortedByPeer { .. }
            | Self::PeerStoppedReading { .. }
            | Self::AlreadyClosed { .. } => true,
            Self::Lost { source, .. } => source.retry_can_help(),
            Self::Oversized { .. }
            | Self::Encode { .. }
            | Self::BadFrame { .. }
            | Self::Decode { .. }
            | Self::BulkLengthMismatch { .. }
            | Self::Truncated { .. } => false,
        }
    }

    pub(super) fn from_read_error(peer: &Arc<str>, error: ReadError) -> Self {
        let peer = Arc::clone(peer);
        match error {
            ReadError::Reset(_) => Self::AbortedByPeer { peer },
            ReadError::ConnectionLost(error) => {
                Self::Lost { peer, source: Cause::from_error(&error) }
            }
            // We use only ordered reads and no 0-RTT, so this can only be a stream that we have
            // stopped ourselves.
            ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::AlreadyClosed { peer },
        }
    }

    pub(super) fn from_write_error(peer: &Arc<str>, error: WriteError) -> Self {
        let peer = Arc::clone(peer);
        match error {
            WriteError::Stopped(_) => Self::PeerStoppedReading { peer },
            WriteError::ConnectionLost(error) => {
                Self::Lost { peer, source: Cause::from_error(&error) }
            }
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::AlreadyClosed { peer },
        }
    }
}
