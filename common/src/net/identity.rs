//! This process's TLS identity. It is stored in a self-contained directory that can be copied to a
//! machine.
//!
//! ```text
//! NAME/cert.pem    certificate: cluster, role, name, dates
//! NAME/key.pem     its private key (mode 0600)
//! NAME/ca.pem      the cluster's authority: whom to believe
//! NAME/reset.key   32 bytes: lets a restarted process disown its former connections (see `reset`)
//! ```
//!
//! A coordinator's directory has two more files; see `IntermediateAuthority` in
//! `allhands-authority`.
//!
//! [`Identity::load`] checks everything that can be checked without a peer, so that wrong, expired
//! or mismatched files fail at start-up and not at the first connection. The certificate is reread
//! for each handshake, so a new certificate takes effect without a restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use allhands_os::sync::{Mutex, MutexGuard};
use rustls::CertificateError;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;

use super::grants::Grants;
use super::log_throttle::LogThrottle;
use super::peer::PeerIdentity;
use super::revocations::Revocations;
use super::tls;
use super::validity::{Validity, show_date};
use crate::chain::chain;
use crate::trust::{Expiry, RevokedName};

mod error;
mod files;

pub use error::IdentityError;
pub use files::{IdentityFiles, write_new};

/// A verified certificate with its key, the trusted authority, and the revoked names. Cheap to
/// clone.
#[derive(Clone)]
pub struct Identity(Arc<IdentityInner>);

struct IdentityInner {
    subject: PeerIdentity,
    directory: PathBuf,
    current_certificate: Mutex<CurrentCertificate>,
    ca_certificate: CertificateDer<'static>,
    authority_pem: Vec<u8>,
    authority_validity: Validity,
    reset_key: [u8; 32],
    revocations: Revocations,
    grants: Grants,
}

/// The certificate that this process currently presents.
struct CurrentCertificate {
    /// The contents of `cert.pem`, to detect when the file changes.
    cert_pem: Vec<u8>,
    certified_key: Arc<CertifiedKey>,
    validity: Validity,
    /// Rate-limits warnings about an unusable new certificate in the directory.
    warning_throttle: LogThrottle,
}

impl core::fmt::Debug for Identity {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Identity({} of {})", self.0.subject, self.0.subject.cluster)
    }
}

impl Identity {
    /// Loads an identity from its directory, and verifies it against the current time.
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    pub fn load(directory: &Path) -> Result<Self, IdentityError> {
        Self::verify(&IdentityFiles::load(directory)?, SystemTime::now())
    }

    /// Verifies the contents of an identity's directory as of `now`.
    pub fn verify(files: &IdentityFiles, now: SystemTime) -> Result<Self, IdentityError> {
        Ok(Self(Arc::new(IdentityInner::verify(files, now)?)))
    }

    /// Verifies a certificate chain against this identity's authority, as of `now`.
    pub fn verify_chain(&self, chain_pem: &[u8], now: SystemTime) -> Result<(), rustls::Error> {
        let general = |error: &dyn core::error::Error| rustls::Error::General(error.to_string());
        let chain = CertificateDer::pem_slice_iter(chain_pem).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| general(&error))?;
        let (leaf, above) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let verifier =
            tls::client_cert_verifier(self.ca_certificate()).map_err(|error| general(&error))?;
        verifier.verify_client_cert(leaf, above, unix_time(now)).map(|_| ())
    }

    /// The root certificate in PEM, for sending to machines that join the cluster.
    pub fn authority_pem(&self) -> &[u8] {
        &self.0.authority_pem
    }

    /// This process's cluster, role and name, as its certificate states them.
    pub fn subject(&self) -> &PeerIdentity {
        &self.0.subject
    }

    /// When the current certificate expires, and when that of the authority does.
    pub fn expiries(&self) -> [Expiry; 2] {
        let PeerIdentity { role, name, .. } = self.subject();
        [
            Expiry::new(Some((*role, name.clone())), self.validity()),
            Expiry::new(None, self.0.authority_validity),
        ]
    }

    /// The peers of this identity's connections, with the certificates that they have shown.
    pub fn connected_peers(&self) -> Vec<PeerIdentity> {
        self.0.revocations.tracked_peers()
    }

    /// Adds revoked names for the rest of this process's life. All endpoints with this identity
    /// close and refuse connections with those peers.
    pub fn add_revocations(&self, revoked: impl IntoIterator<Item = RevokedName>) {
        self.0.revocations.add(revoked);
    }

    /// Whether this process knows the name to be revoked.
    pub fn is_revoked(&self, name: &str) -> bool {
        self.0.revocations.is_revoked(name)
    }

    /// The drivers with which this process exchanges data.
    pub fn grants(&self) -> &Grants {
        &self.0.grants
    }

    pub(super) fn revocations(&self) -> &Revocations {
        &self.0.revocations
    }

    /// The current certificate and key.
    pub(super) fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.current_certificate().certified_key)
    }

    /// The validity of the current certificate.
    pub fn validity(&self) -> Validity {
        self.0.current_certificate().validity
    }

    /// The directory that holds this identity's files.
    pub fn directory(&self) -> &Path {
        &self.0.directory
    }

    /// The certificate of the cluster's authority.
    pub(super) fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.0.ca_certificate
    }

    pub(super) fn reset_key(&self) -> &[u8; 32] {
        &self.0.reset_key
    }
}

