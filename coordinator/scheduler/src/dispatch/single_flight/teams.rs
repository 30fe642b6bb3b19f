//! Equal calls of different identities, in a namespace that is [open](allhands_common::teams) to
//! both.
//!
//! Only one of them is computed. But an outcome never passes from one identity's task to another's:
//! the waiter is looked up again. So it gets only what the cache may give it at that moment, and no
//! error, which would tell of the other's job.

use alloc::vec::Vec;

use allhands_common::caching::CacheKey;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::teams::{Members, team_key};

use super::{Computation, SingleFlight};
use crate::State;
use crate::dispatch::backlog::Backlog;

/// Converts the keys of a batch's tasks in the table to those under which equal calls meet.
pub(super) fn computation_keys(state: &State, batch: BatchId) -> impl Fn(CacheKey) -> CacheKey {
    let namespace = state.open_namespace_of(batch);
    move |key| namespace.map_or(key, |namespace| team_key(namespace, key))
}

impl SingleFlight {
    /// Whether `task` waits for the computation of another identity.
    pub(in crate::dispatch) fn waits_for_teammate(&self, state: &State, task: TaskId) -> bool {
        let computing_task = self.computing_task_for(task);
        computing_task.is_some_and(|other| state.have_other_owners(task.batch, other.batch))
    }

    /// Ends the waits that have become pointless, since `identities` have joined or left the team
    /// of `namespace`. At worst a result is then computed twice.
    pub(in crate::dispatch) fn on_team_changed(
        &mut self,
        state: &State,
        backlog: &Backlog,
        namespace: &str,
        identities: &Members,
    ) {
        let has_left = |task: &TaskId| {
            let Some(batch) = state.batches.get(&task.batch) else { return false };
            let caching = batch.spec.policy.caching.as_ref();
            caching.is_some_and(|caching| caching.namespace == namespace)
                && state.job_of(batch).is_some_and(|job| identities.contains(&job.owner))
                && state.open_namespace_of(task.batch).is_none()
        };

        // Their calls have other keys now, so nothing would release what they have reserved.
        let mut released = self.reservations.end_those_of(state, identities);

        // A former member will not get the team's result, and the team will not get theirs.
        let mut abandoned = Vec::new();
        for (key, Computation { computing_task, waiting }) in &mut self.in_progress {
            if has_left(computing_task) {
                abandoned.push(*key);
                continue;
            }
            for waiter in waiting.extract_if(.., |waiter| has_left(waiter)) {
                self.waiter_keys.remove(&waiter);
                released.push(waiter);
            }
        }
        for key in abandoned {
            released.extend(self.take_computation(&key).into_iter().flat_map(|it| it.waiting));
        }

        released.retain(|task| backlog.awaits_cache(*task));
        self.look_up_again(&released);
    }
}
