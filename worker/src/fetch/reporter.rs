//! Reports to the leader which blobs have entered and left the store.
//!
//! The store is scanned periodically, because it evicts on its own. A blob is also reported as soon
//! as its fetch ends, because another node may be waiting for a holder. If the last scan is too
//! recent for the store's size, only that blob is looked up.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::blob::{BlobId, BlobRef, CHUNK_BYTES};
use allhands_common::limit::{BLOB_UPDATES_MAX, WORKER_BLOBS_MAX};
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::worker::FromWorker;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::blobs::{BlobInfo, Store};
use tokio::sync::{Notify, mpsc};

/// How often an idle reporter looks for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The least pause between two scans, for each stored blob. Scanning a blob takes a microsecond or
/// two, so scans take less than 1% of a core, however large the store is.
const SCAN_PAUSE_PER_BLOB: Duration = Duration::from_micros(250);

#[derive(Debug, Clone, Default)]
pub(super) struct BlobReporter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The blobs reported so far: at most [`WORKER_BLOBS_MAX`].
    reported: SortedMap<BlobId, Listed>,
    /// The unpinned blobs of the last scan, by rank. The last makes way when `reported` is full.
    displaceable: Vec<Listed>,
    /// The blobs listed in the last registration.
    registered: Vec<(BlobRef, bool)>,
    /// Blobs to report next, even if unchanged.
    forced_reports: SortedSet<BlobId>,
}

/// A blob as the leader knows it. The order is that of importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Listed {
    /// Pinned blobs come first: their owners may ask for them much later.
    is_unpinned: bool,
    last_use: Reverse<u64>,
    blob: BlobRef,
    is_whole: bool,
}

impl Listed {
    /// Returns `None` for a blob of which nothing has arrived yet.
    fn new(info: BlobInfo) -> Option<Self> {
        (info.size_bytes == 0 || !info.present_chunks.is_empty()).then(|| Self {
            is_unpinned: info.owners.is_empty(),
            last_use: Reverse(info.last_use),
            blob: BlobRef { id: info.id, bytes: info.size_bytes },
            is_whole: is_whole(&info),
        })
    }
}

/// Each blob with whether it is complete, as messages list them.
fn for_message<'a>(blobs: impl IntoIterator<Item = &'a Listed>) -> Vec<(BlobRef, bool)> {
    blobs.into_iter().map(|one| (one.blob, one.is_whole)).collect()
}

impl BlobReporter {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// The list of blobs for a new registration.
    pub(super) fn list_for_registration(&self) -> Vec<(BlobRef, bool)> {
        let mut state = self.state();
        state.registered = for_message(SortedSet::from_iter(state.reported.values()));
        state.registered.clone()
    }

    /// The changes to the store since the last registration was built. The new leader may have
    /// missed their reports, because it was not leading yet.
    pub(super) fn changes_since_registration(&self) -> Vec<FromWorker> {
        let state = self.state();
        change_messages(&state.registered, &for_message(state.reported.values()), &SortedSet::new())
    }

    /// Reports at once whether a blob is here.
    pub(super) fn report_now(&self, blob: BlobId) {
        self.state().forced_reports.insert(blob);
        self.0.wake.notify_one();
    }

    /// Reports the store's changes until the receiver is gone.
    pub(super) async fn run(self, store: Store, to_leader: mpsc::Sender<FromWorker>) {
        let mut next_scan_at = Instant::now();
        loop {
            let (reporter, store) = (self.clone(), store.clone());
            let check = spawn_blocking(move || reporter.check(&store, next_scan_at));
            let Ok((messages, next)) = check.await else { return };
            next_scan_at = next;
            for message in messages {
                if to_leader.send(message).await.is_err() {
                    return;
                }
            }
            // A notification during the check is remembered, and ends this wait at once.
            _ = tokio::time::timeout(CHECK_INTERVAL, self.0.wake.notified()).await;
        }
    }

    /// Returns the messages that are due, and the time from which the store may be scanned again.
    fn check(&self, store: &Store, next_scan_at: Instant) -> (Vec<FromWorker>, Instant) {
        // These are taken first, or a blob that arrives during the scan would be reported as gone.
        let forced = std::mem::take(&mut self.state().forced_reports);
        if Instant::now() < next_scan_at
            && let Some(messages) = self.record_lookups(&forced, |id| store.info(id))
        {
            return (messages, next_scan_at);
        }
        let all = store.list();
        let pause = SCAN_PAUSE_PER_BLOB * all.len() as u32;
        (self.record_scan(all, &forced), Instant::now() + pause)
    }

