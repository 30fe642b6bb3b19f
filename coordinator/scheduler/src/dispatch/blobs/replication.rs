//! Chooses the *replicas* of a [claimed](super::claims) blob: the workers that must not evict it.
//!
//! A result on which a client has a handle stays on the worker that computed it. The session claims
//! it with [`KeepRequest`], and repeats that after each attach. The leader tells that worker to
//! keep it, and has others fetch it if more replicas are wanted. A lost replica is replaced as long
//! as a complete copy exists. A draining or leaving replica is released once another has the blob.
//! None of this is in the log: sessions repeat their claims to a new leader, which tells the
//! workers again.
//!
//! The result cache claims blobs like a session that never ends. Two workers keep each of its
//! blobs, if two have room. A worker that is out of room evicts blobs that only the cache needs.
//! Such an evicted copy is not replaced, because that might evict another blob in turn. Claims of
//! detached [jobs](super::job_claims) and of [calls](super::call_claims) work like those of
//! sessions.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, SessionId, WorkerId};
use allhands_common::limit::{BLOB_UPDATES_MAX, CACHE_PINS_MAX, SESSION_PINS_MAX};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::client::{KeepRequest, ToClient};
use allhands_common::wire::worker::{NeededBy, Order};

use super::claims::{Claim, Owner};
use super::job_claims::PersistenceWaiters;
use super::{Blobs, rotate_after};
use crate::Action;
use crate::dispatch::clients::Clients;
use crate::dispatch::handlers::BlobHandler;
use crate::dispatch::workers::Workers;

/// What each blob in an order counts towards the message size limit. See
/// [`Workers::queue_sized_order`](crate::dispatch::Workers::queue_sized_order).
const ORDER_BYTES_PER_BLOB: usize = 4 * 42;

/// The claims on a blob, and its replicas.
#[derive(Debug)]
pub(in crate::dispatch) struct ClaimedBlob {
    pub(super) size_bytes: u64,
    pub(super) claims: SortedMap<Owner, Claim>,
    /// Clients that wait until the blob is kept for a detached job.
    pub(super) persistence_waiters: PersistenceWaiters,
    /// Workers that were told to keep the blob.
    pub(super) replicas: SortedMap<WorkerId, ReplicaState>,
    /// Workers that have reported that they cannot keep the blob.
    pub(super) refused_by: SortedSet<WorkerId>,
    /// The kind of owner that the last keep order named. Workers use it to decide what they may
    /// evict.
    announced_owner: NeededBy,
}

/// Whether a replica has its blob yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaState {
    Complete,
    Fetching,
}

/// Keep and release orders that are collected for workers.
#[derive(Debug, Default)]
pub(super) struct KeepOrders {
    keep: SortedMap<WorkerId, SortedSet<BlobRef>>,
    pub(super) release: SortedMap<WorkerId, Vec<BlobId>>,
}

impl KeepOrders {
    pub(super) fn add(&mut self, worker: WorkerId, blob: BlobRef) {
        self.keep.entry(worker).or_default().insert(blob);
    }
}

impl ClaimedBlob {
    /// An entry without claims.
    pub(super) fn new(size_bytes: u64) -> Self {
        let claims = SortedMap::new();
        let replicas = SortedMap::new();
        let refused_by = SortedSet::new();
        let persistence_waiters = PersistenceWaiters::default();
        let announced_owner = NeededBy::Session;
        Self { size_bytes, claims, persistence_waiters, replicas, refused_by, announced_owner }
    }

    /// Replicas that have the complete blob, as far as the leader knows.
    pub(super) fn holders(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.replicas
            .iter()
            .filter(|(_, replica_state)| **replica_state == ReplicaState::Complete)
            .map(|(id, _)| *id)
    }
}

impl Blobs {
    /// Notes that a worker is to keep a blob.
    pub(super) fn add_replica(
        &mut self,
        worker: WorkerId,
        blob: BlobId,
        replica_state: ReplicaState,
    ) {
        if let Some(claimed) = self.claimed.get_mut(&blob) {
            claimed.replicas.insert(worker, replica_state);
            self.kept_by_worker.entry(worker).or_default().insert(blob);
        }
    }

