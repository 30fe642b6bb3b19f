//! The follower's side of a snapshot transfer. Only one transfer runs at a time, so a new transfer
//! cancels the previous one.
//!
//! The state file goes to a scratch directory. Segments go straight into the live store, although
//! the state does not refer to them yet. Installing checks, syncs and publishes everything before
//! openraft is told. A crash before that loses only the transfer.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use allhands_server::segments::{CheckDepth, SegmentHead, Segments};
use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::spawn_blocking;

use super::machine::Machine;
use super::message::{MISSING_SEGMENTS_MAX, PeerReply, Refusal, malformed};
use super::snapshot::{SnapshotFile, SnapshotHandle, Snapshots};
use super::types::{NodeId, TypeConfig, Vote};

type Raft = openraft::Raft<TypeConfig, Machine>;

/// The largest state file that is accepted. It allows 64 bytes for each of 64 million segment
/// descriptors.
const STATE_FILE_BYTES_MAX: u64 = 4 << 30;

/// Receives snapshots from the leader, and tracks the transfer in progress.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    segments: Segments,
    snapshots: Snapshots,
    transfer: Mutex<Option<Transfer>>,
}

#[derive(Debug)]
struct Transfer {
    from: NodeId,
    number: u64,
    scratch_dir: PathBuf,
    file: Arc<File>,
    file_bytes: u64,
    received_bytes: u64,
    /// The segments that the state file lists. They are parsed once the file is complete.
    segment_heads: Option<Arc<Vec<SegmentHead>>>,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        // A failure only wastes disk space, because the next start removes unpublished directories.
        if let Err(error) = fs::remove_dir_all(&self.scratch_dir) {
            tracing::warn!(scratch = ?self.scratch_dir, %error, "cannot remove the temporary files of a snapshot transfer");
        }
    }
}

impl SnapshotReceiver {
    pub(crate) fn new(segments: Segments, snapshots: Snapshots) -> Self {
        Self { segments, snapshots, transfer: Mutex::new(None) }
    }

    pub(crate) async fn begin(
        &self,
        from: NodeId,
        number: u64,
        file_bytes: u64,
    ) -> Result<PeerReply, Refusal> {
        if file_bytes > STATE_FILE_BYTES_MAX {
            return Err(malformed(format!(
                "the snapshot's state file is too large: {file_bytes} bytes"
            )));
        }
        let mut current = self.transfer.lock().await;
        *current = None;
        let scratch_dir = self.snapshots.create_scratch_dir("incoming").map_err(stopped_refusal)?;
        let file =
            File::options().read(true).write(true).create_new(true).open(scratch_dir.join("file"));
        let file = Arc::new(file.map_err(stopped_refusal)?);
        *current = Some(Transfer {
            from,
            number,
            scratch_dir,
            file,
            file_bytes,
            received_bytes: 0,
            segment_heads: None,
        });
        Ok(PeerReply::Stored)
    }

    pub(crate) async fn write_part(
        &self,
        from: NodeId,
        number: u64,
        offset: u64,
        bulk: Bytes,
    ) -> Result<PeerReply, Refusal> {
        let mut current = self.lock_transfer(from, number).await?;
        let transfer = active_transfer(&mut current)?;
        let end = offset + bulk.len() as u64;
        if offset != transfer.received_bytes || end > transfer.file_bytes {
            return Err(malformed("a part of the snapshot has the wrong offset or length"));
        }
        let file = Arc::clone(&transfer.file);
        run_blocking(move || file.write_all_at(&bulk, offset)).await?;
        transfer.received_bytes = end;
        Ok(PeerReply::Stored)
    }

    pub(crate) async fn missing_segments(
        &self,
        from: NodeId,
        number: u64,
    ) -> Result<PeerReply, Refusal> {
        let mut current = self.lock_transfer(from, number).await?;
        let heads = self.segment_heads(active_transfer(&mut current)?).await?;
        let segments = self.segments.clone();
        let missing = run_blocking(move || {
            segments.find_missing(&heads, CheckDepth::Bytes).map_err(io::Error::other)
        });
        let mut missing = missing.await?;
        missing.truncate(MISSING_SEGMENTS_MAX);
        Ok(PeerReply::Missing(missing))
    }

