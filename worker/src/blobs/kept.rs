//! Blobs that the leader tells this worker to keep: for sessions' handles, detached jobs, calls of
//! tasks, or the result cache. In an embedded cluster this includes the client's files.
//!
//! Blobs that only the cache needs never displace other blobs. They are fetched only if there is
//! space, and evicted if nothing else can free space. The leader is told of the eviction, and has
//! the result recomputed on demand.
//!
//! A missing blob is fetched first. That is how replicas are made, and how a leaving worker's blobs
//! move. The leader sends the list of blobs to keep to each worker that registers. The previous
//! leader's list stays valid for [`PIN_GRACE_MS`](allhands_common::limit::PIN_GRACE_MS), so that
//! sessions can reconnect and report their handles. A detached job's blobs are synced to disk, and
//! stay pinned across a restart until a leader has sent its list. All other blobs lose their pins
//! at a restart.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::chain::chain;
use allhands_common::limit::REFUSAL_BYTES_MAX;
use allhands_common::net::spawn::{spawn, spawn_blocking};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::worker::{FromWorker, NeededBy};
use allhands_store::blobs::{Blob, BlobInfo, Owner, PinError, Store, SyncError};
use allhands_store::in_place::FileInPlace;
use tokio::sync::Semaphore;
use tokio::task::{self, AbortHandle};
use tokio::time::{sleep, timeout};

use super::Blobs;
use crate::fetch::Fetcher;

/// Limits concurrent fetches of kept blobs. They use bandwidth and, while they wait for space,
/// threads that tasks need.
static FETCH_PERMITS: Semaphore = Semaphore::const_new(64);

/// A fetch gives up its permit after this long: it may be waiting for an absent holder, and must
/// not block others.
const PERMIT_HOLD_MAX: Duration = Duration::from_secs(5);

/// How often syncing a blob is tried while the process has too many open files.
const SYNC_TRIES_MAX: u32 = 60;

/// The pause between two tries to sync a blob.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct KeptBlobs {
    blobs: SortedMap<BlobId, KeptBlob>,
    /// The number of registrations so far.
    registration_count: u64,
}

#[derive(Debug)]
struct KeptBlob {
    state: KeepState,
    /// The owner of its pin in the store.
    owner: Owner,
    /// The last registration in which a leader asked for it.
    requested_in_registration: u64,
}

#[derive(Debug)]
enum KeepState {
    /// Stored and pinned.
    Pinned,
    /// The data is in a client's own file, which is held open.
    #[expect(dead_code, reason = "it stays open as long as this")]
    File(Arc<FileInPlace>),
    /// Being fetched.
    Fetching(AbortHandle),
}

/// Maps the reason for keeping a blob to the owner of its pin in the store.
const fn pin_owner(needed_by: NeededBy) -> Owner {
    match needed_by {
        NeededBy::Session => Owner::Lease(0),
        NeededBy::Job(job) => Owner::Job(job),
        NeededBy::Cache => Owner::Cache,
    }
}

impl Blobs {
    /// Keeps these blobs, and fetches the missing ones. Must be called inside a runtime.
    pub(crate) fn keep_all(&self, blobs: Vec<BlobRef>, needed_by: NeededBy) {
        let Ok(store) = self.store() else { return };
        let owner = pin_owner(needed_by);
        let mut room = match needed_by {
            NeededBy::Cache => room_for_cached(&store),
            NeededBy::Session | NeededBy::Job(_) => u64::MAX,
        };
        let mut kept = self.kept();
        let requested_in_registration = kept.registration_count;
        for blob in blobs {
            let whole = store.peek(&blob.id).filter(Blob::is_complete);
            // The handle `whole` prevents eviction until the blob is pinned.
            let is_pinned = whole.is_some_and(|_| store.pin(&blob.id, owner).is_ok());
            if let Some(entry) = kept.blobs.get_mut(&blob.id)
                && entry.owner == owner
                && (is_pinned || matches!(entry.state, KeepState::Fetching(_)))
            {
                entry.requested_in_registration = requested_in_registration;
                continue;
            }
            if let Some(before) = kept.blobs.remove(&blob.id) {
                self.release_entry(&blob.id, before);
            }
            let state = match (is_pinned, &self.0.fetcher) {
                (true, _) => {
                    sync_in_background(&store, blob.id, owner);
                    KeepState::Pinned
                }
                // An embedded cluster has no other machine to fetch from.
                (false, None) => match self.open_file(&blob.id) {
                    Some(file) => KeepState::File(file),
                    None => continue,
                },
                (false, Some(fetcher)) => {
                    let fits = blob.bytes <= room;
                    room = room.saturating_sub(blob.bytes);
                    KeepState::Fetching(self.start_fetch(blob, fits, fetcher.clone()))
                }
            };
            kept.blobs.insert(blob.id, KeptBlob { state, owner, requested_in_registration });
        }
    }

