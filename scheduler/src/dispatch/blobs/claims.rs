//! Claims: who wants workers to keep a blob, and how many.
//!
//! An owner has one claim on a blob. What follows from all of them, which workers keep it, is in [`keeps`](super::keeps).

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, JobId, SessionId, WorkerId};
use allhands_common::limit::REPLICAS_MAX;
use allhands_common::wire::worker::NeededBy;

use super::super::Dispatcher;
use super::Blobs;
use super::keeps::{ClaimedBlob, KeepOrders};

/// Workers that are asked to keep what a cached result needs.
const CACHED_REPLICAS: usize = 2;

/// For whom a blob is kept. Those that need it most come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    /// A job that goes on without its client.
    Job(JobId),
    /// A program that has handles on it.
    Session(SessionId),
    /// Calls of tasks that have handles on it. The program, if there is one, holds for them what it has put.
    Calls(Option<SessionId>),
    /// The result cache. It gives way to the others.
    Cache,
}

/// What an owner wants of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Claim {
    /// How many workers are to keep it. The cache and calls do not say it.
    pub(super) replicas: u8,
    /// Whether the owner can have it made again.
    pub(super) again: bool,
    /// How many calls want it.
    pub(super) calls: u32,
}

impl Claim {
    pub(super) const fn replicas(replicas: u8) -> Self {
        Self { replicas, again: false, calls: 0 }
    }
}

impl ClaimedBlob {
    /// For whom workers are told to keep it: who needs it most.
    pub(super) fn needed_by(&self) -> NeededBy {
        match self.claims.keys().next() {
            Some(Owner::Job(job)) => NeededBy::Job(*job),
            Some(Owner::Session(_) | Owner::Calls(_)) => NeededBy::Session,
            Some(Owner::Cache) | None => NeededBy::Cache,
        }
    }

    /// Programs that have handles on it.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &SessionId> {
        self.claims.keys().filter_map(|owner| match owner {
            Owner::Session(session) => Some(session),
            Owner::Job(_) | Owner::Calls(_) | Owner::Cache => None,
        })
    }

    /// Whether calls of tasks have handles on it.
    pub(super) fn is_for_calls(&self) -> bool {
        self.claims.keys().any(|owner| matches!(owner, Owner::Calls(_)))
    }
}

impl Blobs {
    /// How many workers are to keep a blob.
    pub(super) fn wanted(&self, blob: &BlobId) -> usize {
        let Some(kept) = self.claimed.get(blob) else { return 0 };
        let wanted = kept.claims.iter().map(|(owner, claim)| match owner {
            Owner::Job(_) | Owner::Session(_) => usize::from(claim.replicas.min(REPLICAS_MAX)),
            Owner::Calls(Some(program)) if self.is_offered_by(*program, blob) => 0,
            Owner::Calls(_) => usize::from(!crate::planted("arrays_of_calls_not_kept")),
            Owner::Cache => CACHED_REPLICAS.saturating_sub(kept.unable.len()),
        });
        wanted.max().unwrap_or(0)
    }

    /// The claims on a blob, with those that come.
    pub(super) fn claims_on(&mut self, blob: BlobRef) -> &mut ClaimedBlob {
        self.claimed.entry(blob.id).or_insert_with(|| ClaimedBlob::new(blob.bytes))
    }

    /// Forgets a blob that nobody claims any more; the workers that keep it.
    fn forget_unclaimed(&mut self, blob: BlobId) -> Vec<WorkerId> {
        let Some(kept) = self.claimed.get(&blob).filter(|kept| kept.claims.is_empty()) else {
            return Vec::new();
        };
        let at: Vec<WorkerId> = kept.keepers.keys().copied().collect();
        at.iter().for_each(|worker| self.remove_keeper(*worker, blob));
        self.claimed.remove(&blob);
        self.under_replicated.remove(&blob);
        at
    }
}

impl Dispatcher {
    /// An owner wants nothing of a blob any more: fewer workers may have to keep it, or none.
    pub(super) fn unclaim(&mut self, blob: BlobId, owner: Owner, orders: &mut KeepOrders) {
        if let Some(kept) = self.blobs.claimed.get_mut(&blob) {
            kept.claims.remove(&owner);
        }
        for worker in self.blobs.forget_unclaimed(blob) {
            orders.let_go.entry(worker).or_default().push(blob);
        }
        self.plan_keepers(blob, orders);
    }
}
