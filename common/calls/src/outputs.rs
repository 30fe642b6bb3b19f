//! Extracts the [output files](allhands_common::outputs) from task outcomes, and writes the files
//! to disk before the caller sees the outcomes. A task receives the files of its calls and
//! dependencies in the same way.
//!
//! Two calls that overlap in time must not write different contents to one path: the result would
//! depend on their order. A call that was made after the file had arrived may replace it, and so
//! may a task that depends on the writer.

pub mod ancestry;
pub mod archive;
pub mod change;
mod destination;
pub mod edits;
pub mod placement;
pub mod sources;
pub mod task_set;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::{Outputs, rows_with_files};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};

use crate::arrays::mapping::Mapping;
use crate::outcomes::rewrite_rows;
use ancestry::{Ancestry, Predecessors};
use change::{Change, truncate_hash};
use destination::Destination;
use edits::SharedFolder;

/// The maximum number of replaced files that are kept open, to be restored after a conflict.
/// Conflicts nearly always occur among the first tasks.
const ORIGINAL_FILES_MAX: usize = 256;

/// At most this many directories that tasks have created are watched for removal. An executor keeps
/// far fewer directories.
const WATCHED_DIRECTORIES_MAX: usize = 1024;

/// The directories that this program has received from its tasks, and the counter that
/// [`poll_removal_count`] returns.
static WATCHED_DIRECTORIES: Mutex<(BTreeSet<PathBuf>, u64)> = Mutex::new((BTreeSet::new(), 0));

/// Checks whether the program has removed any directory that a task created. Returns how many such
/// checks have found a removal so far. Blocks on the file system.
pub fn poll_removal_count() -> u64 {
    let (directories, removals) =
        &mut *WATCHED_DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
    let before = directories.len();
    directories.retain(|directory| directory.is_dir());
    *removals += u64::from(directories.len() < before);
    *removals
}

fn hash_path(path: &Path) -> [u8; 16] {
    truncate_hash(blake3::hash(path.as_os_str().as_bytes()))
}

/// Maps an archive that is stored as a blob.
pub type FindArchive<'a> = &'a dyn Fn(BlobRef) -> Result<Arc<Mapping>, Cause>;

/// Writes the output files of tasks, and tracks which task has written each.
#[derive(Debug, Default)]
pub struct OutputReceiver {
    /// The directory below which absolute paths are written. A program leaves it empty, and writes
    /// to the real paths.
    root: PathBuf,
    /// The paths that were declared as outputs. Nothing is written elsewhere.
    allowed_paths: BTreeSet<PathBuf>,
    /// A logical clock, which counts the files that have been written.
    logical_clock: u64,
    open_batches: BTreeMap<BatchId, OpenBatch>,
    last_opened_at: u64,
    written_files: BTreeMap<[u8; 16], WrittenFile>,
    /// Whether tasks can read one of those. Calls that were made before may not have been sent yet.
    has_written_inputs: bool,
    /// The program's original files at some of the written paths, to be restored after a conflict.
    original_files: BTreeMap<[u8; 16], File>,
    /// The writers that this receiver has heard of. No file is written twice, by whichever routes
    /// it arrives.
    pub known: Predecessors,
    /// A file that was left alone because its task has not seen it, until the user is told.
    pub spared_file: Option<PathBuf>,
}

#[derive(Debug)]
struct OpenBatch {
    /// The logical time at which it was opened.
    opened_at: u64,
    /// When the files that its tasks see were scanned.
    scanned_at: SystemTime,
    folder: Option<Box<dyn SharedFolder>>,
}

#[derive(Debug)]
struct WrittenFile {
    digest: [u8; 16],
    written_at: u64,
    written_by: TaskId,
    /// When it has arrived, if it is an input of later calls.
    visible_since: Option<SystemTime>,
}

/// A change that has arrived.
#[derive(Debug)]
pub struct ReceivedChange {
    pub path: PathBuf,
    pub change: Change,
    pub writer: TaskId,
    /// The blob of its archive, if that is not inline.
    pub blob: Option<BlobRef>,
    /// Its position among the archive's entries.
    pub position: u32,
    /// How many bytes of unwanted files precede its contents.
    gap_bytes: u64,
}

/// An archive whose list has been read, and the changes that are wanted from it.
type OpenArchive<'a> = (Box<dyn Read + 'a>, Vec<ReceivedChange>);