    /// Starts fetching a blob. Tells the leader if it does not fit, or the fetch fails.
    fn start_fetch(&self, blob: BlobRef, fits: bool, fetcher: Fetcher) -> AbortHandle {
        let blobs = self.clone();
        let task = spawn(async move {
            let why = match fits {
                true => {
                    match with_permit(fetcher.fetch(blob.id, blob.bytes, 0..blob.bytes)).await {
                        Ok(_hold) => match blobs.pin_fetched(blob.id) {
                            Ok(()) => return,
                            Err(error) => chain(&error),
                        },
                        Err(error) => {
                            let why = chain(&error);
                            tracing::warn!(blob = %blob.id, error = why, "cannot keep a copy of a blob on this worker");
                            why
                        }
                    }
                }
                false => "the worker has no room to keep a copy".to_owned(),
            };
            if blobs.remove_failed(&blob.id) {
                fetcher.send(cannot_keep_message(blob.id, why)).await;
            }
        });
        task.abort_handle()
    }

    /// Removes a blob's entry after the current tokio task has failed to fetch the blob. Returns
    /// `false` if the entry has been removed or replaced meanwhile.
    fn remove_failed(&self, blob: &BlobId) -> bool {
        let mut kept = self.kept();
        let state = kept.blobs.get(blob).map(|entry| &entry.state);
        let is_own = matches!(state, Some(KeepState::Fetching(task)) if task.id() == task::id());
        is_own && kept.blobs.remove(blob).is_some()
    }

    /// Pins a blob that has been fetched.
    ///
    /// # Errors
    /// The store cannot record the pin.
    fn pin_fetched(&self, blob: BlobId) -> Result<(), PinError> {
        let mut kept = self.kept();
        if let Some(entry) = kept.blobs.get_mut(&blob)
            && let Ok(store) = self.store()
        {
            store.pin(&blob, entry.owner)?;
            sync_in_background(&store, blob, entry.owner);
            entry.state = KeepState::Pinned;
        }
        Ok(())
    }

    /// Handles evicted blobs. Returns a message to the leader for each one that was kept.
    pub(crate) fn handle_evicted(&self, blobs: &[BlobId]) -> Vec<FromWorker> {
        let Ok(store) = self.store() else { return Vec::new() };
        let mut kept = self.kept();
        let is_lost = |blob: &&BlobId| {
            let was_here = |entry: &KeptBlob| matches!(entry.state, KeepState::Pinned);
            kept.blobs.get(*blob).is_some_and(was_here) && !store.has_complete(blob)
        };
        let lost: Vec<BlobId> = blobs.iter().filter(is_lost).copied().collect();
        for blob in &lost {
            kept.blobs.remove(blob);
        }
        let why = "the worker deleted its copy of the data to make room";
        lost.into_iter().map(|blob| cannot_keep_message(blob, why.to_owned())).collect()
    }

    /// Stops keeping these blobs.
    pub(crate) fn release(&self, blobs: &[BlobId]) {
        let mut kept = self.kept();
        for blob in blobs {
            if let Some(entry) = kept.blobs.remove(blob) {
                self.release_entry(blob, entry);
            }
        }
    }

    fn release_entry(&self, blob: &BlobId, entry: KeptBlob) {
        match (entry.state, self.store()) {
            (KeepState::Fetching(task), _) => task.abort(),
            (KeepState::Pinned, Ok(store)) => _ = store.release(blob, entry.owner),
            // A store that cannot be opened has no pins.
            (KeepState::Pinned, Err(_)) | (KeepState::File(_), _) => {}
        }
    }

