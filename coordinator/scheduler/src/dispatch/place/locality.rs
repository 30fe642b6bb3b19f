//! Ranks workers by data locality. A task that maps blobs or uses large values goes to a worker
//! that has the bytes, unless waiting for that worker takes longer than moving the bytes.
//!
//! The least loaded worker with room (`fallback`) gets a task unless another worker, the *holder*,
//! has more of its data. In that case the task goes to:
//!
//! | the holder | `fallback` is idle | `fallback` is busy |
//! |---|---|---|
//! | is idle | the holder | the holder |
//! | finishes before the bytes could be moved | the holder, or waits | the holder, or waits |
//! | finishes later, or at an unknown time | `fallback` | the holder, or waits |
//!
//! A task waits if the holder has no room. Estimates may be wrong, so while another worker is idle,
//! the task waits no longer than the transfer would take. Network speed is not measured, but
//! assumed to be [`TRANSFER_BYTES_PER_S`].
//!
//! Workers report which blobs they have completely. For a partial blob, the leader infers the
//! chunks from the tasks that it assigned (`blobs::locations`). Without that history, as after a
//! change of leader, the worker is assumed to have half of the chunks.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::id::{AttemptId, BatchId, TaskId, WorkerId};
use allhands_common::policy::Prefer;
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{CandidateBatch, FULL_RANGE, WaitUntil, WorkerChoice, is_eligible};
use crate::State;
use crate::dispatch::Dispatcher;
use crate::dispatch::attempts::Attempt;
use crate::dispatch::blobs::needs::MappedChunks;
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::Worker;
use crate::dispatch::workers::classes::Class;
use crate::state::LargeValue;

/// Assumed transfer rate to a worker: that of a 2.5 GBit/s network, or a tenth of a 25 GBit/s one.
const TRANSFER_BYTES_PER_S: u64 = 256 << 20;

/// Maximum number of pieces (consecutive tasks that need the same data) that are examined to place
/// one range. Each takes some microseconds.
const PIECES_EXAMINED_MAX: usize = 64;

/// Maximum number of pieces in one range. A piece is a run of tasks that need the same data.
const PIECES_PER_RANGE_MAX: usize = 64;

/// The search for the best holder examines this many of the least loaded workers, and as many known
/// holders.
const HOLDERS_EXAMINED_MAX: usize = 8;

/// Maximum number of attempts from which a worker's remaining run time is estimated.
const ATTEMPTS_EXAMINED_MAX: usize = 64;

/// Maximum number of large values that are considered for one task.
const VALUES_EXAMINED_MAX: usize = 32;

/// The blob chunks and large values that a group of tasks reads.
struct InputData<'a> {
    chunks: &'a [MappedChunks],
    values: Vec<(TaskId, &'a LargeValue)>,
}

impl Dispatcher {
    /// Chooses `fallback`, or a worker that has more of the data of the batch's next tasks.
    pub(super) fn choose_by_locality(
        &mut self,
        now: Instant,
        state: &State,
        candidate: CandidateBatch,
        fallback: WorkerId,
    ) -> WorkerChoice {
        let id = candidate.batch;
        let has_consumers =
            self.backlog.get(&id).is_some_and(|it| !it.large_value_consumers.is_empty());
        if !has_consumers && !self.blobs.chunk_needs.contains(id) {
            return Ok((fallback, FULL_RANGE));
        }
        let Some(policy) = state.batches.get(&id).map(|batch| &batch.spec.policy) else {
            return Ok((fallback, FULL_RANGE));
        };
        // A threaded call with an `n_jobs` limit divides its threads among the workers, which
        // overrides locality.
        if policy.prefer == Prefer::Threads && policy.n_jobs != -1 {
            return Ok((fallback, FULL_RANGE));
        }
        let fixed = policy.batch_size;
        self.backlog.activate(state, id);
        let (choice, scanned_to) = self.placer(now, state).scan_pending(candidate, fallback, fixed);
        if let Some(index) = scanned_to {
            self.blobs.chunk_needs.set_scan_from(id, index);
        }
        if let Some(active) = self.backlog.get_mut(&id) {
            let waits = matches!(choice, Err(WaitUntil(Some(_))));
            active.locality_wait_since = waits.then_some(active.locality_wait_since.unwrap_or(now));
        }
        choice
    }
}

