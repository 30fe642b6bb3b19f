//! Errors of the link handshake.

use std::sync::Arc;

use super::Refusal;
use crate::frame::Kind;
use crate::net::access::Purpose;
use crate::net::cause::Cause;
use crate::net::link::LinkError;

/// Why a link could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{peer} refused the link")]
    Refused { peer: Arc<str>, source: Refusal },
    #[error("{peer} did not answer the connection request in time")]
    NoResponse { peer: Arc<str> },
    #[error("the connection request failed")]
    Link {
        #[from]
        source: LinkError,
    },
    #[error(
        "wrong frame kinds for a {purpose} connection ({out:?} outgoing, {back:?} incoming); this \
         is a bug in allhands"
    )]
    WrongFrameKinds { purpose: Purpose, out: Kind, back: Kind },
}

impl OpenError {
    /// Whether opening the same link again, on a new connection if need be, can succeed.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Refused { source, .. } => source.retry_can_help(),
            Self::NoResponse { .. } => true,
            Self::Link { source } => source.retry_can_help(),
            Self::WrongFrameKinds { .. } => false,
        }
    }
}

/// Why a stream that a peer opened did not become a link.
#[derive(Debug, thiserror::Error)]
pub enum AcceptLinkError {
    #[error("refused a connection request from {peer}")]
    Refused { peer: Arc<str>, source: Refusal },
    #[error("{peer} opened a stream but sent no handshake in time")]
    NoHello { peer: Arc<str> },
    #[error("the connection to {peer} was lost")]
    ConnectionLost { peer: Arc<str>, source: Cause },
    #[error("cannot accept a connection request")]
    Link {
        #[from]
        source: LinkError,
    },
    #[error(
        "wrong frame kinds for a {purpose} connection ({out:?} outgoing, {back:?} incoming); this \
         is a bug in allhands"
    )]
    WrongFrameKinds { purpose: Purpose, out: Kind, back: Kind },
}

impl AcceptLinkError {
    /// Whether there is nothing more to accept on this connection.
    pub const fn connection_is_gone(&self) -> bool {
        matches!(self, Self::ConnectionLost { .. })
    }

    /// Whether the peer may be admitted later without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Refused { source, .. } => source.retry_can_help(),
            Self::NoHello { .. } => true,
            Self::ConnectionLost { source, .. } => source.retry_can_help(),
            Self::Link { source } => source.retry_can_help(),
            Self::WrongFrameKinds { .. } => false,
        }
    }
}
