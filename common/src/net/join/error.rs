//! Errors of joining, on either side.

use std::io;
use std::net::SocketAddr;

use quinn::{ConnectionError, ReadToEndError, WriteError};

use super::JoinRefusal;
use crate::codec::{DecodeError, EncodeError};
use crate::frame::FrameError;
use crate::net::authority::AuthorityError;
use crate::net::cause::Cause;
use crate::net::identity::IdentityError;
use crate::net::place::PlaceError;
use crate::net::tls::TlsError;

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "no coordinator has let this machine in; addresses and token must be those of one line that `allhands token create` \
         printed{tried}"
    )]
    Nobody { tried: String },
    #[error("this machine is not let in: {0}")]
    Refused(JoinRefusal),
    #[error(
        "the coordinator has sent another authority than that of the token; this is a bug in allhands"
    )]
    OtherAuthority,
    #[error("there is no address to dial")]
    Nowhere,
    #[error(transparent)]
    Unknown(#[from] PlaceError),
    #[error("no socket can be had")]
    Socket(#[from] io::Error),
    #[error("{address} cannot be dialled")]
    Invalid { address: SocketAddr, source: quinn::ConnectError },
    #[error("no connection to {address}")]
    Failed { address: SocketAddr, source: Cause },
    #[error(transparent)]
    Exchange(#[from] ServeError),
    #[error("the token cannot be used")]
    Tls(#[from] TlsError),
    #[error("no key can be made")]
    Key(#[from] AuthorityError),
    #[error("the identity that was issued cannot be used")]
    Identity(#[from] IdentityError),
}

impl From<JoinRefusal> for JoinError {
    fn from(refusal: JoinRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl JoinError {
    /// Whether asking the same coordinator again can succeed without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.retry_can_help(),
            Self::Failed { source, .. } => source.retry_can_help(),
            Self::Exchange(error) => error.retry_can_help(),
            Self::Unknown(_) => true,
            Self::Nobody { .. }
            | Self::Nowhere
            | Self::OtherAuthority
            | Self::Socket(_)
            | Self::Invalid { .. }
            | Self::Tls(_)
            | Self::Key(_)
            | Self::Identity(_) => false,
        }
    }
}

/// Why the request or the reply was not delivered.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the other side says nothing in time")]
    Silent,
    #[error("the other side has said too little")]
    Short,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error("the connection was lost")]
    Gone(Cause),
    #[error("what the other side says cannot be read")]
    Read(#[from] ReadToEndError),
    #[error("the other side does not listen")]
    Write(#[from] WriteError),
}

impl From<ConnectionError> for ServeError {
    fn from(error: ConnectionError) -> Self {
        Self::Gone(Cause::of(&error))
    }
}

impl ServeError {
    /// Whether a later attempt may succeed.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Silent | Self::Read(_) | Self::Write(_) => true,
            Self::Gone(cause) => cause.retry_can_help(),
            Self::Short | Self::Frame(_) | Self::Decode(_) | Self::Encode(_) => false,
        }
    }
}
