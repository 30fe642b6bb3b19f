//! The leader's index of which nodes hold each blob. Workers query it to find chunks.
//!
//! The index is soft state. Workers report their stores when they register and on each change.
//! Clients repeat their offers after each attach. Nodes that lack chunks ask each new leader again.
//! Sessions query the index too, for large results, which stay on the worker that computed them.
//!
//! A response lists a few holders in rotation, so that a thousand simultaneous requests are spread
//! over many. A worker that has asked is listed for later requesters, because it will have chunks
//! soon. If a complete holder exists, one is always listed: all partial holders may lack the same
//! chunks. Waiting nodes are notified when a holder appears.

mod call_claims;
pub(super) mod claims;
mod discards;
mod invariants;
mod job_claims;
mod locations;
pub(super) mod needs;
mod offers;
mod relay;
mod replication;
mod rescue;
mod sessions;
pub(super) mod unfetched;
mod value_claims;
mod view;

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Bound;

use allhands_common::blob::BlobRef;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BlobId, SessionId, TaskId, WorkerId};
use allhands_common::limit::{HOLDERS_LISTED_MAX, WORKER_BLOB_REQUESTS_MAX, WORKER_BLOBS_MAX};
use allhands_common::result_refs::required_blobs;
use allhands_common::role::Role;
use allhands_common::segment::{ARITY_MAX, Segment};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::data::{ADDRESSES_MAX, ChunkRange, Holder, Node};
use allhands_common::wire::worker::StoreInfo;
use bytes::Bytes;

use self::claims::Owner;
use super::clients::Clients;
use super::handlers::BlobHandler;
use crate::{Action, Requester};
use locations::ChunkLocations;
use needs::ChunkNeeds;
use replication::ClaimedBlob;
use rescue::Rescues;

/// Maximum number of workers with the complete blob that one response lists.
const COMPLETE_HOLDERS_MAX: usize = HOLDERS_LISTED_MAX / 2;

/// If fewer workers than this have the complete blob, the response also lists clients that offer
/// it.
const ENOUGH_COMPLETE_HOLDERS: usize = 2;

/// A node that has sent corrupt bytes to this many workers is distrusted for all blobs. Its memory
/// or disk may be bad.
const CORRUPTION_REPORTS_MAX: usize = 2;

/// Maximum number of clients that one response lists as holders. Each of them connects to the
/// requesting worker.
const CLIENT_HOLDERS_MAX: usize = 2;

/// Which nodes hold, offer, want and must keep each blob.
#[derive(Debug, Default)]
pub(super) struct Blobs {
    entries: SortedMap<BlobId, BlobEntry>,
    /// The store of every known worker.
    stores: SortedMap<WorkerId, WorkerStore>,
    offers: SortedMap<SessionId, Offers>,
    /// The blobs that each session has asked for.
    session_wants: SortedMap<SessionId, SortedSet<BlobId>>,
    /// Blobs that workers must not evict, because a job, a session, a call or the cache needs them.
    claimed: SortedMap<BlobId, ClaimedBlob>,
    /// Number of blobs that the result cache claims.
    cache_claim_count: usize,
    /// The blobs that each session claims, and whether it has confirmed the claim since it last
    /// attached.
    session_claims: SortedMap<SessionId, SortedMap<BlobId, bool>>,
    /// The blobs that each worker was told to keep.
    kept_by_worker: SortedMap<WorkerId, SortedSet<BlobId>>,
    /// Claimed blobs with too few replicas. The leader tries again to find replicas when a worker
    /// registers.
    under_replicated: SortedSet<BlobId>,
    /// Blobs of detached jobs whose placement may have changed in this step, so that waiting
    /// clients need an update.
    changed_placements: SortedSet<BlobId>,
    /// The worker that was last told to fetch a blob. Replicas are chosen in rotation.
    last_chosen_replica: Option<WorkerId>,
    /// Per node name, the workers that received corrupt bytes from it.
    corruption_reports: SortedMap<String, SortedSet<WorkerId>>,
    /// Nodes that cannot reach holders, and until when their blobs are relayed.
    relayed_until: SortedMap<Requester, Instant>,
    /// When a worker or a client that offered blobs was last lost. Such a loss may explain a failed
    /// transfer.
    last_peer_lost_at: Option<Instant>,
    /// Which chunks each worker probably has, inferred from the tasks that it was assigned.
    locations: ChunkLocations,
    pub(super) chunk_needs: ChunkNeeds,
    /// Lost blobs that tasks have just failed to read, and that a session can recompute.
    to_recompute: SortedSet<BlobId>,
    /// The blobs that are claimed for the value of each execution.
    value_claims: HashMap<TaskId, (Owner, Vec<BlobRef>)>,
    /// The sessions whose programs can take over the blobs of draining workers.
    adopting_sessions: SortedSet<SessionId>,
    rescues: Rescues,
    discards: discards::Discards,
}

