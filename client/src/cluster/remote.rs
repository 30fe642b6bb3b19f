//! Options for a session with a real cluster.

use std::path::PathBuf;
use std::time::Duration;

use allhands_calls::error::Error as ClusterError;
use allhands_common::net::identity::Identity;
use allhands_common::net::tunnel::{Gateway, LOGIN_TIMEOUT};
use allhands_session::notice::notice;
use allhands_session::thread::LEADER_TIMEOUT;
use allhands_session::thread::{ClusterLocation, JobSpec, SessionTimeouts, start};

use super::{CONNECT_TIMEOUT, Cluster, resolve_addresses};
use crate::error::{Error, ErrorKind, Result};
use crate::init_check;

/// Options for a session with a real cluster. [`connect`](Self::connect) opens the session.
#[derive(Debug, Clone)]
#[must_use = "the builder does nothing until `connect` is called"]
pub struct RemoteBuilder {
    pub(super) addresses: String,
    pub(super) identity: PathBuf,
    pub(super) patience: Option<Duration>,
    pub(super) lease: Option<Duration>,
}

impl RemoteBuilder {
    /// Sets how long this program may be disconnected before the cluster stops its tasks. They
    /// run again when it returns. The default is 15 s.
    ///
    /// Tasks keep running meanwhile, and their results arrive after the reconnection. If the
    /// program dies, its tasks also keep running for this long.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Sets how long a call waits for a leader before it fails. The default is 30 s, or the lease
    /// if that is longer.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Connects to the cluster.
    ///
    /// # Errors
    /// As for [`Cluster::connect`].
    pub fn connect(self) -> Result<Cluster> {
        init_check::executor_arguments()?;
        let identity = Identity::load(&self.identity);
        let has_gateways =
            identity.as_ref().is_ok_and(|one| !Gateway::load_all(one, notice).is_empty());
        let addresses = resolve_addresses(&self.addresses, has_gateways)?;
        let identity = identity.map_err(|error| {
            let directory = self.identity.display().to_string();
            ClusterError::caused(ErrorKind::Identity { directory }, error)
        })?;
        let names: Vec<String> = addresses.iter().map(|place| place.name().to_owned()).collect();
        let least = self.lease.map_or(LEADER_TIMEOUT, |lease| lease.max(LEADER_TIMEOUT));
        let timeouts =
            SessionTimeouts { leader_timeout: self.patience.unwrap_or(least), lease: self.lease };
        let running = start(
            ClusterLocation::Remote { identity, addresses, job: JobSpec::ORDINARY },
            timeouts,
        )?;
        let login = if has_gateways { LOGIN_TIMEOUT } else { Duration::ZERO };
        running.session.wait_attached(CONNECT_TIMEOUT + login).map_err(|causes| {
            // There may be more errors than addresses, because followers may name coordinators that
            // the user did not list.
            let others = std::iter::repeat_with(|| "another coordinator".to_owned());
            let causes = names.into_iter().chain(others).zip(causes).collect();
            Error::new(ErrorKind::NoCluster { causes })
        })?;
        Ok(Cluster::from_session(running))
    }
}
