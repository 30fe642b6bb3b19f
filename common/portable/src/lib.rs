//! The facilities that allhands uses on Linux, macOS and Windows alike. `allhands-os` has those of
//! Linux alone.
//!
//! * [`sync`] has the locks that all our crates use.
//! * [`exit_status`] makes the process fail after an error that nobody was given.
//! * [`processor_time`] tells how long the process has computed.
//! * `sigbus` explains one kind of crash. Windows does not have it.

pub mod exit_status;
pub mod processor_time;
#[cfg(unix)]
pub mod sigbus;
pub mod sync;
