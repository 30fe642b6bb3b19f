//! How a batch ends for its caller, be that a program or a task.

use alloc::string::String;
use core::time::Duration;

use crate::failure::Failed;

/// Why a batch will deliver no more outcomes.
#[derive(Debug, Clone, PartialEq)]
pub enum BatchEnd {
    /// Every task has ended.
    Complete {
        /// The failure of the tasks that have no outcome.
        remaining_tasks_error: Option<Failed>,
    },
    /// The cluster has rejected the batch.
    Refused(String),
    /// The cluster has rejected the program.
    ProgramRefused(String),
    /// The session's lease had run out.
    Expired,
    /// The cluster had the batch and does not know it any more.
    Forgotten,
    /// Outcomes cannot be read any more.
    Unreadable(String),
    /// The cluster has had no leader for `waited`.
    Leaderless {
        waited: Duration,
        /// Whether a coordinator could be reached.
        coordinator_reached: bool,
        /// Why coordinators stopped, if they reported it.
        fatal_error: Option<String>,
    },
    /// The embedded cluster has stopped, for this reason.
    EmbeddedClusterStopped(String),
    /// The session has ended.
    Closed,
    /// A task made the call and cannot wait for it, for this reason.
    TaskCannotWait(String),
}
