//! Records who has last changed each path of the running task's workspace, so that the task can
//! pass on the files of other tasks without claiming them.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use allhands_calls::outputs::ReceivedChange;
use allhands_calls::outputs::archive::ArchivePlan;
use allhands_calls::outputs::attributes::{AttributeList, OutputAttributes};
use allhands_calls::outputs::change::{Change, FileKind, file_clock};
use allhands_calls::outputs::piece::Piece;
use allhands_calls::outputs::provenance::{InheritedArchive, Packed};
use allhands_common::blob::BlobRef;
use allhands_common::id::TaskId;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::{Attributes, FileTime};
use allhands_store::attributes;
use allhands_store::tree::under_root;

use super::baseline::has_set_time;
use super::packing::Packer;
use super::writing::Manner;

/// A file that is younger than this can change again without getting a new time.
const CLOCK_TICK_MAX: Duration = Duration::from_millis(50);

/// In a mount, to open a small file again takes longer than all else that is done with it. So its
/// contents are kept, unless a task has too many.
const KEPT_FILE_BYTES_MAX: u64 = 64 << 10;
const KEPT_FILES_MAX: usize = 64;

/// The paths that differ from the program's folder.
pub(super) type ChangedPaths = SortedMap<PathBuf, Circumstances>;

/// What a changed file does not tell by itself.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Circumstances {
    /// The mode that it would have without `chmod`: the old one, or that of any new file.
    pub(super) plain_mode: Option<u16>,
    pub(super) manner: Manner,
    /// The change time of the program's file that the task has found, if that is known.
    pub(super) seen_at: Option<SystemTime>,
    /// Whether a link has replaced a directory above it, so that its path leads to another file.
    pub(super) is_behind_link: bool,
    /// See [`Baseline::time_at_start`](super::baseline::Baseline::time_at_start).
    pub(super) time_at_start: Option<SystemTime>,
}

/// What the process's other tasks have to do with a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prior {
    pub(super) remains: Option<Left>,
    /// Whether this task is known to have changed it, and whether it may have.
    pub(super) is_claimed: bool,
    pub(super) may_take: bool,
}

/// What another task has left at a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Left {
    pub(super) writer: TaskId,
    digest: [u8; 16],
    mode: u16,
}

pub(super) type FindPrior<'a> = &'a dyn Fn(&Path) -> Prior;

/// A change that the task itself has made.
#[derive(Debug, Clone)]
pub(super) struct OwnChange {
    pub(super) change: Change,
    /// The contents, if they were kept when they were hashed.
    contents: Option<Piece>,
    attributes: OutputAttributes,
    pub(super) seen_at: Option<SystemTime>,
    /// The task of this process whose version it replaces.
    pub(super) follows: Option<TaskId>,
}

impl OwnChange {
    const fn new(change: Change, attributes: OutputAttributes) -> Self {
        Self { change, contents: None, attributes, seen_at: None, follows: None }
    }
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    records: BTreeMap<PathBuf, Record>,
    /// What was appended after those, in order.
    appends: Vec<(PathBuf, Record)>,
    /// Counts the changes to both.
    revision: u64,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) change: Change,
    attributes: OutputAttributes,
    /// The attributes of the workspace's file when it was recorded.
    in_workspace: Attributes,
    pub(super) writer: TaskId,
    pub(super) revision: u64,
    /// A blob that has this change, and its position in that archive.
    stored_at: Option<(BlobRef, u32)>,
    /// While the file has this change mark, it need not be hashed again.
    change_mark: Option<ChangeMark>,
    /// The rows of an append, or the contents of a small file.
    piece: Option<Piece>,
}

impl Record {
    pub(super) const fn modified(&self) -> Option<FileTime> {
        self.attributes.attributes.modified
    }

    pub(super) const fn left(&self) -> Left {
        Left { writer: self.writer, digest: self.change.digest(), mode: self.in_workspace.mode }
    }
}

/// A file's inode, size and time of change.
type ChangeMark = (u64, u64, i64, i64);

fn change_mark_of(stat: &Metadata) -> Option<ChangeMark> {
    let changed = Duration::new(stat.ctime().try_into().ok()?, stat.ctime_nsec() as u32);
    let is_settled = SystemTime::UNIX_EPOCH + changed + CLOCK_TICK_MAX < file_clock();
    is_settled.then(|| (stat.ino(), stat.len(), stat.ctime(), stat.ctime_nsec()))
}

