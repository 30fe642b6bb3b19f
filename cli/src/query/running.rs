//! The currently running tasks, which `allhands job` lists and `allhands stack` shows with their
//! stack traces.

use std::fmt::{self, Display};

use allhands_common::id::JobId;
use allhands_common::resources::MemorySize;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::usage::{RunningTaskView, RunningTasks};
use allhands_history::formatting::{duration, short_name};
use allhands_history::running::{NO_STACK_TEXT, fetch_stacks, straggler_note};
use serde::Serialize;

use super::source::JobSource;
use super::with_job_source;
use crate::args::StackArgs;
use crate::output::{self, Table, hanging_indent, printable};

/// The maximum number of running tasks that `allhands job` prints.
const ROWS_MAX: usize = 20;

#[derive(Debug, Default, Serialize)]
pub(crate) struct RunningTasksView {
    /// The running tasks, the oldest first.
    running_now: Vec<TaskView>,
    /// Whether the list is truncated, so that newer tasks may be missing.
    running_now_is_cut: bool,
}

#[derive(Debug, Serialize)]
struct TaskView {
    task: String,
    call: String,
    worker: String,
    age_ms: u64,
    cpu_percent: u32,
    memory_bytes: u64,
    /// A note that is set if the task is taking far longer than similar tasks.
    slow: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stack: Option<String>,
}

impl RunningTasksView {
    /// Fetches the running tasks of `job`. The result is empty if the request fails.
    pub(super) async fn fetch(source: &JobSource<'_>, job: JobId) -> Self {
        match source.request(&AdminRequest::Tasks { job, capture_stacks: false }).await {
            Ok(AdminResponse::Tasks(running)) => Self::new(running),
            _ => Self::default(),
        }
    }

    fn new(RunningTasks { tasks, is_truncated }: RunningTasks) -> Self {
        let view = |task: RunningTaskView| TaskView {
            slow: straggler_note(&task),
            task: task.sample.task.to_string(),
            call: task.sample.call,
            worker: task.worker,
            age_ms: task.sample.age_ms,
            cpu_percent: task.sample.load.cpu_percent,
            memory_bytes: task.sample.load.memory_bytes,
            stack: task.sample.stack.map(|(_, text)| text),
        };
        Self {
            running_now: tasks.into_iter().map(view).collect(),
            running_now_is_cut: is_truncated,
        }
    }
}

impl TaskView {
    fn table_cells(&self) -> [String; 7] {
        [
            self.task.clone(),
            short_name(&self.call).into(),
            self.worker.clone(),
            duration(self.age_ms.saturating_mul(1000)),
            format!("{} %", self.cpu_percent),
            MemorySize(self.memory_bytes).to_string(),
            self.slow.as_ref().map(|why| format!("slow: {why}")).unwrap_or_default(),
        ]
    }
}

impl Display for RunningTasksView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.running_now.is_empty() {
            return Ok(());
        }
        let mut table =
            Table::new(["running now", "call", "worker", "age", "processor", "memory", ""]);
        for task in self.running_now.iter().take(ROWS_MAX) {
            table.add_row(task.table_cells());
        }
        write!(f, "\n{table}")?;
        if self.running_now.len() > ROWS_MAX {
            writeln!(f, "more tasks are running; only the oldest are shown")?;
        }
        Ok(())
    }
}

struct StackTraces<'a>(&'a RunningTasksView);

impl Display for StackTraces<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for task in &self.0.running_now {
            let head = task.table_cells().join("  ");
            let stack = task.stack.as_deref().unwrap_or(NO_STACK_TEXT);
            writeln!(f, "{}\n    {}\n", printable(head.trim_end()), hanging_indent(stack))?;
        }
        match self.0 {
            RunningTasksView { running_now_is_cut: true, .. } => {
                writeln!(f, "more tasks are running; only the oldest are shown")
            }
            RunningTasksView { running_now, .. } if running_now.is_empty() => {
                writeln!(f, "no task is running")
            }
            RunningTasksView { .. } => Ok(()),
        }
    }
}

pub(crate) fn show_stacks(StackArgs { job, query }: &StackArgs) -> anyhow::Result<()> {
    with_job_source(query, async |source| {
        let ask = |request| async move { source.request(&request).await };
        let view = RunningTasksView::new(fetch_stacks(*job, ask).await?);
        output::print_json_or_text(&view, &StackTraces(&view), query.json)
    })
}
