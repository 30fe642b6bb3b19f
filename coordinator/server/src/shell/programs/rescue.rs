//! Stores the blobs of draining workers that no other node can take.
//!
//! A program is a blob too, so these share the programs' directory and routes: the relay serves
//! them, and coordinators fetch them from each other.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allhands_common::blob::{BlobRef, Manifest};
use allhands_common::id::WorkerId;
use allhands_common::net::spawn::spawn_blocking;
use allhands_common::program::{Piece, ProgramId};
use allhands_common::wire::data::Holder;
use allhands_scheduler::{Event, Requester};
use allhands_store::program::{self, Assembly};
use allhands_store::scratch::free_bytes;
use allhands_transfer::store::{ChunkLookup, ChunkStore};
use futures_util::future::select_all;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::WorkDone;
use super::store::verify_file;
use crate::peers::OtherCoordinators;
use crate::shell::Shell;

/// The disk space that is left to the log, without which the coordinator would stop.
const RESERVED_BYTES: u64 = 1 << 30;

/// How long draining workers are kept for the sake of a second copy, and how often the leader looks
/// for one. Workers wait 30 s for the next transfer.
const SECOND_COPY_TIMEOUT: Duration = Duration::from_secs(20);
const SECOND_COPY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Limits the fetches from other coordinators, which share a socket with Raft.
static PEER_FETCH_PERMITS: Semaphore = Semaphore::const_new(2);

const fn file_id(blob: BlobRef) -> ProgramId {
    ProgramId(blob.id.0)
}

impl Shell {
    /// Copies a blob from the workers that have it.
    pub(crate) fn rescue_blob(&mut self, blob: BlobRef, from: Vec<(WorkerId, Holder, bool)>) {
        let Some(source) = self.open_relay(blob, from, Vec::new()).map(|(_, store)| store) else {
            return self.events.push(Event::RescueCopyEnded { blob, is_stored: false });
        };
        self.start_copy(blob, async move |dir| {
            spawn_blocking(move || copy_from_workers(&*source, blob, &dir)).await?
        });
    }

    /// Gets a blob that the log now lists, or deletes one that it no longer lists.
    pub(crate) fn on_rescue_changed(&mut self, blob: BlobRef, is_kept: bool) {
        if is_kept && self.is_leader() {
            let others = self.programs.other_coordinators.clone().filter(|it| !it.ids.is_empty());
            self.programs.background_tasks.spawn(async move {
                if let Some(others) = others {
                    _ = timeout(SECOND_COPY_TIMEOUT, wait_for_second_copy(&others, blob)).await;
                }
                WorkDone::Replicated { blob }
            });
        }
        let Some(store) = &mut self.programs.store else { return };
        let id = file_id(blob);
        if is_kept && !store.contains(id) {
            self.load_rescued(blob);
        } else if !is_kept && self.state.jobs.values().all(|job| job.program.id != id) {
            store.remove(id);
        }
    }

    pub(crate) fn serve_rescued(&mut self, to: Requester, blob: BlobRef) {
        match self.programs.store.as_ref().and_then(|store| store.manifest(file_id(blob))) {
            Some(manifest) => self.relay_file(to, &manifest),
            None => {
                self.load_rescued(blob);
                self.programs.rescue_copies.entry(blob).or_default().insert(to);
            }
        }
    }

    fn load_rescued(&mut self, blob: BlobRef) {
        let others = self.programs.other_coordinators.clone();
        self.start_copy(blob, async move |dir| copy_from_coordinators(others, blob, dir).await);
    }

