//! Turns the dispatcher's explanation of a task's state into sentences for the user.

use std::iter::once;

use allhands_common::id::TaskId;
use allhands_common::time::ClusterTime;
use allhands_common::wire::admin::AdminResponse;
use allhands_scheduler::{Dispatcher, Explanation, TaskEnd};

use super::{LISTED_IDS_MAX, format_duration, unknown_batch_response, unsubmitted_task_response};
use crate::shell::Shell;

impl Shell {
    pub(super) fn explain_task(&self, dispatcher: &Dispatcher, task: TaskId) -> AdminResponse {
        let now = self.now();
        let batch = self.state.batches.get(&task.batch);
        let mut response = format_explanation(
            task,
            batch.and_then(|batch| batch.spec.policy.group.as_deref()),
            dispatcher.cluster_time(now),
            &dispatcher.explain(now, &self.state, task),
            dispatcher.pool_failures(now, task.batch).map(Into::into).collect(),
        );

        if let AdminResponse::Explanation(lines) = &mut response
            && let Some(call) = dispatcher.running_call(now, &self.state, task)
        {
            lines.push(format!("the task is {call}"));
        }
        response
    }
}

/// `pool_failures` say why `allhands scale` could not start workers for the task.
fn format_explanation(
    task: TaskId,
    group: Option<&str>,
    now: ClusterTime,
    explanation: &Explanation,
    pool_failures: Vec<String>,
) -> AdminResponse {
    let mut lines = match explanation {
        Explanation::UnknownBatch => return unknown_batch_response(task.batch),
        Explanation::NotSubmitted { tasks } => return unsubmitted_task_response(task, *tasks),

        // It is over.
        Explanation::Ended { ending, attempts, worker_name } => {
            describe_end(ending, *attempts, worker_name.as_deref())
        }
        Explanation::Stopped { reason } => vec![format!("the task's batch was stopped ({reason})")],

        // A worker has it.
        Explanation::Assigned { worker_name, attempt, running, elapsed_ms, .. } => {
            let how = if *running { "the task runs" } else { "the task is queued" };
            vec![format!(
                "{how} on worker {worker_name} (for {} so far); this run's attempt id is {attempt}",
                format_duration(*elapsed_ms)
            )]
        }
        Explanation::Blocked { worker_name, awaited } => vec![describe_block(worker_name, awaited)],

        // It waits for other tasks.
        Explanation::AwaitsDependencies { unfinished } => vec![format!(
            "the task has not started: it waits for {} to end",
            format_executions(unfinished)
        )],
        Explanation::Merged { target } => vec![format!(
            "the task has the same function and arguments as task {target}: see `allhands explain \
             {target}`"
        )],
        Explanation::SharesComputation { computing_task } => vec![format!(
            "the task shares the result of the identical call {computing_task}: see `allhands \
             explain {computing_task}`"
        )],
        Explanation::AwaitsTeammate => vec![
            "the task waits for the result of an identical call that another member of its cache \
             namespace has made. If that call fails, the task runs itself"
                .into(),
        ],

        // It waits for the coordinators.
        Explanation::AwaitsCommit => {
            vec!["the task waits for the coordinators to record its new state".into()]
        }
        Explanation::AwaitsCache => {
            vec!["the task's result is being looked up in the cache".into()]
        }
        Explanation::Resuming { workers } => vec![format!(
            "the task is held back while a newly elected coordinator waits for {workers} \
             worker(s) to report their tasks"
        )],

        // Its program or its options hold it back.
        Explanation::Delayed { until, tries } => {
            let pause = format_duration(until.0.saturating_sub(now.0));
            vec![match tries {
                0 => format!("the task starts in {pause}: its delay is not over"),
                1 => format!("the task was tried once and will be tried again in {pause}"),
                _ => format!("the task was tried {tries} times and will be tried again in {pause}"),
            }]
        }
        Explanation::ResultsUnread { bytes } => vec![format!(
            "the task waits because its program has {:.1} MiB of unread results: make the program \
             read them",
            *bytes as f64 / f64::from(1 << 20)
        )],
        Explanation::AtConcurrencyLimit { cap } => vec![format!(
            "the task waits because its `Parallel` call already runs as many tasks at once as \
             n_jobs allows ({cap})"
        )],

        // It waits for a worker.
        Explanation::Unplaceable { workers } if workers.is_empty() => {
            // Where a pool tries to start workers, its failure is the better advice.
            let advice =
                if pool_failures.is_empty() { ": start one with `allhands worker`" } else { "" };
            vec![format!("there is no worker{advice}")]
        }
        Explanation::Unplaceable { workers } => {
            let lines = workers.iter().map(|(worker, lacks)| format!("worker {worker}: {lacks}"));
            once("no worker can run the task".into()).chain(lines).collect()
        }
        Explanation::AvoidsWorkers { workers } => {
            let lines =
                workers.iter().map(|(worker, why)| format!("not on worker {worker}: {why}"));
            once("the task waits for a slot".into()).chain(lines).collect()
        }
        Explanation::Queued { tasks_ahead, slot_holders } => {
            let own =
                format!("the task waits for a slot, behind {tasks_ahead} task(s) of its batch");
            let held = slot_holders
                .iter()
                .map(|(job, owner)| format!("slots are occupied by job {job} of {owner}"));
            once(own).chain(held).collect()
        }
    };

    if could_use_another_worker(explanation) {
        lines.extend(pool_failures);
    }
    lines.extend(group.map(|group| format!("the task belongs to group {group}")));
    AdminResponse::Explanation(lines)
}

const fn could_use_another_worker(explanation: &Explanation) -> bool {
    matches!(
        explanation,
        Explanation::Unplaceable { .. }
            | Explanation::AvoidsWorkers { .. }
            | Explanation::Queued { .. }
            | Explanation::AtConcurrencyLimit { .. }
            | Explanation::Assigned { running: false, .. }
    )
}

fn describe_block(worker: &str, awaited: &[TaskId]) -> String {
    let awaited = match awaited {
        [] => "tasks that it submitted".into(),
        tasks => format_executions(tasks),
    };
    format!(
        "the task has started on worker {worker} and has freed its slot while it waits for {awaited}"
    )
}

/// How a task has ended, in sentences.
fn describe_end(status: &TaskEnd, attempts: u32, worker: Option<&str>) -> Vec<String> {
    let how = match status {
        TaskEnd::Value => "the task has ended and returned a value".into(),
        TaskEnd::ReturnedError => "the task has ended: its function returned an error".into(),
        TaskEnd::Failed { reason } => format!("the task has ended without a value: {reason}"),
        TaskEnd::Forwarded { to } => {
            format!(
                "the task has ended, and its result is that of task {to}: see `allhands explain {to}`"
            )
        }
        TaskEnd::DeliveredToClient => {
            "the task has ended; its outcome was sent to the program that submitted it".into()
        }
    };
    let ran = worker.map(|worker| match attempts {
        1 => format!("the task was started once, on worker {worker}"),
        _ => format!("the task was started {attempts} times, last on worker {worker}"),
    });
    [how].into_iter().chain(ran).collect()
}

/// Formats a list of executions for users.
fn format_executions(tasks: &[TaskId]) -> String {
    let shown: Vec<String> =
        tasks.iter().take(LISTED_IDS_MAX).map(|task| format!("execution {task}")).collect();
    let more = tasks.len().saturating_sub(LISTED_IDS_MAX);
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{rest}", shown.join(", "))
}
