//! Who shares the cached results of a namespace with whom.

use alloc::vec::Vec;

use allhands_common::id::BatchId;
use allhands_common::teams::{OpenError, TeamChange, Teams};

use super::State;
use crate::Effect;

impl State {
    pub const fn teams(&self) -> &Teams {
        &self.teams
    }

    /// Whether `change` can be made.
    ///
    /// # Errors
    /// The namespace cannot be opened to these members.
    pub fn check_team_change(&self, change: &TeamChange) -> Result<(), OpenError> {
        // A name that was revoked is valid again once it has a new certificate.
        let is_revoked = |name: &str| self.trust.revoked.get(name) == Some(&None);
        self.teams.check(change, is_revoked)
    }

    /// The namespace of a cached batch, if that is open to the batch's owner.
    pub(crate) fn open_namespace_of(&self, batch: BatchId) -> Option<&str> {
        let batch = self.batches.get(&batch)?;
        let namespace = &batch.spec.policy.caching.as_ref()?.namespace;
        self.teams.team(&self.job_of(batch)?.owner, namespace)?;
        Some(namespace)
    }

    /// Whether both batches are known, and belong to different identities.
    pub(crate) fn have_other_owners(&self, one: BatchId, other: BatchId) -> bool {
        let owner = |batch| self.job_by_batch(&batch).map(|job| &job.owner);
        one != other && owner(one).zip(owner(other)).is_some_and(|(one, other)| one != other)
    }

    pub(super) fn change_team(&mut self, change: &TeamChange, out: &mut Vec<Effect>) {
        // The leader has checked the change too, but not against the entries just before it.
        if self.check_team_change(change).is_err() {
            return;
        }

        let identities = self.teams.apply(change);
        if !identities.is_empty() {
            out.push(Effect::TeamChanged { namespace: change.namespace().into(), identities });
        }
    }
}