    /// Looks up only the blobs `forced`, and returns the messages that report them. Returns `None`
    /// if it takes a scan to tell which blobs must make way for them.
    fn record_lookups(
        &self,
        forced: &SortedSet<BlobId>,
        look_up: impl Fn(&BlobId) -> Option<BlobInfo>,
    ) -> Option<Vec<FromWorker>> {
        // A lookup may wait for the disk, so the state is not locked meanwhile.
        let look_up = |id: &BlobId| look_up(id).and_then(Listed::new);
        let present: Vec<Listed> = forced.iter().filter_map(look_up).collect();
        let state = self.state();
        let known = forced.iter().filter(|id| state.reported.contains_key(id)).count();
        let mut count = state.reported.len() - known + present.len();
        drop(state);
        let mut changed = forced.clone();
        while count > WORKER_BLOBS_MAX {
            let last = self.state().displaceable.pop()?;
            let id = last.blob.id;
            let is_unused = look_up(&id).is_none_or(|now| now == last);
            if is_unused && self.state().reported.contains_key(&id) && changed.insert(id) {
                count -= 1;
            }
        }
        let mut state = self.state();
        for id in &changed {
            state.reported.remove(id);
        }
        state.reported.extend(present.iter().map(|one| (one.blob.id, *one)));
        Some(change_messages(&[], &for_message(&present), &changed))
    }

    /// Records a scan, and returns the messages that report its changes and the blobs `forced`.
    fn record_scan(&self, all: Vec<BlobInfo>, forced: &SortedSet<BlobId>) -> Vec<FromWorker> {
        let mut listed: Vec<Listed> = all.into_iter().filter_map(Listed::new).collect();
        listed.sort_unstable();
        listed.truncate(WORKER_BLOBS_MAX);
        let by_id = listed.iter().map(|one| (one.blob.id, *one)).collect();
        let mut state = self.state();
        state.displaceable = listed.iter().filter(|one| one.is_unpinned).copied().collect();
        let before = std::mem::replace(&mut state.reported, by_id);
        drop(state);
        change_messages(&for_message(before.values()), &for_message(&listed), forced)
    }
}

/// The messages that update the leader from `reported` to `listed`. The blobs in `forced` are
/// reported even if unchanged.
fn change_messages(
    reported: &[(BlobRef, bool)],
    listed: &[(BlobRef, bool)],
    forced: &SortedSet<BlobId>,
) -> Vec<FromWorker> {
    let reported: SortedMap<BlobRef, bool> = reported.iter().copied().collect();
    let there: SortedMap<BlobRef, bool> = listed.iter().copied().collect();
    let come = there
        .iter()
        .filter(|(blob, whole)| reported.get(blob) != Some(whole) || forced.contains(&blob.id));
    let come: Vec<(BlobRef, bool)> = come.map(|(blob, whole)| (*blob, *whole)).collect();
    let there: SortedSet<BlobId> = there.keys().map(|blob| blob.id).collect();
    let gone = reported.keys().map(|blob| &blob.id).chain(forced);
    let gone: SortedSet<BlobId> = gone.filter(|blob| !there.contains(blob)).copied().collect();
    let gone: Vec<BlobId> = gone.into_iter().collect();
    let gone = gone.chunks(BLOB_UPDATES_MAX).map(|some| (Vec::new(), some.to_vec()));
    let come = come.chunks(BLOB_UPDATES_MAX).map(|some| (some.to_vec(), Vec::new()));
    gone.chain(come).map(|(added, removed)| FromWorker::HaveBlobs { added, removed }).collect()
}

fn is_whole(blob: &BlobInfo) -> bool {
    let chunks = blob.size_bytes.div_ceil(CHUNK_BYTES.into());
    let present: u64 = blob.present_chunks.iter().map(|run| u64::from(run.end - run.start)).sum();
    present == chunks
}

#[cfg(test)]
mod tests {
    use allhands_store::blobs::Owner;

    use super::*;

    impl BlobReporter {
        fn scan(&self, all: Vec<BlobInfo>) -> Vec<FromWorker> {
            let forced = std::mem::take(&mut self.state().forced_reports);
            self.record_scan(all, &forced)
        }
    }

    fn info(number: u8, present: u32, last_use: u64) -> BlobInfo {
        let id = BlobId([number; 32]);
        let size_bytes = 2 * u64::from(CHUNK_BYTES);
        let present_chunks = (present > 0).then_some(0..present).into_iter().collect();
        BlobInfo { id, size_bytes, present_chunks, disk_bytes: 0, owners: Vec::new(), last_use }
    }

    const fn id(number: u8) -> BlobId {
        BlobId([number; 32])
    }

    fn listed(blobs: &[(BlobId, bool)]) -> Vec<(BlobRef, bool)> {
        let bytes = 2 * u64::from(CHUNK_BYTES);
        blobs.iter().map(|(id, whole)| (BlobRef { id: *id, bytes }, *whole)).collect()
    }

    fn have(come: &[(BlobId, bool)], gone: &[BlobId]) -> FromWorker {
        FromWorker::HaveBlobs { added: listed(come), removed: gone.into() }
    }

