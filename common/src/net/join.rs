//! Joining a cluster: a new machine (the *joiner*) presents a token to a coordinator, and gets a
//! certificate.
//!
//! ```text
//! token    SECRET.HASH: what it is worth, and the hash of the authority's certificate
//!
//! joiner ── TLS without a certificate; accepts only a chain that ends at HASH ──► coordinator
//!        ── secret, name, a request for its new key ──►
//!        ◄── a certificate, or why not ──
//! ```
//! The private key never leaves the joiner, and the token's secret is sent only to a verified
//! coordinator. A join request is the only message that a coordinator accepts without a
//! certificate.

use core::fmt;
use core::str::FromStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::{ClientConfig, Endpoint};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use super::access::Role;
use super::cause::{Cause, CloseCode};
use super::endpoint::HANDSHAKE_TIMEOUT;
use super::host_port::HostPort;
use super::identity::{Identity, IdentityFiles, unix_time};
use super::issuing::{new_key, signing_request};
use super::{authority, random, tls};
use crate::chain::chain;
use crate::codec;
use crate::frame::{HEADER_BYTES, Header, Kind, Message};
use crate::id::{AuthorityHash, CoordinatorId, ParseIdError, TokenId, TokenSecret};
use crate::trust::{TrustError, UnixSeconds};

mod error;

pub use error::{ExchangeError, JoinError};

/// How long a coordinator may take to answer, which includes a commit to the log.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the connection's close to be delivered.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// The pause before all coordinators are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A placeholder TLS server name. The server is identified by its certificate.
const PLACEHOLDER_SERVER_NAME: &str = "join.allhands";

/// The token that a user passes to join.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct JoinToken {
    secret: TokenSecret,
    authority_hash: AuthorityHash,
}

impl JoinToken {
    /// Generates a token for the cluster of `identity`. The token must still be registered with the
    /// cluster.
    pub fn generate(identity: &Identity) -> io::Result<Self> {
        let authority_hash = tls::hash_certificate(identity.ca_certificate());
        Ok(Self { secret: TokenSecret(random::bytes()?), authority_hash })
    }

    /// The id under which the cluster knows the token.
    pub fn id(&self) -> TokenId {
        token_id_of(self.secret)
    }
}

/// Derives a token's id, which does not reveal the secret.
fn token_id_of(secret: TokenSecret) -> TokenId {
    TokenId::from_hash(blake3::hash(&secret.0))
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.secret, self.authority_hash)
    }
}

/// Omits the secret, since this may be logged.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id())
    }
}

impl FromStr for JoinToken {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let (secret, authority) = text.split_once('.').unwrap_or((text, ""));
        Ok(Self { secret: secret.parse()?, authority_hash: authority.parse()? })
    }
}

/// A joiner's request.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    secret: TokenSecret,
    /// The requested role.
    pub role: Role,
    /// The requested name.
    pub name: String,
    /// A request for a certificate (PKCS #10).
    pub signing_request: Vec<u8>,
    /// The joiner's wall-clock time, so that the coordinator can detect clock skew.
    pub sent_at: UnixSeconds,
}

impl JoinRequest {
    /// The id of the joiner's token.
    pub fn token_id(&self) -> TokenId {
        token_id_of(self.secret)
    }
}

impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinRequest({} {} with token {})", self.role, self.name, self.token_id())
    }
}

impl Message for JoinRequest {
    const KIND: Kind = Kind::JoinRequest;
}

/// The reply to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    Certified {
        /// The joiner's certificate, then the issuer's.
        chain_pem: String,
        /// The root authority's certificate, whose hash is in the token.
        authority_pem: Vec<u8>,
    },
    Refused(JoinRefusal),
}

impl Message for JoinReply {
    const KIND: Kind = Kind::JoinReply;
}

/// Why a coordinator refuses to issue a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    #[error(transparent)]
    Trust(TrustError),
    #[error("this coordinator is not the leader{}", leader.map_or_else(
        || " and knows no leader: is a majority of the coordinators running, with their data?".into(),
        |leader| format!(": the leader is coordinator {leader}; give the addresses of all coordinators")
    ))]
    NotLeader { leader: Option<CoordinatorId> },
    #[error(
        "the clocks of this machine and of {coordinator} are {seconds} s apart; correct the \
         wrong one, because certificate validity depends on it"
    )]
    ClockSkew { coordinator: String, seconds: u64 },
    #[error(
        "{coordinator} cannot issue certificates: create a signing certificate and key with \
         `allhands init DIR --add issuer`, copy both into that coordinator's identity folder, and \
         restart the coordinator"
    )]
    NoIssuer { coordinator: String },
    #[error(
        "the coordinator cannot read or sign the request for a certificate; see its log, and check \
         that both sides run the same release of allhands"
    )]
    BadRequest,
}