/// The blobs that one client can send to workers.
#[derive(Debug)]
struct Offers {
    /// The name by which workers recognise the client's connections.
    holder_name: String,
    blobs: SortedSet<BlobId>,
}

/// What the leader knows about one blob that some node has, offers or wants.
#[derive(Debug, Default)]
struct BlobEntry {
    /// The blob's size, as reported by the first node that mentioned it.
    size_bytes: u64,
    /// Workers that hold every chunk of the blob.
    complete_holders: SortedSet<WorkerId>,
    /// Workers that hold only some chunks of the blob.
    partial_holders: SortedSet<WorkerId>,
    /// Holders that have sent corrupt bytes. A response lists them only if there is no other
    /// holder.
    distrusted: SortedSet<WorkerId>,
    /// Sessions whose clients can send the blob.
    offered_by: SortedSet<SessionId>,
    /// Sessions that served the blob straight from a file that has since changed, each with the
    /// file's path.
    changed_files: SortedMap<SessionId, String>,
    /// Workers that have asked for the blob, each with the availability that the leader last found
    /// for it.
    wanting_workers: SortedMap<WorkerId, Availability>,
    /// Sessions that have asked for the blob, and whether each has been told of a holder.
    wanting_sessions: SortedMap<SessionId, bool>,
    /// Round-robin positions: the complete holder, the partial holder and the wanting worker that
    /// were last listed in a response.
    rotation_cursors: [Option<WorkerId>; 3],
}

/// What a response says about a blob's holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    /// No reachable node has any of the blob.
    NoHolder,
    /// There are only partial holders. A disconnected client may bring the rest back.
    Partial,
    /// The response lists a complete holder, or no better holder can be expected.
    Complete,
}

/// The leader's view of one worker's blob store.
#[derive(Debug)]
struct WorkerStore {
    holder: Holder,
    blobs: SortedSet<BlobId>,
    wanted_blobs: SortedSet<BlobId>,
}

impl Blobs {
    /// Returns the entry of a blob, creating it if needed.
    fn get_or_insert(&mut self, blob: BlobRef) -> &mut BlobEntry {
        self.entries
            .entry(blob.id)
            .or_insert_with(|| BlobEntry { size_bytes: blob.bytes, ..BlobEntry::default() })
    }

    fn add_holder(&mut self, worker: WorkerId, reference: BlobRef, whole: bool) -> bool {
        let blob = reference.id;
        let Some(store) = self.stores.get_mut(&worker) else { return false };
        if !store.blobs.contains(&blob) && store.blobs.len() >= WORKER_BLOBS_MAX {
            return false;
        }
        store.blobs.insert(blob);
        let entry = self.get_or_insert(reference);
        let is_distrusted = entry.distrusted.contains(&worker);
        entry.remove_holder(worker);
        if is_distrusted {
            entry.distrusted.insert(worker);
        }
        if !whole {
            return entry.partial_holders.insert(worker);
        }
        let is_new = entry.complete_holders.insert(worker);
        self.locations.forget(worker, blob);
        is_new
    }

