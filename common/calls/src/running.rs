//! Runs one call on this thread. An executor, `n_jobs(1)` and the pool of threads share this code.
//!
//! * Functions are found by name in the [`program`], and take and return bytes.
//! * [`attempt`] is one try of a call, and what follows it. [`stand_ins`] builds the arguments that
//!   are results of other tasks.
//! * [`panics`] turns a panic into a cause, [`predicates`] runs the user's retry predicates, and
//!   [`last_error`] holds the text of a task's error.
//! * [`local`] runs an `async` task that is bound to its thread. [`driver`] drives the timers and
//!   sockets of all `async` tasks.
//! * [`initializer`] runs the function that prepares the process.
//! * [`TaskCallError`] says why a task cannot make calls of its own.

pub mod attempt;
mod call_error;
pub mod driver;
pub mod initializer;
pub mod last_error;
pub mod local;
pub mod panics;
pub mod predicates;
pub mod program;
pub mod stand_ins;

pub use call_error::{CALLS_MAX, TaskCallError};
