//! What runs now and what it uses: as workers tell the leader, and as the leader tells people.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{AttemptId, JobId, TaskId, WorkerId};

/// Most tasks in a list. With their calls and stacks they fill two thirds of a message.
pub const TASKS_SHOWN_MAX: usize = 128;

/// A stack is truncated to this length.
pub const STACK_BYTES_MAX: usize = 4 << 10;

/// What processes use at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Of one core, during the last second.
    pub cpu_percent: u32,
    /// Private memory.
    pub memory_bytes: u64,
}

/// What the tasks of a function have used, as far as samples have seen them. The history stores it as it is encoded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionUsage {
    pub cpu_us: u64,
    /// The time for which executors ran them.
    pub run_us: u64,
    /// The most private memory of an executor that ran one.
    pub peak_bytes: u64,
}

impl FunctionUsage {
    pub fn add(&mut self, more: Self) {
        self.cpu_us = self.cpu_us.saturating_add(more.cpu_us);
        self.run_us = self.run_us.saturating_add(more.run_us);
        self.peak_bytes = self.peak_bytes.max(more.peak_bytes);
    }

    /// The mean CPU usage in percent of one core. `None` if the tasks ran too briefly to tell, since the kernel counts in hundredths of a second.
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
    /// That of its process, which tasks on threads share.
    pub load: Load,
    /// Its stack, innermost call first, if one was taken lately. With its age in milliseconds.
    pub stack: Option<(u64, String)>,
}

/// A running task as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningView {
    pub running: TaskSample,
    pub worker: String,
    /// The run time of its peers in microseconds, if it takes far longer than they did.
    pub peers_us: Option<u64>,
}

/// The running tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTasks {
    /// The oldest first; at most [`TASKS_SHOWN_MAX`].
    pub tasks: Vec<RunningView>,
    /// Whether there may be more.
    pub is_truncated: bool,
}

impl RunningTasks {
    /// Drops the stacks that are older than `age_ms`.
    pub fn drop_stacks_older_than(&mut self, age_ms: u64) {
        for task in &mut self.tasks {
            task.running.stack.take_if(|(age, _)| *age > age_ms);
        }
    }
}

/// What a cluster uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The workers that run tasks, with their names.
    pub workers: Vec<(WorkerId, String, Load)>,
    /// The functions of unfinished jobs.
    pub functions: Vec<(JobId, String, FunctionUsage)>,
}
