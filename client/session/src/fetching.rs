//! Fetches large results from the workers that keep them, on the thread of the
//! [`data_plane`](super::data_plane).
//!
//! ```text
//! session's loop ── FetchOrder ──► Fetching ── fetch ──► Transfer ◄══► workers
//!       ▲                             │
//!       └────── wants, fetched ───────┘
//! ```
//!
//! The session's loop starts fetches, and relays their requests to the leader and its responses.
//! The loop is notified however a fetch or this thread ends, so no caller waits forever.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::chain::chain;
use allhands_common::wire::data::Holder;
use allhands_transfer::inquiry::{FETCH_TIMEOUT, HolderUpdates, Inquiry, NoHolder};
use allhands_transfer::neighbours::Neighbours;
use allhands_transfer::node::{Fetch, FetchError as Unfetched, Transfer};
use allhands_transfer::obtain::{self, HolderLookup};
use allhands_transfer::store::BlobGuard;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};

use super::Session;
use super::holdings::{HoldError, Holdings, ReceivedBlob};

/// A message to the fetcher.
#[derive(Debug)]
pub(super) enum FetchOrder {
    /// Fetch a whole result.
    Fetch(BlobRef),
    /// Fetch the bytes `range` of an array, and send the result to `reply`.
    Load { result: BlobRef, range: Range<u64>, reply: SyncSender<Result<BlobGuard, LoadError>> },
    /// Cancel the fetch of a whole result.
    Cancel(BlobId),
    /// The leader has named the holders of `blob`.
    Holders { blob: BlobId, holders: Vec<(Holder, bool)> },
    /// The pending requests for holders were resent to a new leader.
    RequestsResent,
}

/// Why bytes of a result could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadError {
    /// No holder is left.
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
        std::env::temp_dir().display()
    )]
    LocalCopyMissing { blob: BlobId },
    #[error("this program is disconnecting from the cluster (data id {:.8})", blob.to_string())]
    Stopped { blob: BlobId },
}

/// The sources of results.
#[derive(Debug, Clone)]
struct Sources {
    transfer: Transfer,
    /// Other stores of this machine.
    neighbours: Option<Neighbours>,
}

/// The results that are being fetched.
#[derive(Debug)]
pub(super) struct Fetching {
    sources: Sources,
    holdings: Holdings,
    session: Arc<Session>,
    whole_fetches: WholeFetches,
    running: JoinSet<(BlobId, Result<Arc<ReceivedBlob>, FetchError>)>,
    /// Fetches of byte ranges. One blob may have several.
    loads: BTreeMap<(BlobId, u64), Inquiry>,
    loading: JoinSet<(BlobId, u64)>,
    next_load: u64,
}

impl Fetching {
    pub(super) fn new(
        transfer: Transfer,
        neighbours: Option<Neighbours>,
        holdings: Holdings,
        session: Arc<Session>,
    ) -> Self {
        Self {
            sources: Sources { transfer, neighbours },
            holdings,
            session,
            whole_fetches: BTreeMap::new(),
            running: JoinSet::new(),
            loads: BTreeMap::new(),
            loading: JoinSet::new(),
            next_load: 0,
        }
    }

    pub(super) fn handle(&mut self, order: FetchOrder) {
        match order {
            FetchOrder::Fetch(reference) => self.fetch(reference),
            FetchOrder::Cancel(blob) => {
                if let Some((_, task)) = self.whole_fetches.remove(&blob) {
                    task.abort();
                }
            }
            FetchOrder::Load { result, range, reply } => self.load(result, range, reply),
            FetchOrder::Holders { blob, holders } => {
                if let Some((inquiry, _)) = self.whole_fetches.get(&blob) {
                    inquiry.publish(holders.clone());
                }
                for (_, inquiry) in self.loads.range((blob, 0)..=(blob, u64::MAX)) {
                    inquiry.publish(holders.clone());
                }
            }
            FetchOrder::RequestsResent => {
                for (inquiry, _) in self.whole_fetches.values() {
                    inquiry.on_leader_changed();
                }
                for inquiry in self.loads.values() {
                    inquiry.on_leader_changed();
                }
            }
        }
    }

    fn fetch(&mut self, reference: BlobRef) {
        let blob = reference.id;
        let inquiry = Inquiry::default();
        let responses = inquiry.subscribe();
        let received = self.holdings.receive(blob);
        let sources = self.sources.clone();
        let session = Arc::clone(&self.session);
        let task = self.running.spawn(async move {
            (blob, fetch(reference, received, sources, session, responses).await)
        });
        if let Some((_, before)) = self.whole_fetches.insert(blob, (inquiry, task)) {
            before.abort();
        }
    }

