//! Who has which blob: the leader's directory, by which workers find chunks.
//!
//! Soft, like everything here: workers say what their stores hold when they register and when it changes,
//! clients say what they offer after each attach, and whoever lacks chunks asks each new leader again. Sessions
//! ask as well: for long results, which lie where their tasks ran.
//!
//! A worker that asks is told of a few holders, in turns, so that a thousand who ask at once are sent to
//! many; whoever has asked counts among the holders for those who ask after it, because it will have chunks
//! soon. Where anybody has all of a blob, one who has is among those named: all others may lack just the
//! chunks that are wanted. Who was told that nobody has it is told as soon as somebody does.

mod calls;
mod check;
mod claims;
mod jobs;
mod keeps;
mod locations;
pub(super) mod needs;
mod offers;
mod relay;
mod results;
mod sessions;
pub(super) mod unfetched;
mod view;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Bound;

use allhands_common::blob::BlobRef;
use allhands_common::id::{BatchId, BlobId, SessionId, WorkerId};
use allhands_common::limit::{HOLDERS_NAMED_MAX, WORKER_BLOBS_MAX, WORKER_WANTS_MAX};
use allhands_common::role::Role;
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::data::{ADDRESSES_MAX, ChunkRange, Holder, Node};
use allhands_common::wire::worker::Depot;

use self::locations::ChunkLocations;
use super::Dispatcher;
use crate::{Action, Asker, State};
use keeps::ClaimedBlob;

/// Of the holders that one is told of, so many at most have all of the blob.
const WHOLE_NAMED_MAX: usize = HOLDERS_NAMED_MAX / 2;

/// Where fewer workers than this have all of a blob, clients that offer it are named too.
const WHOLE_ENOUGH: usize = 2;

/// Who has sent wrong bytes to so many others is distrusted whatever the blob: its memory or its disk may be bad.
const CORRUPTION_REPORTS_MAX: usize = 2;

/// Clients that one is told of: each of them dials.
const CLIENTS_NAMED_MAX: usize = 2;

/// The directory.
#[derive(Debug, Default)]
pub(super) struct Blobs {
    pub(super) known: BTreeMap<BlobId, KnownBlob>,
    /// Of every worker that is known.
    pub(super) stores: BTreeMap<WorkerId, WorkerStore>,
    pub(super) offers: BTreeMap<SessionId, Offers>,
    /// What sessions want.
    pub(super) session_wants: BTreeMap<SessionId, BTreeSet<BlobId>>,
    /// Workers that have said that they keep results of a batch.
    pub(super) results: BTreeMap<BatchId, BTreeSet<WorkerId>>,
    /// What sessions have handles on.
    claimed: BTreeMap<BlobId, ClaimedBlob>,
    /// How many of them cached results need.
    cached: usize,
    /// The same by session, and whether it was said since the session has attached.
    session_claims: BTreeMap<SessionId, BTreeMap<BlobId, bool>>,
    /// The same by worker that was told to keep it.
    kept_by_worker: BTreeMap<WorkerId, BTreeSet<BlobId>>,
    /// Those that fewer workers keep than are wanted: looked at when one comes.
    under_replicated: BTreeSet<BlobId>,
    /// Those that clients have entrusted to workers, and for which something has changed in this step.
    replanned: BTreeSet<BlobId>,
    /// Who was told last to get something: the next one is told next.
    last_keeper: Option<WorkerId>,
    /// By node, who has been sent wrong bytes by it.
    corruption_reports: BTreeMap<String, BTreeSet<WorkerId>>,
    /// Who cannot reach others, and until when that is believed.
    relayed_until: BTreeMap<Asker, Instant>,
    /// When somebody was lost last whom others may have tried to reach.
    last_loss: Option<Instant>,
    /// Which chunks went where with the tasks that need them.
    pub(super) locations: ChunkLocations,
}

/// What a session offers.
#[derive(Debug)]
pub(super) struct Offers {
    /// The name in its certificate, by which workers know its connections.
    pub(super) owner: String,
    pub(super) blobs: BTreeSet<BlobId>,
}

