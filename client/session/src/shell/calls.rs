//! The batches of `Parallel`s, and how they are submitted again when the session's lease has
//! expired.
//!
//! A `Parallel` has one part for each distinct policy among its calls, and each part is normally
//! one batch. After the lease expires, a part becomes several batches: one for each range of
//! unfinished tasks, and one for the tasks still to be submitted. The caller sees no difference.

use std::sync::Arc;

use allhands_calls::outbox::{Outbox, OutboxChanges};
use allhands_calls::outcomes::Outcomes;
use allhands_calls::writer::CallSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::id::BatchId;
use allhands_common::policy::BatchSpec;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::Segment;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_protocol::{Event, JobKind, Resubmission};
use bytes::Bytes;

use super::{ActiveBatch, Shell};
use crate::append::append_event;
use crate::notice::notice;

/// A batch that belongs to one part of a `Parallel`.
pub(super) struct ParallelBatch {
    pub(super) outbox: Arc<Outbox>,
    spec: Arc<BatchSpec>,
    context: Bytes,
    opened_at: Instant,
    /// The index, within the part, of this batch's first task.
    pub(super) first_task: u32,
    /// The index, within the part, of the next task to be appended. It is `None` once the batch is
    /// sealed.
    next_task: Option<u32>,
    /// The tasks without an outcome, by their indices in the part.
    unfinished: RangeSet,
    /// The number of outcome segments delivered so far, if they are acknowledged on delivery. It is
    /// `None` if the caller reports what it has consumed.
    consumed_segments: Option<u32>,
    /// Whether the batch's tasks depend on other executions. Those are lost when the session
    /// expires, so such a batch cannot be resubmitted.
    has_dependencies: bool,
}

/// The batches that have replaced each part's original batch, keyed by the address of the part's
/// outbox. An unsealed batch comes last.
pub(super) type ResubmittedBatches = SortedMap<usize, Vec<BatchId>>;

/// Argument segments, each with its number of tasks.
type ArgumentSegments = Vec<(u32, Bytes)>;

fn outbox_key(outbox: &Arc<Outbox>) -> usize {
    Arc::as_ptr(outbox).addr()
}

impl ParallelBatch {
    pub(super) fn new(
        outbox: Arc<Outbox>,
        spec: Arc<BatchSpec>,
        context: Bytes,
        opened_at: Instant,
    ) -> Self {
        let consumed_segments = outbox.inbox.rules().holds_all_outcomes.then_some(0);
        let unfinished = RangeSet::new();
        let first_task = 0;
        let next_task = Some(0);
        let has_dependencies = false;
        Self {
            outbox,
            spec,
            context,
            opened_at,
            first_task,
            next_task,
            unfinished,
            consumed_segments,
            has_dependencies,
        }
    }

    /// Turns this into a sealed batch with one unfinished task.
    pub(super) fn with_single_task(self) -> Self {
        Self { next_task: None, unfinished: RangeSet::from_range(TaskRange::new(0, 1)), ..self }
    }

    /// Delivers outcomes to the caller. If delivered outcomes are acknowledged at once, returns the
    /// new total of consumed segments.
    pub(super) fn deliver(&mut self, range: TaskRange, outcomes: Outcomes) -> Option<u32> {
        let range = TaskRange::new(self.first_task + range.start, self.first_task + range.end);
        self.unfinished.remove(range);
        self.outbox.release_keep_alives(range);
        if self.outbox.inbox.deliver(self.outbox.part_index, range, outcomes) {
            self.outbox.stop();
        }
        self.consumed_segments = self.consumed_segments.map(|held| held + 1);
        self.consumed_segments
    }

    fn track_new_tasks(&mut self, cut: &CallSegment) {
        if let Some(next) = &mut self.next_task {
            self.unfinished.insert(TaskRange::new(*next, *next + cut.task_count));
            *next += cut.task_count;
        }
        self.has_dependencies |= !cut.dependencies.is_empty();
    }

