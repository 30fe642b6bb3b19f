//! What the tests of several crates share: waiting for a condition, and reporting a skip.
//!
//! This crate imports none of ours, so the tests of every part may use it.

mod skip;
mod wait;

pub use skip::{can_unshare, skip, skip_reason};
pub use wait::{BOUND, PollResult, eventually, eventually_async, within_bound};
