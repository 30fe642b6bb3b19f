//! Places a retried task on a worker on which it has not failed yet. If all such workers are busy,
//! the task waits.
//!
//! Other workers may be faulty too, without that being known yet. So at first the task accepts only
//! a *proven* worker, on which its function has succeeded. This applies only if a proven worker
//! exists or is likely to exist soon.

use core::time::Duration;

use allhands_common::id::WorkerId;
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use smallvec::SmallVec;

use super::affinity::affinity;
use super::{CandidateBatch, WaitUntil, WorkerFilter};
use crate::dispatch::handlers::Placer;
use crate::dispatch::health::FunctionHealth;
use crate::dispatch::workers::Worker;

/// How long after its failure a task waits for a worker on which its function has succeeded. This
/// is longer than a process takes to start.
pub(in crate::dispatch) const PROVEN_WORKER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of pending task ranges that are examined for one placement.
const RANGES_EXAMINED_MAX: usize = 16;

/// Maximum length of a range of retried tasks. It is limited because each task is examined.
const RANGE_TASKS_MAX: usize = 256;

/// The unfinished tasks of a batch that have been tried.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct TriedTasks(SortedMap<u32, TryHistory>);

/// The workers on which a task has been tried. A new leader knows that the task was tried, but not
/// where.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct TryHistory {
    /// The workers on which the task failed, most recent last. Each has the number of the worker's
    /// failure streak at that time.
    failed_on: SmallVec<[(WorkerId, Option<u64>); 1]>,
    /// Until when the task waits for a proven worker. If `None`, the wait counts from this leader's
    /// start.
    wait_until: Option<Instant>,
}

impl TriedTasks {
    pub(in crate::dispatch) fn in_range(
        &self,
        range: TaskRange,
    ) -> impl DoubleEndedIterator<Item = (u32, &TryHistory)> {
        self.0.range(range.start..range.end).map(|(index, tried)| (*index, tried))
    }

    pub(in crate::dispatch) fn get(&self, index: u32) -> Option<&TryHistory> {
        self.0.get(&index)
    }

    /// Marks a task as tried, and returns its history.
    pub(in crate::dispatch) fn mark_tried(&mut self, index: u32) -> &mut TryHistory {
        self.0.entry(index).or_default()
    }

    pub(in crate::dispatch) fn remove(&mut self, range: TaskRange) {
        self.0.extract_if(range.start..range.end, |_, _| true).for_each(drop);
    }
}

impl TryHistory {
    /// Records a try on `worker`. The task then waits for a proven worker up to the time `until`.
    pub(in crate::dispatch) fn record_try(
        &mut self,
        worker: WorkerId,
        streak: Option<u64>,
        until: Instant,
    ) {
        self.failed_on.retain(|(other, _)| *other != worker);
        self.failed_on.push((worker, streak));
        self.wait_until = Some(until);
    }

    pub(in crate::dispatch) fn workers(&self) -> impl DoubleEndedIterator<Item = WorkerId> {
        self.failed_on.iter().map(|(worker, _)| *worker)
    }

    pub(in crate::dispatch) fn failure_streaks(&self) -> impl Iterator<Item = (WorkerId, u64)> {
        self.failed_on.iter().filter_map(|(worker, streak)| Some((*worker, (*streak)?)))
    }
}

/// How well a worker suits a task that runs again, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suitability {
    /// The function succeeded in this worker's last report of it.
    Proven,
    /// The function has neither succeeded nor failed on this worker lately.
    Unproven,
    /// The function's latest calls on this worker have all failed.
    Failing,
    TriedEarlier,
    TriedLast,
    Excluded,
}

impl Suitability {
    fn for_worker(tried: &TryHistory, function: Option<&FunctionHealth>, worker: WorkerId) -> Self {
        match (tried.workers().rev().position(|other| other == worker), function) {
            (_, Some(function)) if function.is_excluded(worker) => Self::Excluded,
            (Some(0), _) => Self::TriedLast,
            (Some(_), _) => Self::TriedEarlier,
            (None, Some(function)) if function.has_streak(worker) => Self::Failing,
            (None, Some(function)) if function.last_succeeded_on(worker) => Self::Proven,
            (None, _) => Self::Unproven,
        }
    }
}

