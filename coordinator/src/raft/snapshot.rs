//! Snapshots on disk: the encoded state and the segments it refers to, at one index of the log.
//!
//! ```text
//! snapshots/snapshot-{index:020}-{sequence:020}/state      see `snapshot::format`
//!                                              /*.seg      hard links of segment files
//!                                                          and of the log's files
//! snapshots/building-…, snapshots/incoming-…               removed at start
//! ```
//!
//! The state machine adapter builds, installs and reads snapshots, and the snapshot receiver stores
//! those from a leader. A snapshot is written under a temporary name, synced and renamed, so after
//! a crash it is either complete or absent. Its segment files are hard links, so the live store may
//! delete its own. The last two snapshots are kept, and the older is used if the newer fails its
//! checksum.

mod format;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_os::sync::Mutex;
use bytes::Bytes;

pub use format::{SnapshotFile, write_state_file};

use allhands_server::segments::SegmentPlace;

use super::config::Durability;
use super::types::SnapshotMeta;

const SNAPSHOTS_KEPT: usize = 2;
const STATE_FILE: &str = "state";

/// The location of a snapshot, which openraft passes around in place of the data. The files stay
/// unchanged until two newer snapshots exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHandle {
    pub(crate) dir: PathBuf,
}

impl SnapshotHandle {
    pub(crate) fn state_path(&self) -> PathBuf {
        self.dir.join(STATE_FILE)
    }

    /// Reads and checks the state file.
    pub(crate) fn read(&self) -> io::Result<SnapshotFile> {
        SnapshotFile::decode(fs::read(self.state_path())?.into())
    }
}

/// The snapshots of one node; clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Snapshots {
    root: PathBuf,
    durability: Durability,
    /// Raft's thread takes this lock, so it is never held during disk I/O.
    state: Arc<Mutex<LatestSnapshots>>,
    /// Held while a snapshot gets its final name, so that the newest snapshot has the highest
    /// sequence number.
    publish_lock: Arc<Mutex<()>>,
}

#[derive(Debug)]
struct LatestSnapshots {
    newest: Option<(SnapshotMeta, SnapshotHandle)>,
    /// The last entry in the previous snapshot, if there is one.
    previous_index: Option<u64>,
    next_sequence: u64,
}

