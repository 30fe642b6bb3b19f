//! Blobs that this worker waits for, and the leader's responses about their holders.
//!
//! All waiters for one blob share one request. The request is sent for the first waiter, to each
//! new leader, and again if the holders that the leader listed fail to deliver.

use std::sync::Arc;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::Holder;
use allhands_common::wire::worker::FromWorker;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_transfer::inquiry::{HolderInquiry, HolderUpdates, NoHolderReason};
use allhands_transfer::obtain::HolderLookup;
use tokio::sync::{mpsc, watch};

use super::error::FetchError;
use super::reporter::BlobReporter;

/// This worker's pending requests to the leader for the nodes that hold a blob.
#[derive(Debug, Clone)]
pub(super) struct HolderRequests {
    by_blob: Arc<Mutex<SortedMap<BlobId, OpenRequest>>>,
    pub(super) to_leader: mpsc::Sender<FromWorker>,
}

#[derive(Debug, Default)]
struct OpenRequest {
    /// The blob's length, according to the first waiter's handle.
    blob_bytes: u64,
    /// The number of waiters.
    waiter_count: usize,
    inquiry: HolderInquiry,
    /// Set to the path of the blob's source file, if that has changed.
    changed_source: watch::Sender<Option<String>>,
}

/// One waiter for a blob.
#[derive(Debug)]
pub(super) struct BlobWaiter {
    blob: BlobRef,
    requests: HolderRequests,
    reporter: BlobReporter,
    responses: HolderUpdates,
    changed_source: watch::Receiver<Option<String>>,
}

impl HolderRequests {
    pub(super) fn new(to_leader: mpsc::Sender<FromWorker>) -> Self {
        Self { by_blob: Arc::default(), to_leader }
    }

    fn lock_requests(&self) -> MutexGuard<'_, SortedMap<BlobId, OpenRequest>> {
        self.by_blob.lock()
    }

    /// Adds a waiter for a blob. The first waiter asks the leader for its holders.
    pub(super) async fn add_waiter(
        &self,
        blob: BlobRef,
        reporter: &BlobReporter,
    ) -> Result<BlobWaiter, FetchError> {
        let (mut want, first) = {
            let mut open = self.lock_requests();
            let new = || OpenRequest { blob_bytes: blob.bytes, ..OpenRequest::default() };
            let entry = open.entry(blob.id).or_insert_with(new);
            entry.waiter_count += 1;
            let responses = entry.inquiry.subscribe();
            let changed_source = entry.changed_source.subscribe();
            let requests = self.clone();
            let reporter = reporter.clone();
            let want = BlobWaiter { blob, requests, reporter, responses, changed_source };
            (want, entry.waiter_count == 1)
        };
        if first {
            want.request_holders(false).await?;
        }
        Ok(want)
    }

    /// Whether anybody waits for a blob.
    pub(super) fn has_waiters(&self, blob: BlobId) -> bool {
        self.lock_requests().contains_key(&blob)
    }

    /// Queues any other message to the leader.
    pub(super) async fn send(
        &self,
        message: FromWorker,
    ) -> Result<(), mpsc::error::SendError<FromWorker>> {
        self.to_leader.send(message).await
    }

    /// All open requests, for a new leader.
    pub(super) fn resend_all(&self) -> Vec<FromWorker> {
        let again = |(blob, open): (&BlobId, &OpenRequest)| {
            open.inquiry.on_leader_changed();
            let blob = BlobRef { id: *blob, bytes: open.blob_bytes };
            FromWorker::WantBlob { blob, use_relay: false }
        };
        self.lock_requests().iter().map(again).collect()
    }

    pub(super) fn handle_holders(&self, blob: BlobId, holders: Vec<(Holder, bool)>) {
        if let Some(open) = self.lock_requests().get(&blob) {
            open.changed_source.send_replace(None);
            open.inquiry.publish(holders);
        }
    }

    pub(super) fn handle_loss(&self, blob: BlobId) {
        if let Some(open) = self.lock_requests().get(&blob) {
            open.inquiry.publish_loss();
        }
    }

    pub(super) fn handle_source_changed(&self, blob: BlobId, path: String) {
        if let Some(open) = self.lock_requests().get(&blob) {
            open.changed_source.send_replace(Some(path));
        }
    }
}

impl BlobWaiter {
    /// Resolves when the blob's source file is known to have changed. That ends the fetch at any
    /// stage.
    pub(super) fn wait_for_source_change(&self) -> impl Future<Output = FetchError> + use<> {
        let blob = self.blob.id;
        let mut changed = self.changed_source.clone();
        async move {
            let path = changed.wait_for(Option::is_some).await.ok().and_then(|path| path.clone());
            match path {
                Some(path) => FetchError::SourceChanged { blob, path },
                // The worker's loop has ended. The fetch notices that by itself.
                None => std::future::pending().await,
            }
        }
    }
}

impl HolderLookup for BlobWaiter {
    type Error = FetchError;

    async fn request_holders(&mut self, use_relay: bool) -> Result<(), FetchError> {
        let message = FromWorker::WantBlob { blob: self.blob, use_relay };
        let stopped = |_| FetchError::Stopped { blob: self.blob.id };
        self.requests.to_leader.send(message).await.map_err(stopped)
    }

    fn responses(&mut self) -> &mut HolderUpdates {
        &mut self.responses
    }

    fn no_holder_error(&self, why: NoHolderReason) -> FetchError {
        let blob = self.blob.id;
        match why {
            NoHolderReason::Leaderless(waited) => FetchError::Leaderless { blob, waited },
            NoHolderReason::NobodyHasIt(waited) => FetchError::NobodyHasIt { blob, waited },
            NoHolderReason::Stopped => FetchError::Stopped { blob },
        }
    }
}

impl Drop for BlobWaiter {
    fn drop(&mut self) {
        let mut open = self.requests.lock_requests();
        if let Some(entry) = open.get_mut(&self.blob.id) {
            entry.waiter_count -= 1;
            if entry.waiter_count == 0 {
                open.remove(&self.blob.id);
                // Tell the leader the result: the blob is here, or is no longer wanted.
                self.reporter.report_now(self.blob.id);
            }
        }
    }
}
