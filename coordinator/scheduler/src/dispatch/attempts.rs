//! Attempts: ranges of tasks that are assigned to one worker each, from their start to the commit
//! of their outcomes.

mod assign;
pub(super) mod cancel;
mod outcomes;
mod reconcile;
pub(super) mod report;
mod speculation;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use core::time::Duration;

use allhands_common::id::{AttemptId, BatchId, JobId, TaskId, Term, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::resources::Resources;
use allhands_common::time::Instant;
use allhands_common::violation::{Violation, violated};
use allhands_common::wire::worker::Order;

use super::Config;
use super::backlog::{ActiveBatch, Backlog};
use super::handlers::AttemptHandler;
use super::place::shares::has_several_owners;
use super::place::spread;
use super::workers::classes::ClassId;
use super::workers::{Worker, Workers};

/// The message number of an attempt that has not been sent. It is greater than any real number.
pub(super) const NOT_YET_SENT: u64 = u64::MAX;

/// A range of several tasks is sized to end well within this time.
pub(super) const SLOW_RANGE: Duration = Duration::from_secs(2);

/// All unfinished attempts. Only this module modifies them.
#[derive(Debug)]
pub(super) struct Attempts {
    /// The attempts are boxed because the oldest is removed first, which shifts the other entries
    /// of its B-tree node.
    by_id: BTreeMap<AttemptId, Box<Attempt>>,
    /// The id of the next attempt.
    next_id: AttemptId,
}

impl Attempts {
    pub(super) const fn new(config: &Config) -> Self {
        let next_id = AttemptId { term: config.term, number: config.first_attempt };
        Self { by_id: BTreeMap::new(), next_id }
    }

    pub(super) fn get(&self, id: &AttemptId) -> Option<&Attempt> {
        self.by_id.get(id).map(Box::as_ref)
    }

    /// All attempts, oldest first.
    pub(super) const fn all(&self) -> &BTreeMap<AttemptId, Box<Attempt>> {
        &self.by_id
    }

    pub(super) const fn next_number(&self) -> u64 {
        self.next_id.number
    }

    pub(super) const fn next_id(&self) -> AttemptId {
        self.next_id
    }

    fn new_id(&mut self) -> AttemptId {
        let id = self.next_id;
        self.next_id.number += 1;
        if crate::planted("attempts_reused") { AttemptId { term: Term(0), ..id } } else { id }
    }

    /// Asks an attempt's worker to return up to `tasks` unstarted tasks.
    pub(super) fn retract(
        &mut self,
        workers: &mut Workers,
        now: Instant,
        id: AttemptId,
        tasks: u32,
    ) {
        let Some(attempt) = self.by_id.get_mut(&id) else { return };
        attempt.retract_sent_at = Some(now);
        workers.queue_order(attempt.worker, Order::Retract { attempt: id, tasks });
    }

    /// An attempt's batch and its [`Attempt::move_deferred_since`].
    pub(super) fn move_deferred_since_mut(
        &mut self,
        id: AttemptId,
    ) -> Option<(BatchId, &mut Option<Instant>)> {
        self.by_id.get_mut(&id).map(|attempt| (attempt.batch, &mut attempt.move_deferred_since))
    }

    /// Message numbers restart when a worker registers again, so this marks the attempts that it
    /// was already sent as part of message 0.
    pub(super) fn on_worker_registered(&mut self, worker: &Worker) {
        for id in &worker.attempts {
            if let Some(attempt) =
                self.by_id.get_mut(id).filter(|attempt| attempt.sent_in_message != NOT_YET_SENT)
            {
                attempt.sent_in_message = 0;
                attempt.retract_sent_at = None;
            }
        }
    }

    /// The worker and thread count of each range of a batch that occupies slots.
    pub(super) fn threads_in_use(
        &self,
        active: &ActiveBatch,
    ) -> impl Iterator<Item = (WorkerId, u32)> {
        let attempts = active.attempts.iter().filter_map(|attempt| self.get(attempt));
        attempts
            .filter(|attempt| attempt.occupies_slots())
            .map(|attempt| (attempt.worker, attempt.threads.into()))
    }

    /// Whether a task is blocked on this worker.
    pub(super) fn is_blocked_on_worker(
        &self,
        backlog: &Backlog,
        worker: WorkerId,
        task: TaskId,
    ) -> bool {
        let attempts = backlog.get(&task.batch).into_iter().flat_map(|active| &active.attempts);
        let mut live = attempts.filter_map(|id| self.get(id));
        live.any(|attempt| attempt.worker == worker && attempt.blocked.contains(task.index))
    }

    /// The blocked tasks of an attempt.
    pub(super) fn blocked_tasks(&self, id: AttemptId) -> impl Iterator<Item = TaskId> + '_ {
        self.get(&id).into_iter().flat_map(|attempt| {
            let indices = attempt.blocked.iter().flat_map(|range| range.start..range.end);
            indices.map(|index| TaskId { batch: attempt.batch, index })
        })
    }

    /// Checks that attempts and workers refer to each other, and that no attempt is empty.
    pub(super) fn check_invariants(&self, workers: &Workers) -> Result<(), Violation> {
        for (id, attempt) in self.all() {
            let worker_state = workers.get(&attempt.worker);
            let listed = worker_state.is_some_and(|worker| worker.attempts.contains(id));
            if !listed
                && [&attempt.open, &attempt.superseded, &attempt.unreported]
                    .iter()
                    .any(|set| !set.is_empty())
            {
                return violated(
                    "an unfinished attempt must be in its worker's list of attempts",
                    format!("attempt {id}"),
                );
            }
            if attempt.is_finished() {
                return violated(
                    "the leader must forget an attempt once all its tasks have finished",
                    format!("attempt {id}"),
                );
            }
        }
        for (worker, worker_state) in workers.iter() {
            if let Some(id) = worker_state.attempts.iter().find(|id| !self.all().contains_key(id)) {
                return violated(
                    "every attempt in a worker's list must also be in the leader's table of \
                     attempts",
                    format!("{id} of worker {worker}"),
                );
            }
        }
        Ok(())
    }
}

