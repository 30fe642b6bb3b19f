//! Which workers keep a blob that somebody [claims](super::claims).
//!
//! A task's result of which its client has a handle lies with the worker that made it. The session says so ([`Keep`]),
//! again after each attach, and the leader has workers keep it: that one, and others where more holders are wanted,
//! who fetch it from those that have it. A holder that is lost is replaced while anybody has all of it; one that
//! leaves in order is told to let go once another has it. A new leader is told by the sessions, and says it to the
//! workers anew, so that nothing of this is in the log.
//!
//! The result cache is as a session that never goes: what results need is kept by two workers, where there are two that
//! have room for it. It gives way: a worker lets go of what only the cache needs where it has no other room, and no third
//! one is asked instead, which might let go of another for that. What [jobs](super::jobs) need that go on without their
//! client, and [calls of tasks](super::calls), is kept as for sessions.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BlobId, SessionId, WorkerId};
use allhands_common::limit::{BLOB_NEWS_MAX, CACHE_KEEPS_MAX, SESSION_KEEPS_MAX};
use allhands_common::wire::client::{Keep, ToClient};
use allhands_common::wire::worker::{NeededBy, Order};

use super::super::Dispatcher;
use super::claims::{Claim, Owner};
use super::jobs::Entrusting;
use super::{Blobs, after};
use crate::Action;

/// What a blob in an order may take of a message's head, see [`Dispatcher::order_of`].
const BLOB_BYTES: usize = 4 * 42;

/// A blob that somebody claims.
#[derive(Debug)]
pub(in super::super) struct ClaimedBlob {
    pub(super) bytes: u64,
    pub(super) claims: BTreeMap<Owner, Claim>,
    /// Clients that wait until it is kept for a job that goes on without them.
    pub(super) entrusting: Entrusting,
    /// Workers that were told to.
    pub(super) keepers: BTreeMap<WorkerId, KeeperState>,
    /// Workers that could not.
    pub(super) unable: BTreeSet<WorkerId>,
    /// For whom they were told to.
    told: NeededBy,
}

/// How it stands with a worker that was told to keep a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeeperState {
    /// It has all of it.
    Has,
    /// It is to get it.
    Fetching,
}

/// What workers are to be told.
#[derive(Debug, Default)]
pub(super) struct KeepOrders {
    keep: BTreeMap<WorkerId, BTreeSet<BlobRef>>,
    pub(super) let_go: BTreeMap<WorkerId, Vec<BlobId>>,
}

impl KeepOrders {
    pub(super) fn add(&mut self, worker: WorkerId, blob: BlobRef) {
        self.keep.entry(worker).or_default().insert(blob);
    }
}

impl ClaimedBlob {
    /// One that nobody has claimed yet.
    pub(super) fn new(bytes: u64) -> Self {
        let (claims, keepers, unable) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        let (entrusting, told) = (Entrusting::default(), NeededBy::Session);
        Self { bytes, claims, entrusting, keepers, unable, told }
    }

    /// Workers that have all of it, as far as is known.
    pub(super) fn holders(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.keepers
            .iter()
            .filter(|(_, keeper_state)| **keeper_state == KeeperState::Has)
            .map(|(id, _)| *id)
    }
}

impl Blobs {
    /// Notes that a worker is to keep a blob.
    pub(super) fn add_keeper(&mut self, worker: WorkerId, blob: BlobId, keeper_state: KeeperState) {
        if let Some(kept) = self.claimed.get_mut(&blob) {
            kept.keepers.insert(worker, keeper_state);
            self.kept_by_worker.entry(worker).or_default().insert(blob);
        }
    }

    pub(super) fn remove_keeper(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(kept) = self.claimed.get_mut(&blob) {
            kept.keepers.remove(&worker);
        }
        if let Some(blobs) = self.kept_by_worker.get_mut(&worker) {
            blobs.remove(&blob);
            if blobs.is_empty() {
                self.kept_by_worker.remove(&worker);
            }
        }
    }

    /// A worker may never come back.
    pub(in super::super) fn forget_keeper(&mut self, worker: WorkerId) {
        for blob in self.kept_by_worker.remove(&worker).unwrap_or_default() {
            if let Some(kept) = self.claimed.get_mut(&blob) {
                kept.keepers.remove(&worker);
            }
        }
    }

    /// A worker has said all that it has: what it was told to keep and has not, it is to get.
    pub(super) fn recheck_keeper(&mut self, worker: WorkerId) {
        let there = self.stores.get(&worker).map(|store| &store.blobs);
        for blob in self.kept_by_worker.get(&worker).into_iter().flatten() {
            if !there.is_some_and(|there| there.contains(blob))
                && let Some(keeper_state) =
                    self.claimed.get_mut(blob).and_then(|kept| kept.keepers.get_mut(&worker))
            {
                *keeper_state = KeeperState::Fetching;
            }
        }
    }

