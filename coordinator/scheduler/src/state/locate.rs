//! Finds the outcome of an awaited task.

use alloc::format;
use alloc::string::String;

use allhands_common::execution::Awaited;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{SegmentId, TaskId};
use allhands_common::range::TaskRange;

use super::{FaultKind, OutcomeSegment, State, TaskStatus};

/// Where an outcome is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutcomeLocation {
    /// In a row of a segment.
    Row { segment: SegmentId, row: u32 },
    /// In these rows of a segment, because a whole outcome segment was asked for.
    Rows {
        segment: SegmentId,
        rows: TaskRange,
        /// The task of the first of these rows.
        first: u32,
    },
    /// There is no outcome, and the requester gets this failure instead.
    Failed(Failed),
}

impl State {
    /// The segment that holds a task's outcome, in a batch of executions.
    pub fn outcome_of(&self, task: TaskId) -> Option<OutcomeSegment> {
        if let Some(outcome) = self.lineage.outcome_of(task) {
            return Some(outcome);
        }
        match self.batches.get(&task.batch) {
            Some(batch) => batch.outcome_of(task.index).copied(),
            None => self.ended_calls.outcome_of(&task.batch).filter(|_| task.index == 0),
        }
    }

    /// A `TaskId` may identify a whole outcome segment instead of a task. Returns that segment, if
    /// it exists.
    pub fn outcome_segment_of(&self, task: TaskId) -> Option<OutcomeSegment> {
        let number = task.segment_number()?;
        match self.batches.get(&task.batch) {
            Some(batch) => batch.outcome_segment(number).copied(),
            None => self.ended_calls.outcome_of(&task.batch).filter(|_| number == 0),
        }
    }

    /// The task whose outcome `awaited` stands for, as far as forwards and merges are known.
    pub fn awaited_task(&self, awaited: Awaited) -> TaskId {
        match awaited.follow {
            true => self.follow_forwards(awaited.task).0,
            false => self.merge_target(awaited.task),
        }
    }

    /// If `awaited` is an outcome segment, returns its tasks whose values were lost. Their rows are
    /// outdated, so their outcomes must be located one by one.
    pub fn outdated_rows(&self, awaited: TaskId) -> impl Iterator<Item = TaskId> {
        let tasks =
            self.outcome_segment_of(awaited).map(|segment| segment.tasks).unwrap_or_default();
        let tracked = self.tracked_values_in(awaited.batch, tasks);
        tracked.filter(|(_, value)| value.loss_count > 0).map(|(task, _)| task)
    }

    /// Finds an awaited outcome. With `owner`, outcomes of other identities' jobs are refused.
    pub fn locate_outcome(&self, awaited: Awaited, owner: Option<&str>) -> OutcomeLocation {
        let task = self.latest_run(self.awaited_task(awaited));
        let status = self.task_status(task);
        let job_owner = self.job_by_batch(&task.batch).map(|job| job.owner.as_str());
        if owner.is_some() && job_owner.is_some() && owner != job_owner {
            let message = alloc::format!("execution {task} belongs to a job of another identity");
            return failed_location(Cause::Expired { message });
        }
        if let Some(OutcomeSegment { segment, first_task, tasks, .. }) =
            self.outcome_segment_of(task)
        {
            let rows = TaskRange::new(tasks.start - first_task, tasks.end - first_task);
            return OutcomeLocation::Rows { segment, rows, first: tasks.start };
        }
        let outcome_segment = self.outcome_of(task);
        match (status, outcome_segment) {
            (TaskStatus::Stopped(failure), _) => OutcomeLocation::Failed(failure.clone()),
            (TaskStatus::Fault(FaultKind::Cycle), _) => {
                let message =
                    alloc::format!("execution {task} returned a handle that leads back to itself");
                failed_location(Cause::Cycle { message })
            }
            (
                TaskStatus::Value | TaskStatus::Fault(_) | TaskStatus::Forwarded(_),
                Some(outcome),
            ) => OutcomeLocation::Row {
                segment: outcome.segment,
                row: task.index - outcome.first_task,
            },
            (TaskStatus::Unfinished, _) => cycle_failure(task),
            (
                TaskStatus::Unknown
                | TaskStatus::Value
                | TaskStatus::Fault(_)
                | TaskStatus::Forwarded(_),
                _,
            ) => failed_location(Cause::Expired { message: unknown_execution_message(task) }),
        }
    }
}

/// The failure for a request that would deadlock. Only such a request tries to locate the outcome
/// of an unfinished task.
fn cycle_failure(task: TaskId) -> OutcomeLocation {
    let what = match task.segment_number() {
        Some(_) => alloc::format!("every unfinished task of batch {}", task.batch),
        None => alloc::format!("execution {task}"),
    };
    let message = alloc::format!("{what} is itself waiting for the caller");
    failed_location(Cause::Cycle { message })
}

const fn failed_location(cause: Cause) -> OutcomeLocation {
    OutcomeLocation::Failed(Failed { cause, worker: None, attempt: None, tries: 0 })
}

/// The error message for an execution that is not in the state.
pub(crate) fn unknown_execution_message(task: TaskId) -> String {
    format!(
        "this cluster does not know execution {task} (any more): an execution is kept only while \
         its job exists and a handle or an unfinished task refers to it"
    )
}