/// Tasks assigned to a worker. Each task is in at most one of `open`, `superseded`, `unreported`
/// and `committing`. The attempt is removed when all four sets are empty.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) batch: BatchId,
    pub(super) job: JobId,
    pub(super) class: ClassId,
    pub(super) worker: WorkerId,
    /// Tasks that are queued or running on the worker, as far as the leader knows.
    pub(super) open: RangeSet,
    /// The open tasks that have started and wait for the outcomes of other tasks.
    pub(super) blocked: RangeSet,
    /// Tasks that still run here, but have been replaced by a speculative copy on another worker.
    /// They keep their slot.
    pub(super) superseded: RangeSet,
    /// The resources that the attempt currently holds on its worker.
    pub(super) resource_hold: ResourceHold,
    /// Tasks that the worker has finished, and whose outcomes have not arrived yet.
    pub(super) unreported: RangeSet,
    /// Tasks whose outcomes have arrived and are being committed.
    pub(super) committing: RangeSet,
    /// Number of the message that carried the range. [`NOT_YET_SENT`] until the attempt's
    /// `Command::Start` is committed.
    pub(super) sent_in_message: u64,
    /// Whether the worker has reported the attempt as running.
    pub(super) is_running: bool,
    /// When the unanswered `Order::Retract` was sent, if there is one.
    pub(super) retract_sent_at: Option<Instant>,
    /// When load balancing first chose not to move these tasks, because moving their data would
    /// take longer than waiting.
    pub(super) move_deferred_since: Option<Instant>,
    /// Whether some of its tasks were cancelled and may still be on the worker.
    pub(super) has_cancelled_tasks: bool,
    /// When the leader assigned the attempt to its worker.
    pub(super) assigned_at: Instant,
    /// Whether the attempt was expected to finish within one network round trip.
    pub(super) is_short: bool,
    /// Whether the tasks form a chain: they depend on each other and run in order on one worker
    /// (see `chains`).
    pub(super) is_chain: bool,
    /// Number of threads that share its tasks.
    pub(super) threads: u16,
    /// Number of slots that the range was spread over. If that is more than 1, `required_resources`
    /// shrinks to one slot per remaining task.
    pub(super) spread_slots: u32,
    /// The resources that the attempt occupies on its worker while it runs.
    pub(super) required_resources: Resources,
}

/// How much of its required resources an attempt currently occupies on its worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResourceHold {
    /// All required resources, including slots.
    All,
    /// Everything but slots, because all open tasks are blocked.
    AllButSlots,
    /// Nothing, because no task is open.
    Nothing,
}

/// How long to wait for the response to an `Order::Retract`. None comes if all tasks have started,
/// or if the order was lost.
const RETRACT_TIMEOUT: Duration = Duration::from_secs(1);

