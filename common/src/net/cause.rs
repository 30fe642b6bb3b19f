//! Why a connection failed or ended, with one plain message for each case.
//!
//! QUIC reports an untrusted certificate on both sides as TLS alert 48, nested in two layers of
//! errors. It matters which side raised the alert: if this side did, the peer's certificate is
//! wrong, and otherwise this side's is. A dialler may learn that its certificate was rejected only
//! after the handshake, when it opens the first link.

use core::fmt;

use quinn::{ConnectionError, VarInt};

/// Why one side closes a connection on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCode {
    /// The connection is no longer needed.
    Done,
    /// The process ends.
    ShuttingDown,
    /// The other side broke the protocol.
    ProtocolViolation,
    /// The peer's certificate does not permit this connection.
    Refused,
    /// This process has hit a fatal error. The close reason holds the error's text.
    Failed,
    /// The identity in the peer's certificate has been revoked.
    Revoked,
}

impl CloseCode {
    const ALL: [Self; 6] = [
        Self::Done,
        Self::ShuttingDown,
        Self::ProtocolViolation,
        Self::Refused,
        Self::Failed,
        Self::Revoked,
    ];

    pub const fn to_wire(self) -> VarInt {
        VarInt::from_u32(match self {
            Self::Done => 0,
            Self::ShuttingDown => 1,
            Self::ProtocolViolation => 2,
            Self::Refused => 3,
            Self::Failed => 4,
            Self::Revoked => 5,
        })
    }
}

/// Why a connection failed or ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    #[error(
        "nothing answers: check the address, that the process runs there, and that no firewall drops UDP"
    )]
    NoResponse,
    #[error("the peer stopped responding: it is dead or paused, or the network is down")]
    Unresponsive,
    #[error(
        "the peer has reset the connection: the peer was restarted, or this process was \
         unresponsive for too long"
    )]
    Restarted,
    #[error("the peer closed the connection ({code}){reason}", reason = Reason(reason))]
    ClosedByPeer { code: PeerCloseCode, reason: String },
    #[error("this process closed the connection")]
    ClosedLocally,
    #[error(
        "the peer's certificate was issued by another authority: the peer belongs to another \
         cluster"
    )]
    PeerOfOtherCluster,
    #[error(
        "the peer's certificate is out of date: issue it a new one and check both clocks ({detail})"
    )]
    PeerExpired { detail: String },
    #[error(
        "the peer's certificate is invalid, or is for the wrong role, such as worker instead of \
         coordinator ({detail})"
    )]
    PeerOfOtherRole { detail: String },
    #[error(
        "the peer does not trust the authority that issued our certificate: the peer belongs to \
         another cluster"
    )]
    OwnCertificateUntrusted,
    #[error(
        "the peer refused our certificate as out of date: issue a new one with `allhands init` and check both clocks"
    )]
    OwnCertificateExpired,
    #[error("the connecting side sent no certificate")]
    OwnCertificateMissing,
    #[error(
        "the two sides share no application protocol: this one speaks allhands/1, the peer is \
         another service or an incompatible release"
    )]
    OtherProtocol,
    #[error("the TLS handshake failed ({detail})")]
    Tls { detail: String },
    #[error("the QUIC connection failed ({detail})")]
    Quic { detail: String },
}

/// The code with which a peer has closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCloseCode {
    Known(CloseCode),
    Unknown(u64),
}

impl PeerCloseCode {
    fn from_wire(code: VarInt) -> Self {
        CloseCode::ALL
            .into_iter()
            .find(|candidate| candidate.to_wire() == code)
            .map_or_else(|| Self::Unknown(code.into_inner()), Self::Known)
    }
}

impl fmt::Display for PeerCloseCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(CloseCode::Done) => f.write_str("all done"),
            Self::Known(CloseCode::ShuttingDown) => f.write_str("the peer is shutting down"),
            Self::Known(CloseCode::ProtocolViolation) => f.write_str("protocol violation"),
            Self::Known(CloseCode::Refused | CloseCode::Revoked) => f.write_str("refused"),
            Self::Known(CloseCode::Failed) => f.write_str("fatal error"),
            Self::Unknown(code) => write!(f, "code {code}"),
        }
    }
}

struct Reason<'a>(&'a str);

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { Ok(()) } else { write!(f, ": {}", self.0) }
    }
}

