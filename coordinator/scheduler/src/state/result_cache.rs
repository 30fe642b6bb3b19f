//! The decisions about the result cache that follow from the log. The cached results themselves are
//! not part of the state: each coordinator writes them to its own disk, as an effect.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::caching::{CacheLimits, CacheSelection};
use allhands_common::execution::{Dependency, DependencyKind};
use allhands_common::id::{AttemptId, BatchId};
use allhands_common::range::TaskRange;
use allhands_common::teams::Members;
use bytes::Bytes;

use super::State;
use crate::Effect;

/// The attempt that produced outcomes, and its timing, from `Command::Finish`.
#[derive(Clone, Copy)]
pub(super) struct FinishedAttempt {
    pub(super) attempt: AttemptId,
    pub(super) task_us: u32,
    pub(super) finished_at_ms: u64,
}

/// What a command removes from the results of its owners.
pub(super) struct Reduction {
    pub(super) selection: CacheSelection,
    pub(super) limits: CacheLimits,
    pub(super) request_id: u64,
}

impl State {
    /// Emits `PublishToCache` for cacheable outcomes of tasks that have no outcome yet. Must be
    /// called before the outcomes are accepted, because that drops the arguments, which hold the
    /// keys.
    pub(super) fn publish_to_cache(
        &self,
        batch: BatchId,
        range: TaskRange,
        outcomes: &Bytes,
        dependencies: &[Dependency],
        finished: FinishedAttempt,
        out: &mut Vec<Effect>,
    ) {
        let FinishedAttempt { attempt, task_us, finished_at_ms } = finished;
        let Some(batch_state) = self.batches.get(&batch) else { return };
        if batch_state.spec.policy.caching.is_none() || batch_state.stop_reason().is_some() {
            return;
        }
        let stale = batch_state.progress().map_or(0, |progress| progress.uncached_below);
        let counts = batch_state.valid_prefix(batch, range, dependencies, attempt);
        let fresh = counts.intersection(TaskRange::new(stale, batch_state.task_count));
        let mut results = batch_state.unfinished(fresh);
        // Results with handles on executions are not cached: a handle is only valid while its
        // execution exists.
        for one in dependencies.iter().filter(|one| one.kind == DependencyKind::Handle) {
            results
                .remove(TaskRange::new(one.dependent_index, one.dependent_index.saturating_add(1)));
        }
        for part in results.iter() {
            for argument in batch_state.arguments_of(part) {
                out.push(Effect::PublishToCache {
                    batch,
                    tasks: argument.tasks.intersection(part),
                    arguments: (argument.segment, argument.tasks.start),
                    outcomes: (outcomes.clone(), range.start),
                    task_us,
                    at_ms: finished_at_ms,
                });
            }
        }
    }

    /// Removes results of `owner` and of `team`, or of everybody if there is no owner.
    pub(super) fn reduce_cache(
        &mut self,
        owner: Option<String>,
        team: Members,
        reduction: Reduction,
        out: &mut Vec<Effect>,
    ) {
        let Reduction { selection, limits, request_id } = reduction;
        if limits == CacheLimits::NONE {
            let is_covered = |name: &str| {
                owner.as_ref().is_none_or(|owner| owner == name) || team.contains(name)
            };
            self.exclude_from_cache(is_covered, &selection);
        }

        out.push(Effect::ReduceCache {
            owner,
            team,
            selection,
            limits,
            request_id,
            first_later_segment: self.next_segment,
        });
    }

    /// Removes results of all members, since the next call would otherwise get a teammate's.
    pub(super) fn reduce_team_cache(
        &mut self,
        member: String,
        reduction: Reduction,
        out: &mut Vec<Effect>,
    ) {
        let namespace = reduction.selection.namespace();
        let team = namespace.and_then(|namespace| self.teams.team(&member, namespace));
        self.reduce_cache(Some(member), team.cloned().unwrap_or_default(), reduction, out);
    }

    /// When cached results are cleared, prevents already submitted tasks from adding their results,
    /// which may be stale too. Clearing a single call affects no batch here, because the cache
    /// handles that case by key. `is_covered` takes the owner of a batch.
    fn exclude_from_cache(
        &mut self,
        is_covered: impl Fn(&str) -> bool,
        selection: &CacheSelection,
    ) {
        if matches!(selection, CacheSelection::Call { .. }) {
            return;
        }
        let Self { batches, jobs, .. } = self;
        for batch in batches.values_mut() {
            let owner_matches = || is_covered(jobs.get(&batch.job).map_or("", |job| &job.owner));
            let caching = batch.spec.policy.caching.as_ref();
            if caching
                .is_some_and(|caching| selection.includes(&caching.namespace, &caching.function))
                && owner_matches()
                && !batch.is_over()
            {
                batch.progress_mut().uncached_below = batch.task_count;
            }
        }
    }
}