/// A blob that somebody has, offers or wants.
#[derive(Debug, Default)]
pub(super) struct KnownBlob {
    /// How long it is, by whoever has named it first.
    bytes: u64,
    /// Workers that hold all of it.
    pub(super) whole: BTreeSet<WorkerId>,
    /// Workers that hold some of it.
    pub(super) part: BTreeSet<WorkerId>,
    /// Those of them that have sent other bytes to somebody: named where nobody else has any of it.
    distrusted: BTreeSet<WorkerId>,
    /// Sessions that offer it.
    pub(super) offered: BTreeSet<SessionId>,
    /// Sessions that had it in a file in place, which is not what it was, and where that is.
    pub(super) changed: BTreeMap<SessionId, String>,
    /// Workers that want it, and of whom they were told.
    wanting: BTreeMap<WorkerId, Availability>,
    /// Sessions that want it, and whether they were told of somebody who has it.
    pub(super) wanting_sessions: BTreeMap<SessionId, bool>,
    /// Who was named last of those with all of it, with some of it, and of those who want it: the next ones
    /// are named next.
    named: [Option<WorkerId>; 3],
}

/// Of whom somebody was told who wants a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    /// Nobody has it.
    Nobody,
    /// Some have a part of it; what they lack, a program that is away may bring back.
    Partial,
    /// All there is to hope for.
    All,
}

/// A worker's store.
#[derive(Debug)]
pub(super) struct WorkerStore {
    pub(super) holder: Holder,
    pub(super) blobs: BTreeSet<BlobId>,
    pub(super) wants: BTreeSet<BlobId>,
    /// Batches of whose tasks it keeps results, by its registration.
    pub(super) results: BTreeSet<BatchId>,
}

impl Blobs {
    /// What is known of a blob that somebody has, offers or wants from now on.
    fn know(&mut self, blob: BlobRef) -> &mut KnownBlob {
        self.known
            .entry(blob.id)
            .or_insert_with(|| KnownBlob { bytes: blob.bytes, ..KnownBlob::default() })
    }

    fn add_holder(&mut self, worker: WorkerId, reference: BlobRef, whole: bool) -> bool {
        let blob = reference.id;
        let Some(store) = self.stores.get_mut(&worker) else { return false };
        if !store.blobs.contains(&blob) && store.blobs.len() >= WORKER_BLOBS_MAX {
            return false;
        }
        store.blobs.insert(blob);
        let known = self.know(reference);
        let is_distrusted = known.distrusted.contains(&worker);
        known.remove_holder(worker);
        if is_distrusted {
            known.distrusted.insert(worker);
        }
        if !whole {
            return known.part.insert(worker);
        }
        let is_new = known.whole.insert(worker);
        self.locations.forget(worker, blob);
        is_new
    }

    fn remove_holder(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(store) = self.stores.get_mut(&worker) {
            store.blobs.remove(&blob);
        }
        self.locations.forget(worker, blob);
        self.change(blob, |known| known.remove_holder(worker));
    }

    /// A worker is given tasks that need these chunks.
    pub(super) fn sent(&mut self, worker: WorkerId, blob: BlobId, chunks: ChunkRange) {
        let is_whole = self.known.get(&blob).is_some_and(|known| known.whole.contains(&worker));
        if !is_whole && self.stores.contains_key(&worker) {
            self.locations.send(worker, blob, chunks);
        }
    }

    /// How many of these chunks a worker has, as far as is known. Of one that says that it has a part, of which
    /// nothing was seen: half.
    pub(super) fn has(&self, worker: WorkerId, blob: &BlobId, chunks: ChunkRange) -> u32 {
        let known = self.known.get(blob);
        if known.is_some_and(|known| known.whole.contains(&worker)) {
            return chunks.len();
        }
        let half = || match known.is_some_and(|known| known.part.contains(&worker)) {
            true => chunks.len().div_ceil(2),
            false => 0,
        };
        self.locations.count(worker, blob, chunks).unwrap_or_else(half)
    }

