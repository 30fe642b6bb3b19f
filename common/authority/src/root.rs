//! The cluster's certificate authority. `allhands init DIR` creates the authority, and uses it to
//! issue identities (a certificate with its key).
//!
//! ```text
//! DIR/ca.pem        the authority's certificate, 10 years
//! DIR/ca.key        its private key (mode 0600): it gives full control of the cluster;
//!                   keep it off the machines
//! DIR/cluster-id    32 hexadecimal digits
//! DIR/issuer.*      the intermediate authority for joining with a token, see intermediate.rs
//! DIR/NAME/         one directory per identity, see allhands_common::net::identity
//! ```
//!
//! Files are never overwritten. If a file already exists, the error gives its path.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allhands_common::id::ClusterId;
use allhands_common::net::identity::{IdentityFiles, write_new};
use allhands_common::net::validity::{AUTHORITY_VALID_DAYS, Validity};
use allhands_common::role::Role;
use rcgen::{BasicConstraints, CertifiedIssuer, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use crate::error::AuthorityError;
use crate::intermediate::IntermediateAuthority;
use crate::material::{base_params, generate_reset_key, leaf_params};

const CA_CERTIFICATE_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const CLUSTER_ID_FILE: &str = "cluster-id";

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
