//! Fetches large results from the workers that keep them, on the thread of the
//! [`data_plane`](super::data_plane).
//!
//! ```text
//! session's loop ── FetchOrder ──► ResultFetcher ── fetch ──► Transfer ◄══► workers
//!       ▲                             │
//!       └────── wants, fetched ───────┘
//! ```
//!
//! The session's loop starts fetches, and relays messages between the fetches and the leader. The
//! loop is always notified when a fetch or this thread ends, even on failure, so no caller waits
//! forever.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::chain::chain;
use allhands_common::net::spawn::{JoinSet, spawn_blocking};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::data::Holder;
use allhands_transfer::inquiry::{FETCH_TIMEOUT, HolderInquiry, HolderUpdates, NoHolderReason};
use allhands_transfer::neighbours::Neighbours;
use allhands_transfer::node::{Fetch, FetchError as Unfetched, Transfer};
use allhands_transfer::obtain::{self, HolderLookup};
use allhands_transfer::store::BlobGuard;
use indicatif::HumanBytes;
use tokio::task::AbortHandle;

use super::Session;
use super::holdings::{HoldError, Holdings, ReceivedBlob};
use crate::progress::Progress;

/// A message to the fetcher.
#[derive(Debug)]
pub(super) enum FetchOrder {
    /// Fetch a whole result.
    FetchWhole(BlobRef),
    /// Fetch the bytes `range` of an array, and send the result to `reply`.
    FetchRange {
        result: BlobRef,
        range: Range<u64>,
        reply: SyncSender<Result<BlobGuard, LoadError>>,
    },
    /// Cancel the fetch of a whole result.
    Cancel(BlobId),
    /// The leader has reported which nodes hold `blob`, each with whether it has the whole blob.
    Holders { blob: BlobId, holders: Vec<(Holder, bool)> },
    /// The leader has given up on this blob.
    Lost(BlobId),
    /// The pending requests for holders were resent to a new leader.
    RequestsResent,
}

/// Why bytes of a result could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadError {
    /// No worker has the result any more.
    Lost(String),
    /// A retry may succeed.
    Transient(String),
}

impl LoadError {
    pub(super) fn into_text(self) -> String {
        match self {
            Self::Lost(why) | Self::Transient(why) => why,
        }
    }
}

impl From<FetchError> for LoadError {
    fn from(error: FetchError) -> Self {
        let why = chain(&error);
        match error {
            FetchError::NoHolders { .. } | FetchError::Transfer(Unfetched::BlobLost { .. }) => {
                Self::Lost(why)
            }
            FetchError::Leaderless { .. }
            | FetchError::Transfer(_)
            | FetchError::Hold(_)
            | FetchError::LocalCopyMissing { .. }
            | FetchError::Stopped { .. } => Self::Transient(why),
        }
    }
}

/// A fetched result, or why the fetch failed.
pub(super) type FetchedResult = Result<Arc<ReceivedBlob>, String>;

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(
        "the worker that stored the data is gone or has lost it (data id {:.8}, waited {} s)",
        blob.to_string(),
        waited.as_secs()
    )]
    NoHolders { blob: BlobId, waited: Duration },
    #[error(
        "the cluster's leader has not answered for {} s (data id {:.8})",
        waited.as_secs(),
        blob.to_string()
    )]
    Leaderless { blob: BlobId, waited: Duration },
    #[error(transparent)]
    Transfer(#[from] Unfetched),
    #[error(transparent)]
    Hold(#[from] HoldError),
    #[error(
        "the local copy has disappeared (data id {:.8}): check that nothing removes files in {}",
        blob.to_string(),
        allhands_store::scratch::temporary_parent().display()
    )]
    LocalCopyMissing { blob: BlobId },
    #[error("this program is disconnecting from the cluster (data id {:.8})", blob.to_string())]
    Stopped { blob: BlobId },
}

/// The places from which a result can be fetched: the network, or other processes on this machine.
#[derive(Debug, Clone)]
struct BlobSources {
    transfer: Transfer,
    /// The blob stores of other processes on this machine.
    neighbours: Option<Neighbours>,
}

/// Runs the fetches of large results.
#[derive(Debug)]
pub(super) struct ResultFetcher {
    sources: BlobSources,
    holdings: Holdings,
    session: Arc<Session>,
    whole_fetches: WholeFetches,
    whole_fetch_tasks: JoinSet<(BlobId, Result<Arc<ReceivedBlob>, FetchError>)>,
    /// Fetches of byte ranges. One blob may have several.
    range_fetches: SortedMap<(BlobId, u64), HolderInquiry>,
    range_fetch_tasks: JoinSet<(BlobId, u64)>,
    next_range_fetch_id: u64,
    has_fetched: bool,
}