    /// Workers that may have some of these chunks: who was given them last, a few of those that have all of the
    /// blob, and of those that say that they have a part of it.
    pub(super) fn holders(
        &self,
        blob: BlobId,
        chunks: ChunkRange,
    ) -> impl Iterator<Item = WorkerId> + '_ {
        const OF_EACH_MAX: usize = 2;
        let known = self.known.get(&blob);
        let whole = known.into_iter().flat_map(|known| known.whole.iter().take(OF_EACH_MAX));
        let part = known.into_iter().flat_map(|known| known.part.iter().take(OF_EACH_MAX));
        let last = self.locations.last_of(blob, chunks).take(OF_EACH_MAX);
        last.chain(whole.chain(part).copied())
    }

    /// A worker has sent other bytes than a blob's. Whoever says so may be the one who is wrong: as a last resort it is
    /// asked all the same, and every chunk is hashed where it arrives.
    pub(super) fn distrust(&mut self, by: WorkerId, node: Node, blob: BlobId) {
        let is_it = |store: &WorkerStore| store.holder.node == node;
        if self.stores.values().any(is_it) {
            self.corruption_reports.entry(node.name.clone()).or_default().insert(by);
        }
        let Some(known) = self.known.get_mut(&blob) else { return };
        let holders = known.whole.iter().chain(&known.part);
        let wrong = holders.copied().find(|worker| self.stores.get(worker).is_some_and(is_it));
        known.distrusted.extend(wrong);
    }

    /// Whether a worker is to be asked for a blob only where nobody else has any of it.
    fn is_distrusted(&self, worker: WorkerId, blob: &KnownBlob) -> bool {
        let node = self.stores.get(&worker).map(|store| &store.holder.node.name);
        let corruption_reports = node.and_then(|node| self.corruption_reports.get(node));
        blob.distrusted.contains(&worker)
            || corruption_reports.is_some_and(|by| by.len() >= CORRUPTION_REPORTS_MAX)
    }

    fn add_want(&mut self, worker: WorkerId, reference: BlobRef, told: Availability) {
        let blob = reference.id;
        let Some(store) = self.stores.get_mut(&worker) else { return };
        if !store.wants.contains(&blob) && store.wants.len() >= WORKER_WANTS_MAX {
            return;
        }
        store.wants.insert(blob);
        self.know(reference).wanting.insert(worker, told);
    }

    fn remove_want(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(store) = self.stores.get_mut(&worker) {
            store.wants.remove(&blob);
        }
        self.change(blob, |known| _ = known.wanting.remove(&worker));
    }

    /// A worker is gone, with all that it held and wanted.
    pub(super) fn remove_worker(&mut self, worker: WorkerId) {
        let Some(store) = self.stores.remove(&worker) else { return };
        for blob in store.blobs {
            self.change(blob, |known| known.remove_holder(worker));
        }
        for blob in store.wants {
            self.change(blob, |known| _ = known.wanting.remove(&worker));
        }
        for batch in store.results {
            self.remove_results(worker, batch);
        }
    }

    /// A session is gone, or says anew what it offers and wants.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.forget_session_wants(session);
        let Some(offers) = self.offers.remove(&session) else { return };
        for blob in offers.blobs {
            self.change(blob, |known| known.remove_offer(session));
        }
    }

    /// Changes what is known of a blob, and forgets it with the last one who has to do with it.
    fn change(&mut self, blob: BlobId, change: impl FnOnce(&mut KnownBlob)) {
        let Some(known) = self.known.get_mut(&blob) else { return };
        change(known);
        if known.is_empty() {
            self.known.remove(&blob);
        }
    }
}

impl KnownBlob {
    pub(super) fn is_empty(&self) -> bool {
        self.whole.is_empty()
            && self.part.is_empty()
            && self.offered.is_empty()
            && self.changed.is_empty()
            && self.wanting.is_empty()
            && self.wanting_sessions.is_empty()
    }

    fn remove_holder(&mut self, worker: WorkerId) {
        self.whole.remove(&worker);
        self.part.remove(&worker);
        self.distrusted.remove(&worker);
    }

    fn remove_offer(&mut self, session: SessionId) {
        self.offered.remove(&session);
        self.changed.remove(&session);
    }
}

/// Some of a sorted list, from the one after `last` on, and then from its beginning.
fn after<'a, I: Iterator<Item = &'a WorkerId>>(
    last: Option<WorkerId>,
    from: impl Fn((Bound<WorkerId>, Bound<WorkerId>)) -> I,
) -> impl Iterator<Item = WorkerId> {
    let (behind, before) = match last {
        Some(last) => (Bound::Excluded(last), Bound::Included(last)),
        // All, and then none.
        None => (Bound::Unbounded, Bound::Excluded(WorkerId(0))),
    };
    from((behind, Bound::Unbounded)).chain(from((Bound::Unbounded, before))).copied()
}

/// Who is named to somebody who asks.
#[derive(Debug, Default)]
struct NamedHolders {
    workers: Vec<(WorkerId, bool)>,
    clients: Vec<SessionId>,
}

impl Dispatcher {
    /// A worker has registered: this is what its store holds, instead of what it held before.
    pub(super) fn register_store(
        &mut self,
        state: &State,
        worker: WorkerId,
        depot: Depot,
        out: &mut Vec<Action>,
    ) {
        self.blobs.remove_worker(worker);
        let Depot { node, mut addresses, blobs, results } = depot;
        addresses.truncate(ADDRESSES_MAX);
        let holder = Holder { node: Node { role: Role::Worker, name: node }, addresses };
        let (blobs_of, wants) = (BTreeSet::new(), BTreeSet::new());
        let store = WorkerStore { holder, blobs: blobs_of, wants, results: BTreeSet::new() };
        self.blobs.stores.insert(worker, store);
        self.take_results(state, worker, results);
        let is_all = blobs.len() < WORKER_BLOBS_MAX;
        for (blob, whole) in blobs.into_iter().take(WORKER_BLOBS_MAX) {
            self.blobs.add_holder(worker, blob, whole);
            self.serve_waiting(blob.id, out);
        }
        if is_all {
            self.blobs.recheck_keeper(worker);
        }
        self.resend_keeps(worker);
        // What was seen of it before is true of what it still has.
        let Blobs { stores, locations, .. } = &mut self.blobs;
        let there = stores.get(&worker).map(|store| &store.blobs);
        locations.retain(worker, |blob| there.is_some_and(|there| there.contains(blob)));
    }

