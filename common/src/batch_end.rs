//! The ways in which a batch can end, as seen by the program or task that submitted it.

use alloc::string::String;
use core::time::Duration;

use crate::failure::Failed;

/// Why a batch will deliver no more outcomes.
#[derive(Debug, Clone, PartialEq)]
pub enum BatchEnd {
    /// Every task has ended.
    Complete {
        /// The error that applies to all tasks without an outcome of their own, for example after a
        /// cancellation.
        remaining_tasks_error: Option<Failed>,
    },
    /// The cluster has rejected the batch.
    Refused(String),
    /// The cluster has rejected the program.
    ProgramRefused(String),
    /// The program was disconnected for longer than its session's lease.
    Expired,
    /// The cluster accepted the batch, but has lost its record of the batch.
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
    /// The batch was submitted by a task that cannot wait for it. The string says why.
    TaskCannotWait(String),
    /// The batch has the option that is named, which the program's threads cannot meet.
    BeyondThreads(String),
}
