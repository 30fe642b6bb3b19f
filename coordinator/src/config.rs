//! What a coordinator process is started with.

use std::net::SocketAddr;
use std::path::PathBuf;

use allhands_common::id::CoordinatorId;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_history::Retention;
use allhands_server::Durability;

/// This coordinator's version string, which its peers log.
pub(crate) const BUILD_VERSION: &str = concat!("allhands ", env!("CARGO_PKG_VERSION"));

/// The settings of one coordinator of a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    pub id: CoordinatorId,
    /// This coordinator's certificate and key.
    pub identity: Identity,
    /// The directory of the identity. It also records which data directory was used last.
    pub identity_dir: PathBuf,
    /// The address on which this coordinator accepts connections.
    pub listen: SocketAddr,
    /// The listening address of the relay, which forwards data between nodes that cannot reach each
    /// other. Port 0 means any free port.
    pub data_listen: SocketAddr,
    /// The data directory, which holds the log, segments, snapshots and programs.
    pub dir: PathBuf,
    /// Accept an empty `dir`, because the previous data directory is lost for good.
    pub data_lost: bool,
    /// The addresses of all coordinators, including this one. Together they bootstrap the cluster.
    pub members: Vec<(CoordinatorId, HostPort)>,
    /// Size limit for cached results on its disk, in bytes.
    pub cache_bytes: u64,
    /// Size limit for the cached results of one namespace, in bytes; `None` means `cache_bytes`.
    pub cache_namespace_bytes: Option<u64>,
    /// The limits on the stored history of past jobs.
    pub history: Retention,
    /// How many programs may be connected at once. Each costs a connection and its buffers.
    pub programs_max: u32,
    /// When a write is acknowledged.
    pub durability: Durability,
}