// TLS alerts (RFC 8446, 6.2); QUIC error code is 0x100 + alert (RFC 9001, 4.8).
const BAD_CERTIFICATE: u64 = 0x100 + 42;
const CERTIFICATE_EXPIRED: u64 = 0x100 + 45;
const UNKNOWN_CA: u64 = 0x100 + 48;
const CERTIFICATE_REQUIRED: u64 = 0x100 + 116;
const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;
/// QUIC sends this instead of the application's close code during the handshake, so that the code
/// does not leak.
const APPLICATION_ERROR: u64 = 0x0c;
const TLS_ALERT_CODES: core::ops::RangeInclusive<u64> = 0x100..=0x1ff;

impl Cause {
    /// Classifies the error with which quinn ended a connection.
    pub fn from_error(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut => Self::Unresponsive,
            ConnectionError::Reset => Self::Restarted,
            ConnectionError::LocallyClosed => Self::ClosedLocally,
            ConnectionError::ApplicationClosed(close) => Self::ClosedByPeer {
                code: PeerCloseCode::from_wire(close.error_code),
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            ConnectionError::TransportError(error) => {
                Self::from_local_error(u64::from(error.code), error.reason.clone())
            }
            ConnectionError::ConnectionClosed(close) => Self::from_peer_error(
                u64::from(close.error_code),
                String::from_utf8_lossy(&close.reason).into_owned(),
            ),
            ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => {
                Self::Quic { detail: error.to_string() }
            }
        }
    }

    fn from_local_error(code: u64, detail: String) -> Self {
        match code {
            UNKNOWN_CA => Self::PeerOfOtherCluster,
            CERTIFICATE_EXPIRED => Self::PeerExpired { detail },
            BAD_CERTIFICATE => Self::PeerOfOtherRole { detail },
            NO_APPLICATION_PROTOCOL => Self::OtherProtocol,
            code if TLS_ALERT_CODES.contains(&code) => Self::Tls { detail },
            code => Self::Quic { detail: format!("code {code:#x}: {detail}") },
        }
    }

    fn from_peer_error(code: u64, detail: String) -> Self {
        match code {
            UNKNOWN_CA => Self::OwnCertificateUntrusted,
            CERTIFICATE_EXPIRED => Self::OwnCertificateExpired,
            CERTIFICATE_REQUIRED => Self::OwnCertificateMissing,
            APPLICATION_ERROR => {
                Self::ClosedByPeer { code: PeerCloseCode::Known(CloseCode::Done), reason: detail }
            }
            NO_APPLICATION_PROTOCOL => Self::OtherProtocol,
            code if TLS_ALERT_CODES.contains(&code) => Self::Tls { detail },
            // CONNECTION_REFUSED in RFC 9000.
            0x2 => Self::Quic { detail: "the peer accepts no new connections now".into() },
            code => Self::Quic { detail: format!("code {code:#x} from the peer: {detail}") },
        }
    }

    /// Whether reconnecting can succeed without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            Self::NoResponse | Self::Unresponsive | Self::Restarted | Self::Quic { .. } => true,
            Self::ClosedByPeer { code, .. } => {
                use CloseCode::{Done, Failed, ShuttingDown};
                matches!(code, PeerCloseCode::Known(Done | ShuttingDown | Failed))
            }
            Self::ClosedLocally
            | Self::PeerOfOtherCluster
            | Self::PeerExpired { .. }
            | Self::PeerOfOtherRole { .. }
            | Self::OwnCertificateUntrusted
            | Self::OwnCertificateExpired
            | Self::OwnCertificateMissing
            | Self::OtherProtocol
            | Self::Tls { .. } => false,
        }
    }

    /// Whether the peer closed the connection because this process's certificate was revoked.
    pub const fn is_revocation(&self) -> bool {
        matches!(self, Self::ClosedByPeer { code: PeerCloseCode::Known(CloseCode::Revoked), .. })
    }

    /// The reason that the peer gave, if it closed because of a fatal error.
    pub fn fatal_error(&self) -> Option<&str> {
        match self {
            Self::ClosedByPeer { code: PeerCloseCode::Known(CloseCode::Failed), reason } => {
                Some(reason)
            }
            _ => None,
        }
    }

    /// Whether the connection was closed deliberately: by this process, or by the peer without an
    /// error.
    pub const fn is_graceful(&self) -> bool {
        matches!(
            self,
            Self::ClosedLocally
                | Self::ClosedByPeer {
                    code: PeerCloseCode::Known(CloseCode::Done | CloseCode::ShuttingDown),
                    ..
                }
        )
    }
}
