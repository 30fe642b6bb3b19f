//! Refetches a chunk that was found damaged while serving it.
//!
//! The peer that requested the damaged chunk will soon get it from another holder, so this node
//! fetches it back from that peer. In case that fails, the damage is also reported to the node's
//! owner, which may know other holders ([`Transfer::fetch`](super::Transfer)).

use std::sync::Arc;
use std::time::Duration;

use allhands_common::blob::BlobId;
use allhands_common::chain::chain;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::data::Holder;
use tokio::sync::{mpsc, oneshot};

use super::shell::{Input, NewWant};
use super::store_io::{self, Store};
use super::{Fetch, WantIdGenerator};

/// The most concurrent repairs. Other damaged chunks are repaired when they are requested again.
const REPAIRS_MAX: usize = 64;

/// How many times the chunk is requested. Early tries may fail, because the peer has to fetch the
/// chunk itself first.
const TRIES_MAX: u32 = 10;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long one try may take.
const TRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The chunks that are being repaired.
#[derive(Debug, Default)]
pub(super) struct Repairs(SortedSet<(BlobId, u32)>);

impl Repairs {
    /// Registers a repair. Returns `false` if it is already running, or too many are.
    pub(super) fn begin(&mut self, blob: BlobId, chunk: u32) -> bool {
        self.0.len() < REPAIRS_MAX && self.0.insert((blob, chunk))
    }

    pub(super) fn end(&mut self, blob: BlobId, chunk: u32) {
        self.0.remove(&(blob, chunk));
    }
}

/// Fetches one chunk from `holder`, with retries, then reports that the repair has ended.
pub(super) async fn run(
    blob: BlobId,
    chunk: u32,
    holder: Holder,
    store: Store,
    want_ids: WantIdGenerator,
    inputs: mpsc::Sender<Input>,
) {
    for _ in 0..TRIES_MAX {
        match refetch_chunk(blob, chunk, holder.clone(), store.clone(), &want_ids, &inputs).await {
            Ok(()) => {
                tracing::info!(%blob, chunk, "a damaged chunk was fetched again");
                break;
            }
            Err(error) => {
                let error = chain(&*error);
                tracing::warn!(%blob, chunk, error, "cannot refetch a damaged chunk");
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    // Sending fails only if the node's event loop has ended.
    let _ = inputs.send(Input::RepairEnded { blob, chunk }).await;
}

async fn refetch_chunk(
    blob: BlobId,
    chunk: u32,
    holder: Holder,
    store: Store,
    want_ids: &WantIdGenerator,
    inputs: &mpsc::Sender<Input>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let Some(manifest) = store_io::manifest(Arc::clone(&store), blob).await? else { return Ok(()) };
    let byte_range = manifest.chunk_byte_range(chunk);
    let local_blob = store_io::open_existing(store, blob, byte_range.clone()).await?;
    let (result_sender, outcome) = oneshot::channel();
    let blob_bytes = manifest.bytes();
    let fetch = Fetch {
        blob,
        blob_bytes,
        byte_range,
        holders: vec![(holder, false)],
        timeout: TRY_TIMEOUT,
    };
    let new = NewWant {
        want: want_ids.next(),
        fetch,
        local_blob,
        is_repair: true,
        is_pipelined: false,
        result_sender,
    };
    inputs.send(Input::Want(Box::new(new))).await?;
    outcome.await??;
    Ok(())
}