impl ResultFetcher {
    pub(super) fn new(
        transfer: Transfer,
        neighbours: Option<Neighbours>,
        holdings: Holdings,
        session: Arc<Session>,
    ) -> Self {
        Self {
            sources: BlobSources { transfer, neighbours },
            holdings,
            session,
            whole_fetches: SortedMap::new(),
            whole_fetch_tasks: JoinSet::new(),
            range_fetches: SortedMap::new(),
            range_fetch_tasks: JoinSet::new(),
            next_range_fetch_id: 0,
            has_fetched: false,
        }
    }

    pub(super) fn handle(&mut self, order: FetchOrder) {
        match order {
            FetchOrder::FetchWhole(reference) => self.start_whole_fetch(reference),
            FetchOrder::Cancel(blob) => {
                if let Some((_, task)) = self.whole_fetches.remove(&blob) {
                    task.abort();
                }
            }
            FetchOrder::FetchRange { result, range, reply } => {
                self.start_range_fetch(result, range, reply)
            }
            FetchOrder::Holders { blob, holders } => {
                for inquiry in self.inquiries_about(blob) {
                    inquiry.publish(holders.clone());
                }
            }
            FetchOrder::Lost(blob) => {
                for inquiry in self.inquiries_about(blob) {
                    inquiry.publish_loss();
                }
            }
            FetchOrder::RequestsResent => {
                for (inquiry, _) in self.whole_fetches.values() {
                    inquiry.on_leader_changed();
                }
                for inquiry in self.range_fetches.values() {
                    inquiry.on_leader_changed();
                }
            }
        }
    }

    fn inquiries_about(&self, blob: BlobId) -> impl Iterator<Item = &HolderInquiry> {
        let of_ranges = self.range_fetches.range((blob, 0)..=(blob, u64::MAX)).map(|(_, it)| it);
        of_ranges.chain(self.whole_fetches.get(&blob).map(|(inquiry, _)| inquiry))
    }

    /// Later results arrive while the program has earlier ones to work on.
    fn watch_if_first(&mut self, bytes: u64) -> Option<Progress> {
        let is_first = !std::mem::replace(&mut self.has_fetched, true);
        let line = || format!("fetching a large result from the workers: {}", HumanBytes(bytes));
        is_first.then(|| Progress::begin(line()))
    }

    fn start_whole_fetch(&mut self, reference: BlobRef) {
        let blob = reference.id;
        let inquiry = HolderInquiry::default();
        let responses = inquiry.subscribe();
        let received = self.holdings.receive(blob);
        let sources = self.sources.clone();
        let session = Arc::clone(&self.session);
        let progress = self.watch_if_first(reference.bytes);
        let task = self.whole_fetch_tasks.spawn(async move {
            let _progress = progress;
            (blob, fetch_whole(reference, received, sources, session, responses).await)
        });
        if let Some((_, before)) = self.whole_fetches.insert(blob, (inquiry, task)) {
            before.abort();
        }
    }

    fn start_range_fetch(
        &mut self,
        result: BlobRef,
        range: Range<u64>,
        reply: SyncSender<Result<BlobGuard, LoadError>>,
    ) {
        let key = (result.id, self.next_range_fetch_id);
        self.next_range_fetch_id += 1;
        let inquiry = HolderInquiry::default();
        let session = Arc::clone(&self.session);
        let responses = inquiry.subscribe();
        let want = HolderQuery { blob: result, session, responses };
        self.range_fetches.insert(key, inquiry);
        let sources = self.sources.clone();
        let progress = self.watch_if_first(range.end - range.start);
        self.range_fetch_tasks.spawn(async move {
            let loaded = fetch_into_store(result, Some(range), sources, want).await;
            drop(progress);
            // The channel has room for this single response.
            _ = reply.try_send(loaded.map_err(LoadError::from));
            key
        });
    }

    /// Waits until a fetch ends. Never returns if none is running.
    pub(super) async fn join_next(&mut self) {
        tokio::select! {
            () = join_whole_fetches(&mut self.whole_fetch_tasks, &mut self.whole_fetches, &self.session) => {}
            Some(ended) = self.range_fetch_tasks.join_next() => match ended {
                Ok(key) => _ = self.range_fetches.remove(&key),
                // The range fetch panicked, which closed its caller's channel. Its entry stays in
                // `range_fetches`.
                Err(error) => tracing::error!(
                    %error,
                    "a tokio task that downloads results panicked; this is a bug in allhands"
                ),
            },
        }
    }
}

