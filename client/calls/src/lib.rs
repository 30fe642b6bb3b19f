//! Calls and their outcomes in bytes, as a program and its tasks both hold them.
//!
//! * [`outbox`], [`inbox`]: the arguments of a batch go out, and its outcomes come in. A [`caller`] carries them.
//! * [`promise`]: the cell in which one task's outcome arrives.
//! * [`arrays`]: the mappings behind array handles.
//!
//! This crate knows no type of the user's program: functions are names, arguments and results are byte strings.

pub mod arrays;
pub mod caller;
pub mod context;
pub mod error;
pub mod inbox;
pub mod keep_alive;
pub mod needs;
pub mod outbox;
pub mod outcomes;
pub mod promise;
pub mod writer;
