//! Downloads a tree of a program's files. It asks the program which blobs hold the tree's packs
//! (archives), fetches those blobs, and unpacks them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use allhands_agent::SpawnParams;
use allhands_common::blob::BlobRef;
use allhands_common::chain::chain;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{JobId, PackId, TreeId};
use allhands_common::net::spawn::JoinSet;
use allhands_common::wire::tree::{FromProgram, LISTING_PACK_ID, ToProgram};
use allhands_common::wire::worker::FromWorker;
use allhands_store::blobs::Claim;
use allhands_store::tree::shelf::{Key, ShelfItem};
use allhands_store::tree::{ListedPack, Listing, digest, pack};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep_until};

use super::{TreeError, Trees};
use crate::blocking::run_blocking;
use crate::fetch::Fetcher;

/// The first and the longest pause between requests.
const REQUEST_PAUSE_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(250));

/// The limit on packs in flight. Packs are usually small, and each takes several round trips.
const PACKS_IN_FLIGHT_MAX: usize = 32;

/// The most packs in one request. Requests must stay small, because every worker sends them
/// repeatedly.
const PACKS_PER_REQUEST_MAX: usize = 256;

pub(super) struct Download<'a> {
    trees: &'a Trees,
    owner: &'a str,
    job: JobId,
    tree: TreeId,
    responses: broadcast::Receiver<(JobId, FromProgram)>,
    /// The blobs of the packs, as far as they are known.
    blobs: HashMap<PackId, BlobRef>,
    next_request_at: Instant,
    pause: Duration,
}

impl<'a> Download<'a> {
    pub(super) fn new(trees: &'a Trees, spawn: &'a SpawnParams, tree: TreeId) -> Self {
        let owner = &*spawn.owner;
        let job = spawn.first_job;
        let responses = trees.responses.subscribe();
        let blobs = HashMap::default();
        let next_request_at = Instant::now();
        let pause = REQUEST_PAUSE_BOUNDS.0;
        Self { trees, owner, job, tree, responses, blobs, next_request_at, pause }
    }

    /// Fetches the tree's listing. `kept` is the listing's blob if that is already known, because
    /// the cluster stores the tree for a detached job.
    pub(super) async fn fetch_listing(
        &mut self,
        kept: Option<BlobRef>,
    ) -> Result<Listing, TreeError> {
        self.blobs.extend(kept.map(|blob| (LISTING_PACK_ID, blob)));
        while !self.blobs.contains_key(&LISTING_PACK_ID) {
            self.poll_program(vec![LISTING_PACK_ID], 0).await?;
        }
        let fetcher = self.trees.fetcher.clone();
        let (listing, blobs) =
            fetch_and_read(fetcher, self.blobs[&LISTING_PACK_ID], pack::decode_listing).await?;
        self.blobs.extend(listing.packs.iter().map(|pack| pack.id).zip(blobs));
        Ok(listing)
    }

    /// All packs of the listing, unpacked.
    pub(super) async fn fetch_packs(
        &mut self,
        listing: &Listing,
    ) -> Result<Vec<Arc<ShelfItem>>, TreeError> {
        let shelf = Arc::clone(&self.trees.shelf);
        let all: Vec<_> = listing.packs.iter().map(|pack| (*pack, self.pack_key(pack))).collect();
        let find = move |(pack, key): (ListedPack, Key)| shelf.get(&key).ok_or(pack);
        let found: Vec<_> = run_blocking(move || all.into_iter().map(find).collect()).await;
        let mut unknown: Vec<ListedPack> =
            found.iter().filter_map(|one| one.clone().err()).collect();
        let mut here: Vec<Arc<ShelfItem>> = found.into_iter().flatten().collect();
        let mut missing_bytes: u64 = unknown.iter().map(|pack| pack.disk_bytes).sum();
        let store = self.trees.store.clone();
        let room = run_blocking(move || store.claim(missing_bytes)).await;
        let mut room = room.map_err(|error| TreeError::Unusable(chain(&error)))?;
        tracing::info!(packs = unknown.len(), bytes = missing_bytes, "fetching a program's files");
        let mut known = VecDeque::new();
        let mut running = JoinSet::new();
        let is_kept = unknown.iter().all(|pack| self.blobs.contains_key(&pack.id));
        self.next_request_at = Instant::now();
        self.pause = REQUEST_PAUSE_BOUNDS.0;
        loop {
            known.extend(unknown.extract_if(.., |pack| self.blobs.contains_key(&pack.id)));
            while running.len() < PACKS_IN_FLIGHT_MAX
                && let Some(pack) = known.pop_front()
            {
                running.spawn_local(self.unpack(pack, room.split_off(pack.disk_bytes)));
            }
            if unknown.is_empty() && running.is_empty() {
                self.send_request(Vec::new(), 0).await;
                return Ok(here);
            }
            let wanted = unknown.iter().take(PACKS_PER_REQUEST_MAX).map(|pack| pack.id).collect();
            tokio::select! {
                Some(done) = running.join_next() => {
                    let (item, bytes) = done.map_err(io::Error::other)??;
                    here.push(item);
                    missing_bytes -= bytes;
                }
                // Even a request for no packs is sent, because it reports progress to the program.
                asked = self.poll_program(wanted, missing_bytes) => match asked {
                    Err(_) if is_kept => {}
                    asked => asked?,
                },
            }
        }
    }