    pub(super) fn remove_replica(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(claimed) = self.claimed.get_mut(&blob) {
            claimed.replicas.remove(&worker);
        }
        if let Some(blobs) = self.kept_by_worker.get_mut(&worker) {
            blobs.remove(&blob);
            if blobs.is_empty() {
                self.kept_by_worker.remove(&worker);
            }
        }
    }

    /// Removes a worker that may never come back from the replicas of all blobs.
    pub(super) fn forget_replica(&mut self, worker: WorkerId) {
        for blob in self.kept_by_worker.remove(&worker).unwrap_or_default() {
            if let Some(claimed) = self.claimed.get_mut(&blob) {
                claimed.replicas.remove(&worker);
            }
        }
    }

    /// Compares a worker's full list of blobs with those that it must keep, and marks each missing
    /// or incomplete blob as `Fetching`.
    pub(super) fn mark_missing_as_fetching(&mut self, worker: WorkerId) {
        for blob in self.kept_by_worker.get(&worker).into_iter().flatten() {
            if !self.has_reported_whole(worker, blob)
                && let Some(replica_state) =
                    self.claimed.get_mut(blob).and_then(|claimed| claimed.replicas.get_mut(&worker))
            {
                *replica_state = ReplicaState::Fetching;
            }
        }
    }

    /// A session that claims the blob and can have it recomputed.
    pub(in crate::dispatch) fn recomputing_session(&self, blob: &BlobId) -> Option<SessionId> {
        let claimed = self.claimed.get(blob)?;
        let again = |session: &&SessionId| {
            claimed
                .claims
                .get(&Owner::Session(**session))
                .is_some_and(|claim| claim.is_recomputable)
        };
        claimed.sessions().find(again).copied()
    }

    /// Notes that a task needs a blob of which no copy is left.
    pub(in crate::dispatch) fn queue_recomputation(&mut self, blob: BlobId) {
        self.to_recompute.insert(blob);
    }

    /// Reports each lost blob that tasks need to a session that can recompute it.
    pub(in crate::dispatch) fn request_recomputation(
        &mut self,
        clients: &mut Clients,
        out: &mut Vec<Action>,
    ) {
        while let Some(blob) = self.to_recompute.pop_first() {
            if let Some(session) = self.recomputing_session(&blob) {
                clients.send(session, ToClient::BlobLost { blob }, out);
            }
        }
    }

    /// Whether each blob is complete on some present worker, or rescued.
    pub(in crate::dispatch) fn are_all_available(
        &self,
        workers: &Workers,
        blobs: &[BlobId],
    ) -> bool {
        let present = |id: &WorkerId| workers.is_present(*id);
        blobs.iter().all(|blob| {
            let holders =
                self.entries.get(blob).into_iter().flat_map(|entry| &entry.complete_holders);
            let claimed = self.claimed.get(blob).into_iter().flat_map(ClaimedBlob::holders);
            holders.copied().chain(claimed).any(|id| present(&id)) || self.is_rescued(blob)
        })
    }

    /// How many present workers keep a blob, with the coordinators as one more. `None` while that
    /// is about to change.
    pub(in crate::dispatch) fn copies(&self, workers: &Workers, blob: &BlobId) -> Option<u8> {
        let replicas = self.claimed.get(blob).into_iter().flat_map(|it| it.replicas.keys());
        let copies = replicas.filter(|id| workers.is_present(**id)).count() as u8;
        let is_settled = !workers.is_resuming() && !self.is_being_replicated(workers, blob);
        is_settled.then_some(copies + u8::from(self.is_rescued(blob)))
    }

    /// Whether a present worker is fetching the blob in order to keep it.
    pub(in crate::dispatch) fn is_being_replicated(
        &self,
        workers: &Workers,
        blob: &BlobId,
    ) -> bool {
        let mut replicas = self.claimed.get(blob).into_iter().flat_map(|it| it.replicas.iter());
        replicas.any(|(id, state)| *state == ReplicaState::Fetching && workers.is_present(*id))
    }

    /// Whether `worker` was told to keep a blob that it has yet to fetch.
    pub(in crate::dispatch) fn is_copying(&self, worker: WorkerId, blob: &BlobId) -> bool {
        let replica_state = self.claimed.get(blob).and_then(|it| it.replicas.get(&worker));
        replica_state == Some(&ReplicaState::Fetching)
    }

