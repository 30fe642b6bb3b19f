//! Maintenance of the segment files, which the Raft layer runs outside the core loop: syncing,
//! linking into snapshots, verifying, compacting and pruning.

use std::io;
use std::path::{Path, PathBuf};

use allhands_common::hash_map::{Entry, HashMap};
use allhands_common::id::SegmentId;
use allhands_common::sorted::SortedSet;

use super::error::{MaintainError, ReadError};
use super::format::{self, SegmentHead, SegmentPlace};
use super::index::{Location, SegmentReader};
use super::logged::LoggedSegment;
use super::{Segments, State};

/// How thoroughly [`Segments::find_missing`] checks a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// Check only the header. This is enough for segments that were synced before a snapshot
    /// included them.
    Header,
    /// Check the bytes too. Reads the segments that this process has not written or verified.
    Bytes,
}

/// The segment files that were hard-linked into a snapshot, and the locations of the snapshot's
/// segments.
#[derive(Debug)]
pub struct LinkedFiles {
    dir: PathBuf,
    files: HashMap<u64, SegmentReader>,
    segments: Vec<(SegmentId, Location)>,
    in_log_files: Vec<LoggedSegment>,
}

impl LinkedFiles {
    /// Links the log's files too, and returns the heads and locations of all segments. Reads every
    /// header, but need not run in log order.
    pub fn finish(self) -> Result<Vec<SegmentPlace>, ReadError> {
        let place = |(id, location): &(SegmentId, Location)| {
            let source = self.files.get(&location.file()).ok_or(ReadError::Unknown { id: *id })?;
            source.read_head(&self.dir, *id, *location)
        };
        let mut places: Vec<_> = self.segments.iter().map(place).collect::<Result<_, _>>()?;
        let mut linked = SortedSet::new();
        for LoggedSegment { head, extent } in self.in_log_files {
            let file = format::LOG_FILE_BIT | extent.file.number;
            let path = &extent.file.path;
            if linked.insert(file) {
                std::fs::hard_link(path, format::file_path(&self.dir, file))
                    .map_err(|source| ReadError::Io { id: head.id, path: path.clone(), source })?;
            }
            places.push(SegmentPlace { head, file, offset: extent.offset });
        }
        Ok(places)
    }
}

impl Segments {
    /// Makes all appended segments durable, then unlinks the files that compaction has emptied.
    /// Blocks on the disk, but does not block appends. After a failure the store refuses all
    /// writes.
    pub fn sync(&self) -> Result<(), MaintainError> {
        let (files, needs_directory_sync, empty) = {
            let mut state = self.lock_for_write()?;
            let (files, needs_directory_sync) = state.index.take_unsynced();
            (files, needs_directory_sync, state.index.empty_files())
        };
        let syncs = self.shared.durability.requires_fsync();
        for file in files {
            let done = if syncs { file.sync() } else { file.flush() };
            done.map_err(|error| self.poison("syncing a file to disk", error))?;
        }
        if needs_directory_sync && syncs {
            let synced = self.shared.disk.sync_directory(&self.shared.dir);
            synced.map_err(|error| self.poison("syncing the directory to disk", error))?;
        }
        for number in empty {
            let mut state = self.lock_for_write()?;
            if state.index.is_file_empty(number) {
                state.index.forget_file(number);
                let path = format::file_path(&self.shared.dir, number);
                let removed = self.shared.disk.remove(&path);
                removed.map_err(|error| self.io_error("deleting an empty file", error))?;
            }
        }
        Ok(())
    }

    /// Links the files of these segments into `dir`. Call it in log order, while no segment can be
    /// discarded. [`LinkedFiles::finish`] can be called later.
    pub fn link_into(&self, dir: &Path, ids: &[SegmentId]) -> Result<LinkedFiles, MaintainError> {
        let mut state = self.lock_for_write()?;
        state.in_log_files.mark_files_compactable();
        let mut segments = Vec::with_capacity(ids.len());
        let mut in_log_files = Vec::new();
        let mut files = HashMap::default();
        for id in ids {
            if let Some(segment) = state.in_log_files.get(*id) {
                in_log_files.push(segment.clone());
                continue;
            }
            let missing = || MaintainError::Missing { id: *id };
            let location = state.index.get(*id).ok_or_else(missing)?;
            segments.push((*id, location));
            if let Entry::Vacant(entry) = files.entry(location.file()) {
                let source = state.index.reader(location).ok_or_else(missing)?;
                // Readers of the link do not see the buffered tail.
                source
                    .flush()
                    .map_err(|error| self.io_error("flushing a file for a snapshot", error))?;
                entry.insert(source);
            }
        }
        for number in files.keys() {
            let from = format::file_path(&self.shared.dir, *number);
            let linked = self.shared.disk.link(&from, &format::file_path(dir, *number));
            linked.map_err(|error| self.io_error("linking a file into a snapshot", error))?;
        }
        Ok(LinkedFiles { dir: dir.to_owned(), files, segments, in_log_files })
    }

