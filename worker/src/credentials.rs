//! Gets the credential of a [driver](allhands_common::wire::driver) from the leader, before the
//! driver's process starts.

use std::io;
use std::time::Duration;

use allhands_agent::SpawnParams;
use allhands_common::credential::Credential;
use allhands_common::net::random;
use allhands_common::wire::worker::FromWorker;
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;

/// How often a request is repeated, since the leader may have changed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The most responses that may wait. A dropped one is requested again.
const RESPONSES_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    to_leader: mpsc::Sender<FromWorker>,
    responses: broadcast::Sender<(u64, Credential)>,
}

impl Credentials {
    pub(crate) fn new(to_leader: mpsc::Sender<FromWorker>) -> Self {
        Self { to_leader, responses: broadcast::Sender::new(RESPONSES_MAX) }
    }

    /// Handles the leader's response. `reached` are the addresses at which this worker has found
    /// coordinators, which may differ from those that the coordinators know.
    pub(crate) fn deliver(&self, request: u64, mut credential: Credential, reached: &[&str]) {
        if !reached.is_empty() {
            credential.coordinators = reached.join(",");
        }
        // Sending fails if no driver waits any more.
        _ = self.responses.send((request, credential));
    }

    /// Gets the credential of a driver. Waits for as long as that takes.
    pub(crate) async fn request(&self, spawn: &SpawnParams) -> io::Result<Credential> {
        let request = u64::from_le_bytes(random::bytes()?);
        let mut responses = self.responses.subscribe();
        let mut response = async || loop {
            match responses.recv().await {
                Ok((answered, credential)) if answered == request => return credential,
                Ok(_) | Err(_) => {}
            }
        };

        loop {
            let message = FromWorker::WantCredential { job: spawn.first_job, request };
            self.to_leader.send(message).await.map_err(io::Error::other)?;
            if let Ok(credential) = timeout(RETRY_INTERVAL, response()).await {
                return Ok(credential);
            }
        }
    }
}
