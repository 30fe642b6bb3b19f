//! An executor asks its program whether the filter there wants a callsite of `tracing` or `log`.
//! The worker and the leader pass both messages on, and keep no record of them. If one of them
//! cannot reach the next, it answers that the callsite is wanted.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::ExecutorId;

/// The longest description of a callsite.
pub const CALLSITE_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterQuestion {
    /// The worker fills it in, because an executor does not know its id.
    pub executor: ExecutorId,
    /// It is random, so that only the program that was asked can answer.
    pub token: u64,
    /// Only executors and programs can read it.
    pub callsite: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterAnswer {
    pub executor: ExecutorId,
    pub token: u64,
    pub is_wanted: bool,
}

impl FilterQuestion {
    pub const fn answer(&self, is_wanted: bool) -> FilterAnswer {
        FilterAnswer { executor: self.executor, token: self.token, is_wanted }
    }
}
