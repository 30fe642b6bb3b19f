//! Tracks where the log has written large entries, so that the core loop [need not write them
//! again](allhands_server::extent).
//!
//! Each chunk file gets a hard link when it is created. The link stays while the file is open or an
//! extent refers to it. If an entry has no extent, the core loop copies its bytes, so a failure
//! here never fails the log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use allhands_os::sync::Mutex;
use allhands_server::extent::{Extent, LogFile};
use raft_log::RaftLog;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::record::{PROPOSAL_OFFSET, RecordTypes};
use crate::raft::types::LogId;

/// The size from which an entry counts as large. Copying a smaller one is cheaper than waiting for
/// the disk.
pub(super) const LARGE_ENTRY_BYTES_MIN: u64 = 32 << 10;
/// How long, from an entry's append, applying the entry may wait for the local write. The wait
/// arises because the other coordinators can commit an entry before this coordinator has written
/// it.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);

/// The locations of large entries in the log's files. Clones share their state. The default value
/// has no directory, and so no extents.
#[derive(Debug, Clone, Default)]
pub(crate) struct Extents {
    directory: Option<Arc<Path>>,
    /// Raft's thread takes this lock, so it is never held during disk I/O.
    state: Arc<Mutex<ExtentState>>,
    /// The hard links, by chunk number. This lock is held while links are created or removed.
    links: Arc<Mutex<BTreeMap<u64, Arc<LogFile>>>>,
}

#[derive(Debug, Default)]
struct ExtentState {
    /// The chunk that takes the next entry.
    open_chunk: Option<Arc<LogFile>>,
    /// The large entries that are not applied yet, by index.
    unapplied: BTreeMap<u64, AppendedEntry>,
}

#[derive(Debug)]
struct AppendedEntry {
    id: LogId,
    extent: Extent,
    appended_at: Instant,
    is_written: watch::Receiver<bool>,
}

impl Extents {
    /// Keeps the hard links in `directory`, and removes those of an earlier process.
    pub(crate) fn open(directory: PathBuf) -> Self {
        _ = fs::remove_dir_all(&directory);
        let made =
            fs::create_dir(&directory).inspect_err(|error| warn_link_failed(&directory, error));
        Self { directory: made.is_ok().then(|| directory.into()), ..Self::default() }
    }

    /// Returns the hard link to the chunk file `number` at `from`, and creates it if necessary.
    /// Blocks on the disk.
    pub(crate) fn link_chunk(&self, number: u64, from: &Path) -> Option<Arc<LogFile>> {
        let mut links = self.links.lock();
        if let Some(file) = links.get(&number) {
            return Some(Arc::clone(file));
        }
        let path = self.directory.as_ref()?.join(number.to_string());
        fs::hard_link(from, &path).inspect_err(|error| warn_link_failed(&path, error)).ok()?;
        let file = Arc::new(LogFile { number, path });
        links.insert(number, Arc::clone(&file));
        Some(file)
    }

    /// Links the open chunk if it is new, and then removes the unused links. Blocks on the disk.
    pub(super) fn link_open_chunk(&self, log: &RaftLog<RecordTypes>) {
        let chunk = log.stat().open_chunk.chunk_id;
        if self.state.lock().open_chunk.as_ref().is_some_and(|open| open.number == chunk.offset()) {
            return;
        }
        let open = self.link_chunk(chunk.offset(), log.config().wal.chunk_path(chunk).as_ref());
        self.state.lock().open_chunk = open;
        self.links
            .lock()
            .retain(|_, file| Arc::strong_count(file) > 1 || fs::remove_file(&file.path).is_err());
    }

    /// Records the extent of a large entry that is about to be appended to `log`.
    pub(super) fn record_append(
        &self,
        log: &RaftLog<RecordTypes>,
        id: LogId,
        is_written: watch::Receiver<bool>,
    ) {
        let chunk = log.stat().open_chunk;
        let mut state = self.state.lock();
        if let Some(file) =
            state.open_chunk.clone().filter(|open| open.number == chunk.chunk_id.offset())
        {
            let extent = Extent { file, offset: chunk.size + PROPOSAL_OFFSET };
            state.unapplied.insert(
                id.index,
                AppendedEntry { id, extent, appended_at: Instant::now(), is_written },
            );
        }
    }

    /// Waits until the entry `applied` is written, and returns its extent. Returns `None` if it has
    /// no extent, or if the write fails or times out.
    pub(crate) async fn take_when_written(&self, applied: LogId) -> Option<Extent> {
        // Drop the records of earlier entries too. Those entries were truncated, or replaced by a
        // snapshot.
        let last = self.state.lock().unapplied.extract_if(..=applied.index, |_, _| true).last();
        let (_, AppendedEntry { extent, appended_at, mut is_written, .. }) =
            last.filter(|(_, it)| it.id == applied)?;
        timeout_at(appended_at + WRITE_TIMEOUT, is_written.wait_for(|is| *is)).await.ok()?.ok()?;
        Some(extent)
    }
}

fn warn_link_failed(path: &Path, error: &io::Error) {
    tracing::warn!(?path, %error, "cannot link a file of the Raft log; its task data is written a second time");
}
