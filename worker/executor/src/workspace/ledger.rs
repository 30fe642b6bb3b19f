//! Records who has last changed each path of the running task's workspace, so that the task can
//! pass on the files of other tasks without claiming them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_calls::outputs::ReceivedChange;
use allhands_calls::outputs::ancestry::{InheritedArchive, Packed};
use allhands_calls::outputs::archive::ArchivePlan;
use allhands_calls::outputs::change::{Change, file_clock};
use allhands_common::blob::BlobRef;
use allhands_common::id::TaskId;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_store::tree::under_root;

use super::packing::Packer;

/// A file that is younger than this can change again without getting a new time.
const CLOCK_TICK_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Ledger {
    records: BTreeMap<PathBuf, Record>,
    /// Counts the changes to `records`.
    revision: u64,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) change: Change,
    pub(super) writer: TaskId,
    pub(super) revision: u64,
    /// A blob that has this change, and its position in that archive.
    stored_at: Option<(BlobRef, u32)>,
    /// While the file has this stamp, it need not be hashed again.
    stamp: Option<Stamp>,
}

/// A file's inode, size and time of change.
type Stamp = (u64, u64, i64, i64);

fn stamp_of(stat: &Metadata) -> Option<Stamp> {
    let changed = Duration::new(stat.ctime().try_into().ok()?, stat.ctime_nsec() as u32);
    let is_settled = SystemTime::UNIX_EPOCH + changed + CLOCK_TICK_MAX < file_clock();
    is_settled.then(|| (stat.ino(), stat.len(), stat.ctime(), stat.ctime_nsec()))
}

impl Ledger {
    pub(super) const fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (&Path, &Record)> {
        self.records.iter().map(|(path, record)| (path.as_path(), record))
    }

    pub(super) fn writer_of(&self, path: &Path) -> Option<TaskId> {
        self.records.get(path).map(|record| record.writer)
    }

    pub(super) fn add_received(&mut self, received: ReceivedChange) {
        let stored_at = received.blob.map(|blob| (blob, received.position));
        self.add(received.path, received.change, received.writer).stored_at = stored_at;
    }

    pub(super) fn add(&mut self, path: PathBuf, change: Change, writer: TaskId) -> &mut Record {
        self.revision += 1;
        let revision = self.revision;
        let record = Record { change, writer, revision, stored_at: None, stamp: None };
        self.records.entry(path).insert_entry(record).into_mut()
    }

    pub(super) fn remove(&mut self, path: &Path) -> Option<Record> {
        self.records.remove(path)
    }

    /// Finds what the task itself has changed since it was last recorded. `paths` are those that
    /// differ from the program's folder. Only paths for which `counts` holds are examined.
    pub(super) fn find_unrecorded(
        &mut self,
        root: &Path,
        mut paths: BTreeSet<PathBuf>,
        counts: impl Fn(&Path) -> bool,
    ) -> Vec<(PathBuf, io::Result<Change>)> {
        paths.extend(self.records.keys().cloned());
        let examine = |path: PathBuf| {
            let change = self.examine(&under_root(root, &path), &path).transpose()?;
            Some((path, change))
        };
        paths.into_iter().filter(|path| counts(path)).filter_map(examine).collect()
    }

    fn examine(&mut self, place: &Path, path: &Path) -> io::Result<Option<Change>> {
        let stat = match place.symlink_metadata() {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            stat => Some(stat?),
        };
        let stamp = stat.as_ref().and_then(stamp_of);
        let record = self.records.get_mut(path);
        if stamp.is_some() && record.as_ref().is_some_and(|record| record.stamp == stamp) {
            return Ok(None);
        }
        let change = match stat {
            Some(stat) => Change::read(place, &stat)?,
            None => Change::Removal(file_clock()),
        };
        let Some(record) = record.filter(|it| it.change.digest() == change.digest()) else {
            return Ok(Some(change));
        };
        // The permissions may have changed.
        let recorded = std::mem::replace(&mut record.change, change);
        if let Change::Removal(at) | Change::File { seen_at: Some(at), .. } = recorded {
            record.change.set_seen_at(at);
        }
        record.stamp = stamp;
        Ok(None)
    }

    /// Puts the selected changes into a new archive. Returns `None` if there are none.
    pub(super) fn pack(
        &self,
        root: &Path,
        packer: Packer,
        is_selected: impl Fn(&Path, &Record) -> bool,
    ) -> io::Result<Option<Packed>> {
        let selected = self.records().filter(|(path, record)| is_selected(path, record));
        let mut changes = selected.map(|(path, record)| (path, record.change)).peekable();
        if changes.peek().is_none() {
            return Ok(None);
        }
        let plan = ArchivePlan::new(root, changes)?;
        packer.pack(plan.archive_bytes(), |mut out| plan.write(&mut out)).map(Some)
    }

    /// Lists archives with the selected changes. Only what no blob has yet is packed.
    pub(super) fn pass_on(
        &mut self,
        root: &Path,
        packer: Packer,
        is_selected: impl Fn(&Path, &Record) -> bool,
    ) -> io::Result<Vec<InheritedArchive>> {
        let mut new =
            self.pack(root, packer, |path, it| it.stored_at.is_none() && is_selected(path, it))?;
        let new_blob = new.as_ref().and_then(Packed::blob);
        let mut new_entries = 0;
        let mut by_blob = BTreeMap::<_, BTreeMap<TaskId, RangeSet>>::new();
        for (_, record) in self.records.iter_mut().filter(|(path, it)| is_selected(path, it)) {
            let (blob, at) =
                record.stored_at.map_or((new_blob, new_entries), |it| (Some(it.0), it.1));
            new_entries += u32::from(record.stored_at.is_none());
            record.stored_at = blob.map(|blob| (blob, at));
            let entries = by_blob.entry(blob).or_default().entry(record.writer).or_default();
            entries.insert(TaskRange::new(at, at + 1));
        }
        let archives = by_blob.into_iter().filter_map(|(blob, writers)| {
            let archive = blob.map(Packed::Stored).or_else(|| new.take())?;
            Some(InheritedArchive { archive, writers: writers.into_iter().collect() })
        });
        Ok(archives.collect())
    }
}
