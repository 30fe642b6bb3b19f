//! Errors in an identity's directory.

use std::io;
use std::path::PathBuf;

use rustls::pki_types::pem;

use crate::net::advice_if_kind;
use crate::net::peer::PeerIdentityError;
use crate::net::tls::TlsError;

/// Why an identity cannot be loaded from its directory.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "cannot read {path}{hint}",
        path = path.display(),
        hint = advice_if_kind(source, io::ErrorKind::NotFound, " (copy the whole identity folder that `allhands init` created)")
    )]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path} holds {bytes} bytes instead of 32; copy the identity's folder again", path = path.display())]
    BadResetKeyLength { path: PathBuf, bytes: usize },
    #[error("{path} is not a PEM file with the expected certificate or key", path = path.display())]
    NotPem { path: PathBuf, source: pem::Error },
    #[error("{path} holds no certificate", path = path.display())]
    NoCertificate { path: PathBuf },
    #[error("{path} is not an X.509 certificate", path = path.display())]
    NotX509 { path: PathBuf, source: der::Error },
    #[error("{path} is not an allhands certificate", path = path.display())]
    NotAllhands { path: PathBuf, source: PeerIdentityError },
    #[error("{path} expired on {since}; issue a new identity with `allhands init`", path = path.display())]
    Expired { path: PathBuf, since: String },
    #[error("{path} is valid only from {from}; set this machine's clock", path = path.display())]
    NotYetValid { path: PathBuf, from: String },
    #[error("{place}/key.pem is not the key of {place}/cert.pem; copy the identity's folder again", place = place.display())]
    KeyMismatch { place: PathBuf },
    #[error("{place}/cert.pem was not issued by {place}/ca.pem; do not mix folders of two clusters", place = place.display())]
    AuthorityMismatch { place: PathBuf },
    #[error("the certificate in {place} was replaced by one for {found}, but this process runs as {own}; restart the process with the right certificate", place = place.display())]
    IdentityChanged { place: PathBuf, found: String, own: String },
    #[error("cannot use {path}", path = path.display())]
    BadAuthority { path: PathBuf, source: TlsError },
    #[error("cannot use {path}", path = path.display())]
    Invalid { path: PathBuf, source: rustls::Error },
}

impl IdentityError {
    /// Whether a retry can succeed. That is so only if the certificate is not valid yet, as the
    /// clock may still be adjusted.
    pub const fn retry_can_help(&self) -> bool {
        matches!(self, Self::NotYetValid { .. })
    }
}
