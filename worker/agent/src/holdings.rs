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

/// The most bytes of the inventory (the list of what the worker holds) in one message, so that a
/// heartbeat does not hold up later messages.
const INVENTORY_BYTES_MAX: usize = 1 << 20;

/// A batch of which the worker has or expects ranges.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The data common to all its tasks.
    pub(crate) data: Arc<WorkerBatch>,
    /// The number of this batch's attempts that the worker holds.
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

/// A range of tasks that the leader has assigned to this worker.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) batch: BatchId,
    pub(crate) range: TaskRange,
    /// Tasks without an outcome that were not given back.
    pub(crate) unfinished: RangeSet,
    /// Argument segments, each with the index of its first task.
    pub(crate) arguments: Vec<(u32, Segment)>,
    /// The ranges of tasks whose arguments are still being fetched from the client.
    pub(crate) awaiting_arguments: Vec<TaskRange>,
    pub(crate) threads: u16,
    /// The number of slots that the attempt is spread over.
    pub(crate) slots: u32,
    pub(crate) runs_alone: bool,
    /// Whether each task after the first takes the previous task's result as an argument.
    pub(crate) chained: bool,
    /// Whether the leader has cancelled it.
    pub(crate) cancelled: bool,
    /// Whether the attempt has had the grace period that lets its tasks react to a cancellation.
    pub(crate) had_cancel_grace: bool,
    /// Whether the attempt was already considered for the longer grace period, which applies if a
    /// kill would also end other tasks.
    pub(crate) had_shared_process_grace: bool,
    /// How many tasks the leader still wants back.
    pub(crate) tasks_to_return: u32,
    /// The leader's estimate of the time per task, in nanoseconds.
    pub(crate) estimated_ns_per_task: Option<u64>,
    /// Outcomes of other tasks that the arguments refer to.
    pub(crate) inputs: Vec<OutcomeReply>,
    /// Information about the earlier tries of tasks that are being retried.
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
    /// Sends all but the last part of the inventory, and returns the last part for the caller to
    /// put in its own message. Usually there is only one part.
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
                out.push(AgentAction::SendToLeader(FromWorker::InventoryPart(core::mem::take(
                    &mut part,
                ))));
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

    /// All uncommitted outcomes with their attempts. This includes outcomes that are not reported
    /// yet, because they wait to be joined, delivered to a client or copied to another worker.
    pub(crate) fn all_unacknowledged(
        &self,
    ) -> impl Iterator<Item = (AttemptId, &UnacknowledgedOutcomes)> {
        self.reports
            .outcomes()
            .chain(self.direct_links.pending_deliveries())
            .chain(self.residents.copies.pending_outcomes())
    }

    /// Removes tasks from an attempt because they have ended without an outcome or go back to the
    /// leader, and queues a report of that.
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

    /// Marks tasks as finished, and keeps their outcomes until those are committed.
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

    /// Removes an attempt if it has no unfinished task.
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
            self.end_without_outcome(
                piece.attempt,
                piece.range,
                RangeEnd::Refused { cause: cause.clone() },
            );
        }
    }
}

impl Attempt {
    /// The task ranges whose argument segment is only a stub, a placeholder for arguments that the
    /// client holds.
    pub(crate) fn stub_ranges(&self) -> impl Iterator<Item = TaskRange> + '_ {
        let stubs =
            self.arguments.iter().filter(|(_, segment)| Stub::from_segment(segment).is_some());
        stubs.map(|(first, segment)| TaskRange::new(*first, first + segment.task_count()))
    }

    /// Whether `range` starts in the middle of a chain. Its first task then needs the previous
    /// task's result, and only the leader knows when that result exists.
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

    /// Returns the information about earlier tries for the tasks in `range`.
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
