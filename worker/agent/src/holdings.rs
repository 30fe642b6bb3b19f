//! What a worker holds: attempts, their pieces, and unacknowledged outcomes.

use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::execution::{Dependency, DependencyKind, EarlierTries, OutcomeReply};
use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::Segment;
use allhands_common::segment::stub::Stub;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{
    FromWorker, InventoryEntry, RangeEnd, RangeReport, WorkerBatch,
};
use bytes::Bytes;

use super::memory::MemoryGrants;
use super::{Agent, AgentAction};

/// Bytes of inventory in one message, so that a heartbeat does not delay later messages for long.
const INVENTORY_BYTES_MAX: usize = 1 << 20;

/// A batch of which the worker has or expects ranges.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The data common to all its tasks.
    pub(crate) data: Arc<WorkerBatch>,
    /// How many attempts of it are here.
    pub(crate) attempt_count: usize,
    /// Whether no more ranges will come. The batch is then dropped with its last attempt.
    pub(crate) is_closed: bool,
    /// The last measured time per task, in nanoseconds.
    pub(crate) ns_per_task: Option<u64>,
    pub(crate) memory_grants: MemoryGrants,
}

impl Batch {
    pub(crate) const fn can_be_dropped(&self) -> bool {
        self.is_closed && self.attempt_count == 0
    }
}

/// A range from the leader.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) batch: BatchId,
    pub(crate) range: TaskRange,
    /// Tasks without an outcome that were not given back.
    pub(crate) unfinished: RangeSet,
    /// Argument segments, each with the index of its first task.
    pub(crate) arguments: Vec<(u32, Segment)>,
    /// The tasks of each stub whose arguments it still waits for.
    pub(crate) awaiting_arguments: Vec<TaskRange>,
    pub(crate) threads: u16,
    /// Number of slots that it is meant for.
    pub(crate) slots: u32,
    pub(crate) runs_alone: bool,
    /// Whether each of its tasks but the first takes the value of the one before it.
    pub(crate) chained: bool,
    /// Whether the leader has cancelled it.
    pub(crate) cancelled: bool,
    /// Whether it was granted the grace period for tasks that are notified of cancellation.
    pub(crate) had_cancel_grace: bool,
    /// Whether it was already considered for the longer grace period that protects other tasks in
    /// its process.
    pub(crate) had_shared_process_grace: bool,
    /// How many tasks the leader still wants back.
    pub(crate) tasks_to_return: u32,
    /// The leader's estimate of the time per task, in nanoseconds.
    pub(crate) estimated_ns_per_task: Option<u64>,
    /// Outcomes of other tasks that the arguments refer to.
    pub(crate) inputs: Vec<OutcomeReply>,
    /// What tasks must know of their earlier tries.
    pub(crate) earlier_tries: Vec<EarlierTries>,
    /// Deadlines: the first task that each applies to, and the milliseconds after `arrived_at`.
    pub(crate) deadlines: Vec<(u32, u64)>,
    /// When the attempt arrived.
    pub(crate) arrived_at: Instant,
}

/// Part of an attempt, for one executor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) attempt: AttemptId,
    pub(crate) range: TaskRange,
}

/// The outcomes of a range, which the leader has not yet acknowledged as committed.
#[derive(Debug, Clone)]
pub(crate) struct UnacknowledgedOutcomes {
    pub(crate) batch: BatchId,
    pub(crate) range: TaskRange,
    pub(crate) segment: Bytes,
    pub(crate) run_us: u64,
    pub(crate) dependencies: Vec<Dependency>,
}

impl UnacknowledgedOutcomes {
    /// The outcomes of only the tasks in `range`. `segment` is `self.segment`, parsed.
    pub(crate) fn slice(&self, segment: &Segment, range: TaskRange) -> Option<Self> {
        let rows = TaskRange::new(range.start - self.range.start, range.end - self.range.start);
        Some(Self {
            batch: self.batch,
            range,
            segment: segment.slice(rows).ok()?,
            run_us: self.run_us * u64::from(range.len()) / u64::from(self.range.len()),
            dependencies: self.dependencies.clone(),
        })
    }

