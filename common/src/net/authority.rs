//! The cluster's certificate authority. `allhands init DIR` creates the authority, and uses it to
//! issue identities (a certificate with its key).
//!
//! ```text
//! DIR/ca.pem        the authority's certificate, 10 years
//! DIR/ca.key        its private key (mode 0600): it gives full control of the cluster;
//!                   keep it off the machines
//! DIR/cluster-id    32 hexadecimal digits
//! DIR/issuer.*      the intermediate authority for joining with a token, see issuing.rs
//! DIR/NAME/         one directory per identity, see identity.rs
//! ```
//!
//! Files are never overwritten. If a file already exists, the error gives its path.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use time::OffsetDateTime;

use super::access::Role;
use super::identity::{IdentityFiles, write_new};
use super::issuing::IntermediateAuthority;
use super::{peer, tls};
use crate::id::ClusterId;
use crate::trust::is_valid_name;

mod error;

pub use error::AuthorityError;

const CA_CERTIFICATE_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const CLUSTER_ID_FILE: &str = "cluster-id";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// New certificates are backdated by this much, for machines whose clocks lag.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60 * 60);

/// Lifetime of an authority.
pub const AUTHORITY_VALID_DAYS: u32 = 3652;

/// Default lifetime of an identity.
pub const IDENTITY_VALID_DAYS: u32 = 365;

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Validity {
    /// Valid for `days` from `now`, but no more than [`AUTHORITY_VALID_DAYS`].
    pub fn for_days(now: SystemTime, days: u32) -> Self {
        Self::for_duration(now, DAY * days.min(AUTHORITY_VALID_DAYS))
    }

    /// Valid for `life` from `now`, and backdated by an hour for clocks that lag.
    pub fn for_duration(now: SystemTime, life: Duration) -> Self {
        Self { not_before: now - CLOCK_SKEW_MAX, not_after: now + life }
    }

    /// The length of the validity period, not counting the hour by which it was backdated.
    pub(super) fn lifetime(&self) -> Duration {
        let whole = self.not_after.duration_since(self.not_before).unwrap_or_default();
        whole.saturating_sub(CLOCK_SKEW_MAX)
    }

    /// The last part of the lifetime, in which the certificate should be renewed.
    pub(super) fn renewal_period(&self) -> Duration {
        self.lifetime() / 3
    }

    /// The time at which two thirds of the lifetime have passed.
    pub(super) fn renewal_due(&self) -> SystemTime {
        self.not_after - self.renewal_period()
    }
}

/// A certificate authority with its private key.
pub struct Authority {
    cluster: ClusterId,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl core::fmt::Debug for Authority {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Authority({})", self.cluster)
    }
}

impl Authority {
    /// A new authority for `cluster`, in memory.
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    pub fn create(cluster: ClusterId) -> Result<Self, AuthorityError> {
        let mut params = base_params(
            &format!("allhands {cluster}"),
            Validity::for_days(SystemTime::now(), AUTHORITY_VALID_DAYS),
        );
        // The path length of 1 allows one intermediate authority. Roots from the first release have
        // 0 here, and still work because a root's path length is not checked.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().map_err(AuthorityError::generation_failed)?;
        let made = CertifiedIssuer::self_signed(params.clone(), key)
            .map_err(AuthorityError::generation_failed)?;
        let certificate_pem = made.pem();
        let key = KeyPair::from_pem(&made.key().serialize_pem())
            .map_err(AuthorityError::generation_failed)?;
        Ok(Self { cluster, certificate_pem, issuer: Issuer::new(params, key) })
    }

