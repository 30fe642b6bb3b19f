//! Extracts the [output files](allhands_common::outputs) from task outcomes, and writes the files
//! to disk before the caller sees the outcomes. A task receives the files of its calls and
//! dependencies in the same way.
//!
//! Two calls that overlap in time must not write different contents to one path: the result would
//! depend on their order. A call that was made after the file had arrived may replace it, and so
//! may a task that depends on the writer.
//!
//! A program gets a task's changes whole or not at all (`delivery`), and only if they undo nothing
//! of the user's (`plan`, `edits`, `databases`). Tasks that arrive together share one sync
//! (`group`). A task gets files in its `workspace`.
//!
//! One task cannot replace a file by a directory, or the reverse. A directory is removed only if it
//! is empty, so one with `.env` or `__pycache__` stays.

pub mod archive;
pub mod attributes;
pub mod change;
pub mod collection;
mod conflicts;
mod databases;
mod delivery;
pub mod directories;
pub mod edits;
mod group;
pub mod placement;
mod plan;
pub mod provenance;
pub mod save;
pub mod sources;
pub mod task_set;
#[cfg(test)]
mod tests;
mod workspace;

use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::{Outputs, rows_with_files};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::reads::Reads;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_originals::Keeper;
use allhands_os::sync::Mutex;
use allhands_store::folder::ORIGINALS_DIRECTORY;

use crate::arrays::mapping::Mapping;
use crate::outcomes::rewrite_rows;
pub use archive::ReceivedChange;
use archive::{ArchiveReader, BlobReader, OpenArchive};
use attributes::{AttributeList, OutputAttributes};
use change::{Change, truncate_hash};
use collection::{Collection, Redirection};
use delivery::{Delivery, Versions};
use edits::SharedFolder;
use group::Group;
pub use group::Receipt;
use plan::{Planned, Probes};
use provenance::{Predecessors, Provenance};

/// The subject of the warnings about locks and appends, of which a program gets one.
pub const LOCK_SUBJECT: &str = "lock";

static CONFLICT_ADVICE: OnceLock<String> = OnceLock::new();

/// Adds `advice` to this process's errors about two tasks that have written one file.
pub fn advise_on_conflicts(advice: String) {
    _ = CONFLICT_ADVICE.set(advice);
}

/// The warning for a file that tasks have locked and changed.
pub fn lock_warning(path: &Path) -> String {
    format!(
        "a task has locked and changed {}, but a lock excludes no other task, since each works on \
         its own copy of the folder. Give each task a file of its own, or let tasks return their \
         changes",
        path.display()
    )
}

fn lost_update_warning(path: &Path) -> String {
    format!(
        "two tasks have made the same change to {}, and the file has it only once. Each task works \
         on its own copy of the folder, so appended lines do not add up, and a lock excludes no \
         other task. Give each task a file of its own, or let tasks return their rows",
        path.display()
    )
}

fn spared_warning(path: &Path) -> String {
    format!(
        "a task has written or removed {}, but the program's file has changed since the call or was \
         left out, and so it stays: if you do not need it, remove it and get the task's result again",
        path.display()
    )
}

fn hash_path(path: &Path) -> [u8; 16] {
    truncate_hash(blake3::hash(path.as_os_str().as_bytes()))
}

/// Maps an archive that is stored as a blob.
pub type FindArchive<'a> = &'a dyn Fn(BlobRef) -> Result<Arc<Mapping>, Cause>;

/// Where a receiver writes.
#[derive(Debug)]
pub enum Destination {
    /// A task's own copy of the folder, below this directory.
    Workspace(PathBuf),
    /// The user's folder, for the calls of this program. The keeper gets what is replaced.
    Folder(Arc<Mutex<Keeper>>),
    /// The user's folder, for a whole program that has run on the cluster.
    Collection(Arc<Mutex<Keeper>>, Collection),
}

