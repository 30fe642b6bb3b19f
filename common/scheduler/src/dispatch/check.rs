//! The dispatcher's invariants. Tests and the simulator check them after each step.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use allhands_common::id::BatchId;
use allhands_common::range::{RangeSet, TaskRange};

use super::Dispatcher;
use crate::State;

/// An invariant that does not hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct Violation {
    pub rule: &'static str,
    /// Where and how it is broken.
    pub what: String,
}

pub(super) fn broken(rule: &'static str, what: String) -> Result<(), Violation> {
    Err(Violation { rule, what })
}

impl Dispatcher {
    /// Checks every invariant.
    ///
    /// # Errors
    /// The first that does not hold.
    pub fn check(&self, state: &State) -> Result<(), Violation> {
        self.check_tasks(state)?;
        self.workers.check(&self.attempts)?;
        self.check_attempts()?;
        self.check_ranges()?;
        self.blobs.check(state, &self.workers, &self.clients)?;
        self.check_graph(state)?;

        self.check_records()?;
        if !self.single_flight.is_consistent() {
            return broken("a key is computed by one task", format!("{:?}", self.single_flight));
        }
        self.check_queue(state)
    }

    /// Checks the record's counters, and that its open attempts exist.
    fn check_records(&self) -> Result<(), Violation> {
        if !self.records.is_counted_right() {
            return broken("what is recorded is counted", format!("{:?}", self.records));
        }
        match self.records.live().find(|id| !self.attempts.contains_key(id)) {
            Some(id) => broken("only attempts that there are go on in the record", format!("{id}")),
            None => Ok(()),
        }
    }

    /// Each unfinished task of a running batch is in exactly one place.
    fn check_tasks(&self, state: &State) -> Result<(), Violation> {
        let mut held: BTreeMap<BatchId, RangeSet> = BTreeMap::new();
        for (id, attempt) in &self.attempts {
            let set = held.entry(attempt.batch).or_default();
            for range in
                attempt.open.iter().chain(attempt.owed.iter()).chain(attempt.settling.iter())
            {
                if set.intersection(range).next().is_some() {
                    let what = format!("{range} of {}, also in attempt {id}", attempt.batch);
                    return broken("a task is with one attempt", what);
                }
                set.insert(range);
            }
        }
        for (id, active) in &self.active {
            let Some(batch) = state.batches.get(id) else {
                return broken("only known batches are active", format!("{id}"));
            };
            if self.is_capped(*id, batch) != (batch.spec.policy.n_jobs != -1) {
                return broken("a batch with a cap is among the capped", format!("{id}"));
            }
            let whole = TaskRange::new(0, batch.tasks);
            if batch.stopped().is_some() {
                continue;
            }
            let none = RangeSet::new();
            let with_attempts = held.get(id).unwrap_or(&none);
            for task in batch.unfinished(whole).iter().flat_map(|range| range.start..range.end) {
                let places = [
                    active.pending.contains(task),
                    active.delayed.contains_key(&task),
                    active.waits(task),
                    active.deciding.contains(task),
                    active.awaiting_cache.contains(task),
                    with_attempts.contains(task),
                ];
                let count = places.iter().filter(|there| **there).count();
                if count != 1 {
                    let what = format!(
                        "task {id}:{task} (pending, delayed, waiting, deciding, asked, held): {places:?}"
                    );
                    return broken("an unfinished task is in one place", what);
                }
                if with_attempts.contains(task) != active.held.contains(task) {
                    return broken("held is what attempts have", format!("task {id}:{task}"));
                }
            }
            let ended = batch.progress().map(|progress| &progress.ended);
            if let Some(task) =
                ended.and_then(|set| active.pending.iter().flat_map(|r| set.intersection(r)).next())
            {
                return broken("an ended task does not wait", format!("{id}:{}", task.start));
            }
        }
        Ok(())
    }

    /// Checks that attempts and workers refer to each other, and that no attempt is empty.
    fn check_attempts(&self) -> Result<(), Violation> {
        for (id, attempt) in &self.attempts {
            let known = self.workers.get(&attempt.worker);
            let listed = known.is_some_and(|worker| worker.attempts.contains(id));
            if !listed && (!attempt.open.is_empty() || !attempt.owed.is_empty()) {
                return broken("a worker knows its attempts", format!("attempt {id}"));
            }
            if attempt.is_over() {
                return broken("an attempt with nothing left is gone", format!("attempt {id}"));
            }
        }
        for (worker, known) in self.workers.iter() {
            if let Some(id) = known.attempts.iter().find(|id| !self.attempts.contains_key(id)) {
                return broken("a worker's attempts are known", format!("{id} of worker {worker}"));
            }
        }
        Ok(())
    }

    /// Checks that exactly the ready batches are queued, each at its position.
    fn check_queue(&self, state: &State) -> Result<(), Violation> {
        let mut waiting: BTreeSet<BatchId> = self.queues.batches().collect();
        for (id, batch) in &state.batches {
            let Some(job) = state.job_of(batch) else { continue };
            let class = self.workers.known_class(&job.program, &batch.spec.policy.resources);
            let place = class.and_then(|class| self.queue_position(*id, batch, class));
            let there = waiting.remove(id);
            if place.is_none() && there {
                return broken("a batch that waits has tasks to be given out", format!("{id}"));
            }
            if place.is_some_and(|place| !there || !self.queues.contains(place, *id)) {
                return broken("a batch that is ready waits", format!("{id} at {place:?}"));
            }
            if let Some(active) = self.active.get(id).filter(|active| active.position != place) {
                let what = format!("{id} at {place:?}, books say {:?}", active.position);
                return broken("a batch knows where it waits", what);
            }
        }
        match waiting.first() {
            Some(id) => broken("only known batches wait", format!("{id}")),
            None => Ok(()),
        }
    }

    /// Checks the range counts of batches and jobs against the attempts.
    fn check_ranges(&self) -> Result<(), Violation> {
        let (mut ranges, mut jobs) = (BTreeMap::new(), BTreeMap::new());
        for attempt in self.attempts.values().filter(|attempt| attempt.occupies()) {
            *ranges.entry(attempt.batch).or_insert(0) += 1;
            *jobs.entry(attempt.job).or_insert(0) += 1;
        }
        for (id, active) in &self.active {
            let count = ranges.get(id).copied().unwrap_or(0);
            if count != active.ranges {
                let what = format!("{id}: {count}, books say {}", active.ranges);
                return broken("a batch's ranges are those of its attempts", what);
            }
        }
        if jobs != *self.queues.running() {
            let what = format!("{jobs:?}, books say {:?}", self.queues.running());
            return broken("a job's ranges are those of its attempts", what);
        }
        Ok(())
    }
}