    /// Records that a worker holds the blobs of the cache uploads that it has run. An upload's
    /// outcome can arrive before the worker reports the blob, and a cache lookup in between would
    /// consider the result lost.
    pub(super) fn note_uploads(&mut self, worker: WorkerId, outcomes: &Bytes) {
        let Ok(outcomes) = Segment::parse(outcomes.clone()) else { return };
        let mut strings = [&[][..]; ARITY_MAX];
        for row in 0..outcomes.task_count() {
            let Some((tag, arity)) = outcomes.row(row, &mut strings) else { continue };
            for blob in required_blobs(tag, &strings[..arity]).unwrap_or_default() {
                self.add_holder(worker, blob, true);
            }
        }
    }

    fn has_reported_whole(&self, worker: WorkerId, blob: &BlobId) -> bool {
        self.entries.get(blob).is_some_and(|entry| entry.complete_holders.contains(&worker))
    }

    fn remove_holder(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(store) = self.stores.get_mut(&worker) {
            store.blobs.remove(&blob);
        }
        self.locations.forget(worker, blob);
        self.update_entry(blob, |entry| entry.remove_holder(worker));
    }

    /// Estimates how many of these chunks a worker has. Assumes half for a partial holder whose
    /// chunks are unknown.
    pub(super) fn estimate_chunks_held(
        &self,
        worker: WorkerId,
        blob: &BlobId,
        chunks: ChunkRange,
    ) -> u32 {
        let entry = self.entries.get(blob);
        if entry.is_some_and(|entry| entry.complete_holders.contains(&worker)) {
            return chunks.len();
        }
        let half = || match entry.is_some_and(|entry| entry.partial_holders.contains(&worker)) {
            true => chunks.len().div_ceil(2),
            false => 0,
        };
        self.locations.count_held_chunks(worker, blob, chunks).unwrap_or_else(half)
    }