    pub(crate) fn to_report(&self, attempt: AttemptId) -> RangeReport {
        let segment = self.segment.clone().into();
        let dependencies = self.dependencies.clone();
        let end = RangeEnd::Ran { segment, run_us: self.run_us, dependencies };
        RangeReport { attempt, batch: self.batch, range: self.range, end }
    }
}

impl Agent {
    /// Sends the inventory in parts, and returns the last part for the caller's message. Usually
    /// there is only one part.
    pub(crate) fn send_inventory(
        &self,
        now: Instant,
        out: &mut Vec<AgentAction>,
    ) -> Vec<InventoryEntry> {
        let mut part = Vec::new();
        let mut bytes = 0;
        for held in self.inventory(now) {
            let more = held.max_encoded_bytes();
            if bytes + more > INVENTORY_BYTES_MAX && !part.is_empty() {
                out.push(AgentAction::SendToLeader(FromWorker::InventoryPart(core::mem::take(&mut part))));
                bytes = 0;
            }
            bytes += more;
            part.push(held);
        }
        part
    }

    /// All attempts and unacknowledged outcomes, in the form that the leader gets.
    fn inventory(&self, now: Instant) -> Vec<InventoryEntry> {
        let mut held: Vec<InventoryEntry> = Vec::new();
        for (id, attempt) in &self.attempts {
            let running = self.executors.values().any(|executor| executor.has_started_attempt(*id));
            held.push(InventoryEntry {
                attempt: *id,
                batch: attempt.batch,
                unfinished: attempt.unfinished.iter().collect(),
                running,
                unacknowledged: Vec::new(),
                blocked: self.blocked_tasks(now, *id),
                age_us: now.since(attempt.arrived_at).as_micros() as u64,
            });
        }
        for (id, outcomes) in self.all_unacknowledged() {
            let at = match held.binary_search_by_key(&id, |held| held.attempt) {
                Ok(at) => at,
                Err(at) => {
                    let entry = InventoryEntry {
                        attempt: id,
                        batch: outcomes.batch,
                        unfinished: Vec::new(),
                        running: false,
                        unacknowledged: Vec::new(),
                        blocked: Vec::new(),
                        age_us: 0,
                    };
                    held.insert(at, entry);
                    at
                }
            };
            held[at].unacknowledged.push(outcomes.range);
        }
        held
    }

    /// All uncommitted outcomes with their attempts, whether they were reported, or are being
    /// gathered, delivered or copied.
    pub(crate) fn all_unacknowledged(
        &self,
    ) -> impl Iterator<Item = (AttemptId, &UnacknowledgedOutcomes)> {
        self.reports
            .outcomes()
            .chain(self.direct_links.pending_deliveries())
            .chain(self.residents.copies.pending_outcomes())
    }

    /// Closes tasks of an attempt that have ended without an outcome or are returned, and queues
    /// their report.
    pub(crate) fn end_without_outcome(&mut self, id: AttemptId, range: TaskRange, end: RangeEnd) {
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        let batch = attempt.batch;
        attempt.unfinished.remove(range);
        let may_have_stored_blobs = !matches!(end, RangeEnd::Returned | RangeEnd::Refused { .. });
        self.reports.push(RangeReport { attempt: id, batch, range, end });
        if may_have_stored_blobs && !self.uncommitted_calls.has_calls_from(id, range) {
            self.abandoned_ranges.push((id, range));
        }
        self.forget_if_finished(id);
    }

    /// Closes tasks that have an outcome, and keeps it until it is committed.
    pub(crate) fn complete_range(&mut self, id: AttemptId, outcomes: UnacknowledgedOutcomes) {
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        attempt.unfinished.remove(outcomes.range);
        if let Some(outcomes) = self.queue_for_copying(id, outcomes) {
            self.deliver_or_report(id, outcomes);
        }
        self.forget_if_finished(id);
    }

