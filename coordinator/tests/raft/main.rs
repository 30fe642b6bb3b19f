//! The replicated log: its members, its files, and the suite of openraft.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_disk;
mod cluster;
mod extents;
mod log;
mod suite;
mod support;
