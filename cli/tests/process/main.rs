//! Tests of the `allhands` command as a user runs it, with real processes, sockets and files.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod blobs;
mod cloud;
mod containers;
mod daemons;
mod dev;
mod init;
mod joining;
mod many_workers;
mod parallel;
mod refusals;
mod scale;
mod up;

const COMMAND: &str = env!("CARGO_BIN_EXE_allhands");