/// To ask for its length first would take a request to the mount.
fn read_small(place: &Path) -> io::Result<Piece> {
    let mut bytes = Vec::with_capacity(KEPT_FILE_BYTES_MAX as usize + 1);
    File::open(place)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(Piece::Small(bytes.into()))
}

impl Ledger {
    pub(super) const fn revision(&self) -> u64 {
        self.revision
    }

    /// The appends come last, as in an archive.
    pub(super) fn all_records(&self) -> impl Iterator<Item = (&Path, &Record)> {
        let appends = self.appends.iter().map(|(path, record)| (path, record));
        self.records.iter().chain(appends).map(|(path, record)| (path.as_path(), record))
    }

    pub(super) fn writer_of(&self, path: &Path) -> Option<TaskId> {
        self.records.get(path).map(|record| record.writer)
    }

    pub(super) fn add_received(&mut self, root: &Path, received: ReceivedChange) {
        let ReceivedChange { path, change, attributes, writer, blob, position, piece, .. } =
            received;
        let stat = under_root(root, &path).symlink_metadata();
        let record = self.add(path, OwnChange::new(change, attributes), writer);
        record.stored_at = blob.map(|blob| (blob, position));
        record.in_workspace = stat.map_or(record.in_workspace, |stat| attributes::of(&stat));
        record.piece = piece;
    }

    pub(super) fn add_append(
        &mut self,
        path: PathBuf,
        change: Change,
        piece: Piece,
        writer: TaskId,
    ) {
        let own = OwnChange::new(change, OutputAttributes::implied_by(change));
        self.add(path, own, writer).piece = Some(piece);
    }

    pub(super) fn add(&mut self, path: PathBuf, own: OwnChange, writer: TaskId) -> &mut Record {
        self.revision += 1;
        let record = Record {
            change: own.change,
            attributes: own.attributes,
            in_workspace: own.attributes.attributes,
            writer,
            revision: self.revision,
            stored_at: None,
            change_mark: None,
            piece: own.contents,
        };
        if own.change.append_id().is_some() {
            return &mut self.appends.push_mut((path, record)).1;
        }

        // The whole file has what was appended to it, or replaces that.
        self.appends.retain(|(other, _)| *other != path);
        self.records.entry(path).insert_entry(record).into_mut()
    }

    /// Gives the appends of `before` to another writer.
    pub(super) fn reassign_appends(&mut self, before: TaskId, after: TaskId) {
        for (_, record) in self.appends.iter_mut().filter(|(_, record)| record.writer == before) {
            record.writer = after;
        }
    }

    pub(super) fn remove(&mut self, path: &Path) -> Option<Record> {
        self.records.remove(path)
    }

    /// Finds what the task itself has changed since it was last recorded. Only paths for which
    /// `counts` holds are examined.
    pub(super) fn find_unrecorded(
        &mut self,
        root: &Path,
        mut paths: ChangedPaths,
        prior: FindPrior<'_>,
        counts: impl Fn(&Path) -> bool,
    ) -> Vec<(PathBuf, io::Result<OwnChange>)> {
        let appended: SortedSet<_> = self.appends.iter().map(|(path, _)| path).collect();
        let is_gone = |path: &Path| under_root(root, path).symlink_metadata().is_err();
        let known = self.records.keys().filter(|path| !appended.contains(path));
        let known = known.chain(appended.iter().copied().filter(|path| is_gone(path)));
        for path in known.filter(|path| prior(path).may_take) {
            paths.entry(path.clone()).or_default();
        }

        let has_few = paths.len() + self.records.len() <= KEPT_FILES_MAX;
        let examine = |(path, circumstances): (PathBuf, _)| {
            let place = under_root(root, &path);
            let mut own = self.examine(&place, &path, circumstances, has_few).transpose()?;
            if let (Ok(own), Prior { remains: Some(left), is_claimed, .. }) =
                (&mut own, prior(&path))
            {
                // Nobody claims a change of attributes, so only a comparison shows it. That with a
                // record has been made already.
                let is_as_left = !self.records.contains_key(&path)
                    && left.digest == own.change.digest()
                    && left.mode == own.attributes.attributes.mode;

                // It is on its way to the program already.
                if !is_claimed && is_as_left && own.change != Change::Directory {
                    return None;
                }
                own.follows = Some(left.writer);
            }
            Some((path, own))
        };
        paths.into_iter().filter(|(path, _)| counts(path)).filter_map(examine).collect()
    }

