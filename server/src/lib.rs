//! What serves clients and workers: the one loop that owns the replicated state, the dispatcher and the seats of everybody
//! who is connected.
//!
//! ```text
//! clients, workers, operators ─► entrance ─► core loop ─► actions ─► links
//!                                              │  ▲
//!                                    proposals ▼  │ applied entries
//!                                             log (replicated, or direct)
//! ```
//!
//! `shell` is the loop; what it does is beside it, in `shell/`. [`segments`] has the bytes that the state names, [`cache`]
//! results for the whole cluster. A program's own cluster is this alone ([`embedded`]). A coordinator puts a
//! [replicated log](log::ReplicatedLog) under it ([`clustered`]).
//!
//! What survives a crash is on disk: segments here, the log with the coordinator. Everything else in the loop but the state
//! is soft and is said again by those who connect.

pub mod cache;
mod durability;
mod entrance;
pub mod log;
pub mod peers;
pub mod segments;
mod shell;
mod start;

pub use durability::Durability;
pub use entrance::Entrance;
pub use shell::history::Recorder;
pub use shell::programs::serve as piece_of_program;
pub use shell::trust::revocation;
pub use start::{Parts, StartError, clustered, embedded};