    fn load(
        &mut self,
        result: BlobRef,
        range: Range<u64>,
        reply: SyncSender<Result<BlobGuard, LoadError>>,
    ) {
        let key = (result.id, self.next_load);
        self.next_load += 1;
        let inquiry = Inquiry::default();
        let session = Arc::clone(&self.session);
        let responses = inquiry.subscribe();
        let want = HolderQuery { blob: result, session, responses };
        self.loads.insert(key, inquiry);
        let sources = self.sources.clone();
        self.loading.spawn(async move {
            let loaded = obtain(result, Some(range), sources, want).await;
            // The channel has room for this one answer.
            _ = reply.try_send(loaded.map_err(LoadError::from));
            key
        });
    }

    /// Waits until a fetch ends. Never returns if none is running.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            () = join_whole_fetches(&mut self.running, &mut self.whole_fetches, &self.session) => {}
            Some(ended) = self.loading.join_next() => match ended {
                Ok(key) => _ = self.loads.remove(&key),
                // The load panicked, which closed its caller's channel. Its inquiry stays in
                // `loads`.
                Err(error) => tracing::error!(
                    %error,
                    "a tokio task that downloads results panicked; this is a bug in allhands"
                ),
            },
        }
    }
}

/// Results that are being fetched whole.
type WholeFetches = BTreeMap<BlobId, (Inquiry, AbortHandle)>;

/// Waits for the end of the fetch of a whole result.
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
            // The fetch was cancelled, or it panicked. After a panic it is still open, and must be
            // reported.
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

impl Drop for Fetching {
    fn drop(&mut self) {
        for blob in std::mem::take(&mut self.whole_fetches).into_keys() {
            self.session.report_fetched(blob, Err(FetchError::Stopped { blob }.into()));
        }
    }
}

/// A query to the leader for the holders of a blob. Dropping this ends it.
#[derive(Debug)]
struct HolderQuery {
    blob: BlobRef,
    session: Arc<Session>,
    responses: HolderUpdates,
}

async fn fetch(
    reference: BlobRef,
    received: ReceivedBlob,
    sources: Sources,
    session: Arc<Session>,
    responses: HolderUpdates,
) -> Result<Arc<ReceivedBlob>, FetchError> {
    let blob = reference.id;
    let received = match complete(received).await? {
        Ok(received) => return Ok(received),
        Err(received) => received,
    };
    let want = HolderQuery { blob: reference, session, responses };
    let _hold = obtain(reference, None, sources, want).await?;
    complete(received).await?.map_err(|_| FetchError::LocalCopyMissing { blob })
}

/// Fetches `bytes` of a blob (`None`: all) into the store, from a process on this machine or from
/// holders that the leader names.
async fn obtain(
    reference: BlobRef,
    bytes: Option<Range<u64>>,
    Sources { transfer, neighbours }: Sources,
    mut want: HolderQuery,
) -> Result<BlobGuard, FetchError> {
    let BlobRef { id: blob, bytes: length } = reference;
    if let Some(neighbours) = neighbours
        && let Some(in_use) = neighbours.fetch(reference, bytes.clone().unwrap_or(0..length)).await
    {
        return Ok(BlobGuard::new(in_use));
    }
    want.request_holders(false).await?;
    let fetch = Fetch { blob, length, bytes, holders: Vec::new(), timeout: FETCH_TIMEOUT };
    obtain::obtain(&transfer, &fetch, &mut want).await
}

/// Returns `Ok(Ok(_))` if the whole blob is in the store. Otherwise hands `received` back as
/// `Ok(Err(_))`.
async fn complete(
    mut received: ReceivedBlob,
) -> Result<Result<Arc<ReceivedBlob>, ReceivedBlob>, FetchError> {
    let checked = spawn_blocking(move || {
        Ok(match received.complete()?.is_some() {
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

    fn no_holder_error(&self, why: NoHolder) -> FetchError {
        let blob = self.blob.id;
        match why {
            NoHolder::Leaderless(waited) => FetchError::Leaderless { blob, waited },
            NoHolder::NobodyHasIt(waited) => FetchError::NoHolders { blob, waited },
            NoHolder::Stopped => FetchError::Stopped { blob },
        }
    }
}

impl Drop for HolderQuery {
    fn drop(&mut self) {
        self.session.cancel_holder_request(self.blob.id);
    }
}
