//! The error of an exchange between a joiner and a coordinator.

use quinn::{ConnectionError, ReadToEndError, WriteError};

use crate::codec::{DecodeError, EncodeError};
use crate::frame::FrameError;
use crate::net::cause::Cause;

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
