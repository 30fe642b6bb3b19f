//! What the history keeps of a job, and what the leader adds while the job runs.
//!
//! A [`Summary`] is counted from the log: it is exact, and the same on all coordinators. [`Details`] are what a leader has
//! observed: they are bounded, and the last of them are lost with a leader that dies.
//!
//! Both are stored as they are encoded, so these types are a format on disk too.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{AttemptId, JobId, TaskId, Term, WorkerId};
use crate::wire::note::Line;
use crate::wire::record::{Moment, Stretch};

/// What is kept of a call's text or of an error, in bytes.
pub const TEXT_BYTES_MAX: usize = 1024;

/// As much of a text as is kept.
pub fn kept(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}

/// A job in numbers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Summary {
    pub job: JobId,
    pub name: String,
    /// The name of the program's file.
    pub program: String,
    /// The name in the certificate that opened it.
    pub owner: String,
    /// In milliseconds since 1970, by the leader's clock.
    pub started_ms: u64,
    /// `None` while it runs.
    pub ended_ms: Option<u64>,
    /// Whether somebody has cancelled all of it.
    pub is_cancelled: bool,
    pub counts: Counts,
    /// The counts of each function. The last of many stands for all others.
    pub functions: Vec<(String, Counts)>,
    pub first_error: Option<Error>,
}

impl Summary {
    /// How it stands, in a word.
    pub const fn state(&self) -> &'static str {
        match self.ended_ms {
            _ if self.is_cancelled => "cancelled",
            None => "running",
            Some(_) if self.counts.failed > 0 => "failed",
            Some(_) if self.counts.unfinished() > 0 => "abandoned",
            Some(_) => "done",
        }
    }

    /// How long it took, or has taken until `now_ms`.
    pub fn took_ms(&self, now_ms: u64) -> u64 {
        self.ended_ms.unwrap_or(now_ms).saturating_sub(self.started_ms)
    }

    /// As a list shows it: without its functions, and with the beginning of its error.
    #[must_use]
    pub fn brief(&self) -> Self {
        let short = |text: &str| text[..text.floor_char_boundary(160)].into();
        let first_error = self.first_error.as_ref().map(|Error { task, call, cause }| Error {
            task: *task,
            call: short(call),
            cause: short(cause),
        });
        let [name, program, owner] = [&self.name, &self.program, &self.owner].map(String::clone);
        Self { name, program, owner, functions: Vec::new(), first_error, ..*self }
    }
}

/// Tasks, by how they have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counts {
    pub tasks: u64,
    /// With a value.
    pub done: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// Of those that are done: the value came from the cache.
    pub cached: u64,
    /// How often a task was tried again.
    pub retries: u64,
}

impl Counts {
    /// Tasks that have not ended.
    pub const fn unfinished(&self) -> u64 {
        self.tasks.saturating_sub(self.done + self.failed + self.cancelled)
    }
}

/// A try of a task that gave no value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    pub task: TaskId,
    /// Function and arguments; the function alone where they are not known.
    pub call: String,
    pub cause: String,
}

impl Error {
    /// What errors with the same cause have in common: the function, and the first line without the words that have a digit.
    pub fn kind(&self) -> String {
        let function = self.call.split('(').next();
        let words = self.cause.lines().take(1).flat_map(|line| line.split(' '));
        let words = words.filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()));
        function.into_iter().chain(words).collect()
    }
}

/// What a leader has observed of a job in a short time. It can be read by itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Details {
    pub job: JobId,
    pub term: Term,
    /// What makes milliseconds since 1970 of the cluster's time, in which all its moments are.
    pub clock_ms: u64,
    /// Slots of the cluster.
    pub slots: u32,
    /// The functions that its spans count.
    pub functions: Vec<String>,
    /// Name and slots of the workers that it names, if they are still there.
    pub workers: Vec<(WorkerId, String, u32)>,
    pub spans: Vec<Span>,
    pub events: Vec<(Moment, Event)>,
    /// Whether there was more than is kept.
    pub is_cut: bool,
}

/// A stretch, and what else a picture of it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub stretch: Stretch,
    /// Its place among the functions.
    pub function: u32,
    /// The task that has called it.
    pub parent: Option<TaskId>,
    pub queued_for: QueuedFor,
    /// Slots that it occupies.
    pub slots: u32,
}

/// What tasks wait for that could start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueuedFor {
    Slot,
    /// A worker's memory holds fewer of them than its slots do.
    Memory,
    /// The same of a resource with a name.
    Resource,
    /// `n_jobs` allows fewer at once than there are slots.
    Cap,
    /// The cache's answer, or the end of an equal call.
    Cache,
}

/// Something that has happened to a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// A try has failed, and so many in all of the same kind.
    Failed {
        error: Error,
        count: u64,
    },
    Logged {
        task: TaskId,
        attempt: AttemptId,
        line: Line,
    },
    Observed {
        attempt: AttemptId,
        what: Observation,
    },
    /// A task has returned an execution.
    Returned {
        task: TaskId,
        execution: TaskId,
    },
    /// A worker was lost while it held tasks of the job.
    WorkerLost {
        worker: WorkerId,
    },
    /// No tasks are given out, because the program does not read the results.
    Unread,
}

/// What only a worker knows of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// A task begins: its function and arguments, as text.
    Call { task: TaskId, text: String },
    /// The attempt has waited until now for data that its worker did not have.
    Fetch { us: u64 },
}

/// A job that the leader still has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    pub summary: Summary,
    /// When this was asked, in the time of `details`.
    pub now: Moment,
    /// Attempts that are not over, and tasks that wait.
    pub details: Details,
}

/// Jobs in a list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Summaries {
    /// The newest first, each [brief](Summary::brief).
    pub jobs: Vec<Summary>,
    /// How many older ones there are.
    pub more: u64,
}

/// A part of all that is known of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt {
    /// Of a job that is over.
    pub summary: Option<Summary>,
    pub details: Vec<Details>,
    /// Where the next part begins, if there is one.
    pub next: Option<u64>,
}
