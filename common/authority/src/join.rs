//! The joining machine's side of [joining](allhands_common::net::join): it makes a key, and trades
//! its token for a certificate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use allhands_common::chain::chain;
use allhands_common::net::cause::{Cause, CloseCode};
use allhands_common::net::endpoint::HANDSHAKE_TIMEOUT;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::{Identity, IdentityFiles};
use allhands_common::net::join::{ExchangeError, JoinReply, JoinRequest, JoinToken};
use allhands_common::net::tls;
use allhands_common::role::Role;
use quinn::{ClientConfig, Endpoint};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::{Instant, sleep, timeout};

use crate::material::{generate_reset_key, new_key, signing_request};

mod error;

pub use error::JoinError;

/// How long a coordinator may take to answer, which includes a commit to the log.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the connection's close to be delivered.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// The pause before all coordinators are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A placeholder TLS server name. The server is identified by its certificate.
const PLACEHOLDER_SERVER_NAME: &str = "join.allhands";

/// The joining machine's side of the protocol.
#[derive(Clone, Debug)]
pub struct JoinClient {
    pub token: JoinToken,
    pub role: Role,
    /// The certificate name to request. If the token was created for a specific name, that name is
    /// used instead.
    pub name: String,
}

impl JoinClient {
    /// Tries the `coordinators` until the leader responds. Returns an identity for `directory`,
    /// without writing it. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// The leader refuses, or no leader responds within `timeout`.
    pub async fn join(
        &self,
        coordinators: &[HostPort],
        directory: PathBuf,
        timeout: Duration,
    ) -> Result<IdentityFiles, JoinError> {
        let deadline = Instant::now() + timeout;
        let key = new_key()?;
        let request = signing_request(&key)?;
        let config = tls::joiner_client(self.token.authority_hash())?;
        loop {
            let mut tried = String::new();
            let mut all_permanent = true;
            for coordinator in coordinators {
                match self.request_certificate(coordinator, &config, &request).await {
                    Ok((cert_pem, ca_pem)) => {
                        let files = IdentityFiles {
                            directory,
                            cert_pem: cert_pem.into_bytes(),
                            key_pem: key.serialize_pem().into_bytes(),
                            ca_pem,
                            reset_key: generate_reset_key()?,
                        };
                        Identity::verify(&files, now())?;
                        return Ok(files);
                    }
                    Err(JoinError::Refused(refusal)) if !refusal.retry_can_help() => {
                        return Err(refusal.into());
                    }
                    Err(error) => {
                        all_permanent &= !error.retry_can_help();
                        tried += &format!("\n  {}: {}", coordinator.name(), chain(&error));
                    }
                }
            }
            if all_permanent || Instant::now() + RETRY_PAUSE >= deadline {
                return Err(JoinError::NoCoordinator { tried });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Asks one coordinator. Returns the certificate chain and the authority's certificate.
    async fn request_certificate(
        &self,
        coordinator: &HostPort,
        config: &ClientConfig,
        request: &[u8],
    ) -> Result<(String, Vec<u8>), JoinError> {
        let mut failed = None;
        for address in coordinator.addresses().await? {
            match connect(address, config).await {
                Ok((endpoint, connection)) => {
                    let request =
                        JoinRequest::new(self.token, self.role, &self.name, request, now());
                    let reply = timeout(RESPONSE_TIMEOUT, request.send(&connection));
                    let reply = reply.await.map_err(|_| ExchangeError::TimedOut)??;
                    connection.close(CloseCode::Done.to_wire(), b"");
                    _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
                    return match reply {
                        JoinReply::Certified { chain_pem, authority_pem } => {
                            self.check_authority(&authority_pem)?;
                            Ok((chain_pem, authority_pem))
                        }
                        JoinReply::Refused(refusal) => Err(refusal.into()),
                    };
                }
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.unwrap_or(JoinError::NoAddress))
    }

    /// Checks the root certificate against the hash in the token, because this machine will trust
    /// that certificate from now on.
    fn check_authority(&self, authority_pem: &[u8]) -> Result<(), JoinError> {
        let authority = CertificateDer::from_pem_slice(authority_pem);
        let is_expected =
            authority.is_ok_and(|one| tls::hash_certificate(&one) == self.token.authority_hash());
        if is_expected { Ok(()) } else { Err(JoinError::OtherAuthority) }
    }
}

/// Connects from a new endpoint, which the caller must keep for as long as the connection.
async fn connect(
    address: SocketAddr,
    config: &ClientConfig,
) -> Result<(Endpoint, quinn::Connection), JoinError> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let endpoint = Endpoint::client((any, 0).into())?;
    let connecting = endpoint
        .connect_with(config.clone(), address, PLACEHOLDER_SERVER_NAME)
        .map_err(|source| JoinError::ConnectSetup { address, source })?;
    let failed = |source| JoinError::ConnectFailed { address, source };
    let connected = timeout(HANDSHAKE_TIMEOUT, connecting).await;
    let connection = connected
        .map_err(|_| failed(Cause::NoResponse))?
        .map_err(|error| failed(Cause::from_error(&error)))?;
    Ok((endpoint, connection))
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn now() -> SystemTime {
    SystemTime::now()
}