impl Snapshots {
    /// Opens or makes the directory, removes what was not finished, and checks the newest snapshot.
    pub(crate) fn open(root: &Path, durability: Durability) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let mut published = Vec::new();
        for entry in fs::read_dir(root)? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(parse_name) {
                Some(order) => published.push((order, entry.path())),
                None => fs::remove_dir_all(entry.path())?,
            }
        }
        published.sort();
        let next_sequence =
            published.iter().map(|((_, sequence), _)| sequence + 1).max().unwrap_or_default();
        let mut newest = None;
        let mut previous_index = None;
        while let Some(((_, sequence), dir)) = published.pop() {
            let handle = SnapshotHandle { dir };
            match handle.read() {
                Ok(file) => {
                    newest = Some((file.meta, handle));
                    previous_index = published.last().map(|((index, _), _)| *index);
                    break;
                }
                Err(error) => {
                    tracing::error!(?handle, %error, "skipping a damaged snapshot");
                    // Rename it, so that it does not count as a kept snapshot. The next start
                    // removes it.
                    fs::rename(&handle.dir, root.join(format!("damaged-{sequence}")))?;
                }
            }
        }
        let state = Arc::new(Mutex::new(LatestSnapshots { newest, previous_index, next_sequence }));
        Ok(Self { root: root.to_owned(), durability, state, publish_lock: Arc::default() })
    }

    pub(crate) fn newest(&self) -> Option<(SnapshotMeta, SnapshotHandle)> {
        self.lock_latest().newest.clone()
    }

    /// The last entry in the snapshot before the newest.
    pub(crate) fn previous_index(&self) -> Option<u64> {
        self.lock_latest().previous_index
    }

    /// Creates an empty directory for a snapshot that is being built or received. The directory
    /// counts as a snapshot only after `publish`.
    pub(crate) fn create_scratch_dir(&self, purpose: &str) -> io::Result<PathBuf> {
        let dir = self.root.join(format!("{purpose}-{:020}", self.next_sequence()));
        fs::create_dir(&dir)?;
        Ok(dir)
    }

    /// Writes the state into `scratch`, which has the segment files already, and makes it the
    /// newest snapshot.
    pub(crate) fn publish(
        &self,
        scratch: &Path,
        meta: SnapshotMeta,
        state: &Bytes,
        places: &[SegmentPlace],
    ) -> io::Result<SnapshotHandle> {
        let mut file = File::create_new(scratch.join(STATE_FILE))?;
        write_state_file(&mut file, &meta, state, places)?;
        if self.durability.requires_fsync() {
            file.sync_all()?;
            File::open(scratch)?.sync_all()?;
        }
        let _naming = self.publish_lock.lock();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let handle =
            SnapshotHandle { dir: self.root.join(directory_name(index, self.next_sequence())) };
        fs::rename(scratch, &handle.dir)?;
        if self.durability.requires_fsync() {
            File::open(&self.root)?.sync_all()?;
        }
        let mut latest = self.lock_latest();
        let newest = latest.newest.replace((meta, handle.clone()));
        latest.previous_index = newest.and_then(|(meta, _)| Some(meta.last_log_id?.index));
        drop(latest);
        self.prune()?;
        Ok(handle)
    }

    fn next_sequence(&self) -> u64 {
        let mut latest = self.lock_latest();
        latest.next_sequence += 1;
        latest.next_sequence - 1
    }

    fn prune(&self) -> io::Result<()> {
        let mut published = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            if let Some(order) = entry.file_name().to_str().and_then(parse_name) {
                // Sort by sequence number, not by log index, because a leader's snapshot may
                // replace a local snapshot with a higher index.
                published.push((order.1, entry.path()));
            }
        }
        published.sort();
        let surplus = published.len().saturating_sub(SNAPSHOTS_KEPT);
        for (_, dir) in published.into_iter().take(surplus) {
            fs::remove_dir_all(dir)?;
        }
        Ok(())
    }

    /// Whether `handle` is a published snapshot of this node.
    pub(crate) fn is_published(&self, handle: &SnapshotHandle) -> bool {
        handle.dir.parent() == Some(&self.root)
            && handle.dir.file_name().and_then(|name| name.to_str()).and_then(parse_name).is_some()
    }

    fn lock_latest(&self) -> allhands_os::sync::MutexGuard<'_, LatestSnapshots> {
        self.state.lock()
    }
}

fn directory_name(index: u64, sequence: u64) -> String {
    format!("snapshot-{index:020}-{sequence:020}")
}

fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (index, sequence) = name.strip_prefix("snapshot-")?.split_once('-')?;
    Some((index.parse().ok()?, sequence.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::super::types::{LeaderId, LogId};
    use super::*;

    fn at(index: u64) -> SnapshotMeta {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        SnapshotMeta { last_log_id: Some(LogId { leader_id, index }), ..Default::default() }
    }

    fn newest(snapshots: &Snapshots) -> Option<u64> {
        snapshots.newest().and_then(|(meta, _)| Some(meta.last_log_id?.index))
    }

    /// Simulates a power loss at each byte of the state file, and between any two steps of
    /// publishing.
    #[test]
    fn snapshot_is_atomic_under_power_loss() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Snapshots::open(dir.path(), Durability::Disk).unwrap();
        let publish = |snapshots: &Snapshots, index: u64| {
            let scratch = snapshots.create_scratch_dir("building").unwrap();
            snapshots.publish(&scratch, at(index), &Bytes::from_static(b"state"), &[]).unwrap()
        };
        let whole = publish(&open(), 7);
        let written = fs::read(whole.state_path()).unwrap();
        for length in 0..=written.len() {
            let scratch = open().create_scratch_dir("building").unwrap();
            fs::write(scratch.join(STATE_FILE), &written[..length]).unwrap();
            let found = open();
            assert_eq!(
                newest(&found),
                Some(7),
                "a snapshot cut off after {length} bytes should be ignored"
            );
            assert!(!scratch.exists(), "an unfinished snapshot should be removed");
        }
        // The power fails after publishing, when an older snapshot has been only partly removed.
        let kept: Vec<_> = [8, 9].map(|index| publish(&open(), index)).into();
        fs::create_dir(&whole.dir).unwrap();
        assert_eq!(newest(&open()), Some(9));
        fs::write(kept[1].state_path(), &written[..9]).unwrap();
        assert_eq!(
            newest(&open()),
            Some(8),
            "a damaged snapshot should be skipped for the one before it"
        );
    }
}