/// Results that are being fetched whole.
type WholeFetches = SortedMap<BlobId, (HolderInquiry, AbortHandle)>;

/// Reports each fetch of a whole result to the session as it ends. This future never completes.
async fn join_whole_fetches(
    running: &mut JoinSet<(BlobId, Result<Arc<ReceivedBlob>, FetchError>)>,
    open: &mut WholeFetches,
    session: &Session,
) {
    loop {
        match running.join_next_with_id().await {
            Some(Ok((task, (blob, result)))) => {
                if open.get(&blob).is_some_and(|(_, open)| open.id() == task) {
                    open.remove(&blob);
                    session.report_fetched(blob, result.map_err(LoadError::from));
                }
            }
            // The fetch was cancelled, or it panicked. A panicked fetch is still listed in `open`,
            // and its failure must be reported.
            Some(Err(error)) => {
                let found = open.iter().find(|(_, (_, task))| task.id() == error.id());
                if let Some(blob) = found.map(|(blob, _)| *blob) {
                    open.remove(&blob);
                    session.report_fetched(blob, Err(LoadError::Transient(error.to_string())));
                }
            }
            None => std::future::pending().await,
        }
    }
}

impl Drop for ResultFetcher {
    fn drop(&mut self) {
        for blob in std::mem::take(&mut self.whole_fetches).into_keys() {
            self.session.report_fetched(blob, Err(FetchError::Stopped { blob }.into()));
        }
    }
}

/// A query to the leader for the nodes that hold a blob. Dropping this value cancels the query.
#[derive(Debug)]
struct HolderQuery {
    blob: BlobRef,
    session: Arc<Session>,
    responses: HolderUpdates,
}

async fn fetch_whole(
    reference: BlobRef,
    received: ReceivedBlob,
    sources: BlobSources,
    session: Arc<Session>,
    responses: HolderUpdates,
) -> Result<Arc<ReceivedBlob>, FetchError> {
    let blob = reference.id;
    let received = match check_complete(received).await? {
        Ok(received) => return Ok(received),
        Err(received) => received,
    };
    let want = HolderQuery { blob: reference, session, responses };
    let _hold = fetch_into_store(reference, None, sources, want).await?;
    check_complete(received).await?.map_err(|_| FetchError::LocalCopyMissing { blob })
}

/// Fetches the range `byte_range` of a blob into the store, or the whole blob if `byte_range` is
/// `None`. Tries processes on this machine first, and then the nodes that the leader reports.
async fn fetch_into_store(
    reference: BlobRef,
    byte_range: Option<Range<u64>>,
    BlobSources { transfer, neighbours }: BlobSources,
    mut want: HolderQuery,
) -> Result<BlobGuard, FetchError> {
    let BlobRef { id: blob, bytes: blob_bytes } = reference;
    if let Some(neighbours) = neighbours
        && let Some(in_use) =
            neighbours.fetch(reference, byte_range.clone().unwrap_or(0..blob_bytes)).await
    {
        return Ok(BlobGuard::new(in_use));
    }
    want.request_holders(false).await?;
    let fetch = Fetch { blob, blob_bytes, byte_range, holders: Vec::new(), timeout: FETCH_TIMEOUT };
    obtain::obtain(&transfer, &fetch, &mut want).await
}

/// Returns `Ok(Ok(_))` if the whole blob is in the store. Otherwise hands `received` back as
/// `Ok(Err(_))`.
async fn check_complete(
    mut received: ReceivedBlob,
) -> Result<Result<Arc<ReceivedBlob>, ReceivedBlob>, FetchError> {
    let checked = spawn_blocking(move || {
        Ok(match received.complete_blob()?.is_some() {
            true => Ok(Arc::new(received)),
            false => Err(received),
        })
    });
    match checked.await {
        Ok(checked) => checked,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

impl HolderLookup for HolderQuery {
    type Error = FetchError;

    async fn request_holders(&mut self, pass_on: bool) -> Result<(), FetchError> {
        self.session.request_holders(self.blob, pass_on);
        Ok(())
    }

    fn responses(&mut self) -> &mut HolderUpdates {
        &mut self.responses
    }

    fn no_holder_error(&self, why: NoHolderReason) -> FetchError {
        let blob = self.blob.id;
        match why {
            NoHolderReason::Leaderless(waited) => FetchError::Leaderless { blob, waited },
            NoHolderReason::NobodyHasIt(waited) => FetchError::NoHolders { blob, waited },
            NoHolderReason::Stopped => FetchError::Stopped { blob },
        }
    }
}

impl Drop for HolderQuery {
    fn drop(&mut self) {
        self.session.cancel_holder_request(self.blob.id);
    }
}