    /// A session that keeps a blob and can have it made again.
    pub(in super::super) fn makes_again(&self, blob: &BlobId) -> Option<SessionId> {
        let kept = self.claimed.get(blob)?;
        let again = |session: &&SessionId| {
            kept.claims.get(&Owner::Session(**session)).is_some_and(|claim| claim.again)
        };
        kept.sessions().find(again).copied()
    }
}

impl Dispatcher {
    /// A session has handles on these; `all`: since it has attached it has said everything.
    pub(in super::super) fn keep(&mut self, session: SessionId, blobs: Vec<Keep>, all: bool) {
        let mut orders = KeepOrders::default();
        for Keep { blob: BlobRef { id, bytes }, replicas, at, again } in blobs {
            let keeps = self.blobs.session_claims.entry(session).or_default();
            if !keeps.contains_key(&id) && keeps.len() >= SESSION_KEEPS_MAX {
                continue;
            }
            keeps.insert(id, true);
            let kept = self.blobs.claims_on(BlobRef { id, bytes });
            let claim = Claim { again, ..Claim::replicas(replicas.max(1)) };
            kept.claims.insert(Owner::Session(session), claim);
            if let Some(worker) = at
                && !kept.keepers.contains_key(&worker)
            {
                kept.unable.remove(&worker);
                self.blobs.add_keeper(worker, id, KeeperState::Has);
                orders.add(worker, BlobRef { id, bytes });
            }
            self.plan_keepers(id, &mut orders);
        }
        if all {
            let stale = self.blobs.session_claims.get(&session).into_iter().flatten();
            let stale: Vec<BlobId> = stale.filter(|(_, said)| !**said).map(|(id, _)| *id).collect();
            self.end_keeps(session, &stale, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Cached results need `blobs`, and no others any more that are in `no_more`.
    pub(in super::super) fn cache_needs(&mut self, blobs: Vec<BlobRef>, no_more: &[BlobId]) {
        let mut orders = KeepOrders::default();
        for blob in no_more {
            let kept = self.blobs.claimed.get(blob);
            if kept.is_some_and(|kept| kept.claims.contains_key(&Owner::Cache)) {
                self.blobs.cached -= 1;
                self.unclaim(*blob, Owner::Cache, &mut orders);
            }
        }
        for blob in blobs {
            if self.blobs.cached >= CACHE_KEEPS_MAX {
                break;
            }
            let kept = self.blobs.claims_on(blob);
            let is_new = kept.claims.insert(Owner::Cache, Claim::replicas(0)).is_none();
            if kept.keepers.is_empty() {
                // It was computed again.
                kept.unable.clear();
            }
            self.blobs.cached += usize::from(is_new);
            self.plan_keepers(blob.id, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// Whether each of these is whole with a worker that is there.
    pub fn has_all(&self, blobs: &[BlobId]) -> bool {
        let present = |id: &WorkerId| self.workers.get(id).is_some_and(|known| known.present);
        blobs.iter().all(|blob| {
            let known = self.blobs.known.get(blob).into_iter().flat_map(|known| &known.whole);
            let kept = self.blobs.claimed.get(blob).into_iter().flat_map(ClaimedBlob::holders);
            known.copied().chain(kept).any(|id| present(&id))
        })
    }

    /// A session has let go of these.
    pub(in super::super) fn let_go(&mut self, session: SessionId, blobs: &[BlobId]) {
        let mut orders = KeepOrders::default();
        self.end_keeps(session, blobs, &mut orders);
        self.send_keep_orders(orders);
    }

    /// A session has attached: it says anew what it keeps.
    pub(in super::super) fn unconfirm_claims(&mut self, session: SessionId) {
        let keeps = self.blobs.session_claims.get_mut(&session).into_iter().flatten();
        keeps.for_each(|(_, said)| *said = false);
    }

    /// A session is gone.
    pub(in super::super) fn end_all_keeps(&mut self, session: SessionId) {
        let blobs = self.blobs.session_claims.get(&session).into_iter().flatten();
        let blobs: Vec<BlobId> = blobs.map(|(blob, _)| *blob).collect();
        self.let_go(session, &blobs);
    }

    fn end_keeps(&mut self, session: SessionId, blobs: &[BlobId], orders: &mut KeepOrders) {
        for blob in blobs {
            if let Some(keeps) = self.blobs.session_claims.get_mut(&session) {
                keeps.remove(blob);
                if keeps.is_empty() {
                    self.blobs.session_claims.remove(&session);
                }
            }
            self.unclaim(*blob, Owner::Session(session), orders);
        }
    }

    /// A worker has registered: it is told what it keeps, and what too few keep.
    pub(super) fn resend_keeps(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        let short: Vec<BlobId> = self.blobs.under_replicated.iter().copied().collect();
        for blob in short {
            if let Some(kept) = self.blobs.claimed.get_mut(&blob) {
                kept.unable.remove(&worker);
            }
            self.plan_keepers(blob, &mut orders);
        }
        for blob in self.kept_at(worker) {
            if let Some(kept) = self.blobs.claimed.get(&blob) {
                let bytes = kept.bytes;
                orders.add(worker, BlobRef { id: blob, bytes });
            }
            self.plan_keepers(blob, &mut orders);
        }
        self.send_keep_orders(orders);
    }

    /// A worker has come, gone or begun to drain: others may have to keep what it keeps.
    pub(in super::super) fn keepers_changed(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        self.kept_at(worker).into_iter().for_each(|blob| self.plan_keepers(blob, &mut orders));
        self.send_keep_orders(orders);
    }

    /// A worker's connection is gone. It may come back with all that it keeps, so that nothing is copied yet; but who has the
    /// same keeps it meanwhile.
    pub(in super::super) fn keeper_is_away(&mut self, worker: WorkerId) {
        let mut orders = KeepOrders::default();
        for blob in self.kept_at(worker) {
            let Some(kept) = self.blobs.claimed.get(&blob) else { continue };
            let (bytes, is_here) = (kept.bytes, kept.holders().any(|id| self.is_usable(id)));
            if !is_here && let Some(other) = self.has_it_already(&blob) {
                self.blobs.add_keeper(other, blob, KeeperState::Has);
                orders.add(other, BlobRef { id: blob, bytes });
            }
        }
        self.send_keep_orders(orders);
    }

    /// It is known who has what: others may be asked to get what too few have.
    pub(in super::super) fn plan_under_replicated(&mut self) {
        let mut orders = KeepOrders::default();
        let short: Vec<BlobId> = self.blobs.under_replicated.iter().copied().collect();
        short.into_iter().for_each(|blob| self.plan_keepers(blob, &mut orders));
        self.send_keep_orders(orders);
    }

    /// A worker has all of a blob.
    pub(super) fn keeper_has(&mut self, worker: WorkerId, blob: BlobId) {
        let Some(kept) = self.blobs.claimed.get_mut(&blob) else { return };
        if let Some(keeper_state) = kept.keepers.get_mut(&worker) {
            *keeper_state = KeeperState::Has;
        } else if kept.needed_by() != NeededBy::Cache {
            // It could not get it, and now it was made there. For the cache it would only give way again.
            kept.unable.remove(&worker);
        }
        let mut orders = KeepOrders::default();
        self.plan_keepers(blob, &mut orders);
        self.send_keep_orders(orders);
    }

    /// A worker that was told to keep a blob cannot.
    pub(in super::super) fn cannot_keep(&mut self, worker: WorkerId, blob: BlobId, why: String) {
        self.blobs.remove_keeper(worker, blob);
        if let Some(kept) = self.blobs.claimed.get_mut(&blob) {
            kept.unable.insert(worker);
            kept.entrusting.refused(why);
        }
        let mut orders = KeepOrders::default();
        self.plan_keepers(blob, &mut orders);
        self.send_keep_orders(orders);
    }

    /// Tells a session that can have a blob made again that a task needs it and nobody has it.
    pub(in super::super) fn tell_lost(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        if let Some(session) = self.blobs.makes_again(&blob) {
            self.tell(session, ToClient::Lost { blob }, out);
        }
    }

    fn kept_at(&self, worker: WorkerId) -> Vec<BlobId> {
        self.blobs.kept_by_worker.get(&worker).into_iter().flatten().copied().collect()
    }

    pub(super) fn is_usable(&self, worker: WorkerId) -> bool {
        self.workers.get(&worker).is_some_and(|known| known.usable())
    }

    fn is_draining(&self, worker: WorkerId) -> bool {
        self.workers.get(&worker).is_some_and(|known| known.present && known.draining)
    }

    /// Sees to it that as many workers keep a blob as are wanted, and none for nothing.
    pub(super) fn plan_keepers(&mut self, blob: BlobId, orders: &mut KeepOrders) {
        let wanted = self.blobs.wanted(&blob);
        let Some(kept) = self.blobs.claimed.get_mut(&blob) else { return };
        let (bytes, needed_by) = (kept.bytes, kept.needed_by());
        if core::mem::replace(&mut kept.told, needed_by) != needed_by {
            for worker in kept.keepers.keys() {
                orders.add(*worker, BlobRef { id: blob, bytes });
            }
        }
        let Some(kept) = self.blobs.claimed.get(&blob) else { return };
        let mut keeping = kept.keepers.keys().filter(|id| self.is_usable(**id)).count();
        while keeping < wanted
            && let Some((worker, keeper_state)) = self.another_keeper(blob)
        {
            self.blobs.add_keeper(worker, blob, keeper_state);
            orders.add(worker, BlobRef { id: blob, bytes });
            keeping += 1;
        }
        match keeping < wanted {
            true => self.blobs.under_replicated.insert(blob),
            false => self.blobs.under_replicated.remove(&blob),
        };
        let Some(kept) = self.blobs.claimed.get(&blob) else { return };
        if !kept.entrusting.is_empty() {
            self.blobs.replanned.insert(blob);
        }
        let have: Vec<WorkerId> = kept.holders().filter(|id| self.is_usable(*id)).collect();
        let mut spare: Vec<WorkerId> = have.iter().skip(wanted).copied().collect();
        // Who leaves need not wait for others once they have it, nor if none ever will.
        if have.len() >= wanted || keeping == 0 && self.awaited_workers.is_none() {
            spare.extend(kept.keepers.keys().filter(|id| self.is_draining(**id)));
        }
        for worker in spare {
            self.blobs.remove_keeper(worker, blob);
            orders.let_go.entry(worker).or_default().push(blob);
        }
    }

    /// Whether a worker could keep a blob as well.
    fn may_keep(&self, kept: &ClaimedBlob, id: WorkerId) -> bool {
        self.is_usable(id) && !kept.keepers.contains_key(&id) && !kept.unable.contains(&id)
    }

    /// A worker that could keep a blob as well, and has it.
    fn has_it_already(&self, blob: &BlobId) -> Option<WorkerId> {
        let (kept, known) = (self.blobs.claimed.get(blob)?, self.blobs.known.get(blob)?);
        known.whole.iter().copied().find(|id| self.may_keep(kept, *id))
    }

    /// A worker that could keep a blob as well: one that has it already, or one that can get it.
    fn another_keeper(&mut self, blob: BlobId) -> Option<(WorkerId, KeeperState)> {
        if let Some(has) = self.has_it_already(&blob) {
            return Some((has, KeeperState::Has));
        }
        let kept = self.blobs.claimed.get(&blob)?;
        let known = self.blobs.known.get(&blob);
        let present = |id: &WorkerId| self.workers.get(id).is_some_and(|known| known.present);
        let attached = |id: &SessionId| self.clients.get(id).is_some_and(|client| client.attached);
        let mut whole = known.into_iter().flat_map(|known| &known.whole);
        let mut offered = known.into_iter().flat_map(|known| &known.offered);
        // While a new leader waits for the workers of the roster, one that has it may be among them.
        let has_source = self.awaited_workers.is_none()
            && (kept.holders().any(|id| present(&id))
                || whole.any(present)
                || offered.any(attached));
        let stores = &self.blobs.stores;
        let can_be_reached =
            |id: &WorkerId| stores.get(id).is_some_and(|store| !store.holder.addresses.is_empty());
        let mut others =
            after(self.blobs.last_keeper, |range| stores.range(range).map(|(id, _)| id));
        let found =
            others.find(|id| has_source && self.may_keep(kept, *id) && can_be_reached(id))?;
        self.blobs.last_keeper = Some(found);
        Some((found, KeeperState::Fetching))
    }

    pub(super) fn send_keep_orders(&mut self, orders: KeepOrders) {
        for (worker, blobs) in orders.keep {
            let mut by_need: BTreeMap<NeededBy, Vec<BlobRef>> = BTreeMap::new();
            for blob in blobs {
                let told =
                    self.blobs.claimed.get(&blob.id).map_or(NeededBy::Session, |kept| kept.told);
                by_need.entry(told).or_default().push(blob);
            }
            for (needed_by, blobs) in by_need {
                for some in blobs.chunks(BLOB_NEWS_MAX) {
                    let order = Order::Keep { blobs: some.to_vec(), needed_by };
                    self.order_sized(worker, order, some.len() * BLOB_BYTES);
                }
            }
        }
        for (worker, blobs) in orders.let_go {
            for some in blobs.chunks(BLOB_NEWS_MAX) {
                let order = Order::LetGo { blobs: some.to_vec() };
                self.order_sized(worker, order, some.len() * BLOB_BYTES);
            }
        }
    }
}
