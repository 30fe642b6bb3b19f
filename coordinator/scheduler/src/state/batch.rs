//! A batch in the replicated state. It holds segment ids and counts, but no argument or outcome
//! bytes. Try counts are stored only for retried tasks.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::execution::DependencyKind;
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
    /// The batch's number within its session. A child batch, which a task has created, has an
    /// arbitrary increasing number instead.
    pub sequence: u32,
    /// Identifies the `Parallel` call that the batch belongs to, by the `sequence` of that call's
    /// first batch.
    pub call_number: u32,
    /// The number of tasks that have been appended so far.
    pub task_count: u32,
    pub spec: Arc<BatchSpec>,
    /// The cluster time at which the batch was opened.
    pub opened_at: ClusterTime,
    /// Its argument segments, in order. A segment is dropped once all its tasks have ended.
    pub arguments: SmallVec<[ArgumentSegment; 1]>,
    /// Whether the batch is complete, so that no more tasks will be appended.
    pub sealed: bool,
    /// Whether outcomes stay stored after they were read, until the batch is removed. This is
    /// needed if handles or other tasks refer to its tasks.
    pub keeps_outcomes: bool,
    /// The batch's outcomes, try counts and references to other tasks. Allocated when first needed.
    pub progress: Option<Box<Progress>>,
}

/// The arguments of a range of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArgumentSegment {
    pub segment: SegmentId,
    pub tasks: TaskRange,
    /// The size of the encoded arguments.
    pub size_bytes: u32,
    /// When the segment was appended, in milliseconds after the batch was opened.
    pub appended_after_ms: u32,
}

/// The outcomes and try counts of a batch, and its references to other tasks.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The segment with the context that all tasks share.
    pub context: Option<SegmentId>,
    /// Tasks that have ended.
    pub ended: RangeSet,
    /// How many ended tasks have no value, including those whose function returned an error.
    pub failed_count: u32,
    /// How many of the failed tasks count towards the policy's `fail_after` limit.
    pub counted_failures: u32,
    /// The stored outcome segments in commit order. The first `dropped_segments` segments are no
    /// longer listed.
    pub outcomes: SmallVec<[OutcomeSegment; 1]>,
    /// How many outcome segments were dropped after the client had consumed them. Always 0 if the
    /// batch `keeps_outcomes`.
    pub dropped_segments: u32,
    /// How many outcome segments the client has consumed.
    pub acknowledged_segments: u32,
    /// Whether no client reads the batch any more. The batch is then removed once it has ended and
    /// nothing refers to it.
    pub has_no_reader: bool,
    /// Bytes of outcomes that the client has not consumed.
    pub unread_bytes: u64,
    /// The counts of earlier tries, for each task that has had any.
    pub try_counts: LazyBox<BTreeMap<u32, TryCounts>>,
    /// The non-idempotent ranges that are currently assigned to workers.
    pub started_ranges: LazyBox<Vec<StartedRange>>,
    /// Set if the batch was stopped early.
    pub stopped: Option<Box<StopReason>>,
    /// Results of tasks below this index are not cached, because the cache was cleared after their
    /// submission.
    pub uncached_below: u32,
    /// References between the batch's tasks and other tasks, such as dependencies and child calls.
    pub links: Option<Box<Links>>,
}

/// Why a batch ended early.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StopReason {
    /// The error with which the batch's unfinished tasks end.
    pub failure: Failed,
}

/// The outcomes of a range of tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeSegment {
    pub segment: SegmentId,
    /// The index of the task whose outcome is in the segment's first row.
    pub first_task: u32,
    /// The tasks whose outcomes were accepted from the segment.
    pub tasks: TaskRange,
    /// The attempt that produced the outcomes. The default (lowest) id if the tasks did not run.
    pub attempt: AttemptId,
    /// These tasks' approximate share of the segment's bytes.
    pub size_bytes: u32,
    /// Several `OutcomeSegment`s may share one stored segment. This says whether this is the last
    /// of them.
    pub is_last_reference: bool,
}

/// The counts of a task's earlier tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TryCounts {
    /// Times the function failed.
    pub failures: u32,
    /// How many executors died while running the task.
    pub executor_deaths: u8,
    /// How many workers were lost while running the task.
    pub worker_losses: u8,
    /// For a recurring task, which runs in rounds until it has a result: the total number of tries
    /// in its completed rounds.
    pub tries_in_past_rounds: u32,
    /// Whether the task must run alone, because it was one of several that were running when their
    /// executor died.
    pub is_crash_suspect: bool,
    /// The earliest time of the next try.
    pub not_before: ClusterTime,
    /// The newest attempt that these counts include. It prevents counting an attempt twice.
    pub last_counted_attempt: AttemptId,
}

