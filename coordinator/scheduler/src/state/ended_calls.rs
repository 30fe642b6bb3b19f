//! Compact records of finished child calls, the calls that tasks make. A task may make a million
//! calls. Each result must stay available until the task has ended, because the task may be retried
//! and repeat its calls.
//!
//! The newest finished calls remain full batches. An older call whose value refers to nothing else
//! is *shrunk* to the location of that value and a reference count, its *pins*.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use allhands_common::id::{AttemptId, BatchId, JobId, SegmentId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, Segment};
use serde::{Deserialize, Serialize};

use super::{Batch, OutcomeSegment, State};
use crate::Effect;

/// How many finished child calls keep their whole `Batch` in memory. Beyond this number, the oldest
/// are reduced to compact records.
const UNSHRUNK_CALLS_MAX: u32 = 1024;

/// Limits how many shrunk calls one command removes. A task that ends may release a million at
/// once.
const REMOVALS_PER_COMMAND_MAX: usize = 1024;

/// The finished calls that tasks have made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndedCalls {
    /// How many finished child calls keep their whole `Batch` in memory. Beyond this number, the
    /// oldest are reduced to compact records.
    unshrunk_max: u32,
    /// The finished calls that are still full batches, oldest first. Some may already have been
    /// removed from the state.
    unshrunk: VecDeque<BatchId>,
    /// The older calls, each reduced to a compact record.
    shrunk: BTreeMap<BatchId, ShrunkCall>,
    /// Shrunk calls that nothing refers to any more. Each command removes a limited number of them.
    unpinned: VecDeque<BatchId>,
}

/// The compact record that replaces the batch of a finished call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShrunkCall {
    job: JobId,
    /// Nothing reads this, but released snapshots have it.
    sequence: u32,
    call_number: u32,
    /// The segment whose only row is the call's value.
    segment: SegmentId,
    value_bytes: u32,
    /// The number of references to the call.
    pin_count: u32,
}

impl Default for EndedCalls {
    fn default() -> Self {
        let unshrunk = VecDeque::new();
        let shrunk = BTreeMap::new();
        let unpinned = VecDeque::new();
        Self { unshrunk_max: UNSHRUNK_CALLS_MAX, unshrunk, shrunk, unpinned }
    }
}

impl EndedCalls {
    pub(super) fn contains(&self, batch: &BatchId) -> bool {
        self.shrunk.contains_key(batch)
    }

    /// The job of a shrunk call.
    pub(super) fn job_of(&self, batch: &BatchId) -> Option<JobId> {
        self.get_pinned(batch).map(|record| record.job)
    }

    /// A shrunk call that something still refers to. A call without references counts as gone, even
    /// while it awaits removal.
    fn get_pinned(&self, batch: &BatchId) -> Option<&ShrunkCall> {
        self.shrunk.get(batch).filter(|record| record.pin_count > 0)
    }

    /// Where the value of a shrunk call is.
    pub(super) fn outcome_of(&self, batch: &BatchId) -> Option<OutcomeSegment> {
        let ShrunkCall { segment, value_bytes, .. } = *self.get_pinned(batch)?;
        let tasks = TaskRange::new(0, 1);
        let attempt = AttemptId::default();
        Some(OutcomeSegment {
            segment,
            first_task: 0,
            tasks,
            attempt,
            size_bytes: value_bytes,
            is_last_reference: true,
        })
    }

    /// Adds a reference to a shrunk call. Returns `false` if `batch` is not a live shrunk call.
    pub(super) fn pin(&mut self, batch: &BatchId) -> bool {
        let named = self.shrunk.get_mut(batch).filter(|record| record.pin_count > 0);
        named.map(|record| record.pin_count += 1).is_some()
    }

    /// Removes a reference to a shrunk call, and queues the call for removal if it was the last.
    /// Returns `false` if `batch` is not a live shrunk call.
    pub(super) fn unpin(&mut self, batch: &BatchId) -> bool {
        let named = self.shrunk.get_mut(batch).filter(|record| record.pin_count > 0);
        let Some(record) = named else { return false };
        record.pin_count -= 1;
        if record.pin_count == 0 {
            self.unpinned.push_back(*batch);
        }
        true
    }

    /// Whether an unpinned call awaits removal.
    pub(super) fn awaits_removal(&self, batch: &BatchId) -> bool {
        self.unpinned.contains(batch)
    }

    /// The live shrunk calls of a job.
    pub(super) fn of_job(&self, job: JobId) -> impl Iterator<Item = (BatchId, ShrunkCall)> {
        let calls = self.shrunk.iter().map(|(id, call)| (*id, *call));
        calls.filter(move |(_, call)| call.job == job && call.pin_count > 0)
    }

    /// Each shrunk call with its pin count.
    pub(super) fn pin_counts(&self) -> impl Iterator<Item = (&BatchId, u32)> {
        self.shrunk.iter().map(|(batch, record)| (batch, record.pin_count))
    }

    /// The segments that hold the shrunk calls' values.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> + '_ {
        self.shrunk.values().map(|record| record.segment)
    }
}

impl ShrunkCall {
    pub(super) const fn segment(&self) -> SegmentId {
        self.segment
    }