    /// The argument segments of `tasks`. `None` if some were dropped to save memory.
    fn argument_segments(&self, tasks: TaskRange) -> Option<ArgumentSegments> {
        let pending = self
            .outbox
            .inbox
            .lock_state()
            .pending_arguments_mut(self.outbox.part_index)
            .segments_covering(tasks);
        let cut = pending.into_iter().filter(|_| !tasks.is_empty()).map(|pending| {
            let own = pending.range.intersection(tasks);
            let from = pending.range.start;
            let rows = TaskRange::new(own.start - from, own.end - from);
            Some((own.len(), Segment::parse(pending.arguments).ok()?.slice(rows).ok()?))
        });
        let cut: Vec<_> = cut.collect::<Option<_>>()?;
        (cut.iter().map(|(tasks, _)| tasks).sum::<u32>() == tasks.len()).then_some(cut)
    }

    /// The batches that replace this one, with their arguments. `None` if it cannot be submitted
    /// again.
    fn resubmissions(&self, now: Instant) -> Option<Vec<(Self, ArgumentSegments)>> {
        let planned = Resubmission::plan(
            &self.spec.policy,
            now - self.opened_at,
            &self.unfinished,
            self.next_task,
        );
        let batch = |Resubmission { tasks, policy, is_sealed }| {
            let spec = Arc::new(BatchSpec { policy, ..(*self.spec).clone() });
            let call = Self {
                first_task: tasks.start,
                next_task: (!is_sealed).then_some(tasks.end),
                unfinished: RangeSet::from_range(tasks),
                // Acknowledge outcomes on delivery, because the caller's count of consumed segments
                // does not distinguish the part's batches.
                consumed_segments: Some(0),
                ..Self::new(Arc::clone(&self.outbox), spec, self.context.clone(), now)
            };
            Some((call, self.argument_segments(tasks)?))
        };
        planned.filter(|_| !self.has_dependencies)?.into_iter().map(batch).collect()
    }
}

impl Shell {
    /// Opens the batch of `call`.
    pub(super) fn open_parallel_batch(&mut self, call: ParallelBatch) -> Option<BatchId> {
        let (batch, sequence) = self.session.submits.next_batch_id()?;
        let spec = Arc::clone(&call.spec);
        let context = call.context.clone();
        let number = call.outbox.inbox.get_or_init_call_number(sequence);
        self.events.push(Event::OpenBatch {
            batch,
            sequence,
            first_sequence: number,
            spec,
            context,
            keeps_outcomes: false,
        });
        self.batches.insert(batch, ActiveBatch::Parallel(call));
        Some(batch)
    }

    /// The batches of a part that was submitted again.
    pub(super) fn resubmitted_batches_of(&self, outbox: &Arc<Outbox>) -> Option<Vec<BatchId>> {
        self.resubmitted_batches.get(&outbox_key(outbox)).cloned()
    }

    /// Turns a caller's changes to `outbox` into events for the `batches` that carry the outbox's
    /// tasks.
    pub(super) fn apply_outbox_changes(
        &mut self,
        outbox: &Arc<Outbox>,
        batches: &[BatchId],
        taken: OutboxChanges,
    ) {
        if let Some(&batch) = batches.last()
            && let Some(ActiveBatch::Parallel(call)) = self.batches.get_mut(&batch)
        {
            for cut in &taken.segments {
                call.track_new_tasks(cut);
            }
            self.events.extend(taken.segments.into_iter().map(|cut| append_event(batch, cut)));
            if taken.sealed {
                call.next_task = None;
                self.events.push(Event::Seal { batch });
            }
        }
        if let [batch] = *batches
            && taken.consumed_segments > 0
            && !self.resubmitted_batches.contains_key(&outbox_key(outbox))
        {
            self.events.push(Event::Consumed { batch, segments: taken.consumed_segments });
        }
        if let Some(first) = taken.cancel_from {
            self.cancel_tasks_from(batches, first);
        }
        if let Some(reason) = taken.cancel_reason {
            self.resubmitted_batches.remove(&outbox_key(outbox));
            self.cancel_batches(batches, &reason);
        }
    }