impl JoinRefusal {
    /// Whether another coordinator, or the same one later, may answer differently.
    const fn retry_can_help(&self) -> bool {
        matches!(self, Self::NotLeader { .. })
    }
}

fn encode<T: Message>(message: &T) -> Result<Vec<u8>, ExchangeError> {
    let mut bytes = vec![0; HEADER_BYTES];
    codec::encode(message, &mut bytes)?;
    let header = Header::new(T::KIND, bytes.len() - HEADER_BYTES, 0)?;
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    Ok(bytes)
}

fn decode<T: Message>(bytes: &[u8]) -> Result<T, ExchangeError> {
    let (header, head) = bytes.split_first_chunk().ok_or(ExchangeError::Truncated)?;
    Header::decode(header)?.expect_kind(T::KIND)?;
    Ok(codec::decode(head)?)
}

const fn frame_bytes_max(kind: Kind) -> usize {
    HEADER_BYTES + kind.head_bytes_max() as usize
}

/// A coordinator's connection from a machine without a certificate. The machine can request one
/// certificate and do nothing else.
#[derive(Debug)]
pub struct JoinerConnection {
    connection: quinn::Connection,
    /// Counts this connection towards the endpoint's limit on concurrent handshakes.
    _permit: OwnedSemaphorePermit,
}

impl JoinerConnection {
    pub(super) const fn new(connection: quinn::Connection, permit: OwnedSemaphorePermit) -> Self {
        Self { connection, _permit: permit }
    }

    pub fn address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Reads the request, and sends the reply that `respond` returns.
    ///
    /// # Errors
    /// The joiner sends nothing in time, sends an invalid request, or disconnects.
    pub async fn serve<Fut: Future<Output = JoinReply>>(
        self,
        respond: impl FnOnce(JoinRequest) -> Fut,
    ) -> Result<(), ExchangeError> {
        let receiving = async {
            let (send, mut receive) = self.connection.accept_bi().await?;
            let bytes = receive.read_to_end(frame_bytes_max(Kind::JoinRequest)).await?;
            Ok::<_, ExchangeError>((send, bytes))
        };
        let received = timeout(HANDSHAKE_TIMEOUT, receiving).await;
        let (mut send, bytes) = received.map_err(|_| ExchangeError::TimedOut)??;
        let (reply, read) = match decode(&bytes) {
            Ok(request) => (respond(request).await, Ok(())),
            Err(error) => (JoinReply::Refused(JoinRefusal::BadRequest), Err(error)),
        };
        let reply = encode(&reply)?;
        let sending = async {
            if send.write_all(&reply).await.is_ok() && send.finish().is_ok() {
                self.connection.closed().await;
            }
        };
        // A failure to deliver the reply is ignored here, because the joiner reports it.
        _ = timeout(HANDSHAKE_TIMEOUT, sending).await;
        read
    }
}

impl Drop for JoinerConnection {
    fn drop(&mut self) {
        self.connection.close(CloseCode::Done.to_wire(), b"");
    }
}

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
        let crypto = tls::joiner_client(self.token.authority_hash)?;
        let config = ClientConfig::new(Arc::new(crypto));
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
                            reset_key: authority::generate_reset_key()?,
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
                    let reply = timeout(RESPONSE_TIMEOUT, self.exchange(&connection, request));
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

    async fn exchange(
        &self,
        connection: &quinn::Connection,
        request: &[u8],
    ) -> Result<JoinReply, ExchangeError> {
        let message = JoinRequest {
            secret: self.token.secret,
            role: self.role,
            name: self.name.clone(),
            signing_request: request.to_vec(),
            sent_at: UnixSeconds(unix_time(now()).as_secs()),
        };
        let (mut send, mut receive) = connection.open_bi().await?;
        send.write_all(&encode(&message)?).await?;
        // If the peer is gone, the read below reports it.
        _ = send.finish();
        decode(&receive.read_to_end(frame_bytes_max(Kind::JoinReply)).await?)
    }

    /// Checks the root certificate against the hash in the token, because this machine will trust
    /// that certificate from now on.
    fn check_authority(&self, authority_pem: &[u8]) -> Result<(), JoinError> {
        let authority = CertificateDer::from_pem_slice(authority_pem);
        let is_expected =
            authority.is_ok_and(|one| tls::hash_certificate(&one) == self.token.authority_hash);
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
