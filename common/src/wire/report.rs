//! What a program tells the leader about its job, for people: how many tasks it plans, and how it has ended.
//!
//! None of it is in the log. The history stores a [`Report`] as it is encoded, so these types are a format on disk too.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::wire::usage::FunctionUsage;

/// What a job's [summary](super::history::Summary) cannot know from the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// How many tasks the job has, with those that its program has not sent yet. `None` if nobody knows.
    pub total: Option<u64>,
    /// `None` if the program runs, has left without saying how it fared, or is not needed by its job.
    pub exit: Option<Exit>,
    /// What its functions have used, under the latest leader.
    pub used: Vec<(String, FunctionUsage)>,
    /// The run time so far of a task that takes far longer than its peers, or 0 if there is no such task.
    pub straggler_ms: u64,
}

/// How a program has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    Succeeded,
    /// With the error that has ended it.
    Failed(String),
    Interrupted,
    /// The leader has no connection with it. While its lease lasts it may come back.
    Lost,
}

impl Exit {
    /// The same with at most `bytes` of text.
    #[must_use]
    pub fn cut(&self, bytes: usize) -> Self {
        match self {
            Self::Failed(text) => Self::Failed(super::history::abridged(text, bytes)),
            Self::Succeeded | Self::Interrupted | Self::Lost => self.clone(),
        }
    }
}