/// Calls `unpack` for each row of `outcomes` that has files. Returns the outcomes with the files
/// stripped, since a caller may keep outcomes for a long time. A task whose files cannot be written
/// gets an error. `first` is the task of the first row.
///
/// # Errors
/// The rewritten segment is invalid.
pub fn unpack_rows(
    first: TaskId,
    outcomes: Segment,
    mut unpack: impl FnMut(TaskId, &Ancestry, Option<Outputs<'_>>) -> Result<(), Cause>,
) -> Result<Segment, SegmentError> {
    if rows_with_files(&outcomes).next().is_none() {
        return Ok(outcomes);
    }
    let mut failed = BTreeMap::new();
    for row in rows_with_files(&outcomes) {
        let task = TaskId { index: first.index.saturating_add(row), ..first };
        let unpacked = Ancestry::of_row(&outcomes, row, task)
            .and_then(|ancestry| unpack(task, &ancestry, Outputs::of_row(&outcomes, row)));
        let cause = match unpacked {
            Ok(()) => continue,
            Err(Cause::BlobLost { message, .. }) => Cause::ResultLost { message },
            Err(cause @ Cause::BadResult { .. }) => cause,
            Err(cause) => Cause::BadResult { message: cause.to_string() },
        };
        failed.insert(row, cause);
    }
    rewrite_rows(&outcomes, without_outputs, |row, _, _| failed.get(&row).cloned())
}

impl OutputReceiver {
    /// A receiver that writes below `root`.
    pub fn with_root(root: PathBuf) -> Self {
        Self { root, ..Self::default() }
    }

    fn writes_real_paths(&self) -> bool {
        self.root.as_os_str().is_empty()
    }

    /// Lets tasks write to these absolute paths, and below them.
    pub fn allow(&mut self, outputs: impl IntoIterator<Item = PathBuf>) {
        self.allowed_paths.extend(outputs);
    }

    /// Whether tasks may write to `path`.
    pub fn is_output(&self, path: &Path) -> bool {
        self.declared_output_of(path).is_ok()
    }

    /// Records the logical time at which `batch` starts. Its tasks may overwrite files that arrived
    /// earlier, and see the folder as it was at `scanned_at`.
    pub fn on_batch_opened(
        &mut self,
        batch: BatchId,
        scanned_at: SystemTime,
        folder: Option<Box<dyn SharedFolder>>,
    ) {
        if self.open_batches.is_empty() && self.writes_real_paths() && !self.has_written_inputs {
            self.written_files.clear();
        }
        self.last_opened_at = self.logical_clock;
        self.open_batches
            .insert(batch, OpenBatch { opened_at: self.logical_clock, scanned_at, folder });
    }

    /// Notes that `batch` has ended.
    pub fn on_batch_ended(&mut self, batch: BatchId) {
        if self.open_batches.remove(&batch).is_some() && self.open_batches.is_empty() {
            self.original_files.clear();
        }
    }

    /// The logical time at which `task` was called. A batch that a task has opened is unknown here,
    /// but began no earlier than its parent task, so the newest batch's time is used.
    fn called_at(&self, task: TaskId) -> u64 {
        self.open_batches.get(&task.batch).map_or(self.last_opened_at, |batch| batch.opened_at)
    }

    /// Writes all files in `outcomes` to disk, which blocks. See [`unpack_rows`].
    ///
    /// # Errors
    /// The rewritten segment is invalid.
    pub fn receive(
        &mut self,
        first: TaskId,
        outcomes: Segment,
        find: impl Fn(BlobRef) -> Result<Arc<Mapping>, Cause>,
    ) -> Result<Segment, SegmentError> {
        unpack_rows(first, outcomes, |task, ancestry, own| {
            self.unpack(task, ancestry, own, &find, &|_| true).map(drop)
        })
    }

    /// Applies the new changes in the outcome of `task` for which `is_wanted` holds, and returns
    /// them.
    ///
    /// # Errors
    /// An archive is unavailable, two writers conflict, or a file cannot be written.
    pub fn unpack(
        &mut self,
        task: TaskId,
        ancestry: &Ancestry,
        own: Option<Outputs<'_>>,
        find: FindArchive<'_>,
        is_wanted: &dyn Fn(&ReceivedChange) -> bool,
    ) -> Result<Vec<ReceivedChange>, Cause> {
        let all = [(ancestry.writer, RangeSet::from_range(TaskRange::new(0, u32::MAX)))];
        let inherited = ancestry.archives.iter().map(|it| (it.archive.as_outputs(), &*it.writers));
        let mut archives = Vec::new();
        for (archive, writers) in inherited.chain(own.map(|own| (own, &all[..]))) {
            archives.extend(self.open_archive(archive, writers, find, is_wanted)?);
        }
        let changes = self.apply(task, &ancestry.predecessors, archives).map_err(bad_result)?;
        own.inspect(|_| self.known.included.insert(ancestry.writer));
        self.known.included.add_all(&ancestry.predecessors.included);
        self.known.separate.add_all(&ancestry.predecessors.separate);
        for received in &changes {
            self.known.included.insert(received.writer);
        }
        Ok(changes)
    }

    /// Returns `None`, and fetches nothing, if the files of all `writers` have arrived before.
    fn open_archive<'a>(
        &self,
        archive: Outputs<'a>,
        writers: &[(TaskId, RangeSet)],
        find: FindArchive<'_>,
        is_wanted: &dyn Fn(&ReceivedChange) -> bool,
    ) -> Result<Option<OpenArchive<'a>>, Cause> {
        let new = writers.iter().filter(|(writer, _)| !self.known.included.contains(*writer));
        let by_end: BTreeMap<u32, (TaskRange, TaskId)> = new
            .flat_map(|(writer, entries)| entries.iter().map(|run| (run.end, (run, *writer))))
            .collect();
        let (mut reader, blob): (Box<dyn Read>, _) = match archive {
            _ if by_end.is_empty() => return Ok(None),
            Outputs::Inline(bytes) => (Box::new(bytes), None),
            Outputs::Stored(blob) => (Box::new(archive::BlobReader::new(find(blob)?)), Some(blob)),
        };
        let mut wanted = Vec::new();
        let mut gap_bytes = 0_u64;
        for (position, entry) in (0..).zip(archive::read_entries(&mut reader).map_err(bad_result)?)
        {
            let (path, change) = Change::from_entry(&entry);
            let run = by_end.range(position + 1..).next().map(|(_, run)| *run);
            let received = run.filter(|(run, _)| run.contains(position)).map(|(_, writer)| {
                ReceivedChange { path, change, writer, blob, position, gap_bytes }
            });
            match received.filter(|it| is_wanted(it) && !self.is_overtaken(it)) {
                Some(received) => {
                    wanted.push(received);
                    gap_bytes = 0;
                }
                None => gap_bytes = gap_bytes.saturating_add(entry.file.map_or(0, |it| it.bytes)),
            }
        }
        Ok(Some((reader, wanted)))
    }

    /// Whether a later stage has arrived first, and the path has been written.
    fn is_overtaken(&self, received: &ReceivedChange) -> bool {
        let written = || self.written_files.get(&hash_path(&received.path));
        self.known.separate.contains(received.writer)
            && written().is_some_and(|it| it.written_at > self.called_at(received.writer))
    }

    fn apply(
        &mut self,
        task: TaskId,
        predecessors: &Predecessors,
        archives: Vec<OpenArchive<'_>>,
    ) -> io::Result<Vec<ReceivedChange>> {
        // All entries are checked first, so that a rejected task writes nothing.
        for received in archives.iter().flat_map(|(_, changes)| changes) {
            self.declared_output_of(&received.path)?;
            self.check_conflict(task, predecessors, received)?;
        }
        self.check_edits(task, archives.iter().flat_map(|(_, changes)| changes))?;
        let explain = |verb: &str, path: &Path, error: io::Error| {
            io::Error::other(format!("cannot {verb} {}: {error}", path.display()))
        };
        let mut all = Vec::new();
        for (mut archive, changes) in archives {
            for received in &changes {
                io::copy(&mut archive.by_ref().take(received.gap_bytes), &mut io::sink())?;
                self.write_entry(task, received, &mut archive)
                    .map_err(|error| explain("write", &received.path, error))?;
            }
            all.extend(changes);
        }
        // Removals come last, so that a rename which fails loses nothing. A directory is removed
        // after its contents.
        all.sort_unstable_by(|one, other| other.path.cmp(&one.path));
        for received in &all {
            if let Change::Removal(_) = received.change {
                self.remove_entry(task, received)
                    .map_err(|error| explain("remove", &received.path, error))?;
            }
        }
        Ok(all)
    }

    /// The declared output path that contains `path`, or an error if there is none.
    fn declared_output_of<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        let is_plain = path.components().skip(1).all(|one| matches!(one, Component::Normal(_)));
        let output = path.ancestors().find(|directory| self.allowed_paths.contains(*directory));
        output.filter(|_| is_plain).ok_or_else(|| {
            io::Error::other(format!(
                "it has sent {}, which is not among the outputs that this program has named",
                path.display()
            ))
        })
    }

    /// Fails if a concurrent task has left something else at the path. The program's original file
    /// is then restored.
    fn check_conflict(
        &self,
        task: TaskId,
        predecessors: &Predecessors,
        ReceivedChange { path, change, writer, .. }: &ReceivedChange,
    ) -> io::Result<()> {
        let Some(&WrittenFile { digest, written_at, written_by, visible_since }) =
            self.written_files.get(&hash_path(path)).filter(|_| *change != Change::Directory)
        else {
            return Ok(());
        };
        // A call that has waited in the program has read the file as it was before.
        let batch = self.open_batches.get(&task.batch);
        let has_seen_it = batch.zip(visible_since).is_none_or(|(batch, at)| at <= batch.scanned_at);
        let is_later =
            written_at <= self.called_at(task) && has_seen_it || predecessors.contains(written_by);
        if is_later || written_by == *writer || digest == change.digest() {
            return Ok(());
        }
        let restore = |original: File| {
            self.before_replacing(path, None);
            Destination::open(&self.root, self.declared_output_of(path)?, path)?.write(
                &mut original.try_clone().and_then(rewound)?,
                None,
                original.metadata()?.mode() & 0o777,
            )
        };
        let original = self.original_files.get(&hash_path(path)).map(File::try_clone);
        let has = match original.map(|original| original.and_then(restore)) {
            Some(Ok(())) => "The program's file stays as it was",
            Some(Err(_)) | None => "The file has what the first has written",
        };
        let what = match [digest, change.digest()].contains(&Change::Removal(UNIX_EPOCH).digest()) {
            true => "one task has written and another has removed",
            false => "two tasks have written different contents to",
        };
        let second =
            if *writer == task { "this one".into() } else { format!("execution {writer}") };
        Err(io::Error::other(format!(
            "{what} {}: {second} and execution {written_by}. {has}. Give each task a file of its \
             own, or let tasks return their rows",
            path.display()
        )))
    }

    /// Lets calls that were made earlier still get the old file.
    fn before_replacing(&self, path: &Path, digest: Option<[u8; 16]>) {
        if self.writes_real_paths() {
            allhands_store::folder::before_replacing(path, digest);
        }
    }

    fn write_entry(
        &mut self,
        task: TaskId,
        received: &ReceivedChange,
        archive: &mut dyn Read,
    ) -> io::Result<()> {
        let path = &received.path;
        let open = || Destination::open(&self.root, self.declared_output_of(path)?, path);
        match received.change {
            Change::Removal(_) => {}
            Change::Directory => {
                open()?.make_directory()?;
                let (directories, _) =
                    &mut *WATCHED_DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
                directories
                    .extend((directories.len() < WATCHED_DIRECTORIES_MAX).then(|| path.clone()));
            }
            Change::File { contents, .. } if self.hits_unseen_file(task, received) => {
                io::copy(&mut archive.take(contents.bytes), &mut io::sink())?;
                self.spared_file = Some(path.clone());
            }
            Change::File { contents, is_private, .. } => {
                let destination = open()?;
                let original = destination.existing_file();
                let mode = if contents.is_executable { 0o777 } else { 0o666 };
                let mode = if is_private { mode & 0o700 } else { mode };
                self.before_replacing(path, Some(contents.digest));
                destination.write(&mut archive.take(contents.bytes), Some(contents.bytes), mode)?;
                self.record(task, received, original);
            }
        }
        Ok(())
    }

    /// Removes an empty directory, or a file that the task has seen.
    fn remove_entry(&mut self, task: TaskId, received: &ReceivedChange) -> io::Result<()> {
        let path = &received.path;
        let found = Destination::find(&self.root, self.declared_output_of(path)?, path)?;
        let Some((destination, stat)) = found else { return Ok(()) };
        if stat.is_dir() {
            return destination.remove_directory_if_empty();
        }
        let original = destination.existing_file().filter(|_| stat.is_file());
        if self.hits_unseen_file(task, received) {
            self.spared_file = Some(path.clone());
            return Ok(());
        }
        self.before_replacing(path, None);
        destination.remove_file()?;
        self.record(task, received, original);
        Ok(())
    }

    fn record(&mut self, task: TaskId, received: &ReceivedChange, original: Option<File>) {
        let key = hash_path(&received.path);
        let earlier = self.written_files.get(&key);
        let is_first = earlier.is_none_or(|earlier| earlier.written_at <= self.called_at(task));
        self.note_written(&received.path, received.change, received.writer);
        if is_first {
            self.original_files.remove(&key);
            let has_room = self.original_files.len() < ORIGINAL_FILES_MAX;
            self.original_files.extend(original.filter(|_| has_room).map(|file| (key, file)));
        }
    }

    /// Records who has last changed the file at `path`.
    pub fn note_written(&mut self, path: &Path, change: Change, written_by: TaskId) {
        self.logical_clock += 1;
        let is_input = self.writes_real_paths() && allhands_store::folder::is_input(path);
        self.has_written_inputs |= is_input;
        let written = WrittenFile {
            digest: change.digest(),
            written_at: self.logical_clock,
            written_by,
            visible_since: is_input.then(change::file_clock),
        };
        self.written_files.insert(hash_path(path), written);
    }
}

fn bad_result(error: io::Error) -> Cause {
    Cause::BadResult { message: error.to_string() }
}

fn without_outputs(names: &[u8]) -> &[u8] {
    ResultRefs::decode_with_outputs(names)
        .map_or(names, |(_, outputs)| &names[..names.len() - outputs.len()])
}

fn rewound(mut file: File) -> io::Result<File> {
    io::Seek::rewind(&mut file).map(|()| file)
}