    fn pack_key(&self, pack: &ListedPack) -> Key {
        digest(&(self.owner, pack.id))
    }

    fn unpack(
        &self,
        pack: ListedPack,
        room: Claim,
    ) -> impl Future<Output = Result<(Arc<ShelfItem>, u64), TreeError>> + use<> {
        let shelf = Arc::clone(&self.trees.shelf);
        let key = self.pack_key(&pack);
        let store = self.trees.store.clone();
        let unpack =
            move |blob: &[u8]| Ok((shelf.unpack(key, pack, blob, room, &store)?, pack.disk_bytes));
        fetch_and_read(self.trees.fetcher.clone(), self.blobs[&pack.id], unpack)
    }

    /// Handles the next response, or requests `packs` if that is due first. Cancel-safe.
    async fn poll_program(
        &mut self,
        packs: Vec<PackId>,
        missing_bytes: u64,
    ) -> Result<(), TreeError> {
        let response = tokio::select! {
            response = self.responses.recv() => response.ok(),
            () = sleep_until(self.next_request_at) => {
                self.send_request(packs, missing_bytes).await;
                self.next_request_at = Instant::now() + self.pause;
                self.pause = REQUEST_PAUSE_BOUNDS.1.min(self.pause * 5 / 4);
                None
            }
        };
        match response {
            Some((_, FromProgram::Packs { tree, blobs })) if tree == self.tree => {
                self.blobs.extend(blobs);
            }
            Some((_, FromProgram::Failed { tree, cause })) if tree == self.tree => {
                return Err(TreeError::SendFailed(cause));
            }
            // Check the job too, because another job with the same tree may have ended while this
            // job's program is still reachable.
            Some((job, FromProgram::Unreachable { tree, cause }))
                if (job, tree) == (self.job, self.tree) =>
            {
                return Err(TreeError::Unusable(cause));
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    async fn send_request(&self, packs: Vec<PackId>, missing_bytes: u64) {
        let want = ToProgram::Want { tree: self.tree, packs, missing_bytes };
        self.trees.fetcher.send(FromWorker::Tree(self.job, want)).await;
    }
}

/// Fetches a blob, and calls `take` with its bytes on a blocking thread.
async fn fetch_and_read<T: Send + 'static>(
    fetcher: Fetcher,
    blob: BlobRef,
    take: impl FnOnce(&[u8]) -> io::Result<T> + Send + 'static,
) -> Result<T, TreeError> {
    let fetched = fetcher.fetch(blob.id, blob.bytes, 0..blob.bytes).await;
    let hold = fetched.map_err(|error| TreeError::Failed(chain(&error)))?;
    let take = move || {
        let _hold = hold;
        let stored = fetcher.store().get_partial(&blob.id).ok_or(io::ErrorKind::NotFound)?;
        take(&stored.map(0..blob.bytes).map_err(|error| io::Error::other(chain(&error)))?)
    };
    Ok(run_blocking(take).await?)
}
