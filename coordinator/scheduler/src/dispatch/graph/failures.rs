//! Remembers recently failed tasks, so that users can ask for the reason even after their program
//! has ended. A change of leader loses this list.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};

use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::TaskRange;

use crate::state::{FaultKind, State, TaskStatus};

/// Maximum number of remembered failures.
const FAILURES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(in crate::dispatch) struct RecentFailures(VecDeque<(TaskId, String)>);

impl RecentFailures {
    /// Remembers the failures among tasks that have ended.
    pub(in crate::dispatch) fn record(&mut self, state: &State, batch: BatchId, range: TaskRange) {
        let batch_state = state.batches.get(&batch);
        if batch_state.is_none_or(|batch_state| {
            !batch_state.keeps_outcomes
                || batch_state.links().is_none_or(|links| links.faults.is_empty())
        }) {
            return;
        }
        for index in range.start..range.end {
            let task = TaskId { batch, index };
            let reason = match state.task_status(task) {
                TaskStatus::Fault(FaultKind::ReturnedErr(message)) => {
                    format!("its function {message}")
                }
                TaskStatus::Fault(FaultKind::Failed { message, .. }) => message.clone(),
                TaskStatus::Stopped(rest) => rest.cause.to_string(),
                _ => continue,
            };
            if self.0.len() >= FAILURES_MAX {
                self.0.pop_front();
            }
            self.0.push_back((task, reason));
        }
    }

    /// The error message of a recently failed task, if it is still remembered.
    pub(in crate::dispatch) fn reason(&self, task: TaskId) -> Option<&str> {
        let found = self.0.iter().rev().find(|(of, _)| *of == task);
        found.map(|(_, reason)| reason.as_str())
    }
}
