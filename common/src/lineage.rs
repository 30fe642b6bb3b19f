//! What programs, workers and coordinators must agree on to compute a lost value again.
//!
//! A value's *lineage* is the call that made it, with the lineage of that call's inputs. The task
//! that repeats the call is a *rerun*.

use alloc::format;
use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::caching::Caching;
use crate::id::{BlobId, TaskId};
use crate::options::BatchOptions;
use crate::policy::{BatchSpec, Policy};
use crate::resident::ValueId;
use crate::segment::{RESIDENT, Segment};

/// How many workers keep a value that cannot be computed again, unless the user has chosen.
pub const REPLICAS_WITHOUT_LINEAGE: u8 = 2;

/// How often one reader finds the same value lost before it reports that. Without a limit, a reader
/// that can reach no worker would have the value recomputed for ever.
pub const LOSSES_PER_READ_MAX: u8 = 8;

/// Identifies bytes that an outcome refers to, and that are stored on workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DataId {
    Resident(ValueId),
    Blob(BlobId),
}

/// The rows of `outcomes` that may refer to bytes on workers.
pub fn rows_with_remote_data(outcomes: &Segment) -> impl Iterator<Item = u32> {
    let residents = outcomes.tag_ranges().filter(|(tag, _)| *tag == RESIDENT).map(|(_, rows)| rows);
    residents.chain(outcomes.ranges_with_result_refs()).flat_map(|rows| rows.start..rows.end)
}

/// Why a lost value stays lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unrecoverable {
    NotIdempotent,
    /// The rerun has returned another value, and the old one was used.
    Differs,
    /// The lineage would have exceeded its memory.
    NoLineage,
    /// The rerun has ended with this error.
    RerunFailed(String),
    /// The rerun has not made the array that the first run passed to a call.
    ArrayDiffers,
}

impl fmt::Display for Unrecoverable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotIdempotent => f.write_str("the task is not idempotent, so it cannot run again"),
            Self::Differs => f.write_str(
                "the task ran again and returned different bytes, but the first result has been used",
            ),
            Self::ArrayDiffers => f.write_str("the task ran again, but did not make the same array"),
            Self::NoLineage => f.write_str("the task cannot run again: its arguments were not kept"),
            Self::RerunFailed(error) => write!(f, "running the task again failed: {error}"),
        }
    }
}

impl Unrecoverable {
    /// The error message for the result of `call`, which was on the named `workers`.
    pub fn message(&self, call: &str, workers: &str) -> String {
        self.message_about(&format!("the result of {call}"), workers)
    }

    /// The error message for any `lost` data. The reason comes last, because dependent tasks get
    /// only the beginning of a long message.
    pub fn message_about(&self, lost: &str, workers: &str) -> String {
        format!("{lost} was lost with {workers} (set `replicas` to keep more copies), and {self}")
    }
}

/// The id that `task` had when it first ran, given its batch's [`BatchOptions::first_run`].
pub fn first_run_of(task: TaskId, start: Option<TaskId>) -> TaskId {
    start.map_or(task, |start| TaskId { index: start.index.saturating_add(task.index), ..start })
}

impl BatchSpec {
    /// The specification of a rerun of one of this batch's tasks. The rerun's index 0 stands for
    /// the task `start`.
    #[must_use]
    pub fn for_rerun(&self, start: TaskId) -> Self {
        let policy = Policy {
            // Other work waits for the value.
            priority: self.policy.priority.saturating_add(1),
            // The original call has met its delays and deadlines, and can no longer be cancelled.
            equal_calls: None,
            group: None,
            delay_ms: self.policy.repeat_until.and(self.policy.delay_ms),
            queue_timeout_ms: None,
            deadline_ms: None,
            task_deadline_ms: None,
            batch_size: None,
            fail_after: None,
            // The cached result refers to the lost data.
            caching: self.policy.caching.clone().map(|it| Caching { refresh: true, ..it }),
            ..self.policy.clone()
        };
        let first_run = Some(first_run_of(start, self.options.first_run));
        let options = BatchOptions { is_rerun: true, first_run, ..self.options.clone() };
        Self { name: self.name.clone(), functions: self.functions.clone(), policy, options }
    }
}
