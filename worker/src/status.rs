//! The status that a worker reports to the code that runs it, in the same process.

use std::fmt;

/// A worker's status. Its loop reports it on request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerStatus {
    /// Whether a leader has ever accepted the worker.
    pub has_joined: bool,
    /// Whether there is a leader that it can talk to.
    pub has_leader: bool,
    /// Whether the worker was asked to stop.
    pub is_draining: bool,
    /// How many executors it has.
    pub executors: usize,
}

impl fmt::Display for WorkerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let does = match self {
            Self { is_draining: true, .. } => "drains",
            Self { has_leader: false, .. } => "looking for the leader",
            Self { .. } => "takes tasks",
        };
        write!(f, "{does}; executors: {}", self.executors)
    }
}
