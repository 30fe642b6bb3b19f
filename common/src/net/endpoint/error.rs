//! Errors of binding, dialling and accepting.

use std::io;
use std::net::SocketAddr;

use crate::net::advice_if_kind;
use crate::net::cause::Cause;
use crate::net::host_port::HostPortError;
use crate::net::peer::PeerIdentityError;
use crate::net::tls::TlsError;

/// Why an endpoint could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "cannot bind UDP address {address}{}",
        advice_if_kind(source, io::ErrorKind::AddrInUse, ", which another process holds")
    )]
    Socket { address: SocketAddr, source: io::Error },
    #[error("cannot set up TLS with this process's certificate and key")]
    Tls { source: TlsError },
    #[error("the built-in QUIC settings are invalid (this is a bug in allhands)")]
    Config { source: quinn::ConfigError },
    #[error("cannot get the socket's local address")]
    Address { source: io::Error },
}

impl BindError {
    /// Whether a retry might succeed, as it can if the address becomes free.
    pub const fn retry_can_help(&self) -> bool {
        matches!(self, Self::Socket { .. })
    }
}

/// Why a connection attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("the host name resolves to no usable address")]
    NoAddress,
    #[error(transparent)]
    Unresolved(#[from] HostPortError),
    #[error("cannot dial {address}")]
    Invalid { address: SocketAddr, source: quinn::ConnectError },
    #[error("cannot connect to {address}")]
    Failed { address: SocketAddr, source: Cause },
    #[error("cannot reach the cluster over UDP, or through a gateway: {cause}")]
    Tunnel { cause: String },
    #[error("cannot authenticate {address}")]
    Unauthenticated { address: SocketAddr, source: PeerIdentityError },
    #[error("{address} is {got}, not {expected}; correct the address")]
    WrongPeer { address: SocketAddr, expected: String, got: String },
}

impl ConnectError {
    /// Whether dialling the same address again can succeed without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Failed { source, .. } => source.retry_can_help(),
            // The name may resolve later.
            Self::Unresolved(_) => true,
            Self::Tunnel { .. } => true,
            Self::NoAddress
            | Self::Invalid { .. }
            | Self::Unauthenticated { .. }
            | Self::WrongPeer { .. } => false,
        }
    }
}

/// Why an incoming connection was not accepted. It is only logged, since there is no connection to
/// report it on.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    #[error("the handshake with {address} failed")]
    Failed { address: SocketAddr, source: Cause },
    #[error("cannot authenticate {address}")]
    Unauthenticated { address: SocketAddr, source: PeerIdentityError },
}

impl AcceptError {
    /// Whether the same peer may be accepted later without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::Failed { source, .. } => source.retry_can_help(),
            Self::Unauthenticated { .. } => false,
        }
    }
}
