//! A pool of the program's own threads, which stands in for a cluster where there can be none: on
//! macOS and Windows, and on Linux with `--cfg allhands_threads`.
//!
//! Calls arrive encoded through the [`Caller`](allhands_calls::caller::Caller) interface, as they
//! do at a session, and their outcomes leave the same way. A thread cannot be killed, so a task
//! that is cancelled or runs out of time is *abandoned*: it has its outcome and frees its slot,
//! while its thread runs on.
//!
//! * `pool` owns the threads, and carries out what the `scheduler` decides. `clock` wakes that.
//! * `caller` takes calls in, as a `batch` each. `executions` finds the outcomes of single calls.
//! * `load` runs neighbouring tasks on one thread. [`task`] is what a running task can do.
//! * [`ending`] is the end of a pool and of the program.
//!
//! This crate also builds on Linux, so that every check of the workspace covers it.

mod action;
mod batch;
mod caller;
mod cancellation;
mod clock;
pub mod ending;
mod executions;
mod load;
mod pool;
mod scheduler;
pub mod task;

pub use pool::{Pool, random_id};
