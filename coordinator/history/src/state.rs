//! Classifies the current or final state of a group of tasks in a job's record.

use allhands_common::wire::record::{EndReason, Stretch};
use serde::Serialize;

/// The state of a span's tasks. Its names are part of the JSON of `allhands job`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Waiting for other tasks, before starting.
    Waiting,
    /// Waiting for a slot.
    Queued,
    /// Assigned to a worker, but not known to have started.
    Assigned,
    Running,
    Blocked,
    Done,
    /// Some or all of the tasks failed.
    Failed,
    /// Recurring tasks have finished a round, and have no result yet.
    Round,
    Returned,
    Cancelled,
    Killed,
    Bystander,
    Refused,
    GivenUp,
    DependencyFailed,
    NotRun,
}

impl State {
    /// The name of the state that users see.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Queued => "queued",
            Self::Assigned => "assigned",
            Self::Running => "running",
            Self::Blocked => "blocked",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Round => "round",
            Self::Returned => "given back",
            Self::Cancelled => "cancelled",
            Self::Killed => "killed",
            Self::Bystander => "bystander",
            Self::Refused => "refused",
            Self::GivenUp => "given up",
            Self::DependencyFailed => "no value",
            Self::NotRun => "not run",
        }
    }

    pub fn from_stretch(stretch: &Stretch) -> Self {
        match stretch.end_reason {
            Some(EndReason::Ran) if stretch.failed_tasks > 0 => Self::Failed,
            Some(EndReason::Ran) if stretch.finished_rounds > 0 => Self::Round,
            Some(EndReason::Ran) => Self::Done,
            Some(EndReason::Returned) => Self::Returned,
            Some(EndReason::Cancelled) => Self::Cancelled,
            Some(EndReason::Killed) => Self::Killed,
            Some(EndReason::Bystander) => Self::Bystander,
            Some(EndReason::Refused) => Self::Refused,
            Some(EndReason::GivenUp) => Self::GivenUp,
            Some(EndReason::DependencyFailed) => Self::DependencyFailed,
            Some(EndReason::NotRun) => Self::NotRun,
            None if stretch.pauses.last().is_some_and(|last| last.until.is_none()) => Self::Blocked,
            None if stretch.started_at.is_some() || !stretch.pauses.is_empty() => Self::Running,
            None if stretch.assigned_at.is_some() => Self::Assigned,
            None if stretch.ready_at.is_some() => Self::Queued,
            None => Self::Waiting,
        }
    }
}