    /// Marks a session's claims as unconfirmed when its client reconnects. The client then sends
    /// the claims that it still needs.
    pub(in crate::dispatch) fn unconfirm_claims(&mut self, session: SessionId) {
        let claims = self.session_claims.get_mut(&session).into_iter();
        for is_confirmed in claims.flat_map(SortedMap::values_mut) {
            *is_confirmed = false;
        }
    }

    fn blobs_kept_by(&self, worker: WorkerId) -> Vec<BlobId> {
        self.kept_by_worker.get(&worker).into_iter().flatten().copied().collect()
    }
}

impl BlobHandler<'_> {
    /// Adds a session's claims. If `all` is set, the session has now resent every claim since it
    /// attached, and its unconfirmed claims are released.
    pub(in crate::dispatch) fn add_session_claims(
        &mut self,
        session: SessionId,
        blobs: Vec<KeepRequest>,
        all: bool,
    ) {
        let mut orders = KeepOrders::default();
        for KeepRequest { blob: BlobRef { id, bytes }, replicas, known_holder, is_recomputable } in
            blobs
        {
            let claims = self.blobs.session_claims.entry(session).or_default();
            if !claims.contains_key(&id) && claims.len() >= SESSION_PINS_MAX {
                continue;
            }
            claims.insert(id, true);
            let claimed = self.blobs.claimed_entry(BlobRef { id, bytes });
            let claim = Claim { is_recomputable, ..Claim::with_replicas(replicas.max(1)) };
            claimed.claims.insert(Owner::Session(session), claim);
            if let Some(worker) = known_holder
                && !claimed.replicas.contains_key(&worker)
            {
                claimed.refused_by.remove(&worker);
                self.blobs.add_replica(worker, id, ReplicaState::Complete);
                orders.add(worker, BlobRef { id, bytes });
            }
            self.plan_replicas(id, &mut orders);
        }
        if all {
            let stale = self.blobs.session_claims.get(&session).into_iter().flatten();
            let stale: Vec<BlobId> =
                stale.filter(|(_, is_confirmed)| !**is_confirmed).map(|(id, _)| *id).collect();
            self.end_claims(session, &stale, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Adds the cache's claims on `blobs`, and ends those on `released`.
    pub(in crate::dispatch) fn update_cache_claims(
        &mut self,
        blobs: Vec<BlobRef>,
        released: &[BlobId],
    ) {
        let mut orders = KeepOrders::default();
        for blob in released {
            let claimed = self.blobs.claimed.get(blob);
            if claimed.is_some_and(|claimed| claimed.claims.contains_key(&Owner::Cache)) {
                self.blobs.cache_claim_count -= 1;
                self.release_claim(*blob, Owner::Cache, &mut orders);
            }
        }
        for blob in blobs {
            if self.blobs.cache_claim_count >= CACHE_PINS_MAX {
                break;
            }
            let claimed = self.blobs.claimed_entry(blob);
            let is_new = claimed.claims.insert(Owner::Cache, Claim::with_replicas(0)).is_none();
            if claimed.replicas.is_empty() {
                // The blob has been recomputed, so earlier refusals no longer apply.
                claimed.refused_by.clear();
            }
            self.blobs.cache_claim_count += usize::from(is_new);
            self.plan_replicas(blob.id, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Ends a session's claims on `blobs`.
    pub(in crate::dispatch) fn release_session_claims(
        &mut self,
        session: SessionId,
        blobs: &[BlobId],
    ) {
        let mut orders = KeepOrders::default();
        self.end_claims(session, blobs, &mut orders);
        self.send_keep_orders(orders);
    }

    /// Ends all claims of a closed session.
    pub(in crate::dispatch) fn release_all_session_claims(&mut self, session: SessionId) {
        let blobs = self.blobs.session_claims.get(&session).into_iter().flatten();
        let blobs: Vec<BlobId> = blobs.map(|(blob, _)| *blob).collect();
        self.release_session_claims(session, &blobs);
    }

    fn end_claims(&mut self, session: SessionId, blobs: &[BlobId], orders: &mut KeepOrders) {
        for blob in blobs {
            if let Some(claims) = self.blobs.session_claims.get_mut(&session) {
                claims.remove(blob);
                if claims.is_empty() {
                    self.blobs.session_claims.remove(&session);
                }
            }
            self.release_claim(*blob, Owner::Session(session), orders);
        }
    }

    /// Repeats the keep orders to a worker that has registered, and considers it for
    /// under-replicated blobs, and for those that only spot machines keep.
    pub(super) fn resend_keep_orders(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        let under_replicated: Vec<BlobId> = self.blobs.under_replicated.iter().copied().collect();
        for blob in under_replicated {
            if let Some(claimed) = self.blobs.claimed.get_mut(&blob) {
                claimed.refused_by.remove(&worker);
            }
            self.plan_replicas(blob, &mut orders);
        }
        if !self.workers.is_spot(worker) {
            let spot =
                self.blobs.kept_by_worker.iter().filter(|(id, _)| self.workers.is_spot(**id));
            let on_spot: Vec<BlobId> = spot.flat_map(|(_, blobs)| blobs).copied().collect();
            for blob in on_spot {
                self.plan_replicas(blob, &mut orders);
            }
        }
        for blob in self.blobs.blobs_kept_by(worker) {
            if let Some(claimed) = self.blobs.claimed.get(&blob) {
                let bytes = claimed.size_bytes;
                orders.add(worker, BlobRef { id: blob, bytes });
            }
            self.plan_replicas(blob, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Chooses replicas again for the blobs of a worker that was lost, or has begun to drain or to
    /// leave.
    pub(in crate::dispatch) fn replan_worker_blobs(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        for blob in self.blobs.blobs_kept_by(worker) {
            self.plan_replicas(blob, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Handles a replica's disconnection. Nothing is copied yet, because the replica may come back.
    /// Meanwhile, another worker that happens to have the blob is told to keep it.
    pub(in crate::dispatch) fn on_replica_disconnected(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        for blob in self.blobs.blobs_kept_by(worker) {
            let Some(claimed) = self.blobs.claimed.get(&blob) else { continue };
            let bytes = claimed.size_bytes;
            let is_here = claimed.holders().any(|id| self.workers.is_usable(id));
            if !is_here && let Some(other) = self.candidate_with_blob(&blob, true) {
                self.blobs.add_replica(other, blob, ReplicaState::Complete);
                orders.add(other, BlobRef { id: blob, bytes });
            }
        }
        self.send_keep_orders(orders);
    }

    /// Chooses replicas for all under-replicated blobs, once a new leader knows the holders.
    pub(in crate::dispatch) fn plan_under_replicated(&mut self) {
        let mut orders = KeepOrders::default();
        let under_replicated: Vec<BlobId> = self.blobs.under_replicated.iter().copied().collect();
        for blob in under_replicated {
            self.plan_replicas(blob, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Notes that a worker has a complete blob.
    pub(super) fn on_blob_complete(&mut self, worker: WorkerId, blob: BlobId) {
        let Some(claimed) = self.blobs.claimed.get_mut(&blob) else { return };
        if let Some(replica_state) = claimed.replicas.get_mut(&worker) {
            *replica_state = ReplicaState::Complete;
        } else if claimed.needed_by() != NeededBy::Cache {
            // The worker failed to fetch the blob earlier, but has it now. If only the cache needs
            // the blob, the refusal stays, because the worker would evict the blob again.
            claimed.refused_by.remove(&worker);
        }
        let mut orders = KeepOrders::default();
        self.plan_replicas(blob, &mut orders);
        self.send_keep_orders(orders);
    }

    /// Handles a worker that had all of a blob and now lacks chunks. A replica evicts none, so its
    /// disk has damaged them.
    pub(super) fn on_chunks_lost(&mut self, worker: WorkerId, blob: BlobRef) {
        let claimed = self.blobs.claimed.get_mut(&blob.id);
        let Some(replica_state) = claimed.and_then(|it| it.replicas.get_mut(&worker)) else {
            return;
        };

        // While the replica counts as complete, the cache has hits that nobody can read, and
        // nothing is computed again.
        *replica_state = ReplicaState::Fetching;

        // The order makes the worker fetch the rest, or say that it cannot.
        let mut orders = KeepOrders::default();
        orders.add(worker, blob);
        self.plan_replicas(blob.id, &mut orders);
        self.send_keep_orders(orders);
    }

    /// Handles a worker's report that it cannot keep a blob.
    pub(in crate::dispatch) fn on_keep_refused(
        &mut self,
        worker: WorkerId,
        blob: BlobId,
        why: String,
    ) {
        self.blobs.remove_replica(worker, blob);
        if let Some(claimed) = self.blobs.claimed.get_mut(&blob) {
            claimed.refused_by.insert(worker);
            claimed.persistence_waiters.note_refusal(why);
        }
        let mut orders = KeepOrders::default();
        self.plan_replicas(blob, &mut orders);
        self.send_keep_orders(orders);
    }

    /// Adds and releases replicas until a blob has the wanted number.
    pub(super) fn plan_replicas(&mut self, blob: BlobId, orders: &mut KeepOrders) {
        let wanted = self.blobs.wanted_replicas(&blob);
        let Some(claimed) = self.blobs.claimed.get_mut(&blob) else { return };
        let bytes = claimed.size_bytes;
        let needed_by = claimed.needed_by();
        if core::mem::replace(&mut claimed.announced_owner, needed_by) != needed_by {
            for worker in claimed.replicas.keys() {
                orders.add(*worker, BlobRef { id: blob, bytes });
            }
        }
        let Some(claimed) = self.blobs.claimed.get(&blob) else { return };
        let mut keeping =
            claimed.replicas.keys().filter(|id| self.workers.is_staying(**id)).count();
        while let Some((worker, replica_state)) = self.next_replica(blob, keeping, wanted) {
            self.blobs.add_replica(worker, blob, replica_state);
            orders.add(worker, BlobRef { id: blob, bytes });
            keeping += 1;
        }
        // A draining worker may have made the blob just now, or kept it for an earlier leader.
        if keeping == 0
            && wanted > 0
            && self.awaits_rescue(&blob)
            && let Some(worker) = self.draining_holder(&blob)
        {
            self.blobs.add_replica(worker, blob, ReplicaState::Complete);
            orders.add(worker, BlobRef { id: blob, bytes });
        }
        match keeping < wanted {
            true => self.blobs.under_replicated.insert(blob),
            false => self.blobs.under_replicated.remove(&blob),
        };
        let Some(claimed) = self.blobs.claimed.get(&blob) else { return };
        if !claimed.persistence_waiters.is_empty() {
            self.blobs.changed_placements.insert(blob);
        }
        let (spot, mut have): (Vec<WorkerId>, Vec<WorkerId>) = claimed
            .holders()
            .filter(|id| self.workers.is_staying(*id))
            .partition(|id| self.workers.is_spot(*id));
        have.extend(spot);
        // An array that a task has passed to a child call is costly to make again. Keep every copy,
        // because any replica may have died unnoticed.
        let staying = if wanted > 0 && claimed.is_claimed_by_calls() { have.len() } else { wanted };
        let mut spare: Vec<WorkerId> = have.iter().skip(staying).copied().collect();
        // Draining replicas are released once enough others have the blob, or if none ever will.
        let is_hopeless = || {
            !claimed.replicas.keys().any(|id| self.workers.is_usable(*id))
                && self.blobs.possible_adopter(&blob).is_none()
                && !self.awaits_rescue(&blob)
        };
        if have.len() >= wanted || is_hopeless() && !self.workers.is_resuming() {
            spare.extend(claimed.replicas.keys().filter(|id| self.workers.is_draining(**id)));
        }
        // Leaving replicas are released once all the chosen replacements have the blob, but never
        // if they hold the last copy.
        if have.len() >= wanted.min(keeping.max(1)) {
            let is_leaving =
                |id: WorkerId| self.workers.is_usable(id) && !self.workers.is_staying(id);
            spare.extend(claimed.replicas.keys().filter(|id| is_leaving(**id)));
        }
        for worker in spare {
            self.blobs.remove_replica(worker, blob);
            orders.release.entry(worker).or_default().push(blob);
        }
    }

    /// Chooses a further replica if one is needed. A detached job should survive the loss of all
    /// spot machines, so the second copy of its blobs goes to another machine if possible.
    fn next_replica(
        &mut self,
        blob: BlobId,
        keeping: usize,
        wanted: usize,
    ) -> Option<(WorkerId, ReplicaState)> {
        let claimed = self.blobs.claimed.get(&blob)?;
        let is_lasting = |id: &WorkerId| self.workers.is_staying(*id) && !self.workers.is_spot(*id);
        if keeping > 0
            && matches!(claimed.needed_by(), NeededBy::Job(_))
            && !claimed.replicas.keys().any(is_lasting)
            && let Some(chosen) = self.choose_replica(blob, false)
        {
            return Some(chosen);
        }
        if keeping < wanted { self.choose_replica(blob, true) } else { None }
    }

    /// A draining worker that has a blob, unless a present worker is a replica already.
    fn draining_holder(&self, blob: &BlobId) -> Option<WorkerId> {
        let claimed = self.blobs.claimed.get(blob)?;
        if claimed.holders().any(|id| self.workers.is_present(id)) {
            return None;
        }
        let mut holders = self.blobs.entries.get(blob)?.complete_holders.iter().copied();
        holders.find(|id| self.workers.is_draining(*id) && !claimed.refused_by.contains(id))
    }

    /// Whether a worker could become another replica of a blob.
    fn is_replica_candidate(&self, claimed: &ClaimedBlob, id: WorkerId, may_be_spot: bool) -> bool {
        self.workers.is_staying(id)
            && (may_be_spot || !self.workers.is_spot(id))
            && !claimed.replicas.contains_key(&id)
            && !claimed.refused_by.contains(&id)
    }

    /// A worker that could become another replica and already has the blob.
    fn candidate_with_blob(&self, blob: &BlobId, may_be_spot: bool) -> Option<WorkerId> {
        let claimed = self.blobs.claimed.get(blob)?;
        let entry = self.blobs.entries.get(blob)?;
        entry
            .complete_holders
            .iter()
            .copied()
            .find(|id| self.is_replica_candidate(claimed, *id, may_be_spot))
    }

    /// Chooses another replica: a worker that already has the blob, or else one that can fetch it.
    fn choose_replica(
        &mut self,
        blob: BlobId,
        may_be_spot: bool,
    ) -> Option<(WorkerId, ReplicaState)> {
        if let Some(has) = self.candidate_with_blob(&blob, may_be_spot) {
            return Some((has, ReplicaState::Complete));
        }
        let claimed = self.blobs.claimed.get(&blob)?;
        let entry = self.blobs.entries.get(&blob);
        let present = |id: &WorkerId| self.workers.is_present(*id);
        let attached = |id: &SessionId| self.clients.is_attached(id);
        let mut whole = entry.into_iter().flat_map(|entry| &entry.complete_holders);
        let mut offered = entry.into_iter().flat_map(|entry| &entry.offered_by);
        // A new leader starts no copies while it waits for workers to register, because one of them
        // may have the blob already.
        let has_source = !self.workers.is_resuming()
            && (claimed.holders().any(|id| present(&id))
                || whole.any(present)
                || offered.any(attached)
                || self.blobs.is_rescued(&blob));
        let stores = &self.blobs.stores;
        let can_be_reached =
            |id: &WorkerId| stores.get(id).is_some_and(|store| !store.holder.addresses.is_empty());
        let mut others = rotate_after(self.blobs.last_chosen_replica, |range| {
            stores.range(range).map(|(id, _)| id)
        });
        let found = others.find(|id| {
            has_source && self.is_replica_candidate(claimed, *id, may_be_spot) && can_be_reached(id)
        })?;
        self.blobs.last_chosen_replica = Some(found);
        Some((found, ReplicaState::Fetching))
    }

    pub(super) fn send_keep_orders(&mut self, orders: KeepOrders) {
        for (worker, blobs) in orders.keep {
            let mut by_need: SortedMap<NeededBy, Vec<BlobRef>> = SortedMap::new();
            for blob in blobs {
                let told = self
                    .blobs
                    .claimed
                    .get(&blob.id)
                    .map_or(NeededBy::Session, |claimed| claimed.announced_owner);
                by_need.entry(told).or_default().push(blob);
            }
            for (needed_by, blobs) in by_need {
                for some in blobs.chunks(BLOB_UPDATES_MAX) {
                    let order = Order::Keep { blobs: some.to_vec(), needed_by };
                    self.workers.queue_sized_order(
                        worker,
                        order,
                        some.len() * ORDER_BYTES_PER_BLOB,
                    );
                }
            }
        }
        for (worker, blobs) in orders.release {
            for some in blobs.chunks(BLOB_UPDATES_MAX) {
                let order = Order::Release { blobs: some.to_vec() };
                self.workers.queue_sized_order(worker, order, some.len() * ORDER_BYTES_PER_BLOB);
            }
        }
    }
}
