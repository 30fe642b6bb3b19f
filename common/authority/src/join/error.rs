//! The errors of a machine that joins.

use std::io;
use std::net::SocketAddr;

use allhands_common::net::cause::Cause;
use allhands_common::net::host_port::HostPortError;
use allhands_common::net::identity::IdentityError;
use allhands_common::net::join::{ExchangeError, JoinRefusal};
use allhands_common::net::tls::TlsError;

use crate::error::AuthorityError;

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