impl Attempt {
    /// The earliest time for the next `Order::Retract`: one timeout after the outstanding order, or
    /// after `now` if there is none.
    fn next_retract_at(&self, now: Instant) -> Instant {
        self.retract_sent_at.unwrap_or(now) + RETRACT_TIMEOUT
    }

    pub(super) fn may_retract(&self, now: Instant) -> bool {
        self.retract_sent_at.is_none() || self.next_retract_at(now) <= now
    }

    /// The value that `resource_hold` should have, given the open and blocked tasks.
    pub(super) fn expected_hold(&self) -> ResourceHold {
        match self.open.len() + self.superseded.len() {
            0 => ResourceHold::Nothing,
            open if open > self.blocked.len() => ResourceHold::All,
            _ => ResourceHold::AllButSlots,
        }
    }

    /// The tasks that are queued or running on its worker.
    fn tasks_on_worker(&self) -> impl Iterator<Item = TaskRange> {
        self.open.iter().chain(self.superseded.iter())
    }

    /// How many long-running ranges the attempt counts as: one for each of its slots, or none if it
    /// is short.
    pub(super) const fn long_range_count(&self) -> u32 {
        if self.is_short { 0 } else { self.width() }
    }

    /// How many ranges the attempt counts as: one for each slot that it is still spread over.
    pub(super) const fn width(&self) -> u32 {
        if self.spread_slots > 1 { self.required_resources.cpus } else { 1 }
    }

    pub(super) fn occupies_slots(&self) -> bool {
        self.resource_hold == ResourceHold::All
    }

    /// The part of `required_resources` that is currently held.
    pub(super) fn held_resources(&self) -> Resources {
        match self.resource_hold {
            ResourceHold::All => self.required_resources.clone(),
            ResourceHold::AllButSlots => self.required_resources.kept(),
            ResourceHold::Nothing => Resources::cpus(0),
        }
    }

    fn is_finished(&self) -> bool {
        [&self.open, &self.superseded, &self.unreported, &self.committing]
            .iter()
            .all(|set| set.is_empty())
    }
}

impl AttemptHandler<'_> {
    /// Books a slot for each task of a range that has turned out to be slow. Its worker has given
    /// them to its idle executors, and must not look idle.
    fn widen_if_slow(&mut self, id: AttemptId) {
        if let Some(attempt) = self.attempts.by_id.get_mut(&id)
            && self.now.since(attempt.assigned_at) >= SLOW_RANGE
            && attempt.open.len() > attempt.spread_slots
            && !attempt.is_chain
            && self.state.batches.get(&attempt.batch).is_some_and(spread::is_split_by_workers)
            && let Some(worker) = self.workers.get(&attempt.worker)
        {
            attempt.spread_slots =
                attempt.open.len().min(worker.capacity.cpus).max(attempt.spread_slots);
            self.update_hold(id);
        }
    }

    /// Updates what an attempt holds on its worker. It holds slots while some open task is not
    /// blocked, and its other resources while any task is open.
    fn update_hold(&mut self, id: AttemptId) {
        let Some(attempt) = self.attempts.by_id.get_mut(&id) else { return };
        let hold = match attempt.expected_hold() {
            ResourceHold::AllButSlots if crate::planted("blocked_keeps_its_slot") => {
                ResourceHold::All
            }
            hold => hold,
        };
        let left = (attempt.open.len() - attempt.blocked.len()).clamp(1, attempt.spread_slots);
        let slots = if attempt.spread_slots > 1 { left } else { attempt.required_resources.cpus };
        if attempt.resource_hold == hold && attempt.required_resources.cpus == slots {
            return;
        }
        let occupied_before = attempt.occupies_slots();
        let width_before = u32::from(occupied_before) * attempt.width();
        let before = attempt.held_resources();
        attempt.resource_hold = hold;
        attempt.required_resources.cpus = slots;
        let occupies_now = attempt.occupies_slots();
        let after = attempt.held_resources();
        let Attempt { batch, job, worker, spread_slots, .. } = **attempt;
        let added_width =
            (u32::from(occupies_now) * attempt.width()).cast_signed() - width_before.cast_signed();
        let long_ranges_delta = if attempt.is_short { 0 } else { added_width };
        self.workers.update_occupied(worker, &before, &after, long_ranges_delta);
        if occupied_before && !occupies_now && has_several_owners(self.state) {
            self.backlog.fair_share.record_slot_time(
                self.state,
                job,
                self.now.since(attempt.assigned_at) * spread_slots,
            );
        }
        if added_width != 0 {
            self.task_handler().adjust_range_count(job, batch, added_width);
        }
    }
}
