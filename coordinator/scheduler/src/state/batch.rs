//! A batch in the replicated state: descriptors and counts, never bytes. Only retried tasks have an
//! entry of their own.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::failure::Failed;
use allhands_common::id::{AttemptId, JobId, SegmentId, TaskId, WorkerId};
use allhands_common::policy::BatchSpec;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::time::ClusterTime;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::LazyBox;
use super::links::Links;

/// An ordered, append-only set of tasks of one call. A queued batch of one task needs no heap
/// allocation: the fields of a running batch are boxed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    pub job: JobId,
    /// The batch's number within the session. For a batch called by a task, just an increasing
    /// number.
    pub sequence: u32,
    /// The `sequence` of its call's first batch.
    pub call_number: u32,
    /// Tasks so far.
    pub task_count: u32,
    pub spec: Arc<BatchSpec>,
    /// When it was opened.
    pub opened_at: ClusterTime,
    /// Its argument segments, in order. A segment is dropped once all its tasks have ended.
    pub arguments: SmallVec<[ArgumentSegment; 1]>,
    /// Whether it has all its tasks.
    pub sealed: bool,
    /// Whether its outcomes stay until it is forgotten, because tasks or handles refer to its
    /// tasks.
    pub keeps_outcomes: bool,
    /// The batch's outcomes, tries and links. Allocated when first needed.
    pub progress: Option<Box<Progress>>,
}

/// The arguments of a range of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArgumentSegment {
    pub segment: SegmentId,
    pub tasks: TaskRange,
    /// The segment's length.
    pub size_bytes: u32,
    /// When it was appended, in milliseconds after the batch was opened.
    pub appended_after_ms: u32,
}

/// The outcomes, tries and links of a batch.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The context of `map_with`.
    pub context: Option<SegmentId>,
    /// Tasks that have ended.
    pub ended: RangeSet,
    /// How many ended tasks have no value, including those whose function returned an error.
    pub failed_count: u32,
    /// How many of the failed tasks count for `fail_after`.
    pub counted_failures: u32,
    /// Outcome segments in the order of their commit, from `dropped` on.
    pub outcomes: SmallVec<[OutcomeSegment; 1]>,
    /// How many outcome segments were dropped after being consumed. Kept batches drop none.
    pub dropped_segments: u32,
    /// How many outcome segments the client has consumed.
    pub acknowledged_segments: u32,
    /// Whether no client reads the batch any more. It is removed once nothing pins it.
    pub has_no_reader: bool,
    /// Bytes of outcomes that the client has not consumed.
    pub unread_bytes: u64,
    /// Tasks that were tried before.
    pub try_counts: LazyBox<BTreeMap<u32, TryCounts>>,
    /// Ranges that must not run twice and are with a worker.
    pub started_ranges: LazyBox<Vec<StartedRange>>,
    /// Set if the batch was stopped early.
    pub stopped: Option<Box<StopReason>>,
    /// Results of tasks below this index are not cached, because the cache was cleared after their
    /// submission.
    pub uncached_below: u32,
    /// References between its tasks and other tasks, if any.
    pub links: Option<Box<Links>>,
}

/// Why a batch ended early.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StopReason {
    /// The failure of its unfinished tasks.
    pub failure: Failed,
}

/// The outcomes of a range of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeSegment {
    pub segment: SegmentId,
    /// The task of the segment's first row.
    pub first_task: u32,
    /// The tasks whose outcomes were accepted from the segment.
    pub tasks: TaskRange,
    /// The attempt that produced them. The default (lowest) id if the tasks did not run.
    pub attempt: AttemptId,
    /// These tasks' approximate share of the segment's bytes.
    pub size_bytes: u32,
    /// Whether this is the last record that refers to the segment.
    pub is_last_reference: bool,
}

/// The counts of a task's earlier tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TryCounts {
    /// Times the function failed.
    pub failures: u32,
    /// How many executors died while running the task.
    pub executor_deaths: u8,
    /// Workers that were lost while it ran.
    pub worker_losses: u8,
    /// For a task that runs in rounds until it has a result: its tries up to and including the last
    /// successful round.
    pub tries_in_past_rounds: u32,
    /// Whether it must run alone, because it was one of several running when its executor died.
    pub is_crash_suspect: bool,
    /// The earliest time of the next try.
    pub not_before: ClusterTime,
    /// The newest attempt that was counted.
    pub last_counted_attempt: AttemptId,
}

impl TryCounts {
    /// Whether the task was ever started, as far as is known.
    pub const fn was_tried(&self) -> bool {
        self.is_crash_suspect || self.tries_in_past_rounds > 0 || self.failed_tries() > 0
    }

    /// Whether it has failed or killed its executor since its last round.
    pub const fn has_failed(&self) -> bool {
        self.failures > 0 || self.executor_deaths > 0
    }

    /// How often it was tried since its last round.
    const fn failed_tries(&self) -> u32 {
        self.failures + self.executor_deaths as u32 + self.worker_losses as u32
    }

