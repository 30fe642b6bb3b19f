//! Adapts the core loop to openraft's state machine trait. Forwards committed entries to the loop,
//! and stores the loop's encoded state as snapshots.
//!
//! Keeps only the log position and the membership. After a restart, openraft installs the last
//! snapshot through this adapter, and applies the committed entries after it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::sorted::SortedSet;
use allhands_common::wire::members::Members;
use allhands_server::extent::Extent;
use allhands_server::log::{
    APPLY_BYTES_MAX, APPLY_ENTRIES_MAX, AppliedEntry, CoreRequest, SnapshotImage,
};
use allhands_server::segments::{CheckDepth, LinkedFiles, Segments, read_from_snapshot};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use super::config::Durability;
use super::log::Extents;
use super::snapshot::{SnapshotHandle, Snapshots};
use super::types::{
    Entry, LogId, Payload, Proposal, ProposalReceipt, SnapshotMeta, StoredMembership, TypeConfig,
    leader_of, members_of,
};

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

/// The state machine that openraft drives.
#[derive(Debug)]
pub struct Machine {
    core: mpsc::Sender<CoreRequest>,
    segments: Segments,
    snapshots: Snapshots,
    extents: Extents,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    /// Publishes the membership to the rest of the coordinator.
    members_sender: watch::Sender<Members>,
}

impl Machine {
    /// Creates an adapter that sends its requests to `core`, and keeps snapshots in the directory
    /// `snapshots`.
    pub fn open(
        core: mpsc::Sender<CoreRequest>,
        segments: Segments,
        snapshots: &Path,
        durability: Durability,
    ) -> io::Result<Self> {
        Ok(Self::new(core, segments, Snapshots::open(snapshots, durability)?, Extents::default()))
    }

    pub(crate) fn new(
        core: mpsc::Sender<CoreRequest>,
        segments: Segments,
        snapshots: Snapshots,
        extents: Extents,
    ) -> Self {
        let membership = StoredMembership::default();
        let members_sender = watch::Sender::default();
        Self { core, segments, snapshots, extents, last_applied: None, membership, members_sender }
    }

    /// The members, according to the applied entries.
    pub(crate) fn members(&self) -> watch::Receiver<Members> {
        self.members_sender.subscribe()
    }

    fn set_membership(&mut self, membership: StoredMembership) {
        self.members_sender.send_replace(members_of(&membership));
        self.membership = membership;
    }

    async fn call_core<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> CoreRequest,
    ) -> io::Result<T> {
        let (reply, response) = oneshot::channel();
        let stopped = || io::Error::other("the coordinator's main loop has stopped");
        self.core.send(request(reply)).await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())
    }

    async fn apply_buffer(&mut self, buffer: &mut ApplyBuffer) -> io::Result<()> {
        let ApplyBuffer { entries, responders, last_log_id, membership, .. } =
            std::mem::take(buffer);
        let Some(last) = last_log_id else { return Ok(()) };
        self.call_core(|done| CoreRequest::Apply { entries, done }).await?;
        self.last_applied = Some(last);
        if let Some(membership) = membership {
            self.set_membership(membership);
        }
        for (index, responder) in responders {
            responder.send(ProposalReceipt { index });
        }
        Ok(())
    }
}

/// Entries collected for one `Apply` request to the core loop.
#[derive(Default)]
struct ApplyBuffer {
    entries: Vec<AppliedEntry>,
    responders: Vec<(u64, ApplyResponder<TypeConfig>)>,
    proposal_bytes: usize,
    last_log_id: Option<LogId>,
    membership: Option<StoredMembership>,
}

impl ApplyBuffer {
    fn push(
        &mut self,
        entry: Entry,
        extent: Option<Extent>,
        responder: Option<ApplyResponder<TypeConfig>>,
    ) {
        let id = entry.log_id;
        let proposal = match entry.payload {
            Payload::Blank => None,
            Payload::Normal(Proposal(bytes)) => {
                self.proposal_bytes += bytes.len();
                Some(bytes)
            }
            Payload::Membership(membership) => {
                self.membership = Some(StoredMembership::new(Some(id), membership));
                None
            }
        };
        let leader = leader_of(id.leader_id);
        self.entries.push(AppliedEntry { index: id.index, leader, proposal, extent });
        self.responders.extend(responder.map(|responder| (id.index, responder)));
        self.last_log_id = Some(id);
    }