    pub(crate) async fn store_segments(
        &self,
        from: NodeId,
        number: u64,
        heads: Vec<SegmentHead>,
        mut bulk: Bytes,
    ) -> Result<PeerReply, Refusal> {
        let current = self.lock_transfer(from, number).await?;
        let segments = self.segments.clone();
        let stored = spawn_blocking(move || {
            for head in heads {
                let length = head.length as usize;
                if length > bulk.len() {
                    return Err(malformed(
                        "the snapshot's data segments are longer than the message's payload",
                    ));
                }
                let bytes = bulk.split_to(length);
                if !head.matches(&bytes) {
                    return Err(malformed(format!(
                        "task data segment {} does not match its header",
                        head.id
                    )));
                }
                segments
                    .append(head.id, &bytes)
                    .map_err(io::Error::other)
                    .map_err(stopped_refusal)?;
            }
            if bulk.is_empty() {
                Ok(PeerReply::Stored)
            } else {
                Err(malformed("the payload of a Raft message has trailing bytes"))
            }
        });
        let reply = stored.await.map_err(io::Error::other).map_err(stopped_refusal)?;
        drop(current);
        reply
    }

    /// Installs what was received; openraft decides whether it is still wanted.
    pub(crate) async fn install(
        &self,
        raft: &Raft,
        from: NodeId,
        number: u64,
        vote: Vote,
    ) -> Result<PeerReply, Refusal> {
        let mut current = self.lock_transfer(from, number).await?;
        let transfer = active_transfer(&mut current)?;
        let heads = self.segment_heads(transfer).await?;
        let handle = SnapshotHandle { dir: transfer.scratch_dir.clone() };
        let segments = self.segments.clone();
        let read = handle.clone();
        let checked = run_blocking(move || {
            let missing =
                segments.find_missing(&heads, CheckDepth::Bytes).map_err(io::Error::other)?;
            Ok((missing.is_empty(), read.read()?.meta))
        });
        let (complete, meta) = checked.await?;
        if !complete {
            return Err(malformed("some of the snapshot's data segments are still missing"));
        }
        let snapshot = openraft::alias::SnapshotOf::<TypeConfig, _> { meta, snapshot: handle };
        let response = raft.install_full_snapshot(vote, snapshot).await;
        *current = None;
        response.map(|response| PeerReply::Installed(response.vote)).map_err(stopped_refusal)
    }

    async fn lock_transfer(
        &self,
        from: NodeId,
        number: u64,
    ) -> Result<MutexGuard<'_, Option<Transfer>>, Refusal> {
        let current = self.transfer.lock().await;
        let is_requested = |transfer: &Transfer| transfer.from == from && transfer.number == number;
        if current.as_ref().is_some_and(is_requested) { Ok(current) } else { Err(superseded()) }
    }

    /// The segment heads in the complete state file. The first call checks the file and gives it
    /// its final name.
    async fn segment_heads(
        &self,
        transfer: &mut Transfer,
    ) -> Result<Arc<Vec<SegmentHead>>, Refusal> {
        if let Some(heads) = &transfer.segment_heads {
            return Ok(Arc::clone(heads));
        }
        if transfer.received_bytes != transfer.file_bytes {
            return Err(malformed("the snapshot's state file is not complete"));
        }
        let handle = SnapshotHandle { dir: transfer.scratch_dir.clone() };
        fs::rename(transfer.scratch_dir.join("file"), handle.state_path())
            .map_err(stopped_refusal)?;
        let read = spawn_blocking(move || handle.read());
        let file: SnapshotFile =
            read.await.map_err(io::Error::other).flatten().map_err(|error| {
                malformed(format!("cannot read the snapshot's state file: {error}"))
            })?;
        let heads = Arc::new(file.segment_places.iter().map(|place| place.head).collect());
        transfer.segment_heads = Some(Arc::clone(&heads));
        Ok(heads)
    }
}

fn active_transfer(current: &mut Option<Transfer>) -> Result<&mut Transfer, Refusal> {
    current.as_mut().ok_or_else(superseded)
}

fn superseded() -> Refusal {
    Refusal::Superseded { what: "another snapshot transfer has started".to_owned() }
}

fn stopped_refusal(error: impl std::fmt::Display) -> Refusal {
    Refusal::Stopped { cause: error.to_string() }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    spawn_blocking(work).await.map_err(io::Error::other).flatten().map_err(stopped_refusal)
}
