//! Errors of the certificate authority.

use std::io;
use std::path::PathBuf;

use allhands_common::id::ParseIdError;
use allhands_common::net::advice_if_kind;
use allhands_common::net::peer::PeerIdentityError;

/// Why an authority could not be made, saved, loaded or used.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error(
        "{name:?} cannot name an identity: use 1 to 63 lower-case letters, digits and hyphens, \
         not starting with a hyphen"
    )]
    BadName { name: String },
    #[error(
        "cannot write {path}{hint}",
        path = path.display(),
        hint = advice_if_kind(source, io::ErrorKind::AlreadyExists, " (existing files are never overwritten)")
    )]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "cannot read {path}, which `allhands init` creates",
        path = path.display()
    )]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} holds no cluster id", path = path.display())]
    BadClusterId { path: PathBuf, source: ParseIdError },
    #[error("{path} is damaged or has an unsupported format", path = path.display())]
    MalformedFile { path: PathBuf, source: rcgen::Error },
    #[error(
        "{path} was not issued by this cluster's certificate authority, or has expired (`allhands \
         init DIR --add issuer` creates a new one, with its key)",
        path = path.display()
    )]
    UntrustedIssuer { path: PathBuf, source: rustls::Error },
    #[error("invalid certificate request")]
    BadSigningRequest { source: rcgen::Error },
    #[error("the request's key differs from that of the certificate being renewed")]
    KeyMismatch,
    #[error("cannot read back the certificate just generated (this is a bug in allhands)")]
    Unreadable { source: PeerIdentityError },
    #[error("the cryptography library failed to generate a certificate")]
    Generate { source: rcgen::Error },
    #[error("cannot get random bytes from the system")]
    NoEntropy,
}

impl AuthorityError {
    pub(crate) fn generation_failed(source: rcgen::Error) -> Self {
        Self::Generate { source }
    }

    /// Whether a retry might succeed.
    pub const fn retry_can_help(&self) -> bool {
        matches!(self, Self::NoEntropy)
    }
}
