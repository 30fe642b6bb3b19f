//! The command as a user meets it: real processes, real sockets, real files.

#![expect(clippy::unwrap_used, reason = "a test that fails says where")]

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
mod refusals;
mod scale;
mod up;

const COMMAND: &str = env!("CARGO_BIN_EXE_allhands");