impl Destination {
    /// `None` for a workspace, which is reset after its task.
    const fn keeper(&self) -> Option<&Arc<Mutex<Keeper>>> {
        match self {
            Self::Workspace(_) => None,
            Self::Folder(keeper) | Self::Collection(keeper, _) => Some(keeper),
        }
    }

    const fn collection(&self) -> Option<&Collection> {
        match self {
            Self::Workspace(_) | Self::Folder(_) => None,
            Self::Collection(_, collection) => Some(collection),
        }
    }

    fn redirection(&self) -> Option<&Redirection> {
        self.collection()?.redirection.as_ref()
    }
}

/// Writes the output files of tasks, and tracks which task has written each.
#[derive(Debug)]
pub struct OutputReceiver {
    destination: Destination,
    /// The paths that were declared as outputs. Nothing is written elsewhere.
    allowed_paths: SortedSet<PathBuf>,
    probes: Probes,
    versions: Versions,
    group: Group,
    /// A logical clock, which counts the files that have been written.
    logical_clock: u64,
    open_batches: HashMap<BatchId, OpenBatch>,
    last_opened_at: u64,
    written_files: HashMap<[u8; 16], WrittenFile>,
    /// Whether tasks can read one of those. Calls that were made before may not have been sent yet.
    has_written_inputs: bool,
    /// The writers that this receiver has heard of. No file is written twice, by whichever routes
    /// it arrives.
    pub known: Predecessors,
    /// What the user has yet to be warned of: each a subject and a text.
    pub warnings: Vec<(&'static str, String)>,
}

/// The changes of one task, which have been checked and staged.
#[derive(Debug)]
struct Arrival {
    changes: Vec<ReceivedChange>,
    /// The writers that count as known once these are in place.
    writers: Predecessors,
    /// `None` if nothing is left to do on the disk.
    delivery: Option<Delivery>,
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

/// Calls `unpack` for each row of `outcomes` that has files. Returns the outcomes with the files
/// stripped, since a caller may keep outcomes for a long time. A task whose files cannot be written
/// gets an error. `first` is the task of the first row.
///
/// # Errors
/// The rewritten segment is invalid.
pub fn unpack_rows(
    first: TaskId,
    outcomes: Segment,
    mut unpack: impl FnMut(TaskId, &Provenance, Option<Outputs<'_>>) -> Result<(), Cause>,
) -> Result<Segment, SegmentError> {
    if rows_with_files(&outcomes).next().is_none() {
        return Ok(outcomes);
    }
    let mut failed = SortedMap::new();
    for row in rows_with_files(&outcomes) {
        let task = TaskId { index: first.index.saturating_add(row), ..first };
        let unpacked = Provenance::of_row(&outcomes, row, task)
            .and_then(|provenance| unpack(task, &provenance, Outputs::of_row(&outcomes, row)));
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
    pub fn new(destination: Destination) -> Self {
        Self {
            destination,
            allowed_paths: SortedSet::new(),
            probes: Probes::default(),
            versions: Versions::default(),
            group: Group::default(),
            logical_clock: 0,
            open_batches: HashMap::default(),
            last_opened_at: 0,
            written_files: HashMap::default(),
            has_written_inputs: false,
            known: Predecessors::default(),
            warnings: Vec::new(),
        }
    }

    const fn writes_real_paths(&self) -> bool {
        self.destination.keeper().is_some()
    }

    /// Lets tasks write to these absolute paths, and below them.
    pub fn allow(&mut self, outputs: impl IntoIterator<Item = PathBuf>) {
        match self.destination.redirection() {
            None => self.allowed_paths.extend(outputs),
            Some(Redirection { from, to }) if from == to => {
                self.allowed_paths.extend(outputs.into_iter().filter(|it| it.starts_with(to)));
            }
            // Symbolic links are refused only below an allowed path.
            Some(Redirection { to, .. }) => _ = self.allowed_paths.insert(to.clone()),
        }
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
        self.open_batches.remove(&batch);
    }

    /// The logical time at which `task` was called. A batch that a task has opened is unknown here,
    /// but began no earlier than its parent task, so the newest batch's time is used.
    fn called_at(&self, task: TaskId) -> u64 {
        self.open_batches.get(&task.batch).map_or(self.last_opened_at, |batch| batch.opened_at)
    }

    /// Applies the new changes in the outcome of `task` for which `is_wanted` holds, and returns
    /// them.
    ///
    /// # Errors
    /// An archive is unavailable, two writers conflict, or a file cannot be written.
    pub fn unpack(
        &mut self,
        task: TaskId,
        provenance: &Provenance,
        own: Option<Outputs<'_>>,
        find: FindArchive<'_>,
        is_wanted: &dyn Fn(&ReceivedChange) -> bool,
    ) -> Result<Vec<ReceivedChange>, Cause> {
        let archives = self.open_archives(provenance, own, find, is_wanted)?;
        let arrival = self.stage(task, provenance, own.is_some(), archives).map_err(bad_result)?;
        self.commit_one(arrival).map_err(bad_result)
    }

    fn open_archives<'a>(
        &self,
        provenance: &'a Provenance,
        own: Option<Outputs<'a>>,
        find: FindArchive<'_>,
        is_wanted: &dyn Fn(&ReceivedChange) -> bool,
    ) -> Result<Vec<OpenArchive<'a>>, Cause> {
        let all = [(provenance.writer, RangeSet::from_range(TaskRange::new(0, u32::MAX)))];
        let inherited =
            provenance.archives.iter().map(|it| (it.archive.as_outputs(), &*it.writers));
        let mut archives = Vec::new();
        for (archive, writers) in inherited.chain(own.map(|own| (own, &all[..]))) {
            archives.extend(self.open_archive(archive, writers, find, is_wanted)?);
        }
        if let Some(list) = provenance.attributes().filter(|_| !archives.is_empty()) {
            let mut encoded = Vec::new();
            open_reader(list.as_outputs(), find)?.read_to_end(&mut encoded).map_err(bad_result)?;
            let list = AttributeList::decode(&encoded).map_err(bad_result)?;
            for received in archives.iter_mut().flat_map(|it| &mut it.changes) {
                received.attributes = list.get(&received.path).unwrap_or(received.attributes);
            }
        }
        if let Some(Redirection { from, to }) = self.destination.redirection() {
            for received in archives.iter_mut().flat_map(|it| &mut it.changes) {
                if let Ok(rest) = received.path.strip_prefix(from) {
                    received.path = to.iter().chain(rest).collect();
                }
            }
        }
        Ok(archives)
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
        let by_end: SortedMap<u32, (TaskRange, TaskId)> = new
            .flat_map(|(writer, entries)| entries.iter().map(|run| (run.end, (run, *writer))))
            .collect();
        if by_end.is_empty() {
            return Ok(None);
        }
        let mut reader = open_reader(archive, find)?;
        let blob = if let Outputs::Stored(blob) = archive { Some(blob) } else { None };
        let mut wanted = Vec::new();
        let mut gap_bytes = 0_u64;
        for (position, entry) in (0..).zip(archive::read_entries(&mut reader).map_err(bad_result)?)
        {
            let (path, change) = Change::from_entry(&entry);
            let run = by_end.range(position + 1..).next().map(|(_, run)| *run);
            let received = run.filter(|(run, _)| run.contains(position)).map(|(_, writer)| {
                let attributes = OutputAttributes::implied_by(change);
                ReceivedChange { path, change, attributes, writer, blob, position, gap_bytes }
            });
            match received.filter(|it| is_wanted(it) && !self.is_overtaken(it)) {
                Some(received) => {
                    wanted.push(received);
                    gap_bytes = 0;
                }
                None => gap_bytes = gap_bytes.saturating_add(entry.file.map_or(0, |it| it.bytes)),
            }
        }
        Ok(Some(OpenArchive { reader, changes: wanted }))
    }

    /// Whether a later stage has arrived first, and the path has been written.
    fn is_overtaken(&self, received: &ReceivedChange) -> bool {
        let written = || self.written_files.get(&hash_path(&received.path));
        self.known.separate.contains(received.writer)
            && written().is_some_and(|it| it.written_at > self.called_at(received.writer))
    }

    /// Checks the changes of `task`, and writes their contents. Only a workspace changes yet.
    fn stage(
        &mut self,
        task: TaskId,
        provenance: &Provenance,
        has_own_files: bool,
        mut archives: Vec<OpenArchive<'_>>,
    ) -> io::Result<Arrival> {
        self.check_conflicts(task, &provenance.predecessors, &archives)?;
        let delivery = match &self.destination {
            Destination::Workspace(root) => workspace::apply(root, &mut archives).map(|()| None)?,
            Destination::Folder(keeper) | Destination::Collection(keeper, _) => {
                let keeper = Arc::clone(keeper);
                match self.plan_around_conflicts(task, &mut archives)? {
                    Planned::Changes(plans) => {
                        Some(Delivery::stage(&keeper, &mut archives, plans)?)
                    }
                    Planned::Spared(path) => {
                        self.warnings.push(("spared", spared_warning(&path)));
                        archives.clear();
                        None
                    }
                }
            }
        };
        let changes: Vec<_> = archives.into_iter().flat_map(|archive| archive.changes).collect();
        let mut writers = provenance.predecessors.clone();
        let own = has_own_files.then_some(provenance.writer);
        for writer in changes.iter().map(|received| received.writer).chain(own) {
            writers.included.insert(writer);
        }
        Ok(Arrival { changes, writers, delivery })
    }

    /// Like [`Self::plan`]. For a whole program it also fills the report, and may keep both
    /// versions of conflicting files.
    fn plan_around_conflicts(
        &mut self,
        task: TaskId,
        archives: &mut [OpenArchive<'_>],
    ) -> io::Result<Planned> {
        let mut planned = self.plan(task, archives);
        let Some(collection) = self.destination.collection().cloned() else { return planned };
        if planned.is_err() {
            let conflicts = self.find_conflicts(&collection, archives);
            collection.report().conflicts = conflicts.iter().cloned().collect();
            if collection.keeps_both && !conflicts.is_empty() {
                conflicts::keep_both(&collection, &conflicts, archives);
                planned = self.plan(task, archives);
            }
        }
        if let Ok(Planned::Changes(plans)) = &planned {
            collection.count(archives, plans);
        }
        planned
    }

    /// Puts the files of `arrivals` in place, which must concern different paths. Returns the
    /// changes of each, or why it has none.
    fn commit(&mut self, mut arrivals: Vec<Arrival>) -> Vec<io::Result<Vec<ReceivedChange>>> {
        let outcomes = match self.destination.keeper() {
            Some(keeper) => delivery::commit(keeper, &mut self.versions, &mut arrivals),
            None => arrivals.iter().map(|_| Ok(())).collect(),
        };
        let note = |(Arrival { changes, writers, .. }, outcome): (_, io::Result<()>)| {
            outcome?;
            for received in changes.iter().filter(|it| it.change != Change::Directory) {
                self.note_written(&received.path, received.change, received.writer);
            }
            self.known.included.add_all(&writers.included);
            self.known.separate.add_all(&writers.separate);
            Ok(changes)
        };
        arrivals.into_iter().zip(outcomes).map(note).collect()
    }

    fn commit_one(&mut self, arrival: Arrival) -> io::Result<Vec<ReceivedChange>> {
        self.commit(vec![arrival]).remove(0)
    }

    fn check_conflicts(
        &mut self,
        task: TaskId,
        predecessors: &Predecessors,
        archives: &[OpenArchive<'_>],
    ) -> io::Result<()> {
        let mut lost_update = None;
        for received in archives.iter().flat_map(|archive| &archive.changes) {
            self.declared_output_of(&received.path)?;
            let Some(rival) = self.overlapping_write(task, predecessors, received) else {
                continue;
            };
            if rival.digest != received.change.digest() {
                return Err(self.conflict(task, received, rival));
            }
            // Two tasks that add one to a counter leave equal contents.
            if received.attributes.is_update {
                lost_update = Some(lost_update_warning(&received.path));
            }
        }
        self.warnings.extend(lost_update.map(|text| (LOCK_SUBJECT, text)));
        Ok(())
    }

    /// The declared output path that contains `path`, or an error if there is none.
    fn declared_output_of<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        let is_name = |one| matches!(one, Component::Normal(name) if name != ORIGINALS_DIRECTORY);
        let is_plain = path.components().skip(1).all(is_name);
        let output = path.ancestors().find(|directory| self.allowed_paths.contains(*directory));
        output.filter(|_| is_plain).ok_or_else(|| {
            io::Error::other(format!(
                "it has sent {}, which is not among the outputs that this program has named",
                path.display()
            ))
        })
    }

    /// What a concurrent task has left at the path of a change.
    fn overlapping_write(
        &self,
        task: TaskId,
        predecessors: &Predecessors,
        ReceivedChange { path, change, writer, .. }: &ReceivedChange,
    ) -> Option<&WrittenFile> {
        let written = self.written_files.get(&hash_path(path))?;
        let is_later = self.has_seen(task, written) || predecessors.contains(written.written_by);
        (!is_later && written.written_by != *writer && *change != Change::Directory)
            .then_some(written)
    }

    /// Whether `written` had arrived when `task` was called.
    fn has_seen(&self, task: TaskId, written: &WrittenFile) -> bool {
        // A call that has waited in the program has read the file as it was before.
        let batch = self.open_batches.get(&task.batch);
        written.written_at <= self.called_at(task)
            && batch.zip(written.visible_since).is_none_or(|(batch, at)| at <= batch.scanned_at)
    }

    fn conflict(
        &self,
        task: TaskId,
        ReceivedChange { path, change, writer, .. }: &ReceivedChange,
        WrittenFile { digest, written_by, .. }: &WrittenFile,
    ) -> io::Error {
        let is_removal = [*digest, change.digest()].contains(&Change::REMOVAL_DIGEST);
        let what = match is_removal {
            true => "one task has written and another has removed",
            false => "two tasks have written different contents to",
        };
        let advice = CONFLICT_ADVICE.get().filter(|_| !is_removal);
        let second =
            if *writer == task { "this one".into() } else { format!("execution {writer}") };
        let keeper = self.destination.keeper();
        let command = keeper.and_then(|keeper| self.versions.command_to_restore(keeper, path));
        let original = command.map(|it| format!(", and `{it}` puts your original back"));
        io::Error::other(format!(
            "{what} {}: {second} and execution {written_by}. The file stays as the first has left \
             it{}. Give each task a file of its own, or let tasks return their rows{}",
            path.display(),
            original.unwrap_or_default(),
            advice.map(|advice| format!(". {advice}")).unwrap_or_default()
        ))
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

fn open_reader<'a>(
    archive: Outputs<'a>,
    find: FindArchive<'_>,
) -> Result<ArchiveReader<'a>, Cause> {
    Ok(match archive {
        Outputs::Inline(bytes) => ArchiveReader::Inline(bytes),
        Outputs::Stored(blob) => ArchiveReader::Stored(BlobReader::new(find(blob)?)),
    })
}

fn bad_result(error: impl std::error::Error) -> Cause {
    Cause::BadResult { message: error.to_string() }
}

fn without_outputs(names: &[u8]) -> &[u8] {
    let Ok((_, trailer)) = ResultRefs::decode_with_outputs(names) else { return names };
    let (_, outputs) = Reads::split_off(trailer);
    &names[..names.len() - outputs.len()]
}