impl Placer<'_> {
    /// Groups the first pending tasks in `within` by the workers on which they have been tried.
    /// Groups of retried tasks come first. A group of untried tasks follows, so that retries do not
    /// hold those up.
    pub(super) fn split_by_tries(
        &self,
        candidate: CandidateBatch,
        within: TaskRange,
    ) -> SmallVec<[(TaskRange, Option<&TryHistory>); 1]> {
        let has_choice = || {
            self.workers
                .class(candidate.class)
                .is_some_and(|class| class.eligible_workers().nth(1).is_some())
                && affinity(self.state, candidate.batch).is_none()
        };
        let active = self.backlog.get(&candidate.batch);
        let Some(active) = active.filter(|active| !active.tried_tasks.0.is_empty() && has_choice())
        else {
            return [(within, None)].into();
        };
        let last = active.pending.iter().next_back().map(|last| last.intersection(within));
        let runs = active.pending.intersection(within).take(RANGES_EXAMINED_MAX).chain(last);
        let mut parts = SmallVec::new();
        let mut fresh = None;
        for run in runs.filter(|run| !run.is_empty()) {
            let mut tried = active.tried_tasks.in_range(run);
            let Some((start, first)) = tried.next() else {
                fresh.get_or_insert(run);
                continue;
            };
            let behind = tried.next_back().map_or(start, |(last, _)| last) + 1;
            let around = [TaskRange::new(run.start, start), TaskRange::new(behind, run.end)];
            fresh = fresh.or_else(|| around.into_iter().find(|part| !part.is_empty()));
            let alike =
                (start..).zip(active.tried_tasks.in_range(run)).take(RANGE_TASKS_MAX).take_while(
                    |(next, (index, other))| next == index && other.workers().eq(first.workers()),
                );
            parts.push((TaskRange::new(start, start + alike.count() as u32), Some(first)));
        }
        parts.extend(fresh.map(|part| (part, None)));
        parts
    }

    /// Refuses a worker if the cluster has one that suits the task better.
    pub(super) fn retry_filter(
        &self,
        candidate: CandidateBatch,
        tried: &TryHistory,
    ) -> impl WorkerFilter {
        let function = self.function_health(candidate);
        let fit = move |worker| Suitability::for_worker(tried, function, worker);
        let until = tried.wait_until.unwrap_or(self.leader_since + PROVEN_WORKER_TIMEOUT);
        // Calls that have not run yet go to idle workers, which will show whether those workers are
        // healthy.
        let has_fresh = self.backlog.get(&candidate.batch).is_some_and(|active| {
            let last = active.pending.iter().next_back();
            last.is_some_and(|run| active.tried_tasks.get(run.end - 1).is_none())
        });
        let may_become_proven = |(id, worker): (WorkerId, &Worker)| match fit(id) {
            Suitability::Proven => true,
            Suitability::Unproven => has_fresh || self.runs_function(candidate, worker),
            Suitability::Failing
            | Suitability::TriedEarlier
            | Suitability::TriedLast
            | Suitability::Excluded => false,
        };
        let waits_for_proven =
            self.now < until && self.eligible_workers(candidate).any(may_become_proven);
        let fits = || self.eligible_workers(candidate).map(|(id, _)| fit(id));
        let least = match waits_for_proven {
            true => Suitability::Proven,
            false if fits().any(|fit| fit <= Suitability::Unproven) => Suitability::Unproven,
            false => fits().min().unwrap_or(Suitability::Excluded),
        };
        move |worker| {
            if fit(worker) <= least {
                Ok(())
            } else {
                Err(WaitUntil(waits_for_proven.then_some(until)))
            }
        }
    }

    fn runs_function(&self, candidate: CandidateBatch, worker: &Worker) -> bool {
        let label = |batch| self.state.batches.get(batch).map(|batch| batch.spec.label());
        let mut attempts = worker.attempts.iter().filter_map(|id| self.attempts.get(id));
        attempts.any(|attempt| {
            attempt.job == candidate.job
                && attempt.occupies_slots()
                && label(&attempt.batch) == label(&candidate.batch)
        })
    }
}
