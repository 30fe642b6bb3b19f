//! Reports to the leader which blobs have entered and left the store.
//!
//! The store is scanned periodically, because it evicts on its own. It is also scanned as soon as a
//! fetch ends, because another node may be waiting for a holder.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allhands_common::blob::{BlobId, BlobRef, CHUNK_BYTES};
use allhands_common::limit::{BLOB_UPDATES_MAX, WORKER_BLOBS_MAX};
use allhands_common::wire::worker::FromWorker;
use allhands_store::blobs::{BlobInfo, Store};
use tokio::sync::{Notify, mpsc};

/// The pause between scans. Scanning 8,192 blobs takes a few milliseconds.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(super) struct BlobReporter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The blobs reported so far, each with whether it is complete. The next registration lists
    /// them in this order: pinned blobs first, then the most recently used.
    reported: Vec<(BlobRef, bool)>,
    /// The blobs listed in the last registration.
    registered: Vec<(BlobRef, bool)>,
    /// Blobs to report in the next scan, even if unchanged.
    forced_reports: BTreeSet<BlobId>,
}

impl BlobReporter {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The list of blobs for a new registration.
    pub(super) fn list_for_registration(&self) -> Vec<(BlobRef, bool)> {
        let mut state = self.state();
        state.registered = state.reported.clone();
        state.reported.clone()
    }

    /// The changes to the store since the last registration was built. The new leader may have
    /// missed their reports, because it was not leading yet.
    pub(super) fn changes_since_registration(&self) -> Vec<FromWorker> {
        let state = self.state();
        change_messages(&state.registered, &state.reported, &BTreeSet::new())
    }

    /// Reports at once whether a blob is here.
    pub(super) fn report_now(&self, blob: BlobId) {
        self.state().forced_reports.insert(blob);
        self.0.wake.notify_one();
    }

    /// Scans the store until the receiver is gone.
    pub(super) async fn run(self, store: Store, to_leader: mpsc::Sender<FromWorker>) {
        loop {
            let store = store.clone();
            let Ok(listed) = tokio::task::spawn_blocking(move || store.list()).await else {
                return;
            };
            let messages = self.record_scan(listed);
            for message in messages {
                if to_leader.send(message).await.is_err() {
                    return;
                }
            }
            // A notification during the scan is remembered, and ends this wait at once.
            _ = tokio::time::timeout(SCAN_INTERVAL, self.0.wake.notified()).await;
        }
    }

    /// Records a scan, and returns the messages that report its changes.
    fn record_scan(&self, mut listed: Vec<BlobInfo>) -> Vec<FromWorker> {
        listed.retain(|blob| blob.size_bytes == 0 || !blob.present_chunks.is_empty());
        // Pinned blobs come first: their owners may ask for them much later.
        listed.sort_unstable_by_key(|blob| {
            (blob.owners.is_empty(), std::cmp::Reverse(blob.last_use))
        });
        listed.truncate(WORKER_BLOBS_MAX);
        let listed: Vec<(BlobRef, bool)> =
            listed.iter().map(|blob| (blob_ref(blob), is_whole(blob))).collect();
        let mut state = self.state();
        let forced = std::mem::take(&mut state.forced_reports);
        let reported = std::mem::replace(&mut state.reported, listed.clone());
        drop(state);
        change_messages(&reported, &listed, &forced)
    }
}