    #[test]
    fn worker_reports_only_changes_in_its_stored_blobs() {
        let reporter = BlobReporter::default();
        let messages = reporter.scan(vec![info(1, 1, 1), info(2, 2, 2), info(3, 0, 3)]);
        assert_eq!(
            messages,
            [have(&[(id(1), false), (id(2), true)], &[])],
            "blob 3 has no chunks yet, so it should not be reported"
        );
        assert_eq!(
            reporter.list_for_registration(),
            listed(&[(id(2), true), (id(1), false)]),
            "the most recently used blob should come first"
        );
        assert_eq!(reporter.scan(vec![info(1, 1, 1), info(2, 2, 2)]), []);
        let messages = reporter.scan(vec![info(1, 2, 1), info(3, 1, 3)]);
        assert_eq!(messages, [have(&[], &[id(2)]), have(&[(id(1), true), (id(3), false)], &[])]);
    }

    #[test]
    fn worker_lists_its_pinned_blobs_first_when_it_registers() {
        let reporter = BlobReporter::default();
        let kept = BlobInfo { owners: vec![Owner::Lease(0)], ..info(1, 2, 1) };
        reporter.scan(vec![info(2, 2, 2), kept, info(3, 2, 3)]);
        assert_eq!(
            reporter.list_for_registration(),
            listed(&[(id(1), true), (id(3), true), (id(2), true)])
        );
    }

    #[test]
    fn worker_reports_the_status_of_a_blob_on_request_even_if_it_is_unchanged() {
        let reporter = BlobReporter::default();
        reporter.scan(vec![info(1, 1, 1)]);
        reporter.report_now(id(1));
        reporter.report_now(id(2));
        let messages = reporter.scan(vec![info(1, 1, 1)]);
        assert_eq!(messages, [have(&[], &[id(2)]), have(&[(id(1), false)], &[])]);
        assert_eq!(reporter.scan(vec![info(1, 1, 1)]), []);
    }

    #[test]
    fn blobs_added_or_removed_while_a_worker_registers_are_reported_afterwards() {
        let reporter = BlobReporter::default();
        reporter.scan(vec![info(1, 1, 1), info(2, 2, 2)]);
        reporter.list_for_registration();
        assert_eq!(reporter.changes_since_registration(), []);
        reporter.scan(vec![info(2, 2, 2), info(3, 2, 3)]);
        let messages = [have(&[], &[id(1)]), have(&[(id(3), true)], &[])];
        assert_eq!(reporter.changes_since_registration(), messages);
        assert_eq!(
            reporter.changes_since_registration(),
            messages,
            "the changes should be repeated until the next registration"
        );
        reporter.list_for_registration();
        assert_eq!(reporter.changes_since_registration(), []);
    }

    /// Returns a blob whose id and time of last use are both `number`.
    fn numbered(number: u64) -> BlobInfo {
        let mut one = info(0, 2, number);
        one.id.0[..8].copy_from_slice(&number.to_le_bytes());
        one
    }

    #[test]
    fn single_blobs_are_reported_without_a_scan() {
        let reporter = BlobReporter::default();
        reporter.scan(vec![info(1, 2, 1), info(2, 2, 2)]);
        let look_up = |blob: &BlobId| (*blob == id(3)).then(|| info(3, 2, 3));
        let messages = reporter.record_lookups(&[id(2), id(3)].into(), look_up).unwrap();
        assert_eq!(messages, [have(&[], &[id(2)]), have(&[(id(3), true)], &[])]);
        assert_eq!(reporter.scan(vec![info(1, 2, 1), info(3, 2, 3)]), []);
    }

    #[test]
    fn new_blob_displaces_the_oldest_one_that_is_still_unpinned() {
        let reporter = BlobReporter::default();
        reporter.scan((0..WORKER_BLOBS_MAX as u64).map(numbered).collect());
        let pinned = BlobInfo { owners: vec![Owner::Lease(0)], ..numbered(0) };
        let now = [pinned, numbered(1), info(9, 2, u64::MAX)];
        let look_up = |blob: &BlobId| now.iter().find(|one| one.id == *blob).cloned();
        let messages = reporter.record_lookups(&[id(9)].into(), look_up).unwrap();
        assert_eq!(messages, [have(&[], &[numbered(1).id]), have(&[(id(9), true)], &[])]);
        assert_eq!(reporter.list_for_registration().len(), WORKER_BLOBS_MAX);
    }

    #[test]
    fn long_list_of_stored_blobs_is_split_into_bounded_messages() {
        let reporter = BlobReporter::default();
        let many = (0..WORKER_BLOBS_MAX as u64 + 100).map(numbered).collect();
        let messages = reporter.scan(many);
        assert_eq!(messages.len(), WORKER_BLOBS_MAX / BLOB_UPDATES_MAX);
        let all = messages.iter().map(|message| match message {
            FromWorker::HaveBlobs { added, removed } => {
                assert!(added.len() + removed.len() <= BLOB_UPDATES_MAX);
                added.len()
            }
            other => panic!("{other:?}"),
        });
        assert_eq!(all.sum::<usize>(), WORKER_BLOBS_MAX);
        assert_eq!(
            reporter.list_for_registration()[0].0.id.0[..8],
            (WORKER_BLOBS_MAX as u64 + 99).to_le_bytes()
        );
    }
}
