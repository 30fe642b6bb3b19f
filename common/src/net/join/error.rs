//! Errors of joining, on either side.

use std::io;
use std::net::SocketAddr;

use quinn::{ConnectionError, ReadToEndError, WriteError};

use super::JoinRefusal;
use crate::codec::{DecodeError, EncodeError};
use crate::frame::FrameError;
use crate::net::authority::AuthorityError;
use crate::net::cause::Cause;
use crate::net::host_port::HostPortError;
use crate::net::identity::IdentityError;
use crate::net::tls::TlsError;

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "no coordinator accepted this machine's request to join:{tried}\nthe addresses must be \
         those that `allhands token create` printed with this token"
    )]
    NoCoordinator { tried: String },
    #[error("the cluster refused this machine: {0}")]
    Refused(JoinRefusal),
    #[error(
        "the coordinator's certificate authority is not the one that the token was created for"
    )]
    OtherAuthority,
    #[error("the host name resolves to no IP address")]
    NoAddress,
    #[error(transparent)]
    Unresolved(#[from] HostPortError),
    #[error("cannot open a socket")]
    Socket(#[from] io::Error),
    #[error("cannot start a connection to {address}")]
    ConnectSetup { address: SocketAddr, source: quinn::ConnectError },
    #[error("cannot connect to {address}")]
    ConnectFailed { address: SocketAddr, source: Cause },
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("cannot set up TLS with the join token")]
    Tls(#[from] TlsError),
    #[error("cannot create this machine's identity")]
    KeyGeneration(#[from] AuthorityError),
    #[error("cannot use the certificate that the cluster issued")]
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
            Self::ConnectFailed { source, .. } => source.retry_can_help(),
            Self::Exchange(error) => error.retry_can_help(),
            Self::Unresolved(_) => true,
            Self::NoCoordinator { .. }
            | Self::NoAddress
            | Self::OtherAuthority
            | Self::Socket(_)
            | Self::ConnectSetup { .. }
            | Self::Tls(_)
            | Self::KeyGeneration(_)
            | Self::Identity(_) => false,
        }
    }
}

/// Why the request or the reply was not delivered.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    #[error("the peer did not answer in time")]
    TimedOut,
    #[error("the peer's message is incomplete")]
    Truncated,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error("the connection was lost: {0}")]
    ConnectionLost(Cause),
    #[error("cannot receive the peer's message")]
    Read(#[from] ReadToEndError),
    #[error("the connection was closed while a message was being sent")]
    Write(#[from] WriteError),
}

impl From<ConnectionError> for ExchangeError {
    fn from(error: ConnectionError) -> Self {
        Self::ConnectionLost(Cause::from_error(&error))
    }
}

impl ExchangeError {
    /// Whether a later attempt may succeed.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::TimedOut | Self::Read(_) | Self::Write(_) => true,
            Self::ConnectionLost(cause) => cause.retry_can_help(),
            Self::Truncated | Self::Frame(_) | Self::Decode(_) | Self::Encode(_) => false,
        }
    }
}