    /// A worker was given up and is heard again, over the connection that it had.
    pub(super) fn store_is_back(&mut self, worker: WorkerId, out: &mut Vec<Action>) {
        self.resend_keeps(worker);
        let Some(store) = self.blobs.stores.get(&worker) else { return };
        let both: BTreeSet<BlobId> = store.blobs.union(&store.wants).copied().collect();
        both.into_iter().for_each(|blob| self.serve_waiting(blob, out));
    }

    /// A worker's connection is gone: it asks again when it comes back.
    pub(super) fn forget_wants(&mut self, worker: WorkerId) {
        let wants = self.blobs.stores.get(&worker).map(|store| store.wants.clone());
        for blob in wants.unwrap_or_default() {
            self.blobs.remove_want(worker, blob);
        }
    }

    pub(super) fn blobs_changed(
        &mut self,
        worker: WorkerId,
        come: &[(BlobRef, bool)],
        gone: &[BlobId],
        out: &mut Vec<Action>,
    ) {
        for blob in gone {
            self.blobs.remove_holder(worker, *blob);
            self.blobs.remove_want(worker, *blob);
        }
        for (blob, whole) in come {
            // Somebody gives it to this one, or it is here: it waits no more.
            self.blobs.remove_want(worker, blob.id);
            if self.blobs.add_holder(worker, *blob, *whole) {
                self.serve_waiting(blob.id, out);
            }
            if *whole {
                self.keeper_has(worker, blob.id);
            }
        }
    }

    /// A worker asks who has a blob.
    pub(super) fn want_blob(&mut self, worker: WorkerId, blob: BlobRef, out: &mut Vec<Action>) {
        if !self.blobs.stores.contains_key(&worker) {
            return;
        }
        let known = self.blobs.known.get(&blob.id);
        let before = known.and_then(|known| known.wanting.get(&worker).copied());
        let named = self.name_holders(Some(worker), blob.id);
        let told = self.told(blob.id, named.as_ref());
        self.blobs.add_want(worker, blob, told);
        // Else it asks again, and by then the program that has it may be back, or gone for good.
        let is_answer = match told {
            Availability::All => true,
            Availability::Partial => before.is_none_or(|before| before == Availability::Nobody),
            Availability::Nobody => !self.may_come_back(blob.id),
        };
        if is_answer {
            self.answer_want(worker, blob.id, named.unwrap_or_default(), out);
        }
    }

    /// What it says about a blob to name these.
    fn told(&self, blob: BlobId, named: Option<&NamedHolders>) -> Availability {
        let Some(named) = named else { return Availability::Nobody };
        let has_all = !named.clients.is_empty() || named.workers.iter().any(|(_, whole)| *whole);
        if has_all || !self.may_come_back(blob) { Availability::All } else { Availability::Partial }
    }

    /// Whether a client that is away has offered a blob, or may have, to the leader before.
    fn may_come_back(&self, blob: BlobId) -> bool {
        let mut away = self.clients.iter().filter(|(_, client)| !client.attached);
        away.any(|(session, client)| {
            let offers = self.blobs.offers.get(session);
            offers.map_or(!client.was_attached, |offers| offers.blobs.contains(&blob))
        })
    }

    /// Somebody has a blob: whoever waits for that learns it.
    fn serve_waiting(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        let Some(known) = self.blobs.known.get(&blob) else { return };
        let there = |id| self.workers.get(id).is_some_and(|worker| worker.present);
        let waiting =
            known.wanting.iter().filter(|(id, told)| **told != Availability::All && there(*id));
        let waiting: Vec<(WorkerId, Availability)> =
            waiting.map(|(id, told)| (*id, *told)).collect();
        let reference = BlobRef { id: blob, bytes: known.bytes };
        for (worker, before) in waiting {
            let Some(named) = self.name_holders(Some(worker), blob) else { continue };
            let told = self.told(blob, Some(&named));
            if told != before {
                self.blobs.add_want(worker, reference, told);
                self.answer_want(worker, blob, named, out);
            }
        }
        self.serve_sessions(blob, out);
    }