    /// A few workers that may have some of these chunks: first those that most recently got tasks
    /// which use the chunks, then complete holders, then partial holders.
    pub(super) fn likely_holders(
        &self,
        blob: BlobId,
        chunks: ChunkRange,
    ) -> impl Iterator<Item = WorkerId> + '_ {
        const HOLDERS_PER_KIND_MAX: usize = 2;
        let entry = self.entries.get(&blob);
        let whole = entry
            .into_iter()
            .flat_map(|entry| entry.complete_holders.iter().take(HOLDERS_PER_KIND_MAX));
        let part = entry
            .into_iter()
            .flat_map(|entry| entry.partial_holders.iter().take(HOLDERS_PER_KIND_MAX));
        let last = self.locations.last_assignees(blob, chunks).take(HOLDERS_PER_KIND_MAX);
        last.chain(whole.chain(part).copied())
    }

    /// Notes that `node` sent corrupt bytes of a blob. The reporter may be the faulty one, so the
    /// node remains a last resort. That is safe because receivers hash every chunk.
    pub(super) fn distrust(&mut self, reporter: WorkerId, node: Node, blob: BlobId) {
        let is_it = |store: &WorkerStore| store.holder.node == node;
        if self.stores.values().any(is_it) {
            self.corruption_reports.entry(node.name.clone()).or_default().insert(reporter);
        }
        let Some(entry) = self.entries.get_mut(&blob) else { return };
        let holders = entry.complete_holders.iter().chain(&entry.partial_holders);
        let wrong = holders.copied().find(|worker| self.stores.get(worker).is_some_and(is_it));
        entry.distrusted.extend(wrong);
    }

    /// Whether a worker has sent corrupt bytes, and so is listed as a holder of this blob only as a
    /// last resort.
    fn is_distrusted(&self, worker: WorkerId, blob: &BlobEntry) -> bool {
        let node = self.stores.get(&worker).map(|store| &store.holder.node.name);
        let corruption_reports = node.and_then(|node| self.corruption_reports.get(node));
        blob.distrusted.contains(&worker)
            || corruption_reports.is_some_and(|by| by.len() >= CORRUPTION_REPORTS_MAX)
    }

    fn add_want(&mut self, worker: WorkerId, reference: BlobRef, availability: Availability) {
        let blob = reference.id;
        let Some(store) = self.stores.get_mut(&worker) else { return };
        if !store.wanted_blobs.contains(&blob)
            && store.wanted_blobs.len() >= WORKER_BLOB_REQUESTS_MAX
        {
            return;
        }
        store.wanted_blobs.insert(blob);
        self.get_or_insert(reference).wanting_workers.insert(worker, availability);
    }

    fn remove_want(&mut self, worker: WorkerId, blob: BlobId) {
        if let Some(store) = self.stores.get_mut(&worker) {
            store.wanted_blobs.remove(&blob);
        }
        self.update_entry(blob, |entry| _ = entry.wanting_workers.remove(&worker));
    }

    /// Removes a worker with everything that it held and wanted.
    fn remove_worker(&mut self, worker: WorkerId) {
        let Some(store) = self.stores.remove(&worker) else { return };
        for blob in store.blobs {
            self.update_entry(blob, |entry| entry.remove_holder(worker));
        }
        for blob in store.wanted_blobs {
            self.update_entry(blob, |entry| _ = entry.wanting_workers.remove(&worker));
        }
    }

    /// Forgets which blobs a session offers and wants, because the session has ended or will
    /// announce them again.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.discards.forget_session(session);
        self.adopting_sessions.remove(&session);
        self.forget_session_wants(session);
        let Some(offers) = self.offers.remove(&session) else { return };
        for blob in offers.blobs {
            self.update_entry(blob, |entry| entry.remove_offer(session));
        }
    }

    /// Changes the entry of a blob, and removes it if it becomes empty.
    fn update_entry(&mut self, blob: BlobId, change: impl FnOnce(&mut BlobEntry)) {
        let Some(entry) = self.entries.get_mut(&blob) else { return };
        change(entry);
        if entry.is_empty() {
            self.entries.remove(&blob);
        }
    }

    /// Forgets a worker that may never come back.
    pub(super) fn forget_worker(&mut self, worker: WorkerId) {
        self.remove_worker(worker);
        self.forget_replica(worker);
        self.locations.retain(worker, |_| false);
    }

    /// Forgets which blobs a disconnected worker has asked for. The worker asks again when it
    /// reconnects.
    pub(super) fn forget_wants(&mut self, worker: WorkerId) {
        let wants = self.stores.get(&worker).map(|store| store.wanted_blobs.clone());
        for blob in wants.unwrap_or_default() {
            self.remove_want(worker, blob);
        }
    }

    /// The addresses of workers, each with whether it has the complete blob.
    fn holder_addresses(&self, workers: &[(WorkerId, bool)]) -> Vec<(Holder, bool)> {
        let holders = workers.iter().filter_map(|(worker, whole)| {
            let store = self.stores.get(worker)?;
            Some((store.holder.clone(), *whole))
        });
        holders.collect()
    }

    /// Whether a disconnected client has offered a blob, or may have offered it to an earlier
    /// leader.
    pub(super) fn may_be_offered_again(&self, clients: &Clients, blob: BlobId) -> bool {
        clients.disconnected().any(|(session, was_attached)| {
            let offers = self.offers.get(session);
            offers.map_or(!was_attached, |offers| offers.blobs.contains(&blob))
        })
    }

    /// How available a blob is to a requester that is told of the `chosen` holders.
    fn availability(
        &self,
        clients: &Clients,
        blob: BlobId,
        chosen: Option<&ChosenHolders>,
    ) -> Availability {
        let Some(chosen) = chosen else { return Availability::NoHolder };
        let has_all = !chosen.clients.is_empty() || chosen.workers.iter().any(|(_, whole)| *whole);
        if has_all || !self.may_be_offered_again(clients, blob) {
            Availability::Complete
        } else {
            Availability::Partial
        }
    }
}

