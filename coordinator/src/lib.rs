//! The coordinator: one member of the replicated log, and, while it leads, the scheduler.
//!
//! The core loop, which serves clients and workers, is the crate `allhands-server`; a program's own cluster is that alone.
//! Here is what makes several machines one cluster: [`raft`] keeps the log, `peers` has the links between coordinators, `desk`
//! answers what comes over them, `admission` says who may vote, and `members` changes who they are. `recovery` founds a cluster
//! again from what one of them has, and `protocol` sees to it that the log has nothing that an older release cannot read.
//! `history` copies what the others know of past jobs.

mod admission;
pub mod config;
mod desk;
mod directory;
mod history;
mod links;
mod members;
mod observer;
mod peers;
mod protocol;
pub mod raft;
mod recovery;
mod secrets;
mod silence;
mod start;

pub use admission::Admission;
pub use allhands_history::Retention;
pub use config::Config;
pub use observer::{Observer, Part};
pub use recovery::{RecoveryError, Survivor};
pub use secrets::Secrets;
pub use start::{Coordinator, RunError, run};
