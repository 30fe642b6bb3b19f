//! A program's link with a cluster, in bytes: its calls, their outcomes, and the arrays that it exchanges with tasks.
//!
//! * [`session`]: the session with a cluster, and its thread.
//! * [`promise`]: the cell in which one task's outcome arrives.
//! * [`arrays`]: the mappings behind array handles.
//! * [`data`](session::data): the blobs that this process stores for tasks to map.
//!
//! This crate knows no type of the user's program: functions are names, arguments and results are byte strings.

pub mod arrays;
pub mod context;
pub mod error;
pub mod keep_alive;
pub mod notice;
pub mod promise;
pub mod session;
