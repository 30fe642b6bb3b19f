//! What a program tells the leader about its job, for people: how many tasks it plans, and how it
//! has ended.
//!
//! None of it is in the log. The history stores a [`Report`] as it is encoded, so these types are a
//! format on disk too.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::wire::usage::FunctionUsage;

/// The facts about a job that are not in the log, and so not in its
/// [summary](super::history::Summary).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// The job's total number of tasks, including those not yet submitted. `None` if unknown.
    pub total_tasks: Option<u64>,
    /// How the program ended. `None` if it is still running, exited without reporting, or is not
    /// needed by its job.
    pub exit: Option<Exit>,
    /// The resources that each function has used since the latest leader took over.
    pub function_usage: Vec<(String, FunctionUsage)>,
    /// For how long the job has been held up, or 0. If no task has ended, this is its wait for a
    /// first slot. Otherwise it is the run time so far of a task that takes far longer than its
    /// peers.
    pub stalled_ms: u64,
}

/// How a program has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    Succeeded,
    /// The program ended with this error.
    Failed(String),
    Interrupted,
    /// The leader has no connection to the program, which may still reconnect until its lease
    /// expires.
    Lost,
}

impl Exit {
    /// Returns a copy whose error text is truncated to `bytes`.
    #[must_use]
    pub fn cut(&self, bytes: usize) -> Self {
        match self {
            Self::Failed(text) => Self::Failed(super::history::abridged(text, bytes)),
            Self::Succeeded | Self::Interrupted | Self::Lost => self.clone(),
        }
    }
}
