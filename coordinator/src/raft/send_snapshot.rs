//! The leader's side of a snapshot transfer. It sends the state file in parts, then the segments
//! that the follower lacks, and finally a request to install. Every message is small enough to
//! complete within its timeout. A lost message fails the transfer. openraft then starts again, but
//! segments that have arrived are not resent.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use allhands_common::id::SegmentId;
use allhands_server::segments::{ReadError, SegmentHead, SegmentPlace, read_from_snapshot};
use bytes::Bytes;
use openraft::StorageError;
use openraft::errors::{NetworkError, StreamingError};
use openraft::raft::SnapshotResponse;
use tokio::task::spawn_blocking;

use super::message::{self, PeerCall, PeerReply};
use super::network::{PeerClient, rpc_error, unexpected_reply};
use super::snapshot::{SnapshotFile, SnapshotHandle};
use super::transport::{PeerTransport, TrafficClass};
use super::types::{ENTRY_BYTES_MAX, TypeConfig, Vote};

/// The most bytes of the state file, or of segments, in one message. A larger segment is sent
/// alone.
const PART_BYTES: usize = ENTRY_BYTES_MAX;

type SendSnapshotError = StreamingError<TypeConfig>;

pub(crate) async fn send<T: PeerTransport>(
    peer: &PeerClient<T>,
    vote: Vote,
    snapshot: &SnapshotHandle,
    ttl: Duration,
) -> Result<SnapshotResponse<TypeConfig>, SendSnapshotError> {
    let transfer = peer.next_number();
    let places = send_state_file(peer, transfer, snapshot, ttl).await?;
    // Bound the rounds: a follower that keeps reporting stored segments as missing would be asked
    // for ever.
    let rounds_max = places.len() / message::MISSING_SEGMENTS_MAX + 2;
    for round in 1.. {
        if round > rounds_max {
            return Err(retryable_error(
                "the follower still lacks some of the snapshot's data segments after all were sent",
            ));
        }
        let missing =
            match call_peer(peer, PeerCall::SnapshotMissing { transfer }, Bytes::new(), ttl).await?
            {
                PeerReply::Missing(missing) => missing,
                other => return Err(unexpected_reply(&other).into()),
            };
        if missing.is_empty() {
            break;
        }
        for batch in group_into_messages(&places, &missing).ok_or_else(|| {
            retryable_error("the follower asked for data segments that are not in the snapshot")
        })? {
            send_segments(peer, transfer, snapshot, batch, ttl).await?;
        }
    }
    match call_peer(peer, PeerCall::SnapshotInstall { transfer, vote }, Bytes::new(), ttl).await? {
        PeerReply::Installed(vote) => Ok(SnapshotResponse::new(vote)),
        other => Err(unexpected_reply(&other).into()),
    }
}

type SegmentPlaces = BTreeMap<SegmentId, SegmentPlace>;

/// Groups the missing segments into messages; `None` if one is not in this snapshot.
fn group_into_messages(
    places: &SegmentPlaces,
    missing: &[SegmentId],
) -> Option<Vec<Vec<SegmentPlace>>> {
    let mut batches: Vec<Vec<SegmentPlace>> = Vec::new();
    let mut bytes = usize::MAX;
    for id in missing {
        let place = places.get(id)?;
        bytes = bytes.saturating_add(place.head.length as usize);
        match batches.last_mut() {
            Some(batch) if bytes <= PART_BYTES => batch.push(*place),
            _ => {
                bytes = place.head.length as usize;
                batches.push(vec![*place]);
            }
        }
    }
    Some(batches)
}

async fn send_state_file<T: PeerTransport>(
    peer: &PeerClient<T>,
    transfer: u64,
    snapshot: &SnapshotHandle,
    ttl: Duration,
) -> Result<SegmentPlaces, SendSnapshotError> {
    let path = snapshot.state_path();
    let opened = run_blocking(move || {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    });
    let (mut file, file_bytes) = opened.await?;
    call_expecting_stored(
        peer,
        PeerCall::SnapshotBegin { transfer, file_bytes },
        Bytes::new(),
        ttl,
    )
    .await?;
    let mut offset = 0;
    while offset < file_bytes {
        let length = usize::try_from(file_bytes - offset).unwrap_or(PART_BYTES).min(PART_BYTES);
        let read = run_blocking(move || {
            let mut part = vec![0; length];
            file.read_exact_at(&mut part, offset)?;
            Ok((file, Bytes::from(part)))
        });
        let (back, part) = read.await?;
        file = back;
        call_expecting_stored(peer, PeerCall::SnapshotPart { transfer, offset }, part, ttl).await?;
        offset += length as u64;
    }
    let handle = snapshot.clone();
    let SnapshotFile { segment_places, .. } = run_blocking(move || handle.read()).await?;
    Ok(segment_places.into_iter().map(|place| (place.head.id, place)).collect())
}

async fn send_segments<T: PeerTransport>(
    peer: &PeerClient<T>,
    transfer: u64,
    snapshot: &SnapshotHandle,
    batch: Vec<SegmentPlace>,
    ttl: Duration,
) -> Result<(), SendSnapshotError> {
    let heads: Vec<SegmentHead> = batch.iter().map(|place| place.head).collect();
    let dir = snapshot.dir.clone();
    let read = run_blocking(move || {
        let parts: Result<Vec<_>, _> =
            batch.into_iter().map(|place| read_from_snapshot(&dir, place)).collect();
        Ok(message::concat_buffers(parts.map_err(ReadError::into_io)?))
    });
    let bulk = read.await?;
    call_expecting_stored(peer, PeerCall::SnapshotSegments { transfer, heads }, bulk, ttl).await
}

async fn call_expecting_stored<T: PeerTransport>(
    peer: &PeerClient<T>,
    call: PeerCall,
    bulk: Bytes,
    ttl: Duration,
) -> Result<(), SendSnapshotError> {
    match call_peer(peer, call, bulk, ttl).await? {
        PeerReply::Stored => Ok(()),
        other => Err(unexpected_reply(&other).into()),
    }
}

async fn call_peer<T: PeerTransport>(
    peer: &PeerClient<T>,
    call: PeerCall,
    bulk: Bytes,
    ttl: Duration,
) -> Result<PeerReply, SendSnapshotError> {
    Ok(peer.call(TrafficClass::Snapshot, call, bulk, ttl).await.map_err(rpc_error)?)
}

fn retryable_error(cause: &str) -> SendSnapshotError {
    StreamingError::Network(NetworkError::from_string(cause))
}

/// A missing file means that two newer snapshots replaced this one: retry. Any other error is a
/// disk failure, and stops the node.
fn read_failed(error: io::Error) -> SendSnapshotError {
    if error.kind() == io::ErrorKind::NotFound {
        return retryable_error("the snapshot was replaced while it was sent");
    }
    StreamingError::StorageError(StorageError::from_io_error(
        openraft::ErrorSubject::Snapshot(None),
        openraft::ErrorVerb::Read,
        error,
    ))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, SendSnapshotError> {
    spawn_blocking(work).await.map_err(io::Error::other).flatten().map_err(read_failed)
}
