//! The history of a cluster: what its jobs did, for people who look later.
//!
//! ```text
//! core loop ── summaries, details ──► History ──► journal: files that only grow ◄──► the other coordinators
//!                                        │
//!                                        └──► Run ──► lanes, breakdown, trace
//! ```
//!
//! [`History`] keeps what the core loop hands it, on a thread of its own. Nothing waits for it: what it cannot take is left out.
//! A [`Run`] is all that is known of one job, put together for pictures.

pub mod breakdown;
mod frame;
mod history;
mod journal;
pub mod lanes;
pub mod phase;
mod run;
#[cfg(test)]
mod sample;
pub mod trace;
pub mod words;

pub use history::{History, Stored, now_ms};
pub use journal::{FileId, Listed, Retention};
pub use run::{ErrorGroup, Run, Worker};
