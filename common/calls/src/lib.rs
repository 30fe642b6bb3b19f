//! Encoded calls and outcomes. Both a program and its tasks use these types to make calls.
//!
//! * [`caller`]: the interface through which all calls are sent.
//! * [`outbox`], [`inbox`]: the arguments of a batch go out, and its outcomes come in.
//! * [`submission`], [`promise`]: the arguments and the outcome of a single call.
//! * [`arrays`]: the mappings behind array handles.
//! * [`running`]: one try of a call, on whichever thread runs it.
//! * [`unobserved`]: the failures that a program has never read.
//! * [`platform`]: what differs in a build whose calls run on the program's threads.
//! * [`outputs`]: the files that tasks send back. [`lookups`]: the files that tasks have tried to
//!   access, about which they ask [`questions`]. [`reads`]: what a stored result depends on.
//!
//! This crate knows no type of the user's program: functions are names, arguments and results are
//! byte strings.

pub mod arrays;
pub mod caller;
pub mod caller_span;
pub mod context;
pub mod error;
pub mod inbox;
pub mod keep_alive;
pub mod language;
pub mod limits;
pub mod needs;
pub mod notice;
pub mod outbox;
pub mod outcomes;
pub mod platform;
pub mod promise;
pub mod running;
pub mod submission;
pub mod task_log;
pub mod unobserved;
pub mod writer;

// Only separate processes need these.
#[cfg(not(allhands_threads))]
pub mod command_line;
#[cfg(not(allhands_threads))]
pub mod event;
#[cfg(not(allhands_threads))]
pub mod lookups;
#[cfg(not(allhands_threads))]
pub mod observed_program;
#[cfg(not(allhands_threads))]
pub mod outputs;
#[cfg(not(allhands_threads))]
pub mod questions;
#[cfg(not(allhands_threads))]
pub mod reads;
