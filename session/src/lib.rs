//! A program's link with a cluster, in bytes: what it calls, what comes of that, and the arrays that it keeps for tasks or
//! that tasks have left for it.
//!
//! * [`session`] is its stay at a cluster, and the thread that speaks for it.
//! * [`promise`] is where the outcome of one task comes in; [`arrays`] are mapped bytes, and where handles find them again.
//! * [`data`](session::data) is what this process keeps for a cluster's tasks to map; `embedded` a cluster beside the session.
//!
//! Types of the user's program are not known here: functions are names, arguments and results are strings of bytes.

pub mod arrays;
pub mod context;
pub mod error;
pub mod keeping;
pub mod notice;
pub mod promise;
pub mod session;
