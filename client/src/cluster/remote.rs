//! Options for a session with a real cluster.

use std::time::Duration;

use super::Cluster;
use crate::backend::{Link, Remote};
use crate::error::Result;
use crate::init_check;

/// Options for a session with a real cluster. [`connect`](Self::connect) opens the session.
#[derive(Debug, Clone)]
#[must_use = "the builder does nothing until `connect` is called"]
pub struct RemoteBuilder(pub(super) Remote);

impl RemoteBuilder {
    /// Sets how long this program may be disconnected before the cluster stops its tasks. They
    /// run again when it returns. The default is 15 s.
    ///
    /// Tasks keep running meanwhile, and their results arrive after the reconnection. If the
    /// program dies, its tasks also keep running for this long.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.0.lease = Some(lease);
        self
    }

    /// Sets how long a call waits for a leader before it fails. The default is 30 s, or the lease
    /// if that is longer.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.0.patience = Some(patience);
        self
    }

    /// Connects to the cluster.
    ///
    /// # Errors
    /// As for [`Cluster::connect`].
    pub fn connect(self) -> Result<Cluster> {
        init_check::executor_arguments()?;
        Ok(Cluster(Link::connect(self.0)?))
    }
}