impl IdentityInner {
    fn verify(files: &IdentityFiles, now: SystemTime) -> Result<Self, IdentityError> {
        let path_of = |name: &str| files.directory.join(name);
        let chain = CertificateDer::pem_slice_iter(&files.cert_pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|source| IdentityError::NotPem { path: path_of(files::CERT_FILE), source })?;
        let leaf = chain
            .first()
            .ok_or_else(|| IdentityError::NoCertificate { path: path_of(files::CERT_FILE) })?;
        let key = PrivateKeyDer::from_pem_slice(&files.key_pem)
            .map_err(|source| IdentityError::NotPem { path: path_of(files::KEY_FILE), source })?;
        let ca_certificate = CertificateDer::from_pem_slice(&files.ca_pem)
            .map_err(|source| IdentityError::NotPem { path: path_of(files::CA_FILE), source })?;
        let subject = PeerIdentity::from_certificate(leaf).map_err(|source| {
            IdentityError::NotAllhands { path: path_of(files::CERT_FILE), source }
        })?;

        check_dates(&path_of(files::CERT_FILE), leaf, now)?;
        let authority_validity = check_dates(&path_of(files::CA_FILE), &ca_certificate, now)?;
        tls::client_cert_verifier(&ca_certificate)
            .map_err(|source| IdentityError::BadAuthority {
                path: path_of(files::CA_FILE),
                source,
            })?
            .verify_client_cert(leaf, &chain[1..], unix_time(now))
            .map_err(|source| match source {
                rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                ) => IdentityError::AuthorityMismatch { place: files.directory.clone() },
                source => IdentityError::Invalid { path: path_of(files::CERT_FILE), source },
            })?;
        let certified =
            CertifiedKey::from_der(chain, key, &tls::crypto_provider()).map_err(|source| {
                match source {
                    rustls::Error::InconsistentKeys(_) => {
                        IdentityError::KeyMismatch { place: files.directory.clone() }
                    }
                    source => IdentityError::Invalid { path: path_of(files::KEY_FILE), source },
                }
            })?;
        let current = CurrentCertificate {
            cert_pem: files.cert_pem.clone(),
            certified_key: Arc::new(certified),
            validity: subject.validity,
            warning_throttle: LogThrottle::default(),
        };
        Ok(Self {
            subject,
            directory: files.directory.clone(),
            current_certificate: Mutex::new(current),
            ca_certificate,
            authority_pem: files.ca_pem.clone(),
            authority_validity,
            reset_key: files.reset_key,
            revocations: Revocations::default(),
            grants: Grants::default(),
        })
    }

    /// Loads the directory's certificate if it differs from `current_pem`.
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    fn reload(&self, current_pem: &[u8]) -> Result<Option<CurrentCertificate>, IdentityError> {
        match fs::read(self.directory.join(files::CERT_FILE)) {
            Ok(cert_pem) if cert_pem != current_pem => {}
            // If the directory is gone, keep the old certificate.
            Ok(_) | Err(_) => return Ok(None),
        }
        let new = Self::verify(&IdentityFiles::load(&self.directory)?, SystemTime::now())?;
        let is_same =
            new.ca_certificate == self.ca_certificate && new.subject.has_same_holder(&self.subject);
        let another = || IdentityError::IdentityChanged {
            place: self.directory.clone(),
            found: new.subject.to_string(),
            own: self.subject.to_string(),
        };
        if !is_same {
            return Err(another());
        }
        Ok(Some(new.current_certificate.into_inner()))
    }

    /// The current certificate, reloaded if the directory has a new one.
    fn current_certificate(&self) -> MutexGuard<'_, CurrentCertificate> {
        let mut current = self.current_certificate.lock();
        match self.reload(&current.cert_pem) {
            Ok(None) => {}
            Ok(Some(new)) => {
                tracing::info!(folder = %self.directory.display(), "loaded a new certificate");
                *current = new;
            }
            // The error may be temporary, because the files may be only partly copied.
            Err(error) => {
                let cause = chain(&error);
                if current.warning_throttle.should_log(&cause, Instant::now()) {
                    tracing::warn!(
                        cause,
                        "cannot reload the certificate, so the previous one stays in use"
                    );
                }
            }
        }
        current
    }
}

/// Checks a certificate's validity period. rustls checks only the leaf's dates, never the root's,
/// and gives less specific errors.
fn check_dates(
    path: &Path,
    certificate: &CertificateDer<'_>,
    now: SystemTime,
) -> Result<Validity, IdentityError> {
    let validity = Validity::from_certificate(certificate)
        .map_err(|source| IdentityError::NotX509 { path: path.to_owned(), source })?;
    // A certificate's dates are whole seconds.
    let now = unix_time(now);
    if now < unix_time(validity.not_before) {
        let from = show_date(validity.not_before);
        return Err(IdentityError::NotYetValid { path: path.to_owned(), from });
    }
    if now > unix_time(validity.not_after) {
        let since = show_date(validity.not_after);
        return Err(IdentityError::Expired { path: path.to_owned(), since });
    }
    Ok(validity)
}

pub(super) fn unix_time(now: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default())
}
