//! Checks whether a cancellation has anything to cancel, and says what it will do. The dispatcher
//! carries it out.

use allhands_common::id::{BatchId, JobId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_scheduler::{Batch, Dispatcher};

use super::{format_duration, unknown_batch_response, unsubmitted_task_response};
use crate::shell::Shell;

/// What a cancellation would do. Each text is for the user.
pub(super) enum Verdict {
    Cancels(String),
    NothingLeft(String),
    /// The response says what was not found.
    Unknown(Box<AdminResponse>),
}

impl From<AdminResponse> for Verdict {
    fn from(not_found: AdminResponse) -> Self {
        Self::Unknown(Box::new(not_found))
    }
}

impl Shell {
    /// Passes `request` on to the dispatcher, if its `verdict` says that it cancels something.
    pub(super) fn cancel(
        &mut self,
        verdict: Verdict,
        operator: String,
        request: AdminRequest,
    ) -> AdminResponse {
        match verdict {
            Verdict::Cancels(text) => {
                self.queue_operator_request(operator, request);
                AdminResponse::Done(text)
            }
            Verdict::NothingLeft(text) => AdminResponse::Done(text),
            Verdict::Unknown(response) => *response,
        }
    }

    pub(super) fn check_job(&self, dispatcher: &Dispatcher, id: JobId, grace_ms: u64) -> Verdict {
        let state = &self.state;
        let Some(job) = state.jobs.get(&id) else { return self.unknown_job_response(id).into() };
        if let Some(cancelled) = &job.cancelled {
            return Verdict::NothingLeft(format!("job {id} is already over ({})", cancelled.cause));
        }

        // A job with an attached client is cancelled even if it has no tasks, because the client
        // may submit more.
        if !state.is_attached(job) && state.listed_batches(id).all(|(_, batch)| batch.is_over()) {
            return Verdict::NothingLeft(format!("job {id} has no tasks left to cancel"));
        }

        if dispatcher.has_listening_driver(state, id) {
            return Verdict::Cancels(describe_stop(id, grace_ms));
        }
        Verdict::Cancels(format!("job {id} is being cancelled"))
    }

    pub(super) fn check_group(&self, id: JobId, group: &str) -> Verdict {
        if !self.state.jobs.contains_key(&id) {
            return self.unknown_job_response(id).into();
        }

        let is_left =
            |batch: &Batch| batch.spec.policy.group.as_deref() == Some(group) && !batch.is_over();
        if !self.state.listed_batches(id).any(|(_, batch)| is_left(batch)) {
            return Verdict::NothingLeft(format!(
                "job {id} has no tasks left to cancel in group {group}: `allhands job {id}` lists \
                 its groups"
            ));
        }
        Verdict::Cancels(format!("group {group} of job {id} is being cancelled"))
    }

    pub(super) fn check_batch(&self, id: BatchId) -> Verdict {
        // Of a finished batch, only a compact record may be left.
        let batch = self.state.batches.get(&id);
        if batch.is_none() && self.state.job_by_batch(&id).is_none() {
            return unknown_batch_response(id).into();
        }

        if batch.is_none_or(Batch::is_over) {
            let how = match batch.and_then(Batch::stop_reason) {
                Some(stop) => stop.failure.cause.to_string(),
                None => "all its tasks have ended".into(),
            };
            return Verdict::NothingLeft(format!("batch {id} is already over ({how})"));
        }
        Verdict::Cancels(format!("batch {id} is being cancelled"))
    }

    pub(super) fn check_task(&self, task: TaskId) -> Verdict {
        let has_ended = || {
            Verdict::NothingLeft(format!("execution {task} has ended: nothing is left to cancel"))
        };
        let Some(batch) = self.state.batches.get(&task.batch) else {
            return match self.state.job_of_shrunk_task(task) {
                Some(_) => has_ended(),
                None => unknown_batch_response(task.batch).into(),
            };
        };
        if task.index >= batch.task_count {
            return unsubmitted_task_response(task, batch.task_count).into();
        }

        let range = TaskRange::new(task.index, task.index.saturating_add(1));
        if batch.is_over() || batch.unfinished(range).is_empty() {
            return has_ended();
        }
        Verdict::Cancels(format!("execution {task} is being cancelled"))
    }

    pub(super) fn check_tasks(&self, id: BatchId, range: TaskRange) -> Verdict {
        let Some(batch) = self.state.batches.get(&id) else {
            return unknown_batch_response(id).into();
        };
        if range.is_empty() || range.end > batch.task_count {
            let why = format!(
                "the range is empty or out of bounds: batch {id} has {} task(s) so far",
                batch.task_count
            );
            return AdminResponse::NotFound(why).into();
        }

        let tasks = format!("tasks {id}:{}..{}", range.start, range.end);
        if batch.is_over() || batch.unfinished(range).is_empty() {
            return Verdict::NothingLeft(format!("{tasks} have ended: nothing is left to cancel"));
        }
        Verdict::Cancels(format!("{tasks} are being cancelled"))
    }
}

fn describe_stop(job: JobId, grace_ms: u64) -> String {
    let how = match grace_ms {
        0 => "is killed".into(),
        _ => format!("gets SIGTERM, and is killed after {}", format_duration(grace_ms)),
    };
    format!(
        "job {job} is being cancelled: its program {how}. `allhands collect {job}` fetches its files"
    )
}