impl BlobEntry {
    fn is_empty(&self) -> bool {
        self.complete_holders.is_empty()
            && self.partial_holders.is_empty()
            && self.offered_by.is_empty()
            && self.changed_files.is_empty()
            && self.wanting_workers.is_empty()
            && self.wanting_sessions.is_empty()
    }

    fn remove_holder(&mut self, worker: WorkerId) {
        self.complete_holders.remove(&worker);
        self.partial_holders.remove(&worker);
        self.distrusted.remove(&worker);
    }

    fn remove_offer(&mut self, session: SessionId) {
        self.offered_by.remove(&session);
        self.changed_files.remove(&session);
    }
}

/// Iterates over a sorted collection in rotation, starting after `last`.
fn rotate_after<'a, I: Iterator<Item = &'a WorkerId>>(
    last: Option<WorkerId>,
    from: impl Fn((Bound<WorkerId>, Bound<WorkerId>)) -> I,
) -> impl Iterator<Item = WorkerId> {
    let (behind, before) = match last {
        Some(last) => (Bound::Excluded(last), Bound::Included(last)),
        // The first range has everything, the second is empty.
        None => (Bound::Unbounded, Bound::Excluded(WorkerId(0))),
    };
    from((behind, Bound::Unbounded)).chain(from((Bound::Unbounded, before))).copied()
}

/// The holders that one response lists. Each worker's flag says whether it has the complete blob.
#[derive(Debug, Default)]
struct ChosenHolders {
    workers: Vec<(WorkerId, bool)>,
    clients: Vec<SessionId>,
}

