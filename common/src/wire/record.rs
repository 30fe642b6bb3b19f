//! The leader's record of a job's tasks: stretches of attempts, with their times.
//!
//! All times are on the leader's monotonic clock. A worker reports only durations (how long tasks
//! ran, how long one has waited), and the leader subtracts them from the time of arrival. So no
//! other machine's clock is read, and a time may be late by one message's latency.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::execution::Dependency;
use crate::id::{AttemptId, BatchId, JobId, TaskId, WorkerId};
use crate::range::TaskRange;

/// Cluster time in microseconds. Each leader continues from its predecessor's time.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Moment(pub u64);

impl Moment {
    /// The moment `us` microseconds earlier.
    pub const fn before(self, us: u64) -> Self {
        Self(self.0.saturating_sub(us))
    }
}

/// The maximum number of pauses recorded for one stretch. Further pauses are merged into the last
/// recorded pause.
pub const PAUSES_MAX: usize = 32;

/// The maximum number of awaited tasks that one pause lists. A task may wait for thousands.
pub const PAUSE_AWAITED_MAX: usize = 16;

/// Most dependencies listed in one stretch.
pub const STRETCH_EDGES_MAX: usize = 1024;

/// Approximate limit for each of a page's `stretches` and `waiting`: a quarter of a reply.
pub const PAGE_BYTES_MAX: usize = 256 << 10;

/// Most stretches in [`Page::waiting`].
pub const WAITING_SHOWN_MAX: usize = 1000;

/// One page of a job's record.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Page {
    pub job: JobId,
    /// The time of the request.
    pub now: Moment,
    /// The stretches of attempts, in dispatch order.
    pub stretches: Vec<Stretch>,
    /// Only on the last page: tasks waiting for other tasks or for a slot. At most
    /// [`WAITING_SHOWN_MAX`] stretches.
    pub waiting: Vec<Stretch>,
    /// Number of waiting stretches left out.
    pub omitted_waiting: u64,
    /// The batches that the stretches refer to.
    pub batches: Vec<PageBatch>,
    /// The names of the workers that the stretches refer to.
    pub workers: Vec<(WorkerId, String)>,
    /// Number of older stretches that were dropped.
    pub dropped_stretches: u64,
    /// Where the next page begins, if there is one.
    pub next_page: Option<u64>,
}

/// The data of a batch that is needed to show its stretches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageBatch {
    pub batch: BatchId,
    /// Its function's name, or the call's name if it has several functions.
    pub function: String,
    /// The calling task, if any.
    pub parent: Option<TaskId>,
}

/// Consecutive tasks of one attempt that share the same times and the same end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stretch {
    pub batch: BatchId,
    pub range: TaskRange,
    /// `None` if no attempt was made.
    pub attempt: Option<(AttemptId, WorkerId)>,
    /// When the first task was submitted, to the millisecond.
    pub submitted_at: Moment,
    /// When the tasks became ready, if later than `submitted_at`: their last dependency arrived, or
    /// an earlier attempt ended.
    pub ready_at: Option<Moment>,
    /// When the tasks were given to the worker.
    pub assigned_at: Option<Moment>,
    /// When the first task started.
    pub started_at: Option<Moment>,
    /// The periods in which the task waited for other tasks. Empty unless the stretch is a single
    /// task.
    pub pauses: Vec<Pause>,
    /// When the last task ended or was given up.
    pub finished_at: Option<Moment>,
    pub end_reason: Option<EndReason>,
    /// When the last outcome was committed.
    pub committed_at: Option<Moment>,
    /// Number of tasks that ran and ended without a value.
    pub failed_tasks: u32,
    /// Number of recurring tasks that finished a round and will run again.
    pub finished_rounds: u32,
    /// The total run time of the stretch's tasks.
    pub run_us: u64,
    /// Their references to other tasks; at most [`STRETCH_EDGES_MAX`].
    pub edges: Vec<Dependency>,
    /// Number of references left out.
    pub omitted_edges: u32,
}

impl Stretch {
    /// Creates a stretch of tasks for which only the time of submission is known.
    pub const fn new(batch: BatchId, range: TaskRange, submitted_at: Moment) -> Self {
        Self {
            batch,
            range,
            attempt: None,
            submitted_at,
            ready_at: None,
            assigned_at: None,
            started_at: None,
            pauses: Vec::new(),
            finished_at: None,
            end_reason: None,
            committed_at: None,
            failed_tasks: 0,
            finished_rounds: 0,
            run_us: 0,
            edges: Vec::new(),
            omitted_edges: 0,
        }
    }

    /// The first of its tasks.
    pub const fn first_task(&self) -> TaskId {
        TaskId { batch: self.batch, index: self.range.start }
    }

    /// Whether it counts as a try. Tasks that were given back unstarted continue in another
    /// stretch.
    pub const fn counts_as_try(&self) -> bool {
        !matches!(self.end_reason, Some(EndReason::Returned))
    }
}

/// A period in which a started task waited for other tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The awaited tasks; at most [`PAUSE_AWAITED_MAX`].
    pub awaited: Vec<TaskId>,
    /// Number of awaited tasks left out.
    pub omitted: u32,
    pub since: Moment,
    /// `None` while it lasts.
    pub until: Option<Moment>,
}

/// How tasks of an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// They ran to an outcome.
    Ran,
    /// They were given back unstarted.
    Returned,
    /// They were cancelled.
    Cancelled,
    /// They killed their executor.
    Killed,
    /// Another task killed their executor.
    Bystander,
    /// They cannot run on that worker.
    Refused,
    /// The leader gave up the attempt: the worker was lost, or the tasks ended in another way.
    GivenUp,
    /// A dependency will never have a value, so no attempt was made.
    DependencyFailed,
    /// They ended while queued: they were cancelled, or an outcome arrived late.
    NotRun,
}