    fn is_full(&self) -> bool {
        self.proposal_bytes >= APPLY_BYTES_MAX || self.entries.len() >= APPLY_ENTRIES_MAX
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut buffer = ApplyBuffer::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let extent = self.extents.take_when_written(entry.log_id).await;
            buffer.push(entry, extent, responder);
            if buffer.is_full() {
                self.apply_buffer(&mut buffer).await?;
            }
        }
        self.apply_buffer(&mut buffer).await
    }

    /// Encodes the state and hard-links its segments before the next entry is applied. The builder
    /// does the rest in the background.
    async fn get_snapshot_builder(&mut self) -> Builder {
        let meta = SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        };
        let image = self.call_core(|reply| CoreRequest::Snapshot { reply }).await;
        let segments = self.segments.clone();
        let snapshots = self.snapshots.clone();
        let staged = match image {
            Ok(image) => run_blocking(move || stage_snapshot(&segments, &snapshots, &image)).await,
            Err(error) => Err(error),
        };
        Builder {
            meta,
            staged: Some(staged),
            segments: self.segments.clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> io::Result<()> {
        let is_from_leader = !self.snapshots.is_published(&snapshot);
        let segments = self.segments.clone();
        let snapshots = self.snapshots.clone();
        let stored = meta.clone();
        let extents = self.extents.clone();
        let image = run_blocking(move || {
            import_snapshot(&segments, &snapshots, &extents, &stored, &snapshot)
        })
        .await?;
        let live: SortedSet<_> = image.segments.iter().copied().collect();
        let leader = meta.last_log_id.map(|id| leader_of(id.leader_id));
        self.call_core(|done| CoreRequest::Install { image, leader, is_from_leader, done }).await?;
        // This also runs at startup, when discarded segments reappear. Replaying the log appends
        // the segments after the snapshot again.
        let segments = self.segments.clone();
        run_blocking(move || segments.retain(&live).map_err(io::Error::other)).await?;
        self.last_applied = meta.last_log_id;
        self.set_membership(meta.last_membership.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.newest().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Writes a snapshot to disk, while further entries are applied.
#[derive(Debug)]
pub struct Builder {
    meta: SnapshotMeta,
    staged: Option<io::Result<StagedSnapshot>>,
    segments: Segments,
    snapshots: Snapshots,
}

#[derive(Debug)]
struct StagedSnapshot {
    state: Bytes,
    scratch_dir: PathBuf,
    linked_files: LinkedFiles,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let staged = self.staged.take().ok_or_else(|| {
            io::Error::other("cannot build the same Raft snapshot twice; this is a bug in allhands")
        })?;
        let StagedSnapshot { state, scratch_dir, linked_files } = staged?;
        let segments = self.segments.clone();
        let snapshots = self.snapshots.clone();
        let meta = self.meta.clone();
        let snapshot = run_blocking(move || {
            segments.sync().map_err(io::Error::other)?;
            let places = linked_files.finish().map_err(io::Error::other)?;
            snapshots.publish(&scratch_dir, meta, &state, &places)
        })
        .await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}

fn stage_snapshot(
    segments: &Segments,
    snapshots: &Snapshots,
    image: &SnapshotImage,
) -> io::Result<StagedSnapshot> {
    let scratch_dir = snapshots.create_scratch_dir("building")?;
    let linked_files =
        segments.link_into(&scratch_dir, &image.segments).map_err(io::Error::other)?;
    Ok(StagedSnapshot { state: image.state.clone(), scratch_dir, linked_files })
}

/// Brings a snapshot's missing segments into the store. A leader's snapshot is also synced and
/// published as a local one.
fn import_snapshot(
    segments: &Segments,
    snapshots: &Snapshots,
    extents: &Extents,
    meta: &SnapshotMeta,
    handle: &SnapshotHandle,
) -> io::Result<SnapshotImage> {
    let file = handle.read()?;
    for place in file.segment_places.iter().filter(|_| snapshots.is_published(handle)) {
        if let Some(file) =
            place.log_file(&handle.dir).and_then(|(number, link)| extents.link_chunk(number, &link))
        {
            segments
                .register_extent(place.head, Extent { file, offset: place.offset })
                .map_err(io::Error::other)?;
        }
    }
    let heads: Vec<_> = file.segment_places.iter().map(|place| place.head).collect();
    let check = if snapshots.is_published(handle) { CheckDepth::Header } else { CheckDepth::Bytes };
    let missing: BTreeSet<_> =
        segments.find_missing(&heads, check).map_err(io::Error::other)?.into_iter().collect();
    for place in file.segment_places.iter().filter(|place| missing.contains(&place.head.id)) {
        let bytes = read_from_snapshot(&handle.dir, *place).map_err(io::Error::other)?;
        segments.append(place.head.id, &bytes).map_err(io::Error::other)?;
    }
    let ids: Vec<_> = heads.iter().map(|head| head.id).collect();
    let image = SnapshotImage { state: file.state, segments: ids };
    if !snapshots.is_published(handle) {
        let staged = stage_snapshot(segments, snapshots, &image)?;
        segments.sync().map_err(io::Error::other)?;
        let places = staged.linked_files.finish().map_err(io::Error::other)?;
        snapshots.publish(&staged.scratch_dir, meta.clone(), &staged.state, &places)?;
    }
    Ok(image)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
