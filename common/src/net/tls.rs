//! The TLS configuration: TLS 1.3 only, with mutual authentication against the cluster's CA.
//!
//! Session resumption and 0-RTT are disabled. A resumed session would skip the checks for expired
//! and revoked certificates, and 0-RTT data can be replayed.
//!
//! Each handshake fetches the identity's current certificate, because the certificate may be
//! renewed while the process runs.
//!
//! A server may also accept *joiners*: machines that want to [join](crate::net::join) and have no
//! certificate yet. Joiners use a separate ALPN name. The server sends them the CA's certificate,
//! of which they know only the hash.

mod packets;
mod provider;
mod session;

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, VerifierBuilderError,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::access::Role;
use super::identity::Identity;
use super::peer::{PeerIdentity, host_name};
use crate::id::AuthorityHash;
pub(super) use provider::crypto_provider;
pub(super) use session::Protocol;
use session::{QuicClientConfig, QuicServerConfig};

/// The ALPN name for normal connections. It is the same for all protocol versions: the version is
/// in each frame's header, so that a mismatch can be reported with both numbers.
pub(super) const ALPN: &[u8] = b"allhands/1";

/// The application protocol for joining.
pub(super) const JOIN_ALPN: &[u8] = b"allhands-join/1";

/// Why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the cluster's CA certificate is malformed")]
    BadRootCertificate { source: rustls::Error },
    #[error("cannot set up certificate verification (this is a bug in allhands)")]
    Verifier { source: VerifierBuilderError },
    #[error("the built-in TLS library lacks TLS 1.3 (this is a bug in allhands)")]
    Config { source: rustls::Error },
    #[error("the key cannot be used with the certificate")]
    UnusableKey { source: rustls::Error },
}

fn root_store(authority: &CertificateDer<'static>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone()).map_err(|source| TlsError::BadRootCertificate { source })?;
    Ok(Arc::new(roots))
}

/// A verifier that accepts unexpired client certificates issued by `authority`.
pub(super) fn client_cert_verifier(
    authority: &CertificateDer<'static>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    WebPkiClientVerifier::builder_with_provider(root_store(authority)?, crypto_provider())
        .build()
        .map_err(|source| TlsError::Verifier { source })
}

/// A server that requires a client certificate.
pub(super) fn server(identity: &Identity) -> Result<QuicServerConfig, TlsError> {
    quic_server(client_cert_verifier(identity.ca_certificate())?, identity, &[ALPN])
}

/// A server configuration that also accepts machines without a certificate, so that they can join.
/// A peer that negotiates [`ALPN`] still needs a certificate to get a
/// [`Connection`](super::connection::Connection).
pub(super) fn server_with_joiners(identity: &Identity) -> Result<QuicServerConfig, TlsError> {
    quic_server(optional_cert_verifier(identity)?, identity, &[ALPN, JOIN_ALPN])
}

/// A server configuration for browsers, over TCP. A client certificate is optional. The server
/// presents `custom_certificate` if given, and otherwise the identity's certificate.
///
/// # Errors
/// The key does not match the certificate.
pub fn https_server(
    identity: &Identity,
    provider: Arc<CryptoProvider>,
    custom_certificate: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<rustls::ServerConfig, TlsError> {
    let resolver: Arc<dyn ResolvesServerCert> = match custom_certificate {
        None => Arc::new(IdentityResolver(identity.clone())),
        Some((chain, key)) => {
            let certified = CertifiedKey::from_der(chain, key, &provider);
            Arc::new(SingleCertAndKey::from(
                certified.map_err(|source| TlsError::UnusableKey { source })?,
            ))
        }
    };
    server_config(provider, optional_cert_verifier(identity)?, resolver, &[b"http/1.1"])
}

fn optional_cert_verifier(identity: &Identity) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    WebPkiClientVerifier::builder_with_provider(
        root_store(identity.ca_certificate())?,
        crypto_provider(),
    )
    .allow_unauthenticated()
    .build()
    .map_err(|source| TlsError::Verifier { source })
}

/// Presents an identity's current certificate.
#[derive(Debug)]
struct IdentityResolver(Identity);

impl ResolvesServerCert for IdentityResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut certified = self.0.certified_key();
        if hello.alpn().is_some_and(|mut names| names.any(|name| name == JOIN_ALPN)) {
            Arc::make_mut(&mut certified).cert.push(self.0.ca_certificate().clone());
        }
        Some(certified)
    }
}

impl ResolvesClientCert for IdentityResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn quic_server(
    verifier: Arc<dyn ClientCertVerifier>,
    identity: &Identity,
    protocols: &[&[u8]],
) -> Result<QuicServerConfig, TlsError> {
    let resolver = Arc::new(IdentityResolver(identity.clone()));
    Ok(QuicServerConfig(server_config(crypto_provider(), verifier, resolver, protocols)?.into()))
}

fn server_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
    resolver: Arc<dyn ResolvesServerCert>,
    protocols: &[&[u8]],
) -> Result<rustls::ServerConfig, TlsError> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| TlsError::Config { source })?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.max_early_data_size = 0;
    Ok(config)
}

pub(super) fn client(identity: &Identity) -> Result<QuicClientConfig, TlsError> {
    let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| TlsError::Config { source })?
        .with_root_certificates(root_store(identity.ca_certificate())?)
        .with_client_cert_resolver(Arc::new(IdentityResolver(identity.clone())));
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(QuicClientConfig(config.into()))
}

/// A client configuration for a joining machine, which has no certificate and knows only the hash
/// of the CA's certificate.
pub fn joiner_client(authority_hash: AuthorityHash) -> Result<quinn::ClientConfig, TlsError> {
    let pinned = PinnedAuthorityVerifier { authority_hash, provider: crypto_provider() };
    let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| TlsError::Config { source })?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned))
        .with_no_client_auth();
    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(quinn::ClientConfig::new(Arc::new(QuicClientConfig(config.into()))))
}

/// Accepts only a coordinator whose chain ends at the authority with this hash. With any other
/// peer, the handshake fails before data is sent.
#[derive(Debug)]
struct PinnedAuthorityVerifier {
    authority_hash: AuthorityHash,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedAuthorityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let unknown = || rustls::Error::from(CertificateError::UnknownIssuer);
        let mut above = intermediates.iter();
        let authority =
            above.find(|one| hash_certificate(one) == self.authority_hash).ok_or_else(unknown)?;
        let own = PeerIdentity::from_certificate(end_entity).map_err(|_| unknown())?;
        let name = ServerName::try_from(host_name(own.cluster, Role::Coordinator));
        let roots = root_store(&authority.clone().into_owned()).map_err(|_| unknown())?;
        WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
            .build()
            .map_err(|_| unknown())?
            .verify_server_cert(
                end_entity,
                intermediates,
                &name.map_err(|_| unknown())?,
                ocsp_response,
                now,
            )
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("QUIC requires TLS 1.3".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The hash of a CA certificate, as it appears in a join token.
pub fn hash_certificate(certificate: &CertificateDer<'_>) -> AuthorityHash {
    AuthorityHash::from_hash(blake3::hash(certificate))
}
