//! Calls and their outcomes in bytes, as a program and its tasks both hold them.
//!
//! * [`caller`]: the interface that takes all calls.
//! * [`outbox`], [`inbox`]: the arguments of a batch go out, and its outcomes come in.
//! * [`submission`], [`promise`]: the same for a single call.
//! * [`arrays`]: the mappings behind array handles.
//! * [`outputs`]: the files that come with outcomes. [`lookups`]: those that tasks have looked for.
//!
//! This crate knows no type of the user's program: functions are names, arguments and results are
//! byte strings.

pub mod arrays;
pub mod caller;
pub mod context;
pub mod error;
pub mod inbox;
pub mod keep_alive;
pub mod lookups;
pub mod needs;
pub mod outbox;
pub mod outcomes;
pub mod outputs;
pub mod promise;
pub mod submission;
pub mod writer;