    /// Records a successful round, and resets the counts of failures.
    pub(super) const fn end_round(&mut self) {
        self.tries_in_past_rounds = self.tries_in_past_rounds.saturating_add(self.failed_tries() + 1);
        self.failures = 0;
        self.executor_deaths = 0;
        self.worker_losses = 0;
        self.is_crash_suspect = false;
    }
}

/// A range that must not run twice, and the worker that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedRange {
    pub attempt: AttemptId,
    pub worker: WorkerId,
    pub range: TaskRange,
}

impl Batch {
    pub fn progress(&self) -> Option<&Progress> {
        self.progress.as_deref()
    }

    /// References between its tasks and other tasks, if any.
    pub fn links(&self) -> Option<&Links> {
        self.progress()?.links.as_deref()
    }

    pub(crate) fn links_mut(&mut self) -> &mut Links {
        self.progress_mut().links.get_or_insert_with(Box::default)
    }

    pub(crate) fn progress_mut(&mut self) -> &mut Progress {
        self.progress.get_or_insert_with(Box::default)
    }

    /// Why the batch was stopped early, if it was.
    pub fn stop_reason(&self) -> Option<&StopReason> {
        self.progress()?.stopped.as_deref()
    }

    /// How many tasks have ended.
    pub fn ended_count(&self) -> u32 {
        self.progress().map_or(0, |progress| progress.ended.len())
    }

    /// Whether `index` has ended.
    pub fn has_ended(&self, index: u32) -> bool {
        self.progress().is_some_and(|progress| progress.ended.contains(index))
    }

    /// The task that has called it, if one has.
    pub fn parent(&self) -> Option<TaskId> {
        Some(self.links()?.parent?.task)
    }

    /// Its nesting depth: 0 if a client called it.
    pub fn depth(&self) -> u32 {
        self.links().and_then(|links| links.parent).map_or(0, |parent| parent.depth)
    }

    /// Whether nothing more of it will run.
    pub fn is_over(&self) -> bool {
        self.stop_reason().is_some()
            || self.sealed
                && (self.task_count == 0
                    || self
                        .progress()
                        .is_some_and(|p| p.ended.covers(TaskRange::new(0, self.task_count))))
    }

    /// Whether any of its tasks was forwarded: it returned an execution, or is the same as another
    /// task.
    pub(super) fn has_forwards(&self) -> bool {
        self.links().is_some_and(|links| !links.forwards.is_empty())
    }

    /// Whether tasks in `range` still have child batches.
    pub fn has_children(&self, range: TaskRange) -> bool {
        let callers = self.links().map(|links| links.children.range(range.start..range.end));
        callers.is_some_and(|mut callers| callers.next().is_some())
    }

    /// Whether a retried caller makes this call anew: it is over, some task has no value, and it
    /// may run twice.
    pub fn is_repeated_on_retry(&self) -> bool {
        let failed = self.progress().is_some_and(|progress| progress.failed_count > 0);
        self.is_over() && (failed || self.stop_reason().is_some()) && self.spec.policy.idempotent
    }

    /// Whether it is over and nobody reads it.
    pub(super) fn is_over_without_reader(&self) -> bool {
        self.is_over() && self.progress().is_some_and(|progress| progress.has_no_reader)
    }

    /// How many outcome segments it has had.
    pub fn outcome_segment_count(&self) -> u32 {
        self.progress().map_or(0, |p| p.dropped_segments + p.outcomes.len() as u32)
    }

    /// Its outcome segment with this number, unless that is dropped or does not exist yet.
    pub fn outcome_segment(&self, number: u32) -> Option<&OutcomeSegment> {
        let progress = self.progress()?;
        progress.outcomes.get(number.checked_sub(progress.dropped_segments)? as usize)
    }

    /// Whether a task called it with several tasks at once. Such a batch is read by outcome
    /// segment, not by task.
    pub fn is_read_in_segments(&self) -> bool {
        self.task_count > 1 && self.depth() > 0
    }

    /// The tasks of `range` that have not ended, in order.
    pub fn unfinished(&self, range: TaskRange) -> RangeSet {
        match self.progress() {
            None => RangeSet::from_range(range),
            Some(progress) => progress.ended.gaps(range).collect(),
        }
    }

    /// The argument segments that hold tasks of `range`, in order.
    pub fn arguments_of(&self, range: TaskRange) -> impl Iterator<Item = &ArgumentSegment> {
        let from = self.arguments.partition_point(|segment| segment.tasks.end <= range.start);
        self.arguments[from..].iter().take_while(move |segment| segment.tasks.start < range.end)
    }

    /// The counts of a task's earlier tries.
    pub fn try_counts(&self, index: u32) -> TryCounts {
        self.progress()
            .and_then(|progress| progress.try_counts.get(&index))
            .copied()
            .unwrap_or_default()
    }

    /// The number of a task's next try, counted from 1.
    pub fn next_try_number(&self, index: u32) -> u32 {
        let counts = self.try_counts(index);
        1 + counts.tries_in_past_rounds + counts.failed_tries()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_batch_uses_little_memory() {
        assert!(size_of::<Batch>() <= 96, "{}", size_of::<Batch>());
    }
}