    /// Drops the outcomes that the leader has acknowledged.
    pub(crate) fn acknowledge(&mut self, id: AttemptId, range: TaskRange) {
        self.direct_links.discard_outcomes(id, range);
        self.reports.acknowledge(id, range);
    }

    /// Forgets an attempt that has no open task.
    pub(crate) fn forget_if_finished(&mut self, id: AttemptId) {
        if !self.attempts.get(&id).is_some_and(|attempt| attempt.unfinished.is_empty()) {
            return;
        }
        let batch = self.attempts.remove(&id).map(|attempt| attempt.batch);
        let Some(batch_state) = batch.and_then(|batch| self.batches.get_mut(&batch)) else {
            return;
        };
        batch_state.attempt_count -= 1;
        if batch_state.can_be_dropped() {
            batch.map(|batch| self.batches.remove(&batch));
        }
    }

    /// Refuses the waiting pieces of a program that cannot run here.
    pub(crate) fn handle_program_failure(
        &mut self,
        program: allhands_common::program::ProgramId,
        cause: &Cause,
    ) {
        self.programs.mark_failed(program);
        let needs = |agent: &Self, batch: &BatchId| {
            agent.batches.get(batch).is_some_and(|batch| batch.data.program.id == program)
        };
        let refused: Vec<Piece> = self
            .waiting_pieces
            .iter()
            .filter(|piece| {
                self.attempts.get(&piece.attempt).is_some_and(|a| needs(self, &a.batch))
            })
            .copied()
            .collect();
        self.waiting_pieces.retain(|piece| !refused.contains(piece));
        for piece in refused {
            self.end_without_outcome(piece.attempt, piece.range, RangeEnd::Refused { cause: cause.clone() });
        }
    }
}

impl Attempt {
    /// The tasks of each argument segment that is a stub.
    pub(crate) fn stub_ranges(&self) -> impl Iterator<Item = TaskRange> + '_ {
        let stubs =
            self.arguments.iter().filter(|(_, segment)| Stub::from_segment(segment).is_some());
        stubs.map(|(first, segment)| TaskRange::new(*first, first + segment.task_count()))
    }

    /// Whether `range` starts in the middle of a chain. Its first task lacks its input, and only
    /// the leader knows when that exists.
    pub(crate) const fn starts_mid_chain(&self, range: TaskRange) -> bool {
        self.chained && range.start > self.range.start
    }

    /// The dependency of each chained task in `range` on the task before it.
    pub(crate) fn chain_dependencies(
        &self,
        range: TaskRange,
    ) -> impl Iterator<Item = Dependency> + '_ {
        let first = range.start.max(self.range.start + 1);
        let taken = (first..range.end).filter(|_| self.chained);
        taken.map(|dependent_index| {
            let target = TaskId { batch: self.batch, index: dependent_index - 1 };
            Dependency { dependent_index, target, kind: DependencyKind::Value }
        })
    }

    /// What the tasks in `range` must know of their earlier tries.
    pub(crate) fn earlier_tries_of(&self, range: TaskRange) -> Vec<EarlierTries> {
        self.earlier_tries.iter().filter(|earlier| range.contains(earlier.index)).cloned().collect()
    }

    /// The deadlines, in milliseconds from `now`.
    pub(crate) fn deadlines_from(&self, now: Instant) -> Vec<(u32, u64)> {
        let past = now.since(self.arrived_at).as_millis() as u64;
        self.deadlines.iter().map(|(from, ms)| (*from, ms.saturating_sub(past))).collect()
    }

    /// The argument segments of just `range`, in order.
    pub(crate) fn arguments_of(&self, range: TaskRange) -> Vec<Bytes> {
        let mut parts = Vec::new();
        for (first, segment) in &self.arguments {
            let tasks = TaskRange::new(*first, first + segment.task_count());
            let part = tasks.intersection(range);
            if part.is_empty() {
                continue;
            }
            if let Ok(bytes) = segment.slice(TaskRange::new(part.start - first, part.end - first)) {
                parts.push(bytes);
            }
        }
        parts
    }
}