    /// Cancels the unfinished tasks of a part from the index `first` on.
    fn cancel_tasks_from(&mut self, batches: &[BatchId], first: u32) {
        for &batch in batches {
            let Some(ActiveBatch::Parallel(call)) = self.batches.get(&batch) else { continue };
            for tasks in call.unfinished.iter().filter(|tasks| tasks.end > first) {
                let start = tasks.start.max(first);
                let range = TaskRange::new(start - call.first_task, tasks.end - call.first_task);
                self.events.push(Event::CancelTasks { batch, range });
            }
        }
    }

    fn cancel_batches(&mut self, batches: &[BatchId], reason: &str) {
        for &batch in batches {
            self.remove_batch(&batch);
            self.events.push(Event::Cancel { batch, reason: reason.to_owned() });
        }
    }

    /// Records that one of a part's batches has ended. Returns whether the whole part has now
    /// ended.
    pub(super) fn record_batch_end(
        &mut self,
        outbox: &Arc<Outbox>,
        batch: BatchId,
        end: &BatchEnd,
    ) -> bool {
        let Some(mut others) = self.resubmitted_batches.remove(&outbox_key(outbox)) else {
            return true;
        };
        others.retain(|other| *other != batch);
        if *end == (BatchEnd::Complete { remaining_tasks_error: None }) && !others.is_empty() {
            self.resubmitted_batches.insert(outbox_key(outbox), others);
            return false;
        }
        self.cancel_batches(&others, "other tasks of the same `Parallel` failed or were cancelled");
        true
    }

    /// Submits the unfinished calls of all `Parallel`s to the new session, or ends them if that is
    /// not allowed.
    pub(super) fn resubmit(&mut self) {
        let mut parts: SortedMap<usize, Vec<ParallelBatch>> = SortedMap::new();
        for batch in self.batches.keys().copied().collect::<Vec<_>>() {
            let calls = match self.remove_batch(&batch) {
                Some(ActiveBatch::Parallel(call)) => vec![call],
                Some(ActiveBatch::SingleCalls(singles)) => {
                    singles.into_separate_batches(self.now())
                }
                None => continue,
            };
            for it in calls {
                parts.entry(outbox_key(&it.outbox)).or_default().push(it);
            }
        }
        self.resubmitted_batches.clear();
        // A detached job keeps running after the expiry but accepts no more calls, so nothing is
        // resubmitted to it.
        let is_allowed = matches!(self.session.job_kind(), JobKind::Ordinary | JobKind::NamedRuns);
        let mut tasks = 0;
        for (address, mut calls) in parts {
            calls.sort_by_key(|call| call.first_task);
            let outbox = Arc::clone(&calls[0].outbox);
            let again =
                calls.iter().map(|call| call.resubmissions(self.now()).filter(|_| is_allowed));
            let end = match again.collect::<Option<Vec<_>>>() {
                None => BatchEnd::Expired,
                Some(again) if again.iter().all(Vec::is_empty) => {
                    BatchEnd::Complete { remaining_tasks_error: None }
                }
                Some(again) => {
                    tasks += calls.iter().map(|call| u64::from(call.unfinished.len())).sum::<u64>();
                    let opened =
                        again.into_iter().flatten().filter_map(|it| self.open_resubmission(it));
                    let opened = opened.collect();
                    self.resubmitted_batches.insert(address, opened);
                    continue;
                }
            };
            outbox.stop();
            outbox.inbox.end_part(outbox.part_index, end);
        }
        if tasks > 0 {
            notice(format_args!(
                "this program was disconnected for longer than its lease (the cluster's grace \
                 period); resubmitting its unfinished calls ({tasks} in all)"
            ));
        }
    }

    fn open_resubmission(
        &mut self,
        (call, arguments): (ParallelBatch, ArgumentSegments),
    ) -> Option<BatchId> {
        let is_sealed = call.next_task.is_none();
        let batch = self.open_parallel_batch(call)?;
        for (tasks, segment) in arguments {
            let dependencies = Vec::new();
            self.events.push(Event::Append { batch, tasks, segment, dependencies, needs: None });
        }
        self.events.extend(is_sealed.then_some(Event::Seal { batch }));
        Some(batch)
    }
}
