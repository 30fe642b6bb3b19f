//! What certificates are made from: parameters, keys and signing requests.

use allhands_common::id::ClusterId;
use allhands_common::net::validity::Validity;
use allhands_common::net::{peer, random};
use allhands_common::role::Role;
use allhands_common::trust::is_valid_name;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, SanType,
};
use time::OffsetDateTime;

use crate::error::AuthorityError;

/// The parameters of a process's certificate.
pub(crate) fn leaf_params(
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

pub(crate) fn generate_reset_key() -> Result<[u8; 32], AuthorityError> {
    random::bytes().map_err(|_| AuthorityError::NoEntropy)
}

/// The parameters that all certificates share. The dates are always set, because rcgen's defaults
/// are 1975 to 4096.
pub(crate) fn base_params(common_name: &str, validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = OffsetDateTime::from(validity.not_before);
    params.not_after = OffsetDateTime::from(validity.not_after);
    params
}

pub(crate) fn new_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate().map_err(AuthorityError::generation_failed)
}

/// Builds a certificate request for this key.
pub(crate) fn signing_request(key: &KeyPair) -> Result<Vec<u8>, AuthorityError> {
    let request = CertificateParams::default().serialize_request(key);
    Ok(request.map_err(AuthorityError::generation_failed)?.der().to_vec())
}