    /// Notes that a leader has accepted the worker's registration, and will send its list of blobs
    /// to keep. Stops the fetches of the last list.
    pub(crate) fn begin_registration(&self) {
        let mut kept = self.kept();
        kept.registration_count += 1;

        // A leader that has not ordered a copy would take its request for that of a task, and have
        // a lost blob computed again. It orders the copies that it wants, and their chunks stay.
        kept.blobs.retain(|_, entry| {
            let KeepState::Fetching(task) = &entry.state else { return true };
            task.abort();
            false
        });
    }

    /// Releases the blobs that the leader has not asked for since the last registration.
    pub(crate) fn release_unrequested(&self) {
        let mut kept = self.kept();
        let round = kept.registration_count;
        let gone: Vec<_> =
            kept.blobs.extract_if(.., |_, entry| entry.requested_in_registration < round).collect();
        if !gone.is_empty() {
            tracing::info!(
                blobs = gone.len(),
                "the leader no longer needs some data blobs on this worker; they may now be \
                 deleted"
            );
        }
        for (blob, entry) in gone {
            self.release_entry(&blob, entry);
        }
        // Also release job pins from before this process started, if the job has ended or keeps the
        // blob elsewhere.
        let Ok(store) = self.store() else { return };
        for BlobInfo { id, owners, .. } in store.list() {
            let is_kept = |owner: &Owner| kept.blobs.get(&id).is_some_and(|it| it.owner == *owner);
            let of_jobs = owners.iter().filter(|owner| matches!(owner, Owner::Job(_)));
            for owner in of_jobs.filter(|owner| !is_kept(owner)) {
                _ = store.release(&id, *owner);
            }
        }
    }

    pub(super) fn has_kept_blobs(&self) -> bool {
        !self.kept().blobs.is_empty()
    }
}

/// Runs a fetch once a permit is free.
async fn with_permit<T>(fetching: impl Future<Output = T>) -> T {
    let permit = FETCH_PERMITS.acquire().await;
    let mut fetching = pin!(fetching);
    let soon = timeout(PERMIT_HOLD_MAX, &mut fetching).await;
    drop(permit);
    match soon {
        Ok(fetched) => fetched,
        Err(_) => fetching.await,
    }
}

/// Syncs a detached job's blob to disk in the background, so that it survives a crash of the
/// machine.
fn sync_in_background(store: &Store, blob: BlobId, owner: Owner) {
    if !matches!(owner, Owner::Job(_)) {
        return;
    }
    let store = store.clone();
    spawn(async move {
        for _ in 0..SYNC_TRIES_MAX {
            let store = store.clone();
            let done = spawn_blocking(move || store.make_durable(&blob)).await;
            let Ok(Err(error)) = done else { return };
            tracing::warn!(%blob, error = chain(&error), "cannot sync a job's blob to disk");
            if !matches!(error, SyncError::Transient { .. }) {
                return;
            }
            // There is no notification when descriptors become free.
            sleep(SYNC_RETRY_DELAY).await;
        }
    });
}

/// Bytes that can be fetched without evicting other cached results.
fn room_for_cached(store: &Store) -> u64 {
    let usage = store.usage();
    usage.quota_bytes.saturating_sub(usage.pinned_bytes + usage.cached_bytes)
}

fn cannot_keep_message(blob: BlobId, mut reason: String) -> FromWorker {
    reason.truncate(reason.floor_char_boundary(REFUSAL_BYTES_MAX));
    FromWorker::CannotKeep { blob, reason }
}

#[cfg(test)]
mod tests {
    use allhands_common::blob::Content;
    use allhands_common::id::{ClusterId, JobId};

    use super::*;
    use crate::blobs::StoreConfig;

    #[test]
    fn worker_unpins_blobs_that_a_new_leader_does_not_ask_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blobs");
        let cluster = ClusterId([7; 16]);
        let blobs = Blobs::embedded(StoreConfig { dir: path, cluster, quota_bytes: 64 << 20 });
        let store = blobs.store().unwrap();
        let [a, b, c] = [b"a", b"b", b"c"].map(|text| store.put_bytes(text).unwrap());
        let reference = |blob: &Blob| BlobRef { id: blob.id(), bytes: 1 };
        let [a_ref, b_ref, c_ref] = [&a, &b, &c].map(reference);
        let pinned = || {
            let mut pinned: Vec<BlobId> =
                store.list().iter().filter(|i| !i.owners.is_empty()).map(|i| i.id).collect();
            pinned.sort_unstable();
            pinned
        };
        let sorted = |mut ids: Vec<BlobId>| {
            ids.sort_unstable();
            ids
        };
        blobs.keep_all(vec![a_ref, b_ref], NeededBy::Session);
        blobs.keep_all(vec![a_ref], NeededBy::Session);
        assert_eq!(pinned(), sorted(vec![a_ref.id, b_ref.id]));
        blobs.release_unrequested();
        assert_eq!(
            pinned(),
            sorted(vec![a_ref.id, b_ref.id]),
            "no blob should be unpinned until the worker registers with a leader again"
        );

