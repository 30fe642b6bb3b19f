//! Claims on the arrays that a task passes to its child calls. A claim protects an array from
//! eviction until those calls have ended.
//!
//! If the program has shared an array, its session is told to hold the array, even after dropping
//! its own handles. An array made by a task is kept by a worker, and is copied only if that worker
//! leaves. The claims are in the log, so a new leader knows them. It learns the holders from the
//! workers, as for the claims of [jobs](super::job_claims).

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, SessionId, WorkerId};
use allhands_common::limit::BLOB_UPDATES_MAX;
use allhands_common::wire::client::ToClient;

use super::Blobs;
use super::claims::{Claim, Owner};
use super::replication::{ClaimedBlob, KeepOrders, ReplicaState};
use crate::Action;
use crate::dispatch::handlers::BlobHandler;

impl Blobs {
    pub(super) fn is_offered_by(&self, session: SessionId, blob: &BlobId) -> bool {
        self.entries.get(blob).is_some_and(|entry| entry.offered_by.contains(&session))
    }

    /// Adds one call's claim on a blob. Returns the number of calls that claim it.
    fn claim_for_call(&mut self, holder: Option<SessionId>, blob: BlobRef) -> u32 {
        let claims = &mut self.claimed_entry(blob).claims;
        let claim = claims.entry(Owner::Calls(holder)).or_insert(Claim::with_replicas(0));
        claim.call_count += 1;
        claim.call_count
    }
}

impl BlobHandler<'_> {
    /// Restores the claims of calls for a new leader, or for a resumed session.
    pub(in crate::dispatch) fn restore_call_claims<'a>(
        &mut self,
        arrays: impl Iterator<Item = (Option<SessionId>, &'a BlobRef)>,
    ) {
        let mut orders = KeepOrders::default();
        for (holder, blob) in arrays {
            self.blobs.claim_for_call(holder, *blob);
            self.plan_replicas(blob.id, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Handles a call that a task on `worker` made with handles on `arrays`. Each array comes with
    /// whether the worker has all of it. `new` is false for a repeated call.
    pub(in crate::dispatch) fn on_call_with_arrays(
        &mut self,
        holder: Option<SessionId>,
        worker: WorkerId,
        arrays: &[(BlobRef, bool)],
        new: bool,
        out: &mut Vec<Action>,
    ) {
        let mut orders = KeepOrders::default();
        let mut held = Vec::new();
        for (BlobRef { id, bytes }, whole) in arrays {
            if new {
                let is_first =
                    self.blobs.claim_for_call(holder, BlobRef { id: *id, bytes: *bytes }) == 1;
                let is_held = |by: &SessionId| is_first && self.blobs.is_offered_by(*by, id);
                held.extend(holder.filter(is_held).map(|_| *id));
            }
            if *whole {
                self.make_holder_a_replica(
                    worker,
                    BlobRef { id: *id, bytes: *bytes },
                    new,
                    &mut orders,
                );
            }
            self.plan_replicas(*id, &mut orders);
        }
        self.send_keep_orders(orders);
        self.notify_holder(holder, &held, ToClient::Hold, out);
    }

    /// Makes a worker that has the complete blob a replica, if the blob has too few. The worker
    /// need not have reported the blob yet. Replicas that are still fetching are not counted,
    /// because they may find no source. If the call is repeated, no replica is counted, because an
    /// unnoticed death of a replica may have caused the repeat.
    fn make_holder_a_replica(
        &mut self,
        worker: WorkerId,
        blob: BlobRef,
        new: bool,
        orders: &mut KeepOrders,
    ) {
        let wanted = self.blobs.wanted_replicas(&blob.id);
        let Some(claimed) = self.blobs.claimed.get_mut(&blob.id) else { return };
        let has = |(id, replica_state): &(&WorkerId, &ReplicaState)| {
            new && **replica_state == ReplicaState::Complete
                && self.workers.get(id).is_some_and(|worker_state| worker_state.is_usable())
        };
        if claimed.replicas.iter().filter(has).count() < wanted
            && !claimed.replicas.contains_key(&worker)
        {
            claimed.refused_by.remove(&worker);
            self.blobs.add_replica(worker, blob.id, ReplicaState::Complete);
            orders.add(worker, blob);
        }
    }

    /// Releases the claims of a finished call on `arrays`.
    pub(in crate::dispatch) fn release_call_claims(
        &mut self,
        holder: Option<SessionId>,
        arrays: &[BlobId],
        out: &mut Vec<Action>,
    ) {
        let mut orders = KeepOrders::default();
        let mut free = Vec::new();
        for blob in arrays {
            let Some(claimed) = self.blobs.claimed.get_mut(blob) else { continue };
            let Some(claim) = claimed.claims.get_mut(&Owner::Calls(holder)) else { continue };
            claim.call_count -= 1;
            if claim.call_count > 0 {
                continue;
            }
            free.extend(holder.filter(|by| self.blobs.is_offered_by(*by, blob)).map(|_| *blob));
            self.release_claim(*blob, Owner::Calls(holder), &mut orders);
        }
        self.send_keep_orders(orders);
        self.notify_holder(holder, &free, ToClient::Release, out);
    }

    /// Tells a session that offers a blob to hold or release it, depending on whether calls claim
    /// the blob. `holds` says whether a leader has already told the session to hold it. While the
    /// session holds the blob, no worker needs to keep it.
    pub(super) fn reconcile_offer(
        &mut self,
        session: SessionId,
        blob: BlobId,
        holds: bool,
        out: &mut Vec<Action>,
    ) {
        let claimed = self.blobs.claimed.get(&blob);
        let is_for_calls = claimed
            .is_some_and(|claimed| claimed.claims.contains_key(&Owner::Calls(Some(session))));
        match (is_for_calls, holds) {
            (true, false) => self.notify_holder(Some(session), &[blob], ToClient::Hold, out),
            (false, true) => self.notify_holder(Some(session), &[blob], ToClient::Release, out),
            (true, true) | (false, false) => {}
        }
        if is_for_calls {
            self.replan_blob(blob);
        }
    }

    /// Handles a session's withdrawal of offers.
    pub(in crate::dispatch) fn on_offers_withdrawn(
        &mut self,
        session: SessionId,
        blobs: &[BlobId],
    ) {
        self.blobs.remove_offers(session, blobs);
        let is_for_calls = |blob: &&BlobId| {
            self.blobs.claimed.get(blob).is_some_and(ClaimedBlob::is_claimed_by_calls)
        };
        let lent: Vec<BlobId> = blobs.iter().filter(is_for_calls).copied().collect();
        for blob in lent {
            self.replan_blob(blob);
        }
    }

    pub(super) fn replan_blob(&mut self, blob: BlobId) {
        let mut orders = KeepOrders::default();
        self.plan_replicas(blob, &mut orders);
        self.send_keep_orders(orders);
    }

    fn notify_holder(
        &mut self,
        holder: Option<SessionId>,
        blobs: &[BlobId],
        message: impl Fn(Vec<BlobId>) -> ToClient,
        out: &mut Vec<Action>,
    ) {
        let Some(session) = holder else { return };
        for some in blobs.chunks(BLOB_UPDATES_MAX) {
            self.clients.send(session, message(some.to_vec()), out);
        }
    }
}