impl Placer<'_> {
    /// Splits `range` into pieces whose tasks need the same data. Each consumer of large values is
    /// a piece of its own.
    fn split_by_input_data(
        &self,
        id: BatchId,
        range: TaskRange,
    ) -> impl Iterator<Item = (TaskRange, InputData<'_>)> {
        let active = self.backlog.get(&id);
        let mut rest = range;
        core::iter::from_fn(move || {
            let (mut piece, chunks) = self.blobs.chunk_needs.split_by_chunks(id, rest).next()?;
            let consumer =
                active.and_then(|active| active.large_value_consumers.intersection(piece).next());
            piece.end = consumer.map_or(piece.end, |it| it.start.max(piece.start + 1));
            rest.start = piece.end;
            let inputs = self.state.large_inputs(self.state.batches.get(&id)?, piece.start);
            Some((piece, InputData { chunks, values: inputs.take(VALUES_EXAMINED_MAX).collect() }))
        })
    }

    /// Searches the pending tasks for some to place, starting with those that consume large values.
    /// Returns the choice, and the task at which the search hit its limit, if it did.
    fn scan_pending(
        &self,
        candidate: CandidateBatch,
        fallback: WorkerId,
        fixed: Option<u32>,
    ) -> (WorkerChoice, Option<u32>) {
        let CandidateBatch { class: class_id, batch: id, job, is_short } = candidate;
        let to_fallback = (Ok((fallback, FULL_RANGE)), None);
        let Some(class) = self.workers.class(class_id) else { return to_fallback };
        let Some(active) = self.backlog.get(&id) else { return to_fallback };
        let fallback_is_idle = self.workers.get(&fallback).is_some_and(|worker_state| {
            worker_state.is_idle_for(class.required_resources, Some(job))
        });
        let since = active.locality_wait_since;
        let first = active.pending.first().map(|first| first.start);
        let mut busy_for = SortedMap::new();
        let mut moved = None;
        let mut late_at = None;
        let mut scanned_to = None;
        // If the user has fixed the range length, the consumers of large values cannot be picked
        // out to go first.
        let consumers = active.large_value_consumers.iter().take_while(|_| fixed.is_none());
        let consumers = consumers.flat_map(|range| active.pending.intersection(range));
        let ranges = consumers.chain(self.blobs.chunk_needs.scan_order(id, &active.pending));
        let pieces = ranges.flat_map(|range| {
            self.split_by_input_data(id, range).map(move |(piece, data)| (piece, data, range.end))
        });
        for (number, (piece, ref data, end)) in pieces.enumerate() {
            if number == PIECES_EXAMINED_MAX {
                scanned_to = Some(piece.start);
                break;
            }
            // A range of fixed length is placed by its first task, wherever the data of the others
            // is.
            let begins = match fixed {
                Some(size) if Some(piece.start) != first => full_range_start(piece, end, size),
                Some(_) | None => Some(piece.start),
            };
            let Some(start) = begins else { continue };
            let all = TaskRange::new(start, end);
            let give = |worker| {
                let alike = || self.extend_piece(class, id, piece, data, all, worker);
                (Ok((worker, if fixed.is_some() { all } else { alike() })), None)
            };
            let holder = self.best_holder(class, fallback, data);
            let Some(worker_state) = self.workers.get(&holder).filter(|_| holder != fallback)
            else {
                return give(fallback);
            };
            if worker_state.is_idle_for(class.required_resources, Some(job)) {
                return give(holder);
            }
            let extra_bytes = self.missing_bytes(fallback, data) - self.missing_bytes(holder, data);
            let transfer = transfer_time(extra_bytes);
            let is_late = since.is_some_and(|since| since + transfer <= self.now);
            let busy = *busy_for.entry(holder).or_insert_with(|| self.estimate_busy_time(holder));
            if fallback_is_idle && (is_late || busy.is_none_or(|busy| busy > transfer)) {
                moved.get_or_insert_with(|| if fixed.is_some() { all } else { piece });
            } else if worker_state.has_room(class.required_resources, Some(job), is_short) {
                return give(holder);
            } else if fallback_is_idle {
                let at = since.unwrap_or(self.now) + transfer;
                late_at = Some(late_at.map_or(at, |late_at: Instant| late_at.min(at)));
            }
        }
        match moved {
            Some(tasks) => (Ok((fallback, tasks)), scanned_to),
            None => (Err(WaitUntil(late_at)), scanned_to),
        }
    }

    /// The worker with most of a task's data. `fallback` wins ties.
    fn best_holder(&self, class: Class<'_>, fallback: WorkerId, data: &InputData<'_>) -> WorkerId {
        let mut best = fallback;
        let mut lacking = self.missing_bytes(fallback, data);
        let least_loaded = class.eligible_workers().take(HOLDERS_EXAMINED_MAX);
        let holders =
            data.values.iter().flat_map(|(task, value)| self.values.holders(*task, value));
        let holders = holders
            .chain(data.chunks.iter().flat_map(|it| self.blobs.likely_holders(it.blob, it.chunks)));
        for worker in least_loaded.chain(holders.take(HOLDERS_EXAMINED_MAX)) {
            // A value in workers' memory has two holders, so keep searching in case the second is
            // less busy.
            if lacking == 0 && (best == fallback || data.values.is_empty()) {
                break;
            }
            if worker != best
                && self
                    .workers
                    .get(&worker)
                    .is_some_and(|worker_state| is_eligible(class, worker_state))
            {
                let lacks = self.missing_bytes(worker, data);
                let load = |id| self.workers.get(&id).map(Worker::load);
                if lacks < lacking
                    || lacks == lacking && best != fallback && load(worker) < load(best)
                {
                    best = worker;
                    lacking = lacks;
                }
            }
        }
        best
    }

    /// Extends `piece` with the following tasks of `all`, for as long as `worker` is an equally
    /// good location for their data.
    fn extend_piece(
        &self,
        class: Class<'_>,
        id: BatchId,
        piece: TaskRange,
        data: &InputData<'_>,
        all: TaskRange,
        worker: WorkerId,
    ) -> TaskRange {
        let has_all = self.missing_bytes(worker, data) == 0;
        let behind = self.split_by_input_data(id, TaskRange::new(piece.end, all.end));
        let alike = behind.take(PIECES_PER_RANGE_MAX).take_while(|(_, data)| {
            let lacks_none = self.missing_bytes(worker, data) == 0;
            has_all == lacks_none && (has_all || self.best_holder(class, worker, data) == worker)
        });
        TaskRange::new(piece.start, alike.last().map_or(piece.end, |(last, _)| last.end))
    }

    /// Bytes that would have to be sent to a worker.
    fn missing_bytes(&self, worker: WorkerId, data: &InputData<'_>) -> u64 {
        let lacks = |part: &MappedChunks| {
            let has = self.blobs.estimate_chunks_held(worker, &part.blob, part.chunks);
            u64::from(part.chunks.len().saturating_sub(has)) * u64::from(CHUNK_BYTES)
        };
        let values = data
            .values
            .iter()
            .filter(|(task, value)| !self.values.is_on_worker(worker, *task, value));
        let values = values.map(|(_, value)| value.size_bytes);
        data.chunks.iter().map(lacks).chain(values).fold(0, u64::saturating_add)
    }

    /// Estimates how long a worker needs for its attempts. `None` if the run time of a task is
    /// unknown.
    fn estimate_busy_time(&self, id: WorkerId) -> Option<Duration> {
        let worker = self.workers.get(&id)?;
        let mut sum_ns = 0u64;
        for attempt in worker.attempts.iter().take(ATTEMPTS_EXAMINED_MAX) {
            let Some(attempt) = self.attempts.get(attempt).filter(|one| !one.open.is_empty())
            else {
                continue;
            };
            let batch = self.state.batches.get(&attempt.batch)?;
            let task_ns = self.backlog.estimated_cost(self.state, attempt.batch, batch).task_ns?;
            let all_ns = task_ns.saturating_mul(attempt.open.len().into());
            let slots_each = attempt.required_resources.cpus.div_ceil(attempt.spread_slots);
            sum_ns = sum_ns.saturating_add(all_ns.saturating_mul(slots_each.into()));
        }
        Some(Duration::from_nanos(sum_ns / u64::from(worker.capacity.cpus.max(1))))
    }

    /// How much more time `other` would need than the attempt's own worker to fetch the data of the
    /// attempt's last task.
    pub(super) fn extra_transfer_time(&self, attempt: &Attempt, other: WorkerId) -> Duration {
        let last = attempt.open.iter().next_back();
        let last = last.map(|last| TaskRange::new(last.end - 1, last.end));
        let piece = last.and_then(|last| self.split_by_input_data(attempt.batch, last).next());
        transfer_time(piece.as_ref().map_or(0, |(_, data)| {
            self.missing_bytes(other, data).saturating_sub(self.missing_bytes(attempt.worker, data))
        }))
    }

    /// How many tasks may be retracted from the end of an attempt for `idle`, which must fetch
    /// their data first. The aim is that both workers finish together. There is no limit once the
    /// attempt has taken longer than expected.
    pub(super) fn retractable_tasks(&self, id: AttemptId, idle: WorkerId) -> RetractionLimit {
        let Some(attempt) = self.attempts.get(&id) else { return RetractionLimit::Unlimited };
        let transfer = self.extra_transfer_time(attempt, idle);
        if transfer.is_zero()
            || attempt.move_deferred_since.is_some_and(|since| since + transfer <= self.now)
        {
            return RetractionLimit::Unlimited;
        }
        let Some(busy) = self.estimate_busy_time(attempt.worker) else {
            return RetractionLimit::Unlimited;
        };
        let open = attempt.open.len().max(1);
        let gain = busy.saturating_sub(transfer).as_nanos() * u128::from(open) / 2;
        match u32::try_from(gain / busy.as_nanos().max(1)).unwrap_or(u32::MAX) {
            0 => RetractionLimit::Nothing,
            tasks => RetractionLimit::AtMost(tasks),
        }
    }
}

/// How many unstarted tasks are worth moving to another worker, given the cost of moving their
/// data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetractionLimit {
    /// The cost of moving the data does not limit the number of tasks.
    Unlimited,
    AtMost(u32),
    /// No task is worth moving at the moment.
    Nothing,
}

/// The start of a complete range of `size` tasks that begins in `piece` and ends by `end`.
fn full_range_start(piece: TaskRange, end: u32, size: u32) -> Option<u32> {
    let start = piece.start.checked_next_multiple_of(size)?;
    let is_whole = start.checked_add(size).is_some_and(|behind| behind <= end);
    (is_whole && start < piece.end).then_some(start)
}

/// The expected time to transfer `bytes` to a worker.
fn transfer_time(bytes: u64) -> Duration {
    let ns = u128::from(bytes) * 1_000_000_000 / u128::from(TRANSFER_BYTES_PER_S);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}
