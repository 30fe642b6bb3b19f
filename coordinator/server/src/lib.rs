//! Serves clients and workers. One loop owns the replicated state, the dispatcher and the links of
//! all connected peers.
//!
//! ```text
//! clients, workers, operators ──► handle ──► core loop ─► actions ─► links
//!                                              │  ▲
//!                                    proposals ▼  │ applied entries
//!                                             log (replicated, or direct)
//! ```
//!
//! `shell` is the loop, and `shell/` has its parts. [`segments`] stores the bytes that the state
//! refers to, and [`cache`] the cluster's cached results. An embedded cluster is this crate alone
//! ([`embedded`]). A coordinator runs it on a [replicated log](log::ReplicatedLog) ([`clustered`]).
//!
//! Segments and the coordinator's log are on disk, and survive a crash. Apart from the replicated
//! state, the loop holds only soft state, which peers send again when they reconnect.

pub mod cache;
mod durability;
pub mod extent;
mod handle;
pub mod log;
pub mod peers;
mod requester;
pub mod segments;
mod shell;
mod start;

pub use durability::Durability;
pub use handle::{ServerHandle, Transport};
pub use requester::Requester;
pub use shell::history::Recorder;
pub use shell::programs::read_piece as piece_of_program;
pub use shell::trust::encode_revocation;
pub use start::{ClusteredConfig, StartError, clustered, embedded};
