//! Claims: which owners want a blob kept, and on how many workers.
//!
//! An owner has at most one claim per blob. [`replication`](super::replication) chooses the workers
//! from all claims.

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, JobId, SessionId, TaskId, WorkerId};
use allhands_common::limit::REPLICAS_MAX;
use allhands_common::wire::worker::NeededBy;

use super::Blobs;
use super::replication::{ClaimedBlob, KeepOrders};
use crate::dispatch::handlers::BlobHandler;

/// Number of workers that are asked to keep a blob that they may evict.
const EVICTABLE_REPLICAS: usize = 2;

/// Who needs a blob to be kept. The variants are listed from highest to lowest priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::dispatch) enum Owner {
    /// A detached job.
    Job(JobId),
    /// A program that has handles on the blob.
    Session(SessionId),
    /// An execution of this session's job, whose value refers to the blob.
    Value(SessionId, TaskId),
    /// Child calls of tasks whose arguments refer to the blob. The session, if given, keeps the
    /// blobs that its program has shared.
    Calls(Option<SessionId>),
    /// The result cache. Its blobs may be evicted to make room for those of other owners.
    Cache,
    /// An execution whose value would be slow to recompute. Its blobs may be evicted too.
    Spare(TaskId),
}

/// One owner's claim on a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Claim {
    /// Number of workers that should keep the blob. Unused for calls and evictable blobs.
    pub(super) replica_count: u8,
    /// Whether the owner can have the blob recomputed.
    pub(super) is_recomputable: bool,
    /// Number of calls that need the blob.
    pub(super) call_count: u32,
}

impl Claim {
    pub(super) const fn with_replicas(replica_count: u8) -> Self {
        Self { replica_count, is_recomputable: false, call_count: 0 }
    }
}

impl ClaimedBlob {
    /// The claim owner with the highest priority, in the form that is sent to workers.
    pub(super) fn needed_by(&self) -> NeededBy {
        match self.claims.keys().next() {
            Some(Owner::Job(job)) => NeededBy::Job(*job),
            Some(Owner::Session(_) | Owner::Value(..) | Owner::Calls(_)) => NeededBy::Session,
            Some(Owner::Cache | Owner::Spare(_)) | None => NeededBy::Cache,
        }
    }

    /// Sessions that claim the blob.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &SessionId> {
        self.claims.keys().filter_map(|owner| match owner {
            Owner::Session(session) => Some(session),
            Owner::Job(_) | Owner::Value(..) | Owner::Calls(_) | Owner::Cache | Owner::Spare(_) => {
                None
            }
        })
    }

    /// Whether calls made by tasks claim the blob.
    pub(super) fn is_claimed_by_calls(&self) -> bool {
        self.claims.keys().any(|owner| matches!(owner, Owner::Calls(_)))
    }
}

impl Blobs {
    /// How many workers are to keep a blob.
    pub(super) fn wanted_replicas(&self, blob: &BlobId) -> usize {
        let Some(claimed) = self.claimed.get(blob) else { return 0 };
        let wanted = claimed.claims.iter().map(|(owner, claim)| match owner {
            Owner::Job(_) | Owner::Session(_) | Owner::Value(..) => {
                usize::from(claim.replica_count.min(REPLICAS_MAX))
            }
            Owner::Calls(Some(program)) if self.is_offered_by(*program, blob) => 0,
            Owner::Calls(_) => usize::from(!crate::planted("arrays_of_calls_not_kept")),
            Owner::Cache | Owner::Spare(_) => {
                EVICTABLE_REPLICAS.saturating_sub(claimed.refused_by.len())
            }
        });
        wanted.max().unwrap_or(0)
    }

    /// Returns the claims on a blob, creating the entry if needed.
    pub(super) fn claimed_entry(&mut self, blob: BlobRef) -> &mut ClaimedBlob {
        self.claimed.entry(blob.id).or_insert_with(|| ClaimedBlob::new(blob.bytes))
    }

    /// Removes a blob if it has no claims left. Returns its former replicas.
    fn forget_unclaimed(&mut self, blob: BlobId) -> Vec<WorkerId> {
        let Some(claimed) = self.claimed.get(&blob).filter(|claimed| claimed.claims.is_empty())
        else {
            return Vec::new();
        };
        let at: Vec<WorkerId> = claimed.replicas.keys().copied().collect();
        for worker in &at {
            self.remove_replica(*worker, blob);
        }
        self.claimed.remove(&blob);
        self.under_replicated.remove(&blob);
        at
    }
}

impl BlobHandler<'_> {
    /// Removes an owner's claim, and releases replicas that are no longer needed.
    pub(super) fn release_claim(&mut self, blob: BlobId, owner: Owner, orders: &mut KeepOrders) {
        if let Some(claimed) = self.blobs.claimed.get_mut(&blob) {
            claimed.claims.remove(&owner);
        }
        for worker in self.blobs.forget_unclaimed(blob) {
            orders.release.entry(worker).or_default().push(blob);
        }
        self.plan_replicas(blob, orders);
    }
}
