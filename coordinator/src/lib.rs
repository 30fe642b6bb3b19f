//! The coordinator: one member of the replicated log, and, while it leads, the scheduler.
//!
//! The core loop, which serves clients and workers, is in the crate `allhands-server`; an embedded
//! cluster needs only that. This crate makes several machines one cluster. [`raft`] keeps the log.
//! `peers` calls other coordinators, and `peer_service` answers their calls. `admission` decides
//! who may vote, and `members` changes the membership. `recovery` founds a cluster again from one
//! coordinator's data. `protocol` keeps entries that an older release cannot read out of the log.
//! `history` copies the others' records of past jobs. `handshake_pacer` and `threads` keep the load
//! of many connections away from Raft.

mod admission;
pub mod config;
mod directory;
mod handshake_pacer;
mod history;
mod links;
mod members;
mod observer;
mod peer_service;
mod peers;
mod protocol;
pub mod raft;
mod recovery;
mod secrets;
mod silence;
mod start;
mod threads;
mod worker_certificates;

pub use admission::Admission;
pub use allhands_history::Retention;
pub use allhands_server::Requester;
pub use config::Config;
pub use directory::{DirectoryError, guard_bootstrap};
pub use observer::{Observer, RaftStatus};
pub use peers::{PeerFrame, PeerResponseFrame};
pub use recovery::{RecoveryError, Survivor};
pub use secrets::Secrets;
pub use start::{Coordinator, RunError, run};
