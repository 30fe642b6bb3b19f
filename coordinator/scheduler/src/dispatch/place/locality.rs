//! Ranks by data: tasks that map blobs go to a worker that has the bytes, unless waiting for it costs more than moving them.
//!
//! The least loaded worker with room (`roomy`) gets a task unless another worker, the *holder*, has more of its data. In
//! that case the task goes to:
//!
//! | the holder | `roomy` is idle | `roomy` is busy |
//! |---|---|---|
//! | is idle | the holder | the holder |
//! | finishes before the bytes could be moved | the holder, or waits | the holder, or waits |
//! | finishes later, or at an unknown time | `roomy` | the holder, or waits |
//!
//! A task waits if the holder has no room. Estimates may be wrong, so it waits beside an idle worker no longer than the
//! transfer would take. Links are not measured: all are assumed to carry [`MOVED_BYTES_PER_S`].
//!
//! A worker has all chunks of a blob if it reports so, and otherwise those that were seen to go there (`blobs::locations`).
//! A partial holder without observations, as after a change of leader, is assumed to have half.

use core::time::Duration;

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::id::{AttemptId, BatchId, WorkerId};
use allhands_common::policy::Prefer;
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{ANY, Candidate, Choice, Wait, is_able};
use crate::State;
use crate::dispatch::Dispatcher;
use crate::dispatch::attempts::Attempt;
use crate::dispatch::blobs::needs::MappedChunks;
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::classes::Class;

/// Assumed transfer rate to a worker: that of a 2.5 GBit/s network, or a tenth of a 25 GBit/s one.
const MOVED_BYTES_PER_S: u64 = 256 << 20;

/// Maximum number of pending pieces examined for one range. Each takes some microseconds.
const PIECES_LOOKED_AT_MAX: usize = 64;

/// Pieces that one range may be made of.
const PIECES_OF_RANGE_MAX: usize = 64;

/// Number of least loaded workers that are examined for a holder. As many known holders are examined too.
const HOLDERS_LOOKED_AT_MAX: usize = 8;

/// Maximum number of attempts from which a worker's remaining run time is estimated.
const ATTEMPTS_LOOKED_AT_MAX: usize = 64;

impl Dispatcher {
    /// `roomy`, or a worker that has more of the data of the batch's next tasks.
    pub(super) fn near_data(
        &mut self,
        now: Instant,
        state: &State,
        candidate: Candidate,
        roomy: WorkerId,
    ) -> Choice {
        let id = candidate.batch;
        if !self.blobs.needs.has(id) {
            return Ok((roomy, ANY));
        }
        let Some(policy) = state.batches.get(&id).map(|batch| &batch.spec.policy) else {
            return Ok((roomy, ANY));
        };
        // Such a call's threads are divided among the workers, which overrides locality.
        if policy.prefer == Prefer::Threads && policy.n_jobs != -1 {
            return Ok((roomy, ANY));
        }
        let fixed = policy.batch_size;
        self.backlog.activate(&mut self.workers, state, id);
        let (choice, looked_to) = self.placer(now, state).look(candidate, roomy, fixed);
        if let Some(index) = looked_to {
            self.blobs.needs.set_look_from(id, index);
        }
        let waits = matches!(choice, Err(Wait(Some(_))));
        let since = self.blobs.needs.waits_since(id).unwrap_or(now);
        self.blobs.needs.set_waits_since(id, waits.then_some(since));
        choice
    }
}