    /// The shrunk form of a batch. `None` if shrinking would lose anything that is still needed.
    fn from_batch(batch: &Batch) -> Option<Self> {
        let Batch { job, sequence, call_number, .. } = *batch;
        let progress = batch.progress()?;
        let links = batch.links()?;
        let plain = batch.is_over_without_reader()
            && batch.stop_reason().is_none()
            && links.has_only_parent_and_pins();
        let [only] = progress.outcomes.as_slice() else { return None };
        let OutcomeSegment { segment, first_task, tasks, size_bytes, .. } = *only;
        let is_one = batch.task_count == 1 && first_task == 0 && tasks == TaskRange::new(0, 1);
        let pin_count = links.pins;
        (plain && is_one).then_some(Self {
            job,
            sequence,
            call_number,
            segment,
            value_bytes: size_bytes,
            pin_count,
        })
    }
}

impl State {
    /// Sets how many finished calls remain full batches. Tests lower this limit to exercise
    /// shrinking with few calls.
    pub fn set_unshrunk_max(&mut self, calls: u32) {
        self.ended_calls.unshrunk_max = calls;
    }

    /// Whether unreferenced calls still wait to be removed by later commands.
    pub fn has_unpinned_calls(&self) -> bool {
        !self.ended_calls.unpinned.is_empty()
    }

    /// The job of each shrunk call.
    pub fn jobs_of_shrunk_calls(&self) -> impl Iterator<Item = JobId> + '_ {
        self.ended_calls.shrunk.values().map(|record| record.job)
    }

    /// The job of `task`, if it is the only task, or the only segment, of a shrunk call.
    pub fn job_of_shrunk_task(&self, task: TaskId) -> Option<JobId> {
        let is_it = task.segment_number().unwrap_or(task.index) == 0;
        self.ended_calls.job_of(&task.batch).filter(|_| is_it)
    }

    /// Queues a child call for shrinking, if it has ended with a value that refers to nothing else.
    /// It remains a full batch until enough later calls have ended, so that the dispatcher and the
    /// operators' views can still find it.
    pub(super) fn note_ended_call(&mut self, batch: BatchId, outcomes: &Segment) {
        let is_call = |batch_state: &Batch| batch_state.task_count == 1 && batch_state.depth() > 0;
        if self.batches.get(&batch).is_some_and(is_call)
            && outcomes.tag_ranges().all(|(tag, _)| tag == DONE)
            && outcomes.ranges_with_result_refs().next().is_none()
        {
            self.ended_calls.unshrunk.push_back(batch);
        }
    }

    /// Shrinks the oldest finished calls, and forgets some unpinned ones.
    pub(super) fn shrink_ended_calls(&mut self, out: &mut Vec<Effect>) {
        for _ in 0..REMOVALS_PER_COMMAND_MAX {
            let Some(batch) = self.ended_calls.unpinned.pop_front() else { break };
            // A resumed session may have pinned the call again.
            if self.ended_calls.get_pinned(&batch).is_none() {
                self.forget_shrunk(batch, out);
            }
        }
        while self.ended_calls.unshrunk.len() > self.ended_calls.unshrunk_max as usize {
            let Some(batch) = self.ended_calls.unshrunk.pop_front() else { return };
            let Some(record) = self.batches.get(&batch).and_then(ShrunkCall::from_batch) else {
                continue;
            };
            self.batches.remove(&batch);
            self.ended_calls.shrunk.insert(batch, record);
            let ShrunkCall { job, call_number, .. } = record;
            out.push(Effect::CallShrunk { batch, job, call_number });
        }
    }

    /// Forgets the pinned shrunk calls of jobs that are gone. Unpinned ones are removed anyway.
    pub(super) fn forget_shrunk_of_jobs(
        &mut self,
        is_gone: impl Fn(&JobId) -> bool,
        out: &mut Vec<Effect>,
    ) {
        let shrunk = self.ended_calls.shrunk.iter();
        let theirs = shrunk.filter(|(_, record)| record.pin_count > 0 && is_gone(&record.job));
        let theirs = theirs.map(|(batch, _)| *batch);
        let theirs: Vec<BatchId> = theirs.collect();
        for batch in theirs {
            self.forget_shrunk(batch, out);
        }
    }

    /// Puts back a shrunk call of a parked session, whose references have been counted anew.
    pub(super) fn restore_shrunk_call(
        &mut self,
        id: BatchId,
        call: ShrunkCall,
        out: &mut Vec<Effect>,
    ) {
        // The original record may still await its removal.
        self.forget_shrunk(id, out);
        let pin_count = self.absent_batch_pins.remove(&id).unwrap_or(0);
        self.ended_calls.shrunk.insert(id, ShrunkCall { pin_count, ..call });
        if pin_count == 0 {
            self.ended_calls.unpinned.push_back(id);
        }
    }

    fn forget_shrunk(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        let Some(record) = self.ended_calls.shrunk.remove(&batch) else { return };
        let ShrunkCall { job, call_number, segment, pin_count, .. } = record;
        if pin_count > 0 {
            self.absent_batch_pins.insert(batch, pin_count);
        }
        out.push(Effect::DeleteSegment { segment });
        out.push(Effect::BatchForgotten { batch, job, call_number });
    }
}