    /// The segments of `wanted` that are not here.
    pub fn find_missing(
        &self,
        wanted: &[SegmentHead],
        check: CheckDepth,
    ) -> Result<Vec<SegmentId>, MaintainError> {
        let mut missing = Vec::new();
        for head in wanted {
            let mut state = self.lock_for_write()?;
            let is_intact = match state.index.get(head.id) {
                None => state.in_log_files.get(head.id).is_some_and(|logged| logged.head == *head),
                Some(location) if location.is_verified || check == CheckDepth::Header => {
                    self.read_head(&state, head.id, location).is_ok_and(|place| place.head == *head)
                }
                Some(location) => self
                    .read_at_location(&state, head.id, location)
                    .is_ok_and(|(stored, _)| stored == *head),
            };
            if is_intact {
                state.index.mark_verified(head.id);
            } else {
                missing.push(head.id);
            }
        }
        Ok(missing)
    }

    /// Discards all segments but `live`, and returns the live ones that are missing. Called after
    /// the state was replaced. A node that misses a segment must fetch it or stop.
    pub fn retain(&self, live: &SortedSet<SegmentId>) -> Result<Vec<SegmentId>, MaintainError> {
        let mut state = self.lock_for_write()?;
        let dead: Vec<_> = state
            .index
            .ids()
            .chain(state.in_log_files.ids())
            .filter(|id| !live.contains(id))
            .collect();
        for id in dead {
            self.remove(&mut state, id);
        }
        Ok(live.iter().filter(|id| !state.is_in_file(**id)).copied().collect())
    }

    /// Whether any file consists mostly of discarded segments.
    pub fn needs_compaction(&self) -> bool {
        self.lock().is_some_and(|state| {
            !state.is_poisoned
                && (state.index.mostly_dead_file().is_some()
                    || state.in_log_files.has_compaction_candidates())
        })
    }

    /// Copies the live segments out of one file that consists mostly of discarded segments. The
    /// lock is released after each segment, so appends can continue. The next [`Segments::sync`]
    /// makes the copies durable and unlinks the file. If a segment cannot be read, the file stays.
    pub fn compact(&self) -> Result<(), MaintainError> {
        self.compact_log_files()?;
        let (number, ids) = {
            let state = self.lock_for_write()?;
            let Some(number) = state.index.mostly_dead_file() else {
                return Ok(());
            };
            (number, state.index.segments_in_file(number))
        };
        for id in ids {
            let mut state = self.lock_for_write()?;
            let Some(location) = state.index.get(id).filter(|location| location.file() == number)
            else {
                continue;
            };
            let (head, bytes) = self.read_at_location(&state, id, location)?;
            self.write_copy(&mut state, head, &bytes)?;
        }
        Ok(())
    }

    /// Moves some live segments out of the log's mostly dead files. The snapshots keep those files
    /// until the copies are durable.
    fn compact_log_files(&self) -> Result<(), MaintainError> {
        let stranded =
            self.lock_for_write()?.in_log_files.compaction_candidates(self.shared.file_bytes_max);
        for segment in stranded {
            let bytes = segment.read()?;
            let mut state = self.lock_for_write()?;
            if state.in_log_files.get(segment.head.id).is_some() {
                self.write_copy(&mut state, segment.head, &bytes)?;
                state.in_log_files.remove(segment.head.id);
            }
        }
        Ok(())
    }

    fn write_copy(
        &self,
        state: &mut State,
        head: SegmentHead,
        bytes: &[u8],
    ) -> Result<(), MaintainError> {
        let shared = &self.shared;
        let written =
            state.index.write(&*shared.disk, &shared.dir, shared.file_bytes_max, head, bytes);
        state.is_poisoned |= written.is_err();
        written.map_err(|(_, source)| self.io_error("copying task data to compact a file", source))
    }

    fn lock_for_write(&self) -> Result<allhands_os::sync::MutexGuard<'_, State>, MaintainError> {
        self.lock().filter(|state| !state.is_poisoned).ok_or(MaintainError::Poisoned)
    }

    fn poison(&self, what: &'static str, source: io::Error) -> MaintainError {
        if let Some(mut state) = self.lock() {
            state.is_poisoned = true;
        }
        self.io_error(what, source)
    }

    fn io_error(&self, what: &'static str, source: io::Error) -> MaintainError {
        MaintainError::Io { dir: self.shared.dir.clone(), what, source }
    }
}
