//! Claims the blobs that detached jobs need, and tells each job's client once workers have stored
//! them.
//!
//! The claims are in the log (`state::JobBlobs`), so a new leader knows them at once. It learns the
//! holders from the workers. Replicas chosen by an earlier leader keep the blobs in the meantime.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, JobId, SessionId};
use allhands_common::limit::BLOB_UPDATES_MAX;
use allhands_common::sorted::SortedMap;
use allhands_common::wire::client::{Placement, ToClient};

use super::claims::{Claim, Owner};
use super::replication::{KeepOrders, ReplicaState};
use crate::dispatch::handlers::BlobHandler;
use crate::{Action, State};

/// The clients that wait for confirmation that workers have stored a blob.
#[derive(Debug, Default)]
pub(super) struct PersistenceWaiters {
    /// The last placement that was sent to each client.
    last_sent_placement: SortedMap<SessionId, Option<Placement>>,
    /// The last reason why a worker could not keep the blob.
    last_refusal: Option<String>,
}

impl PersistenceWaiters {
    pub(super) fn is_empty(&self) -> bool {
        self.last_sent_placement.is_empty()
    }

    /// Notes that a worker could not keep the blob.
    pub(super) fn note_refusal(&mut self, why: String) {
        if !self.is_empty() {
            self.last_refusal = Some(why);
        }
    }
}

impl BlobHandler<'_> {
    /// Restores the claims of jobs for a new leader. Replicas are chosen once workers register.
    pub(in crate::dispatch) fn restore_job_claims(&mut self, state: &State) {
        for (id, job) in &state.jobs {
            let needed = job.detached.iter().flat_map(|detached| detached.blobs.iter());
            let blobs: Vec<BlobId> = needed.map(|(blob, _)| *blob).collect();
            self.update_job_claims(state, *id, &blobs);
        }
    }

    /// Brings a job's claims on `blobs` in line with the replicated state.
    pub(in crate::dispatch) fn update_job_claims(
        &mut self,
        state: &State,
        job: JobId,
        blobs: &[BlobId],
    ) {
        let mut orders = KeepOrders::default();
        let detached = state.jobs.get(&job).and_then(|job_state| job_state.detached.as_ref());
        for blob in blobs {
            let needed = detached.and_then(|detached| detached.blobs.get(blob));
            if let Some(needed) = needed {
                let kept =
                    self.blobs.claimed_entry(BlobRef { id: *blob, bytes: needed.size_bytes });
                kept.claims.insert(Owner::Job(job), Claim::with_replicas(needed.replicas()));
                self.plan_replicas(*blob, &mut orders);
            } else {
                self.release_claim(*blob, Owner::Job(job), &mut orders);
            }
        }
        self.send_keep_orders(orders);
    }

    /// Handles blobs that a client wants workers to persist. The client is told about their
    /// placement.
    pub(in crate::dispatch) fn on_persist_committed(
        &mut self,
        state: &State,
        session: SessionId,
        job: JobId,
        blobs: &[BlobId],
        out: &mut Vec<Action>,
    ) {
        let detached = state.jobs.get(&job).and_then(|job_state| job_state.detached.as_ref());
        let is_needed = |blob: &BlobId| detached.is_some_and(|d| d.blobs.get(blob).is_some());
        let (needed, over_limit): (Vec<BlobId>, Vec<BlobId>) =
            blobs.iter().partition(|b| is_needed(b));
        self.update_job_claims(state, job, &needed);
        for blob in needed {
            if let Some(kept) = self.blobs.claimed.get_mut(&blob) {
                kept.persistence_waiters.last_sent_placement.insert(session, None);
                self.blobs.changed_placements.insert(blob);
            }
        }
        if !over_limit.is_empty() {
            let over_limit =
                over_limit.into_iter().map(|blob| (blob, Placement::TooMany)).collect();
            self.clients.send(session, ToClient::Placements(over_limit), out);
        }
    }

    /// Tries again to find replicas for an under-replicated blob, now that a client offers it.
    pub(super) fn on_source_available(&mut self, blob: BlobId) {
        if self.blobs.under_replicated.contains(&blob) {
            let mut orders = KeepOrders::default();
            self.plan_replicas(blob, &mut orders);
            self.send_keep_orders(orders);
        }
    }

    /// Sends clients the placements of persisted blobs that changed in this step.
    pub(in crate::dispatch) fn send_placements(&mut self, out: &mut Vec<Action>) {
        let mut news: SortedMap<SessionId, Vec<(BlobId, Placement)>> = SortedMap::new();
        for blob in core::mem::take(&mut self.blobs.changed_placements) {
            let Some(placement) = self.placement(blob) else { continue };
            let Some(kept) = self.blobs.claimed.get_mut(&blob) else { continue };
            kept.persistence_waiters.last_sent_placement.retain(|session, told| {
                if told.as_ref() != Some(&placement) {
                    *told = Some(placement.clone());
                    news.entry(*session).or_default().push((blob, placement.clone()));
                }
                placement != Placement::Kept && self.clients.contains(session)
            });
        }
        for (session, news) in news {
            for some in news.chunks(BLOB_UPDATES_MAX) {
                self.clients.send(session, ToClient::Placements(some.to_vec()), out);
            }
        }
    }

    /// Whether a claimed blob is stored on workers, is on its way, or cannot be stored.
    fn placement(&self, blob: BlobId) -> Option<Placement> {
        let kept = self.blobs.claimed.get(&blob)?;
        let keeping = kept.replicas.iter().filter(|(id, _)| self.workers.is_usable(**id));
        let (have, coming): (Vec<_>, Vec<_>) =
            keeping.partition(|(_, replica_state)| **replica_state == ReplicaState::Complete);
        let more_may_come =
            self.workers.is_resuming() && have.len() < self.blobs.wanted_replicas(&blob);
        let can_be_reached = || {
            let mut stores = self.blobs.stores.iter();
            stores.any(|(id, p)| self.workers.is_usable(*id) && !p.holder.addresses.is_empty())
        };
        Some(match &kept.persistence_waiters.last_refusal {
            _ if !coming.is_empty() || more_may_come => Placement::Coming,
            _ if !have.is_empty() => Placement::Kept,
            Some(why) => Placement::Refused(why.clone()),
            None if !can_be_reached() => Placement::NoWorker,
            None => Placement::Lost,
        })
    }
}
