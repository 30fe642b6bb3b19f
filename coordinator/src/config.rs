//! What a coordinator process is started with.

use std::net::SocketAddr;
use std::path::PathBuf;

use allhands_common::id::CoordinatorId;
use allhands_common::net::identity::Identity;
use allhands_common::net::place::Place;
use allhands_history::Retention;
use allhands_server::Durability;

/// Release of this coordinator, for the other side's log.
pub(crate) const BUILD: &str = concat!("allhands ", env!("CARGO_PKG_VERSION"));

/// A coordinator of a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    pub id: CoordinatorId,
    /// Its certificate.
    pub identity: Identity,
    /// The folder of that, which names the directory that was used last.
    pub identity_dir: PathBuf,
    /// Where it listens.
    pub listen: SocketAddr,
    /// Where it passes on the data of those who cannot reach each other; port 0 is any.
    pub data_listen: SocketAddr,
    /// Log, segments, snapshots, programs.
    pub dir: PathBuf,
    /// What it had in another directory is lost for good: an empty one will do.
    pub data_lost: bool,
    /// All coordinators, itself included: where each is reached. They found the cluster together.
    pub members: Vec<(CoordinatorId, Place)>,
    /// What cached results may take on its disk, in bytes.
    pub cache_bytes: u64,
    /// What those of one namespace may take of that, in bytes; `None`: as much as all.
    pub cache_namespace_bytes: Option<u64>,
    /// How much of past jobs is kept.
    pub history: Retention,
    /// When a write is acknowledged.
    pub durability: Durability,
}
