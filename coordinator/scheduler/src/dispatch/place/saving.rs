//! One worker *saves up* for a task whose turn has come, but which needs more than a slot. Smaller
//! tasks would otherwise take each core, byte or GPU as soon as it is free.
//!
//! The saving keeps later tasks from the memory and the custom resources, and from the room in the
//! worker's queue. It leaves no core idle: the worker saves those once the task is in its queue.

use alloc::vec::Vec;

use allhands_common::id::{BatchId, WorkerId};
use allhands_common::resources::{Resources, is_saving_after};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::affinity::affinity;
use super::{CandidateBatch, is_eligible};
use crate::State;
use crate::dispatch::Dispatcher;
use crate::dispatch::attempts::{Attempt, SLOW_RANGE};
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::Worker;
use crate::dispatch::workers::classes::FamilyId;

/// The saving for the first task of each family that has found no room.
pub(in crate::dispatch) type Savings = SortedMap<FamilyId, Saving>;

#[derive(Debug, Clone, Copy)]
pub(in crate::dispatch) struct Saving {
    pub(super) batch: BatchId,
    since: Instant,
    /// `None` during a pause, after which another worker may be chosen.
    pub(super) worker: Option<WorkerId>,
}

impl Dispatcher {
    /// Takes the unstarted tasks of slow ranges from a worker that saves up. A range that was sized
    /// for quick tasks could otherwise keep its slot for hours, while the saved ones are idle.
    pub(in crate::dispatch) fn shorten_ranges_for_saving(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
    ) {
        let Some(worker) = self.workers.get(&id) else { return };
        let is_chosen = self.savings.values().any(|saving| saving.worker == Some(id));
        if !is_chosen && worker.occupied.cpus <= worker.capacity.cpus {
            return;
        }
        let attempts = worker.attempts.iter().filter_map(|id| Some((*id, self.attempts.get(id)?)));
        let slow = attempts
            .take_while(|(_, it)| now.since(it.assigned_at) >= SLOW_RANGE)
            .filter(|(_, it)| it.occupies_slots());
        let awaits_cores = |it: &Attempt| !it.is_running && it.required_resources.cpus > it.width();
        if !is_chosen && !slow.clone().any(|(_, it)| awaits_cores(it)) {
            return;
        }
        let is_long = |it: &Attempt| it.open.len() > it.blocked.len() + u32::from(it.threads);
        let in_the_way = slow.filter(|(_, it)| {
            it.is_running
                && is_long(it)
                && it.may_retract(now)
                && affinity(state, it.batch).is_none()
        });
        for (attempt, tasks) in in_the_way.map(|(id, it)| (id, it.open.len())).collect::<Vec<_>>() {
            self.attempts.retract(&mut self.workers, now, attempt, tasks);
        }
    }

    /// Saves up for a batch until this round of assignments ends, if possible on the same worker as
    /// in the `last` round.
    pub(super) fn save_up(
        &mut self,
        now: Instant,
        state: &State,
        candidate: CandidateBatch,
        last: &Savings,
    ) {
        let CandidateBatch { class: class_id, batch, .. } = candidate;
        let Some(class) = self.workers.class(class_id) else { return };
        let need = class.required_resources;
        if *need == Resources::cpus(1) || self.savings.contains_key(&class_id.family) {
            return;
        }
        let last = last.get(&class_id.family);
        let since = last.filter(|it| it.batch == batch).map_or(now, |it| it.since);
        let worker = is_saving_after(now.since(since))
            .then(|| self.placer(now, state).choose_saver(candidate, last.and_then(|it| it.worker)))
            .flatten();
        if let Some(worker) = worker {
            self.workers.save(worker, &need.clone());
        }
        self.savings.insert(class_id.family, Saving { batch, since, worker });
    }
}

impl Placer<'_> {
    fn choose_saver(&self, candidate: CandidateBatch, last: Option<WorkerId>) -> Option<WorkerId> {
        let class = self.workers.class(candidate.class)?;
        let filter = self.streak_filter(candidate);
        let suits =
            |it: &Worker| is_eligible(class, it) && self.will_free(it, class.required_resources);
        let mut all = last.into_iter().chain(class.eligible_workers());
        all.find(|id| self.workers.get(id).is_some_and(suits) && filter(*id).is_ok())
    }

    /// Whether `need` fits once the worker's running tasks have ended. Blocked tasks may be waiting
    /// for the very tasks that a saving would hold up.
    fn will_free(&self, worker: &Worker, need: &Resources) -> bool {
        if need.is_plain() || !self.graph.has_blocked_tasks() {
            return true;
        }
        let mut rest = worker.capacity.clone();
        let attempts = worker.attempts.iter().filter_map(|id| self.attempts.get(id));
        for attempt in attempts.filter(|attempt| !attempt.blocked.is_empty()) {
            rest.subtract(&attempt.required_resources.kept());
        }
        need.fits(&rest)
    }
}