    /// Writes the authority to `directory`, which is made if it is missing.
    pub fn save(&self, directory: &Path) -> Result<(), AuthorityError> {
        let written = |path: &Path| {
            let path = path.to_owned();
            move |source| AuthorityError::Write { path, source }
        };
        fs::create_dir_all(directory).map_err(written(directory))?;
        for (name, content, mode) in [
            (CA_KEY_FILE, self.issuer.key().serialize_pem(), 0o600),
            (CA_CERTIFICATE_FILE, self.certificate_pem.clone(), 0o644),
            (CLUSTER_ID_FILE, format!("{}\n", self.cluster), 0o644),
        ] {
            let path = directory.join(name);
            write_new(&path, content.as_bytes(), mode).map_err(written(&path))?;
        }
        Ok(())
    }

    /// Loads an authority that [`Self::save`] wrote.
    pub fn load(directory: &Path) -> Result<Self, AuthorityError> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).map_err(|source| AuthorityError::Read { path, source })
        };
        let cluster = read(CLUSTER_ID_FILE)?.trim().parse().map_err(|source| {
            AuthorityError::BadClusterId { path: directory.join(CLUSTER_ID_FILE), source }
        })?;
        let certificate_pem = read(CA_CERTIFICATE_FILE)?;
        let key = KeyPair::from_pem(&read(CA_KEY_FILE)?).map_err(|source| {
            AuthorityError::MalformedFile { path: directory.join(CA_KEY_FILE), source }
        })?;
        let issuer = Issuer::from_ca_cert_pem(&certificate_pem, key).map_err(|source| {
            AuthorityError::MalformedFile { path: directory.join(CA_CERTIFICATE_FILE), source }
        })?;
        Ok(Self { cluster, certificate_pem, issuer })
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Issues an identity. It can be used directly, or written to `directory` with
    /// [`IdentityFiles::save`].
    ///
    /// The certificate is valid for both TLS client and server. It has the role's host name, and
    /// carries role and name as a URI. The key and `reset.key` are newly generated.
    pub fn issue(
        &self,
        role: Role,
        name: &str,
        validity: Validity,
        directory: PathBuf,
    ) -> Result<IdentityFiles, AuthorityError> {
        let params = leaf_params(self.cluster, role, name, validity)?;
        let key = KeyPair::generate().map_err(AuthorityError::generation_failed)?;
        let certificate =
            params.signed_by(&key, &self.issuer).map_err(AuthorityError::generation_failed)?;
        let reset_key = generate_reset_key()?;
        Ok(IdentityFiles {
            directory,
            cert_pem: certificate.pem().into_bytes(),
            key_pem: key.serialize_pem().into_bytes(),
            ca_pem: self.certificate_pem.clone().into_bytes(),
            reset_key,
        })
    }

    /// Creates the intermediate authority for machines that join with a token.
    pub fn create_intermediate(&self) -> Result<IntermediateAuthority, AuthorityError> {
        IntermediateAuthority::create(self.cluster, &self.issuer)
    }
}

/// The parameters of a process's certificate.
pub(super) fn leaf_params(
    cluster: ClusterId,
    role: Role,
    name: &str,
    validity: Validity,
) -> Result<CertificateParams, AuthorityError> {
    if !is_valid_name(name) {
        return Err(AuthorityError::BadName { name: name.to_owned() });
    }
    let text = |text: String| text.try_into().map_err(AuthorityError::generation_failed);
    let mut params = base_params(&format!("{role} {name}"), validity);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params.subject_alt_names = vec![
        SanType::DnsName(text(peer::host_name(cluster, role))?),
        SanType::URI(text(peer::role_uri(cluster, role, name))?),
    ];
    Ok(params)
}

pub(super) fn generate_reset_key() -> Result<[u8; 32], AuthorityError> {
    let mut reset_key = [0; 32];
    let filled = tls::crypto_provider().secure_random.fill(&mut reset_key);
    filled.map_err(|_| AuthorityError::NoEntropy)?;
    Ok(reset_key)
}

/// The parameters that all certificates share. The dates are always set, because rcgen's defaults
/// are 1975 to 4096.
pub(super) fn base_params(common_name: &str, validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = OffsetDateTime::from(validity.not_before);
    params.not_after = OffsetDateTime::from(validity.not_after);
    params
}