        blobs.begin_registration();
        blobs.keep_all(vec![b_ref, c_ref], NeededBy::Session);
        assert_eq!(
            pinned(),
            sorted(vec![a_ref.id, b_ref.id, c_ref.id]),
            "old pins should stay while the new leader may still ask for them"
        );
        blobs.release_unrequested();
        assert_eq!(pinned(), sorted(vec![b_ref.id, c_ref.id]));
        assert!(blobs.has_blobs_to_serve());
        blobs.release(&[b_ref.id, c_ref.id, a_ref.id]);
        assert!(pinned().is_empty() && !blobs.has_blobs_to_serve());
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn job_blobs_stay_pinned_after_a_worker_restart_until_a_leader_releases_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blobs");
        let cluster = ClusterId([7; 16]);
        let start = || {
            let dir = path.clone();
            Blobs::embedded(StoreConfig { dir, cluster, quota_bytes: 64 << 20 })
        };
        let owners = |blobs: &Blobs| {
            let all = blobs.store().unwrap().list().into_iter();
            all.flat_map(|blob| blob.owners).collect::<Vec<Owner>>()
        };
        let blobs = start();
        let put = [b"a", b"b", b"c"].map(|text| blobs.store().unwrap().put_bytes(text).unwrap());
        let [one, two, three] = [0, 1, 2].map(|at: usize| BlobRef { id: put[at].id(), bytes: 1 });
        let jobs = [1, 2].map(JobId);
        blobs.keep_all(vec![one], NeededBy::Job(jobs[0]));
        blobs.keep_all(vec![two, three], NeededBy::Job(jobs[1]));
        drop((blobs, put));

        // Restart the worker. The new leader asks it to keep only blob `two`, as if the first job
        // had ended and blob `three` were kept elsewhere.
        let blobs = started_again(start).await;
        assert_eq!(owners(&blobs).len(), 3);
        blobs.begin_registration();
        blobs.keep_all(vec![two], NeededBy::Job(jobs[1]));
        blobs.release_unrequested();
        assert_eq!(owners(&blobs), [Owner::Job(jobs[1])]);
        blobs.keep_all(vec![two], NeededBy::Session);
        assert_eq!(owners(&blobs), [Owner::Lease(0)]);
    }

    /// Opens the store again. It retries, because the previous store may still be syncing.
    async fn started_again(start: impl Fn() -> Blobs) -> Blobs {
        loop {
            let blobs = start();
            if blobs.store().is_ok() {
                return blobs;
            }
            task::yield_now().await;
        }
    }

    #[test]
    fn in_process_worker_keeps_a_needed_blob_after_its_handle_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("blobs");
        let cluster = ClusterId([7; 16]);
        let blobs = Blobs::embedded(StoreConfig { dir: store, cluster, quota_bytes: 64 << 20 });
        let path = dir.path().join("array");
        std::fs::write(&path, b"abcdef").unwrap();
        let file = Arc::new(FileInPlace::open(&path).unwrap());
        blobs.register_file(&file, None);
        let put = blobs.store().unwrap().put_bytes(b"abc").unwrap();
        let both = [file.file_ref().pseudo_blob(), BlobRef { id: put.id(), bytes: 3 }];
        let contents = [Content::File(file.file_ref()), both[1].content()];
        let is_lent = || contents.map(|content| blobs.lend(content, 0..3).is_ok());
        assert!(both.iter().all(|blob| blobs.has_whole_blob(&blob.id)));
        blobs.keep_all(both.to_vec(), NeededBy::Session);
        drop((file, put));
        assert_eq!(is_lent(), [true; 2]);
        blobs.release(&both.map(|blob| blob.id));
        assert_eq!(is_lent(), [false; 2]);
        assert!(!both.iter().any(|blob| blobs.has_whole_blob(&blob.id)));
    }
}