impl BlobHandler<'_> {
    /// Replaces what is known of a worker's store with the contents of its registration.
    pub(super) fn register_store(
        &mut self,
        worker: WorkerId,
        store_info: StoreInfo,
        out: &mut Vec<Action>,
    ) {
        self.blobs.remove_worker(worker);
        let StoreInfo { node_name, mut addresses, blobs, .. } = store_info;
        addresses.truncate(ADDRESSES_MAX);
        let holder = Holder { node: Node { role: Role::Worker, name: node_name }, addresses };
        let store = WorkerStore { holder, blobs: SortedSet::new(), wanted_blobs: SortedSet::new() };
        self.blobs.stores.insert(worker, store);
        let is_all = blobs.len() < WORKER_BLOBS_MAX;
        for (blob, whole) in blobs.into_iter().take(WORKER_BLOBS_MAX) {
            self.blobs.add_holder(worker, blob, whole);
            self.notify_waiting(blob.id, out);
        }
        if is_all {
            self.blobs.mark_missing_as_fetching(worker);
        }
        self.resend_keep_orders(worker);
        // The recorded chunk locations remain valid for the blobs that the worker still has.
        let Blobs { stores, locations, .. } = &mut self.blobs;
        let there = stores.get(&worker).map(|store| &store.blobs);
        locations.retain(worker, |blob| there.is_some_and(|there| there.contains(blob)));
    }

    /// Puts a worker's store back into use after the worker was declared lost and has reappeared on
    /// its old connection.
    pub(super) fn reinstate_store(&mut self, worker: WorkerId, out: &mut Vec<Action>) {
        self.resend_keep_orders(worker);
        let Some(store) = self.blobs.stores.get(&worker) else { return };
        let both: SortedSet<BlobId> =
            store.blobs.iter().chain(&store.wanted_blobs).copied().collect();
        for blob in both {
            self.notify_waiting(blob, out);
        }
    }

    pub(super) fn on_blobs_changed(
        &mut self,
        worker: WorkerId,
        added: &[(BlobRef, bool)],
        removed: &[BlobId],
        out: &mut Vec<Action>,
    ) {
        for blob in removed {
            self.blobs.remove_holder(worker, *blob);
            self.blobs.remove_want(worker, *blob);
        }
        for (blob, whole) in added {
            // The worker has the blob or is receiving it, so it no longer waits for a holder.
            self.blobs.remove_want(worker, blob.id);

            let was_whole = self.blobs.has_reported_whole(worker, &blob.id);
            if self.blobs.add_holder(worker, *blob, *whole) {
                self.notify_waiting(blob.id, out);
            }

            if *whole {
                self.on_blob_complete(worker, blob.id);
            } else if was_whole {
                self.on_chunks_lost(worker, *blob);
            }
        }
    }

    /// Handles a worker's request for the holders of a blob.
    pub(super) fn on_blob_wanted(
        &mut self,
        worker: WorkerId,
        blob: BlobRef,
        out: &mut Vec<Action>,
    ) {
        if !self.blobs.stores.contains_key(&worker) {
            return;
        }
        let entry = self.blobs.entries.get(&blob.id);
        let before = entry.and_then(|entry| entry.wanting_workers.get(&worker).copied());
        let chosen = self.choose_holders(Some(worker), blob.id);
        let availability = self.blobs.availability(self.clients, blob.id, chosen.as_ref());
        self.blobs.add_want(worker, blob, availability);
        // Without a response the worker asks again. By then the offering client may be back, or
        // gone for good.
        let should_respond = match availability {
            Availability::Complete => true,
            Availability::Partial => before.is_none_or(|before| before == Availability::NoHolder),
            Availability::NoHolder => !self.blobs.may_be_offered_again(self.clients, blob.id),
        };
        if should_respond {
            self.send_holders(worker, blob.id, chosen.unwrap_or_default(), out);
        }
    }

    /// Notifies the nodes that wait for a blob after a holder has appeared.
    fn notify_waiting(&mut self, blob: BlobId, out: &mut Vec<Action>) {
        let Some(entry) = self.blobs.entries.get(&blob) else { return };
        let there = |id: &WorkerId| self.workers.is_present(*id);
        let waiting = entry
            .wanting_workers
            .iter()
            .filter(|(id, availability)| **availability != Availability::Complete && there(id));
        let waiting: Vec<(WorkerId, Availability)> =
            waiting.map(|(id, availability)| (*id, *availability)).collect();
        let reference = BlobRef { id: blob, bytes: entry.size_bytes };
        for (worker, before) in waiting {
            let Some(chosen) = self.choose_holders(Some(worker), blob) else { continue };
            let availability = self.blobs.availability(self.clients, blob, Some(&chosen));
            if availability != before {
                self.blobs.add_want(worker, reference, availability);
                self.send_holders(worker, blob, chosen, out);
            }
        }
        self.notify_waiting_sessions(blob, out);
    }

    fn send_holders(
        &mut self,
        worker: WorkerId,
        blob: BlobId,
        chosen: ChosenHolders,
        out: &mut Vec<Action>,
    ) {
        let clients = chosen.clients.iter().filter_map(|session| {
            let name = self.blobs.offers.get(session)?.holder_name.clone();
            let node = Node { role: Role::Client, name };
            Some((Holder { node, addresses: Vec::new() }, true))
        });
        let mut holders = self.blobs.holder_addresses(&chosen.workers);
        holders.extend(clients);
        // The worker identifies nodes by name, so it cannot tell two clients with the same name
        // apart.
        holders.dedup();
        out.push(Action::SendHolders { worker, blob, holders });
        let by = self.blobs.stores.get(&worker).map(|store| store.holder.clone());
        for session in chosen.clients {
            if let Some(requester) = by.clone() {
                self.clients.send(session, ToClient::BlobWanted { blob, requester }, out);
            }
        }
    }

    /// Chooses holders that `worker` can reach, or that a client can if `worker` is `None`. Returns
    /// `None` if there are none.
    fn choose_holders(&mut self, worker: Option<WorkerId>, blob: BlobId) -> Option<ChosenHolders> {
        let trusted = self.choose_holders_by_trust(worker, blob, true);
        trusted.or_else(|| self.choose_holders_by_trust(worker, blob, false))
    }

    fn choose_holders_by_trust(
        &mut self,
        worker: Option<WorkerId>,
        blob: BlobId,
        only_trusted: bool,
    ) -> Option<ChosenHolders> {
        let nobody = BlobEntry::default();
        let entry = self.blobs.entries.get(&blob).unwrap_or(&nobody);
        let can_be_dialled = |id: &WorkerId| {
            self.blobs.stores.get(id).is_some_and(|store| !store.holder.addresses.is_empty())
        };
        let usable = |id: &WorkerId| {
            Some(*id) != worker
                && !(only_trusted && self.blobs.is_distrusted(*id, entry))
                && can_be_dialled(id)
                && self.workers.is_present(*id)
        };
        let [last_whole, last_part, last_wanting] = entry.rotation_cursors;
        let replicas: SortedSet<WorkerId> =
            self.blobs.claimed.get(&blob).into_iter().flat_map(ClaimedBlob::holders).collect();
        // A confirmed replica has the blob, even if its own list of blobs omits it.
        let kept = replicas.iter().copied().filter(usable);
        let whole =
            rotate_after(last_whole, |range| entry.complete_holders.range(range)).filter(usable);
        let whole = whole.filter(|id| !replicas.contains(id)).chain(kept);
        let mut whole: Vec<WorkerId> = whole.take(COMPLETE_HOLDERS_MAX).collect();
        // A worker whose disk hangs can still serve what it has in memory, so it remains as a last
        // resort.
        if !whole.iter().all(|id| self.workers.disk_hangs(*id)) {
            whole.retain(|id| !self.workers.disk_hangs(*id));
        }
        let usable = |id: &WorkerId| usable(id) && !self.workers.disk_hangs(*id);
        // Clients accept no connections, so they are listed only for a worker that they can connect
        // to.
        let attached = |session: &&SessionId| self.clients.is_attached(session);
        let mut clients: Vec<SessionId> = Vec::new();
        if whole.len() < ENOUGH_COMPLETE_HOLDERS && worker.as_ref().is_some_and(can_be_dialled) {
            clients.extend(entry.offered_by.iter().filter(attached).take(CLIENT_HOLDERS_MAX));
        }
        let left = HOLDERS_LISTED_MAX - whole.len() - clients.len();
        let part =
            rotate_after(last_part, |range| entry.partial_holders.range(range)).filter(usable);
        let part = part.filter(|id| !replicas.contains(id));
        let part: Vec<WorkerId> = part.take(left).collect();
        if whole.is_empty() && part.is_empty() && clients.is_empty() {
            return None;
        }
        let holds = |id: &WorkerId| {
            entry.complete_holders.contains(id)
                || entry.partial_holders.contains(id)
                || replicas.contains(id)
        };
        let soon = rotate_after(last_wanting, |range| {
            entry.wanting_workers.range(range).map(|(id, _)| id)
        });
        let soon = soon.filter(|id| usable(id) && !holds(id)).take(left - part.len());
        let soon: Vec<WorkerId> = soon.collect();
        let last = [whole.last(), part.last(), soon.last()].map(Option::<&_>::copied);
        if let Some(entry) = self.blobs.entries.get_mut(&blob) {
            entry.rotation_cursors =
                [0, 1, 2].map(|list| last[list].or(entry.rotation_cursors[list]));
        }
        let whole = whole.into_iter().map(|id| (id, true));
        let partly = part.into_iter().chain(soon).map(|id| (id, false));
        Some(ChosenHolders { workers: whole.chain(partly).collect(), clients })
    }
}