impl TryCounts {
    /// Whether the task was ever started, as far as is known.
    pub const fn was_tried(&self) -> bool {
        self.is_crash_suspect || self.tries_in_past_rounds > 0 || self.failed_tries() > 0
    }

    /// Whether the task has failed or crashed its executor. For a recurring task, only the current
    /// round counts.
    pub const fn has_failed(&self) -> bool {
        self.failures > 0 || self.executor_deaths > 0
    }

    /// The number of failed tries. For a recurring task, only the current round counts.
    const fn failed_tries(&self) -> u32 {
        self.failures + self.executor_deaths as u32 + self.worker_losses as u32
    }

    /// Records a successful round, and resets the counts of failures.
    pub(super) const fn end_round(&mut self) {
        self.tries_in_past_rounds =
            self.tries_in_past_rounds.saturating_add(self.failed_tries() + 1);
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

    /// References between the batch's tasks and other tasks, such as dependencies and child calls.
    pub fn links(&self) -> Option<&Links> {
        self.progress()?.links.as_deref()
    }

    pub(crate) fn links_mut(&mut self) -> &mut Links {
        self.progress_mut().links.get_or_insert_with(Box::default)
    }

    pub(crate) fn progress_mut(&mut self) -> &mut Progress {
        self.progress.get_or_insert_with(Box::default)
    }

    /// The tasks that an unfinished task refers to.
    pub fn dependencies_of(&self, index: u32) -> &[(TaskId, DependencyKind)] {
        self.links().and_then(|links| links.dependencies.get(&index)).map_or(&[], Vec::as_slice)
    }

    /// The segments that the batch owns.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> {
        let outcomes = self.progress().into_iter().flat_map(|progress| &progress.outcomes);
        let outcomes = outcomes.filter(|it| it.is_last_reference).map(|it| it.segment);
        let context = self.progress().and_then(|progress| progress.context);
        self.arguments.iter().map(|argument| argument.segment).chain(outcomes).chain(context)
    }

    /// Whether the coordinators have opened this batch to compute a lost value again. Its tasks
    /// before the last one are placeholders, which have ended without outcomes.
    pub fn is_rerun(&self) -> bool {
        self.spec.options.is_rerun
            && self.depth() == 0
            && self.progress().is_some_and(|it| it.has_no_reader)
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

    /// The task that created this batch. `None` if a client did.
    pub fn parent(&self) -> Option<TaskId> {
        Some(self.links()?.parent?.task)
    }

    /// The batch's nesting depth: 0 if a client created it, 1 if a task of such a batch did, and so
    /// on.
    pub fn depth(&self) -> u32 {
        self.links().and_then(|links| links.parent).map_or(0, |parent| parent.depth)
    }

    /// Whether no more tasks of the batch will run: it was stopped, or it is sealed and all its
    /// tasks have ended.
    pub fn is_over(&self) -> bool {
        self.stop_reason().is_some()
            || self.sealed
                && (self.task_count == 0
                    || self
                        .progress()
                        .is_some_and(|p| p.ended.covers(TaskRange::new(0, self.task_count))))
    }

    /// Whether any task takes its outcome from another task, because it returned a handle or was
    /// merged with an equal call.
    pub(super) fn has_forwards(&self) -> bool {
        self.links().is_some_and(|links| !links.forwards.is_empty())
    }

    /// Whether tasks in `range` still have child batches.
    pub fn has_children(&self, range: TaskRange) -> bool {
        let callers = self.links().map(|links| links.children.range(range.start..range.end));
        callers.is_some_and(|mut callers| callers.next().is_some())
    }

    /// Whether this child batch runs again when its parent task is retried. It does if it is
    /// idempotent and has ended with some task unsuccessful.
    pub fn is_repeated_on_retry(&self) -> bool {
        let failed = self.progress().is_some_and(|progress| progress.failed_count > 0);
        self.is_over() && (failed || self.stop_reason().is_some()) && self.spec.policy.idempotent
    }

    /// Whether the batch has ended and no client reads it any more.
    pub(super) fn is_over_without_reader(&self) -> bool {
        self.is_over() && self.progress().is_some_and(|progress| progress.has_no_reader)
    }

    /// The number of outcome segments committed so far, including those that were dropped.
    pub fn outcome_segment_count(&self) -> u32 {
        self.progress().map_or(0, |p| p.dropped_segments + p.outcomes.len() as u32)
    }

    /// Its outcome segment with this number, unless that is dropped or does not exist yet.
    pub fn outcome_segment(&self, number: u32) -> Option<&OutcomeSegment> {
        let progress = self.progress()?;
        progress.outcomes.get(number.checked_sub(progress.dropped_segments)? as usize)
    }

    /// Whether this is a child batch with several tasks. Its parent reads the outcomes segment by
    /// segment, not task by task.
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
        assert!(size_of::<Batch>() <= 96, "`Batch` has grown to {} bytes", size_of::<Batch>());
    }
}
