//! A `Parallel` with only one task does not get its own batch, but joins a shared batch, as a
//! `submit` call does. The caller sees no difference: it receives one outcome, and then the end.
//! Cancelling such a `Parallel` cancels only its task in the shared batch.

use std::collections::VecDeque;
use std::sync::Arc;

use allhands_calls::needs::ChunkNeeds;
use allhands_calls::outbox::{Destination, Outbox, OutboxChanges};
use allhands_calls::outcomes::Outcomes;
use allhands_calls::submission::Submission;
use allhands_calls::writer::CallSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::id::BatchId;
use allhands_common::policy::{BatchSpec, Policy, Prefer};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ARITY_MAX, Segment, SegmentError};
use allhands_common::time::Instant;
use allhands_protocol::Event;
use bytes::Bytes;

use super::calls::ParallelBatch;
use super::{ActiveBatch, Shell};

/// The calls of one batch that wait for their outcomes.
#[derive(Debug)]
pub(super) struct SingleCalls {
    spec: Arc<BatchSpec>,
    /// The outbox of each call, starting at task index `first_task`. A call that has ended leaves a
    /// `None`.
    outboxes: VecDeque<Option<Arc<Outbox>>>,
    first_task: u32,
    /// The number of delivered outcome segments.
    pub(super) delivered_segments: u32,
}

/// Returns the specification of a shared batch that this call can join, or `None` if the call needs
/// its own batch. Options that do not matter for a single task (concurrency, range size, failure
/// limit) are normalized, so that more calls can share a batch.
pub(super) fn shared_batch_spec(outbox: &Outbox, taken: &OutboxChanges) -> Option<BatchSpec> {
    let (spec, context) = taken.batch_to_open.as_ref()?;
    let lone = |cut: &CallSegment| cut.task_count == 1 && cut.dependencies.is_empty();
    let one_task = taken.sealed && matches!(&taken.segments[..], [only] if lone(only));
    let alone = one_task && outbox.inbox.has_single_part();
    let Policy { deadline_ms, prefer, batch_size, .. } = &spec.policy;
    let whole = deadline_ms.is_some() || *prefer == Prefer::Threads;
    if !alone || whole || !context.is_empty() || taken.cancel_reason.is_some() {
        return None;
    }
    let policy = Policy {
        n_jobs: -1,
        fail_after: None,
        err_is_failure: false,
        batch_size: batch_size.map(|_| 1),
        ..spec.policy.clone()
    };
    Some(BatchSpec { policy, ..spec.clone() })
}

impl SingleCalls {
    fn new(spec: &BatchSpec) -> Self {
        Self {
            spec: Arc::new(spec.clone()),
            outboxes: VecDeque::new(),
            first_task: 0,
            delivered_segments: 0,
        }
    }

    /// Converts each remaining call into a batch of its own, for resubmission.
    pub(super) fn into_separate_batches(self, now: Instant) -> Vec<ParallelBatch> {
        let call = |outbox| ParallelBatch::new(outbox, Arc::clone(&self.spec), Bytes::new(), now);
        self.outboxes.into_iter().flatten().map(call).map(ParallelBatch::with_single_task).collect()
    }

    /// Removes a call, with or without its outcome. Returns `None` if it was already removed.
    fn remove(&mut self, task: u32) -> Option<Arc<Outbox>> {
        let at = task.checked_sub(self.first_task)? as usize;
        let call = self.outboxes.get_mut(at)?.take();
        while let Some(None) = self.outboxes.front() {
            self.outboxes.pop_front();
            self.first_task += 1;
        }
        call
    }

    /// Returns the outbox of the call with index `task`, unless that call was removed.
    pub(super) fn outbox_of(&self, task: u32) -> Option<&Arc<Outbox>> {
        let at = task.checked_sub(self.first_task)? as usize;
        self.outboxes.get(at)?.as_ref()
    }

    /// Gives each call its outcome.
    ///
    /// # Errors
    /// A row cannot be extracted from `outcomes`.
    pub(super) fn deliver(
        &mut self,
        range: TaskRange,
        outcomes: &Outcomes,
    ) -> Result<(), SegmentError> {
        self.delivered_segments += 1;
        for (row, task) in (range.start..range.end).enumerate() {
            let row = u32::try_from(row).unwrap_or(u32::MAX);
            let one = match range.len() {
                1 => outcomes.clone(),
                _ => outcomes.extract_row(row)?,
            };
            if let Some(call) = self.remove(task) {
                call.inbox.finish_single_task_part(call.part_index, one);
            }
        }
        Ok(())
    }

    /// Ends all remaining calls.
    pub(super) fn end(self, end: &BatchEnd) {
        for call in self.outboxes.into_iter().flatten() {
            call.inbox.end_part(call.part_index, end.clone());
        }
    }
}

impl Shell {
    /// Adds the single call in `cut` to the open batch for `spec`.
    pub(super) fn add_single_call(
        &mut self,
        call: Arc<Outbox>,
        spec: &BatchSpec,
        cut: CallSegment,
    ) {
        let Ok(arguments) = Segment::parse(cut.segment) else {
            let end = BatchEnd::Unreadable(
                "the call was never sent, because a bug in allhands damaged its arguments".into(),
            );
            return call.inbox.end_part(call.part_index, end);
        };
        let mut strings = [&[][..]; ARITY_MAX];
        // This process wrote the segment, so the row is valid.
        let (tag, arity) = arguments.row(0, &mut strings).unwrap_or_default();
        let submission = Submission {
            chunk_needs: cut.chunk_needs.and_then(|needs| ChunkNeeds::of_first_task(&needs)),
            ..Submission::new(spec, arguments.codec(), tag, &strings[..arity])
        };
        let task = match self.session.add_single_parallel_call(submission, &|| spec.clone()) {
            Ok(task) => task,
            Err(end) => return call.inbox.end_part(call.part_index, end),
        };
        call.set_destination(Destination::SharedBatch(task.batch, task.index));
        let opened = self.batches.entry(task.batch);
        if let ActiveBatch::SingleCalls(singles) =
            opened.or_insert_with(|| ActiveBatch::SingleCalls(SingleCalls::new(spec)))
        {
            singles.outboxes.push_back(Some(call));
        }
    }

    /// Cancels one single call.
    pub(super) fn cancel_single_call(&mut self, batch: BatchId, task: u32) {
        if let Some(ActiveBatch::SingleCalls(singles)) = self.batches.get_mut(&batch)
            && singles.remove(task).is_some()
        {
            let range = TaskRange::new(task, task + 1);
            self.events.push(Event::CancelTasks { batch, range });
        }
    }
}
