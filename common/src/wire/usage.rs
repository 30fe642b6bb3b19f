//! Running tasks and their resource usage, as workers report them to the leader and the leader
//! shows them to users.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{AttemptId, JobId, TaskId, WorkerId};

/// Most tasks in a list. With their calls and stacks they fill two thirds of a message.
pub const TASKS_SHOWN_MAX: usize = 128;

/// A stack is truncated to this length.
pub const STACK_BYTES_MAX: usize = 4 << 10;

/// The CPU and memory usage of processes at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// CPU usage during the last second, in percent of one core.
    pub cpu_percent: u32,
    /// Private memory.
    pub memory_bytes: u64,
}

/// The sampled resource usage of a function's tasks. Its encoding is also a disk format of the
/// history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionUsage {
    pub cpu_us: u64,
    /// The total time for which executors ran the function's tasks.
    pub run_us: u64,
    /// The peak private memory of an executor that ran one of the tasks.
    pub peak_bytes: u64,
}

impl FunctionUsage {
    pub fn add(&mut self, more: Self) {
        self.cpu_us = self.cpu_us.saturating_add(more.cpu_us);
        self.run_us = self.run_us.saturating_add(more.run_us);
        self.peak_bytes = self.peak_bytes.max(more.peak_bytes);
    }

    /// The mean CPU usage in percent of one core. `None` if the tasks ran too briefly to tell,
    /// since the kernel counts in hundredths of a second.
    pub fn cpu_percent(&self) -> Option<u64> {
        (self.run_us >= 200_000).then(|| self.cpu_us / (self.run_us / 100))
    }
}

/// A task that an executor runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSample {
    pub task: TaskId,
    pub attempt: AttemptId,
    /// Function and arguments, or only the function if the arguments were not recorded.
    pub call: String,
    pub age_ms: u64,
    /// The load of the task's process. Tasks on threads of one process report the same load.
    pub load: Load,
    /// The age in milliseconds and the text of a recently captured stack, innermost call first.
    pub stack: Option<(u64, String)>,
}

/// A running task as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTaskView {
    pub sample: TaskSample,
    pub worker: String,
    /// Set if the task is a straggler: the run time of comparable tasks, in microseconds.
    pub peer_run_us: Option<u64>,
}

/// The running tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTasks {
    /// The oldest first; at most [`TASKS_SHOWN_MAX`].
    pub tasks: Vec<RunningTaskView>,
    /// Whether more tasks may be running than `tasks` lists.
    pub is_truncated: bool,
}

impl RunningTasks {
    /// Drops the stacks that are older than `age_ms`.
    pub fn drop_stacks_older_than(&mut self, age_ms: u64) {
        for task in &mut self.tasks {
            task.sample.stack.take_if(|(age, _)| *age > age_ms);
        }
    }
}

/// The resource usage of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The workers that run tasks, with their names.
    pub workers: Vec<(WorkerId, String, Load)>,
    /// The functions of unfinished jobs.
    pub functions: Vec<(JobId, String, FunctionUsage)>,
}