    /// Runs `copy`, unless the blob is on its way, or its file is here and intact.
    fn start_copy<F>(&mut self, blob: BlobRef, copy: impl FnOnce(PathBuf) -> F + Send + 'static)
    where
        F: Future<Output = io::Result<Arc<Manifest>>> + Send,
    {
        let copies = &mut self.programs.rescue_copies;
        let Some(store) = self.programs.store.as_ref().filter(|_| !copies.contains_key(&blob))
        else {
            return;
        };
        copies.entry(blob).or_default();
        let incoming_bytes = copies.keys().map(|blob| blob.bytes).sum();
        let dir = store.dir().to_owned();
        let path = store.path(file_id(blob));
        let work = async move {
            match spawn_blocking(move || find_or_check_room(&path, blob, incoming_bytes)).await?? {
                Some(manifest) => Ok(manifest),
                None => copy(dir).await,
            }
        };
        self.programs
            .background_tasks
            .spawn(async move { WorkDone::Rescued { blob, result: work.await } });
    }

    pub(super) fn on_rescue_copy_ended(
        &mut self,
        blob: BlobRef,
        result: io::Result<Arc<Manifest>>,
    ) {
        let waiting = self.programs.rescue_copies.remove(&blob).unwrap_or_default();
        let is_needed = self.is_leader() || self.state.rescued_blobs.contains(&blob);
        let Some(store) = &mut self.programs.store else { return };
        self.events.push(Event::RescueCopyEnded { blob, is_stored: result.is_ok() });
        match result {
            Ok(manifest) if is_needed => {
                store.add_verified(manifest);
                for to in waiting {
                    self.serve_rescued(to, blob);
                }
            }
            Ok(_) => self.on_rescue_changed(blob, false),
            Err(error) => {
                _ = std::fs::remove_file(store.path(file_id(blob)).with_extension("part"));
                if is_needed {
                    tracing::warn!(blob = %blob.id, %error, "cannot keep the data of a drained worker");
                }
            }
        }
    }
}

/// Returns the manifest of the blob's file, if that is intact. Blocks on the disk.
///
/// # Errors
/// There is no such file, and no room for all `incoming_bytes`.
fn find_or_check_room(
    path: &Path,
    blob: BlobRef,
    incoming_bytes: u64,
) -> io::Result<Option<Arc<Manifest>>> {
    let found = verify_file(path, file_id(blob)).ok().flatten();
    if found.is_none() && free_bytes(path)? < RESERVED_BYTES + incoming_bytes {
        return Err(io::Error::other("the coordinator's disk would have less than 1 GiB left"));
    }
    Ok(found)
}

/// Blocks until the blob is on the disk.
fn copy_from_workers(
    source: &dyn ChunkStore,
    blob: BlobRef,
    dir: &Path,
) -> io::Result<Arc<Manifest>> {
    let unsent = || io::Error::other("no worker has sent it");
    let manifest = source.manifest(blob.id).map_err(io::Error::other)?.ok_or_else(unsent)?;
    let manifest = program::encode_manifest(&manifest)?;
    let assembly = Assembly::begin_unrelated(dir, file_id(blob), &manifest, blob.bytes)
        .map_err(io::Error::other)?;
    for chunk in assembly.missing_chunks() {
        let ChunkLookup::Intact(bytes) = source.read(blob.id, chunk).map_err(io::Error::other)?
        else {
            return Err(unsent());
        };
        assembly.add_chunk(chunk, bytes).map_err(io::Error::other)?;
    }
    assembly.finish()
}

/// Polls, because coordinators do not report their copies. The caller limits the time.
async fn wait_for_second_copy(others: &OtherCoordinators, blob: BlobRef) {
    // One coordinator that is down must not keep the leader from asking the others.
    let polls = others.ids.iter().map(|other| {
        Box::pin(async move {
            while !matches!(
                others.peers.fetch_program(*other, file_id(blob), Piece::Manifest).await,
                Ok(Some(_))
            ) {
                sleep(SECOND_COPY_POLL_INTERVAL).await;
            }
        })
    });
    select_all(polls).await;
}

async fn copy_from_coordinators(
    others: Option<Arc<OtherCoordinators>>,
    blob: BlobRef,
    dir: PathBuf,
) -> io::Result<Arc<Manifest>> {
    let missing = || io::Error::other("no other coordinator has it");
    let _permit = PEER_FETCH_PERMITS.acquire().await;
    let id = file_id(blob);
    let begin = move |manifest: &[u8]| Assembly::begin_unrelated(&dir, id, manifest, blob.bytes);
    others.ok_or_else(missing)?.fetch(id, Arc::new(begin), None).await?.ok_or_else(missing)
}