    fn examine(
        &mut self,
        place: &Path,
        path: &Path,
        Circumstances { plain_mode, manner, seen_at, is_behind_link, .. }: Circumstances,
        keeps_contents: bool,
    ) -> io::Result<Option<OwnChange>> {
        let stat = match place.symlink_metadata() {
            _ if is_behind_link => None,
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            stat => Some(stat?),
        };
        let change_mark = stat.as_ref().and_then(change_mark_of);
        let record = self.records.get_mut(path);
        if change_mark.is_some()
            && record.as_ref().is_some_and(|record| record.change_mark == change_mark)
        {
            return Ok(None);
        }

        let is_kept =
            |it: &&Metadata| keeps_contents && it.is_file() && it.len() <= KEPT_FILE_BYTES_MAX;
        let contents = stat.as_ref().filter(is_kept).map(|_| read_small(place)).transpose()?;
        let mut change = match (&stat, &contents) {
            (Some(stat), Some(piece)) => Change::of_file(stat, piece.bytes(), piece.digest()?),
            (Some(stat), None) => Change::read(place, stat)?,
            (None, _) => Change::Removal(file_clock()),
        };
        let mut now = stat.as_ref().map_or(Attributes { mode: 0, modified: None }, attributes::of);

        let has_set_time = stat.as_ref().is_some_and(has_set_time);
        // The program's directory gets its time when the files arrive, also those of other tasks.
        now.modified.take_if(|_| change == Change::Directory && !has_set_time);
        let before = record.as_ref().filter(|it| !matches!(it.change, Change::Removal(_)));
        let changed_bits = match before {
            Some(it) => it.attributes.changed_bits | (it.in_workspace.mode ^ now.mode),
            None => plain_mode.map_or(0, |mode| mode ^ now.mode),
        };
        let is_unchanged = |record: &&mut Record| {
            let Attributes { mode, modified } = record.in_workspace;
            record.change.digest() == change.digest()
                && (stat.is_none()
                    || mode == now.mode && (modified == now.modified || !has_set_time))
        };
        let Some(record) = record.filter(is_unchanged) else {
            if let (Change::File { kind: kind @ FileKind::Plain, .. }, Manner::Anew) =
                (&mut change, manner)
            {
                *kind = FileKind::Anew;
            }
            let attributes = OutputAttributes {
                attributes: now,
                changed_bits,
                is_update: manner == Manner::Update,
            };
            return Ok(Some(OwnChange { seen_at, contents, ..OwnChange::new(change, attributes) }));
        };
        if record.in_workspace.modified != now.modified {
            record.attributes.attributes.modified = now.modified;
        }
        record.change_mark = change_mark;
        Ok(None)
    }

    /// The attributes of the selected files and directories.
    pub(super) fn attributes(&self, is_selected: impl Fn(&Path, &Record) -> bool) -> AttributeList {
        let mut list = AttributeList::default();
        for (path, record) in self.records.iter().filter(|(path, record)| is_selected(path, record))
        {
            if !matches!(record.change, Change::Removal(_)) {
                list.insert(path, record.attributes);
            }
        }
        list
    }

    /// Puts the selected changes into a new archive. Returns `None` if there are none.
    pub(super) fn pack(
        &self,
        root: &Path,
        packer: Packer,
        is_selected: impl Fn(&Path, &Record) -> bool,
    ) -> io::Result<Option<Packed>> {
        let selected = self.all_records().filter(|(path, record)| is_selected(path, record));
        let mut changes =
            selected.map(|(path, it)| (path, it.change, it.piece.as_ref())).peekable();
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
        let mut by_blob = SortedMap::<_, SortedMap<TaskId, RangeSet>>::new();
        let appends = self.appends.iter_mut().map(|(path, record)| (&*path, record));
        for (_, record) in
            self.records.iter_mut().chain(appends).filter(|(path, it)| is_selected(path, it))
        {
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
