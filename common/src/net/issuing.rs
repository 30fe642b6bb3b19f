//! The intermediate certificate authority, which signs for machines that join with a token. It lets
//! the root's key stay offline. Each coordinator has the intermediate's key, which can certify only
//! workers and clients.
//!
//! ```text
//! issuer.pem    its certificate, by the root: limited to the host names of these roles
//! issuer.key    its private key (mode 0600)
//! token-id      optional: the id of a standing token, which admits any number of workers
//!               from the cluster's start
//! ```

use std::io;
use std::path::Path;
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};

use super::access::Role;
use super::authority::{self, AUTHORITY_VALID_DAYS, AuthorityError, Validity};
use super::identity::{Identity, write_new};
use super::peer::{self, PeerIdentity};
use crate::id::{ClusterId, TokenId};
use crate::trust::{JOINABLE_ROLES, Serial};

const ISSUER_CERT_FILE: &str = "issuer.pem";
const ISSUER_KEY_FILE: &str = "issuer.key";

/// The extra files in a coordinator's identity directory.
pub const ISSUER_FILES: [&str; 2] = [ISSUER_CERT_FILE, ISSUER_KEY_FILE];

/// The file with the id of the standing token: a join token that admits any number of workers from
/// the cluster's start.
pub const TOKEN_ID_FILE: &str = "token-id";

/// The intermediate authority, with its private key.
pub struct IntermediateAuthority {
    cluster: ClusterId,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
    standing_token: Option<TokenId>,
}

impl core::fmt::Debug for IntermediateAuthority {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Issuing({})", self.cluster)
    }
}

/// A certificate issued to a joining machine.
#[derive(Debug)]
pub struct IssuedCertificate {
    /// The new certificate, followed by the intermediate authority's certificate.
    pub chain_pem: String,
    pub serial: Serial,
}

impl IntermediateAuthority {
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    pub(super) fn create(
        cluster: ClusterId,
        root: &Issuer<'_, KeyPair>,
    ) -> Result<Self, AuthorityError> {
        let mut params = authority::base_params(
            &format!("allhands {cluster} joining"),
            Validity::for_days(SystemTime::now(), AUTHORITY_VALID_DAYS),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.use_authority_key_identifier_extension = true;
        let hosts =
            JOINABLE_ROLES.map(|role| GeneralSubtree::DnsName(peer::host_name(cluster, role)));
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: hosts.into(),
            excluded_subtrees: Vec::new(),
        });
        let key = KeyPair::generate().map_err(AuthorityError::generation_failed)?;
        let made = CertifiedIssuer::signed_by(params.clone(), key, root)
            .map_err(AuthorityError::generation_failed)?;
        let certificate_pem = made.pem();
        let key = KeyPair::from_pem(&made.key().serialize_pem())
            .map_err(AuthorityError::generation_failed)?;
        Ok(Self {
            cluster,
            certificate_pem,
            issuer: Issuer::new(params, key),
            standing_token: None,
        })
    }

    /// Writes the certificate and key into the directory of a coordinator's identity, or of the
    /// root authority.
    pub fn save(&self, directory: &Path) -> Result<(), AuthorityError> {
        for (name, content, mode) in [
            (ISSUER_KEY_FILE, self.issuer.key().serialize_pem(), 0o600),
            (ISSUER_CERT_FILE, self.certificate_pem.clone(), 0o644),
        ] {
            let path = directory.join(name);
            write_new(&path, content.as_bytes(), mode)
                .map_err(|source| AuthorityError::Write { path, source })?;
        }
        Ok(())
    }

    /// Loads the intermediate authority from a coordinator's identity directory, if present. Signs
    /// a trial certificate to check that the cluster trusts this authority.
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    pub fn load(directory: &Path, identity: &Identity) -> Result<Option<Self>, AuthorityError> {
        let read = |name: &str| {
            let path = directory.join(name);
            std::fs::read_to_string(&path).map_err(|source| AuthorityError::Read { path, source })
        };
        let certificate_pem = match read(ISSUER_CERT_FILE) {
            Err(AuthorityError::Read { source, .. })
                if source.kind() == io::ErrorKind::NotFound =>
            {
                return Ok(None);
            }
            read => read?,
        };
        let key = KeyPair::from_pem(&read(ISSUER_KEY_FILE)?).map_err(|source| {
            AuthorityError::MalformedFile { path: directory.join(ISSUER_KEY_FILE), source }
        })?;
        let issuer = Issuer::from_ca_cert_pem(&certificate_pem, key).map_err(|source| {
            AuthorityError::MalformedFile { path: directory.join(ISSUER_CERT_FILE), source }
        })?;
        let path = directory.join(TOKEN_ID_FILE);
        let standing_token = path.exists().then(|| {
            read(TOKEN_ID_FILE)?
                .trim()
                .parse()
                .map_err(|error| AuthorityError::Read { path, source: io::Error::other(error) })
        });
        let standing_token = standing_token.transpose()?;
        let issuing =
            Self { cluster: identity.subject().cluster, certificate_pem, issuer, standing_token };
        let now = SystemTime::now();
        let [role, ..] = JOINABLE_ROLES;
        let trial = issuing.certify(
            &signing_request(&new_key()?)?,
            role,
            "trial",
            Validity::for_days(now, 1),
        )?;
        identity.verify_chain(trial.chain_pem.as_bytes(), now).map_err(|source| {
            AuthorityError::UntrustedIssuer { path: directory.join(ISSUER_CERT_FILE), source }
        })?;
        Ok(Some(issuing))
    }

    /// Whether `token` is the standing token, which admits any number of workers.
    pub fn is_standing(&self, token: TokenId) -> bool {
        self.standing_token == Some(token)
    }

    /// Issues a certificate for the public key in a signing request. Everything else in the request
    /// is ignored.
    pub fn certify(
        &self,
        request: &[u8],
        role: Role,
        name: &str,
        validity: Validity,
    ) -> Result<IssuedCertificate, AuthorityError> {
        let request = CertificateSigningRequestParams::from_der(&request.into())
            .map_err(|source| AuthorityError::BadSigningRequest { source })?;
        let certificate = authority::leaf_params(self.cluster, role, name, validity)?
            .signed_by(&request.public_key, &self.issuer)
            .map_err(AuthorityError::generation_failed)?;
        let own = PeerIdentity::from_certificate(certificate.der())
            .map_err(|source| AuthorityError::Unreadable { source })?;
        let chain_pem = format!("{}{}", certificate.pem(), self.certificate_pem);
        Ok(IssuedCertificate { chain_pem, serial: own.serial })
    }

    /// Renews a peer's certificate, with the same key and lifetime.
    pub(super) fn renew(
        &self,
        request: &[u8],
        peer: &PeerIdentity,
        now: SystemTime,
    ) -> Result<IssuedCertificate, AuthorityError> {
        let validity = Validity::for_duration(now, peer.validity.lifetime());
        let certified = self.certify(request, peer.role, &peer.name, validity)?;
        match certified.serial == peer.serial {
            true => Ok(certified),
            false => Err(AuthorityError::KeyMismatch),
        }
    }
}

pub(super) fn new_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate().map_err(AuthorityError::generation_failed)
}

/// Builds a certificate request for this key.
pub(super) fn signing_request(key: &KeyPair) -> Result<Vec<u8>, AuthorityError> {
    let request = CertificateParams::default().serialize_request(key);
    Ok(request.map_err(AuthorityError::generation_failed)?.der().to_vec())
}