    fn answer_want(
        &mut self,
        worker: WorkerId,
        blob: BlobId,
        named: NamedHolders,
        out: &mut Vec<Action>,
    ) {
        let clients = named.clients.iter().filter_map(|session| {
            let name = self.blobs.offers.get(session)?.owner.clone();
            let node = Node { role: Role::Client, name };
            Some((Holder { node, addresses: Vec::new() }, true))
        });
        let mut holders = self.holders_of(&named.workers);
        holders.extend(clients);
        // Two clients of one name are one to whoever asks.
        holders.dedup();
        out.push(Action::Holders { worker, blob, holders });
        let by = self.blobs.stores.get(&worker).map(|store| store.holder.clone());
        for session in named.clients {
            if let Some(by) = by.clone() {
                self.tell(session, ToClient::Wanted { blob, by }, out);
            }
        }
    }

    /// How workers are reached, and whether they have all of it.
    fn holders_of(&self, workers: &[(WorkerId, bool)]) -> Vec<(Holder, bool)> {
        let holders = workers.iter().filter_map(|(worker, whole)| {
            let store = self.blobs.stores.get(worker)?;
            Some((store.holder.clone(), *whole))
        });
        holders.collect()
    }

    /// Holders of a blob that `worker`, or a client, can reach, if anybody has any of it.
    fn name_holders(&mut self, worker: Option<WorkerId>, blob: BlobId) -> Option<NamedHolders> {
        let trusted = self.name_some(worker, blob, true);
        trusted.or_else(|| self.name_some(worker, blob, false))
    }

    fn name_some(
        &mut self,
        worker: Option<WorkerId>,
        blob: BlobId,
        only_trusted: bool,
    ) -> Option<NamedHolders> {
        let nobody = KnownBlob::default();
        let known = self.blobs.known.get(&blob).unwrap_or(&nobody);
        let can_be_dialled = |id: &WorkerId| {
            self.blobs.stores.get(id).is_some_and(|store| !store.holder.addresses.is_empty())
        };
        let usable = |id: &WorkerId| {
            Some(*id) != worker
                && !(only_trusted && self.blobs.is_distrusted(*id, known))
                && can_be_dialled(id)
                && self.workers.get(id).is_some_and(|there| there.present)
        };
        let [last_whole, last_part, last_wanting] = known.named;
        let keepers: BTreeSet<WorkerId> =
            self.blobs.claimed.get(&blob).into_iter().flat_map(ClaimedBlob::holders).collect();
        // Who has been told to keep it has it, also where that is not among all that it says that it has.
        let kept = keepers.iter().copied().filter(usable);
        let whole = after(last_whole, |range| known.whole.range(range)).filter(usable);
        let whole = whole.filter(|id| !keepers.contains(id)).chain(kept);
        let whole: Vec<WorkerId> = whole.take(WHOLE_NAMED_MAX).collect();
        // A client dials, and is dialled by nobody: least of all by another.
        let attached =
            |session: &&SessionId| self.clients.get(session).is_some_and(|client| client.attached);
        let mut clients: Vec<SessionId> = Vec::new();
        if whole.len() < WHOLE_ENOUGH && worker.as_ref().is_some_and(can_be_dialled) {
            clients.extend(known.offered.iter().filter(attached).take(CLIENTS_NAMED_MAX));
        }
        let left = HOLDERS_NAMED_MAX - whole.len() - clients.len();
        let part = after(last_part, |range| known.part.range(range)).filter(usable);
        let part = part.filter(|id| !keepers.contains(id));
        let part: Vec<WorkerId> = part.take(left).collect();
        if whole.is_empty() && part.is_empty() && clients.is_empty() {
            return None;
        }
        let holds = |id: &WorkerId| {
            known.whole.contains(id) || known.part.contains(id) || keepers.contains(id)
        };
        let soon = after(last_wanting, |range| known.wanting.range(range).map(|(id, _)| id));
        let soon = soon.filter(|id| usable(id) && !holds(id)).take(left - part.len());
        let soon: Vec<WorkerId> = soon.collect();
        let last = [whole.last(), part.last(), soon.last()].map(Option::<&_>::copied);
        if let Some(known) = self.blobs.known.get_mut(&blob) {
            known.named = [0, 1, 2].map(|list| last[list].or(known.named[list]));
        }
        let whole = whole.into_iter().map(|id| (id, true));
        let partly = part.into_iter().chain(soon).map(|id| (id, false));
        Some(NamedHolders { workers: whole.chain(partly).collect(), clients })
    }
}