/// The messages that update the leader from `reported` to `listed`. The blobs in `forced` are
/// reported even if unchanged.
fn change_messages(
    reported: &[(BlobRef, bool)],
    listed: &[(BlobRef, bool)],
    forced: &BTreeSet<BlobId>,
) -> Vec<FromWorker> {
    let reported: BTreeMap<BlobRef, bool> = reported.iter().copied().collect();
    let there: BTreeMap<BlobRef, bool> = listed.iter().copied().collect();
    let come = there
        .iter()
        .filter(|(blob, whole)| reported.get(blob) != Some(whole) || forced.contains(&blob.id));
    let come: Vec<(BlobRef, bool)> = come.map(|(blob, whole)| (*blob, *whole)).collect();
    let there: BTreeSet<BlobId> = there.keys().map(|blob| blob.id).collect();
    let gone = reported.keys().map(|blob| &blob.id).chain(forced);
    let gone: BTreeSet<BlobId> = gone.filter(|blob| !there.contains(blob)).copied().collect();
    let gone: Vec<BlobId> = gone.into_iter().collect();
    let gone = gone.chunks(BLOB_UPDATES_MAX).map(|some| (Vec::new(), some.to_vec()));
    let come = come.chunks(BLOB_UPDATES_MAX).map(|some| (some.to_vec(), Vec::new()));
    gone.chain(come).map(|(added, removed)| FromWorker::HaveBlobs { added, removed }).collect()
}

const fn blob_ref(blob: &BlobInfo) -> BlobRef {
    BlobRef { id: blob.id, bytes: blob.size_bytes }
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
        let messages = reporter.record_scan(vec![info(1, 1, 1), info(2, 2, 2), info(3, 0, 3)]);
        assert_eq!(messages, [have(&[(id(1), false), (id(2), true)], &[])], "3 has nothing yet");
        assert_eq!(
            reporter.list_for_registration(),
            listed(&[(id(2), true), (id(1), false)]),
            "last used first"
        );
        assert_eq!(reporter.record_scan(vec![info(1, 1, 1), info(2, 2, 2)]), []);
        let messages = reporter.record_scan(vec![info(1, 2, 1), info(3, 1, 3)]);
        assert_eq!(messages, [have(&[], &[id(2)]), have(&[(id(1), true), (id(3), false)], &[])]);
    }

    #[test]
    fn worker_lists_its_pinned_blobs_first_when_it_registers() {
        let reporter = BlobReporter::default();
        let kept = BlobInfo { owners: vec![Owner::Lease(0)], ..info(1, 2, 1) };
        reporter.record_scan(vec![info(2, 2, 2), kept, info(3, 2, 3)]);
        assert_eq!(
            reporter.list_for_registration(),
            listed(&[(id(1), true), (id(3), true), (id(2), true)])
        );
    }

    #[test]
    fn worker_reports_the_status_of_a_blob_on_request_even_if_it_is_unchanged() {
        let reporter = BlobReporter::default();
        reporter.record_scan(vec![info(1, 1, 1)]);
        reporter.report_now(id(1));
        reporter.report_now(id(2));
        let messages = reporter.record_scan(vec![info(1, 1, 1)]);
        assert_eq!(messages, [have(&[], &[id(2)]), have(&[(id(1), false)], &[])]);
        assert_eq!(reporter.record_scan(vec![info(1, 1, 1)]), []);
    }

    #[test]
    fn blobs_added_or_removed_while_a_worker_registers_are_reported_afterwards() {
        let reporter = BlobReporter::default();
        reporter.record_scan(vec![info(1, 1, 1), info(2, 2, 2)]);
        reporter.list_for_registration();
        assert_eq!(reporter.changes_since_registration(), []);
        reporter.record_scan(vec![info(2, 2, 2), info(3, 2, 3)]);
        let messages = [have(&[], &[id(1)]), have(&[(id(3), true)], &[])];
        assert_eq!(reporter.changes_since_registration(), messages);
        assert_eq!(reporter.changes_since_registration(), messages, "by whichever leader takes it");
        reporter.list_for_registration();
        assert_eq!(reporter.changes_since_registration(), []);
    }

    #[test]
    fn long_list_of_stored_blobs_is_split_into_bounded_messages() {
        let reporter = BlobReporter::default();
        let many: Vec<BlobInfo> = (0..WORKER_BLOBS_MAX + 100)
            .map(|number| {
                let mut one = info(0, 2, number as u64);
                one.id.0[..8].copy_from_slice(&(number as u64).to_le_bytes());
                one
            })
            .collect();
        let messages = reporter.record_scan(many);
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
