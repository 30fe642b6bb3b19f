//! Renews a worker's certificate before it expires. Any coordinator with the intermediate
//! authority's key can sign the new certificate.
//!
//! The key stays the same, and so does the serial number, which is a hash of the key. So the
//! cluster need not record the renewal, and revoking the old certificate revokes the new one too.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use allhands_common::chain::chain;
use allhands_common::net::access::{Purpose, Role};
use allhands_common::net::dial::{Dialler, LinkDown};
use allhands_common::net::endpoint::{BindError, Endpoint};
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::{Identity, IdentityError, IdentityFiles};
use allhands_common::net::join::JoinRefusal;
use allhands_common::net::link::Link;
use allhands_common::net::peer::PeerIdentity;
use allhands_common::net::renewal::{RenewalReply, RenewalRequest};
use rcgen::KeyPair;
use tokio::time::{sleep, timeout};

use crate::error::AuthorityError;
use crate::intermediate::IntermediateAuthority;
use crate::material::signing_request;

/// The longest sleep between checks of the wall clock, which may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Bounds of the delay between attempts, which is an eighth of the remaining validity.
const RETRY_DELAY_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(24 * 3600));

/// How long a coordinator may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the renewal requests of `peer` until its link ends. `coordinator` is this coordinator's
/// name.
pub async fn serve(
    link: Link<RenewalReply, RenewalRequest>,
    peer: &PeerIdentity,
    coordinator: &str,
    issuing: Option<&IntermediateAuthority>,
) {
    let (mut sender, mut receiver) = link.split();
    while let Ok(Some(RenewalRequest(request))) = receiver.recv_message().await {
        let coordinator = coordinator.to_owned();
        let certified = match issuing.map(|issuing| issuing.renew(&request, peer, now())) {
            None => Err(JoinRefusal::NoIssuer { coordinator }),
            Some(certified) => certified.map_err(|error| {
                tracing::warn!(%peer, error = chain(&error), "cannot renew a peer's certificate");
                JoinRefusal::BadRequest
            }),
        };
        let reply = RenewalReply(certified.map(|certified| certified.chain_pem));
        if sender.feed_message(reply).await.is_err() || sender.flush().await.is_err() {
            return;
        }
    }
}

/// Why the certificate was not renewed.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(
        "{role} certificates are not renewed automatically: create a new one with `allhands init \
         DIR --add {role}:NAME`, and copy it into {directory}; this process reloads it from there"
    )]
    ManualOnly { role: Role, directory: PathBuf },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot make a renewal request with this worker's private key")]
    SigningRequest(#[from] AuthorityError),
    #[error("cannot prepare a connection to the coordinators")]
    Socket(#[from] BindError),
    #[error("no coordinator renewed the certificate{tried}")]
    NoCoordinator { tried: String },
    #[error("cannot write the certificate to {directory}")]
    Write { directory: PathBuf, source: io::Error },
}

/// Why one coordinator did not renew the certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalRequestError {
    #[error(transparent)]
    Unreachable(#[from] LinkDown),
    #[error("the coordinator did not answer in time")]
    TimedOut,
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
}

/// Renews this process's certificate whenever it is due, and never returns. Warns if it must be
/// renewed by hand.
pub async fn keep_renewed(identity: Identity, coordinators: Vec<HostPort>) {
    loop {
        let now = now();
        let validity = identity.validity();
        let wait = validity.renewal_due().duration_since(now).unwrap_or_default();
        if !wait.is_zero() {
            sleep(wait.min(CLOCK_CHECK_INTERVAL)).await;
            continue;
        }
        let left = validity.not_after.duration_since(now).unwrap_or_default();
        if let Err(error) = renew(&identity, &coordinators).await {
            tracing::warn!(
                cause = chain(&error),
                "cannot renew the certificate, which expires in {} hours",
                left.as_secs() / 3600
            );
        }
        sleep((left / 8).clamp(RETRY_DELAY_BOUNDS.0, RETRY_DELAY_BOUNDS.1)).await;
    }
}

async fn renew(identity: &Identity, coordinators: &[HostPort]) -> Result<(), RenewalError> {
    let directory = identity.directory().to_owned();
    let role = identity.subject().role;
    if role != Role::Worker {
        return Err(RenewalError::ManualOnly { role, directory });
    }
    let mut files = IdentityFiles::load(&directory)?;
    let key = KeyPair::from_pem(&String::from_utf8_lossy(&files.key_pem))
        .map_err(AuthorityError::generation_failed)?;
    let request = signing_request(&key)?;
    let endpoint = Endpoint::bind_to_dial(identity.clone(), coordinators)?;
    let mut tried = String::new();
    for place in coordinators {
        let dialler = Dialler {
            endpoint: endpoint.clone(),
            address: place.clone(),
            purpose: Purpose::Renewal,
            build_version: "",
        };
        match request_renewal(&dialler, RenewalRequest(request.clone())).await {
            Ok(chain_pem) => {
                files.cert_pem = chain_pem.into_bytes();
                Identity::verify(&files, now())?;
                let written = files.replace_certificate();
                return written.map_err(|source| RenewalError::Write { directory, source });
            }
            Err(error) => tried += &format!("\n  {}: {}", place.name(), chain(&error)),
        }
    }
    Err(RenewalError::NoCoordinator { tried })
}

async fn request_renewal(
    dialler: &Dialler,
    request: RenewalRequest,
) -> Result<String, RenewalRequestError> {
    let (link, _connection) = dialler.dial().await?;
    let (mut sender, mut receiver) = link.split();
    let exchange = async {
        sender.feed_message(request).await?;
        sender.flush().await?;
        receiver.recv_message().await?.ok_or(LinkDown::Ended)
    };
    let response =
        timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| RenewalRequestError::TimedOut)?;
    let RenewalReply(certified) = response?;
    Ok(certified?)
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn now() -> SystemTime {
    SystemTime::now()
}