impl Placer<'_> {
    /// Scans the pending tasks. Returns the choice, and the task at which the scan was cut short, if it was.
    fn look(
        &self,
        candidate: Candidate,
        roomy: WorkerId,
        fixed: Option<u32>,
    ) -> (Choice, Option<u32>) {
        let Candidate { class: class_id, batch: id, job, short } = candidate;
        let to_roomy = (Ok((roomy, ANY)), None);
        let Some(class) = self.workers.class(class_id) else { return to_roomy };
        let Some(active) = self.backlog.get(&id) else { return to_roomy };
        let roomy_is_idle = self
            .workers
            .get(&roomy)
            .is_some_and(|worker_state| worker_state.is_idle_for(&class.need, Some(job)));
        let since = self.blobs.needs.waits_since(id);
        let first = active.pending.first().map(|first| first.start);
        let mut busy_for = SortedMap::new();
        let (mut moved, mut late_at, mut looked_to) = (None, None, None);
        let ranges = self.blobs.needs.in_turn(id, &active.pending);
        let pieces = ranges.flat_map(|range| {
            self.blobs.needs.pieces(id, range).map(move |(piece, parts)| (piece, parts, range.end))
        });
        for (number, (piece, parts, end)) in pieces.enumerate() {
            if number == PIECES_LOOKED_AT_MAX {
                looked_to = Some(piece.start);
                break;
            }
            // A range of fixed length is placed by its first task, wherever the data of the others is.
            let begins = match fixed {
                Some(size) if Some(piece.start) != first => whole_range(piece, end, size),
                Some(_) | None => Some(piece.start),
            };
            let Some(start) = begins else { continue };
            let all = TaskRange::new(start, end);
            let give = |worker| {
                let alike = || self.extend(class, id, piece, parts, all, worker);
                (Ok((worker, if fixed.is_some() { all } else { alike() })), None)
            };
            let holder = self.holder(class, roomy, parts);
            let Some(worker_state) = self.workers.get(&holder).filter(|_| holder != roomy) else {
                return give(roomy);
            };
            if worker_state.is_idle_for(&class.need, Some(job)) {
                return give(holder);
            }
            let travels = self.lacks(roomy, parts) - self.lacks(holder, parts);
            let travel = travel_time(travels);
            let is_late = since.is_some_and(|since| since + travel <= self.now);
            let busy = *busy_for.entry(holder).or_insert_with(|| self.busy_for(holder));
            if roomy_is_idle && (is_late || busy.is_none_or(|busy| busy > travel)) {
                moved.get_or_insert_with(|| if fixed.is_some() { all } else { piece });
            } else if worker_state.has_room(&class.need, Some(job), short) {
                return give(holder);
            } else if roomy_is_idle {
                let at = since.unwrap_or(self.now) + travel;
                late_at = Some(late_at.map_or(at, |late_at: Instant| late_at.min(at)));
            }
        }
        match moved {
            Some(tasks) => (Ok((roomy, tasks)), looked_to),
            None => (Err(Wait(late_at)), looked_to),
        }
    }

    /// The worker with most of a task's chunks. `roomy` wins ties.
    fn holder(&self, class: &Class, roomy: WorkerId, parts: &[MappedChunks]) -> WorkerId {
        let (mut best, mut lacking) = (roomy, self.lacks(roomy, parts));
        let least_loaded = class.below(u32::MAX).take(HOLDERS_LOOKED_AT_MAX);
        let holders = parts.iter().flat_map(|part| self.blobs.holders(part.blob, part.chunks));
        for worker in least_loaded.chain(holders.take(HOLDERS_LOOKED_AT_MAX)) {
            if lacking == 0 {
                break;
            }
            if worker != best
                && self
                    .workers
                    .get(&worker)
                    .is_some_and(|worker_state| is_able(class, worker_state))
            {
                let lacks = self.lacks(worker, parts);
                if lacks < lacking {
                    (best, lacking) = (worker, lacks);
                }
            }
        }
        best
    }

    /// Extends `piece` within `all` by the following pieces that suit `worker` in the same way.
    fn extend(
        &self,
        class: &Class,
        id: BatchId,
        piece: TaskRange,
        parts: &[MappedChunks],
        all: TaskRange,
        worker: WorkerId,
    ) -> TaskRange {
        let has_all = self.lacks(worker, parts) == 0;
        let behind = self.blobs.needs.pieces(id, TaskRange::new(piece.end, all.end));
        let alike = behind.take(PIECES_OF_RANGE_MAX).take_while(|(_, parts)| {
            let lacks_none = self.lacks(worker, parts) == 0;
            has_all == lacks_none && (has_all || self.holder(class, worker, parts) == worker)
        });
        TaskRange::new(piece.start, alike.last().map_or(piece.end, |(last, _)| last.end))
    }

    /// Number of chunks that would have to be sent to a worker.
    fn lacks(&self, worker: WorkerId, parts: &[MappedChunks]) -> u32 {
        let lacks = |part: &MappedChunks| {
            let has = self.blobs.has(worker, &part.blob, part.chunks);
            part.chunks.len().saturating_sub(has)
        };
        parts.iter().map(lacks).fold(0, u32::saturating_add)
    }

    /// Estimates how long a worker needs for its attempts. `None` if the run time of a task is unknown.
    fn busy_for(&self, id: WorkerId) -> Option<Duration> {
        let worker = self.workers.get(&id)?;
        let mut sum_ns = 0u64;
        for attempt in worker.attempts.iter().take(ATTEMPTS_LOOKED_AT_MAX) {
            let Some(attempt) = self.attempts.get(attempt).filter(|one| !one.open.is_empty())
            else {
                continue;
            };
            let batch = self.state.batches.get(&attempt.batch)?;
            let task_ns = self.backlog.cost(self.state, attempt.batch, batch).task_ns?;
            let all_ns = task_ns.saturating_mul(attempt.open.len().into());
            sum_ns = sum_ns.saturating_add(all_ns.saturating_mul(attempt.need.cpus.into()));
        }
        Some(Duration::from_nanos(sum_ns / u64::from(worker.total.cpus.max(1))))
    }

    /// How much longer `other` would fetch the data of an attempt's last task than the attempt's own worker.
    pub(super) fn extra_travel(&self, attempt: &Attempt, other: WorkerId) -> Duration {
        let last = attempt.open.iter().next_back().filter(|_| self.blobs.needs.has(attempt.batch));
        let last = last.map(|last| TaskRange::new(last.end - 1, last.end));
        let piece = last.and_then(|last| self.blobs.needs.pieces(attempt.batch, last).next());
        travel_time(piece.map_or(0, |(_, parts)| {
            self.lacks(other, parts).saturating_sub(self.lacks(attempt.worker, parts))
        }))
    }

    /// How many tasks may be retracted from the end of an attempt for `idle`, which must fetch their data first. The aim is
    /// that both workers finish together. There is no limit once the attempt has taken longer than expected.
    pub(super) fn worth_moving(&self, id: AttemptId, idle: WorkerId) -> Retractable {
        let Some(attempt) = self.attempts.get(&id) else { return Retractable::Any };
        let travel = self.extra_travel(attempt, idle);
        if travel.is_zero() || attempt.move_deferred.is_some_and(|since| since + travel <= self.now)
        {
            return Retractable::Any;
        }
        let Some(busy) = self.busy_for(attempt.worker) else { return Retractable::Any };
        let open = attempt.open.len().max(1);
        let gain = busy.saturating_sub(travel).as_nanos() * u128::from(open) / 2;
        match u32::try_from(gain / busy.as_nanos().max(1)).unwrap_or(u32::MAX) {
            0 => Retractable::Not,
            tasks => Retractable::AtMost(tasks),
        }
    }
}

/// How many unstarted tasks may be asked back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retractable {
    /// The data sets no limit.
    Any,
    AtMost(u32),
    /// None, for now.
    Not,
}

/// The start of a complete range of `size` tasks that begins in `piece` and ends by `end`.
fn whole_range(piece: TaskRange, end: u32, size: u32) -> Option<u32> {
    let start = piece.start.checked_next_multiple_of(size)?;
    let is_whole = start.checked_add(size).is_some_and(|behind| behind <= end);
    (is_whole && start < piece.end).then_some(start)
}

/// How long chunks are expected to travel.
fn travel_time(chunks: u32) -> Duration {
    let bytes = u128::from(chunks) * u128::from(CHUNK_BYTES);
    let ns = bytes * 1_000_000_000 / u128::from(MOVED_BYTES_PER_S);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}
