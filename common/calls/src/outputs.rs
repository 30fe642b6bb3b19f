//! Extracts the [output files](allhands_common::outputs) from task outcomes, and writes the files
//! to disk before the caller sees the outcomes. A task that makes calls also receives their files,
//! and passes them on as its own outputs.
//!
//! Two calls that overlap in time must not write different contents to one path: the result would
//! depend on their order. A call that was made after the file had arrived may replace it.

pub mod archive;
mod destination;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::{Entry, OutputFileInfo, Outputs};
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};

use crate::arrays::mapping::Mapping;
use crate::outcomes::rewrite_rows;
use destination::Destination;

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
    archive::truncate_hash(blake3::hash(path.as_os_str().as_bytes()))
}

/// Writes the output files of tasks, and tracks which task has written each.
#[derive(Debug, Default)]
pub struct OutputReceiver {
    /// The directory below which absolute paths are written. A program leaves it empty, and writes
    /// to the real paths.
    root: PathBuf,
    /// The paths that were declared as outputs. Nothing is written elsewhere.
    allowed_paths: BTreeSet<PathBuf>,
    /// A logical clock, which counts the tasks whose outputs have arrived.
    logical_clock: u64,
    /// The logical time at which each unfinished batch was opened.
    open_batches: BTreeMap<BatchId, u64>,
    last_opened_at: u64,
    written_files: BTreeMap<[u8; 16], WrittenFile>,
    /// The program's original files at some of the written paths, to be restored after a conflict.
    original_files: BTreeMap<[u8; 16], File>,
}

#[derive(Debug)]
struct WrittenFile {
    digest: [u8; 16],
    written_at: u64,
    written_by: TaskId,
}

impl OutputReceiver {
    /// A receiver that writes below `root`.
    pub fn with_root(root: PathBuf) -> Self {
        Self { root, ..Self::default() }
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
    /// earlier.
    pub fn on_batch_opened(&mut self, batch: BatchId) {
        if self.open_batches.is_empty() {
            self.written_files.clear();
        }
        self.last_opened_at = self.logical_clock;
        self.open_batches.insert(batch, self.logical_clock);
    }

    /// Notes that `batch` has ended.
    pub fn on_batch_ended(&mut self, batch: BatchId) {
        if self.open_batches.remove(&batch).is_some() && self.open_batches.is_empty() {
            self.original_files.clear();
        }
    }

    /// Writes the output files in `outcomes` to disk, which blocks. Returns the outcomes with the
    /// files stripped, since a caller may keep outcomes for a long time. A task whose files cannot
    /// be written gets an error. `first` is the task of the first row, and `find` maps an archive
    /// that is stored as a blob.
    ///
    /// # Errors
    /// The rewritten segment is invalid.
    pub fn receive(
        &mut self,
        first: TaskId,
        outcomes: Segment,
        find: impl Fn(BlobRef) -> Result<Arc<Mapping>, Cause>,
    ) -> Result<Segment, SegmentError> {
        let mut failed = BTreeMap::new();
        for (row, outputs) in Outputs::of_all_rows(&outcomes) {
            let task = TaskId { index: first.index.saturating_add(row), ..first };
            let written = match outputs {
                Outputs::Inline(mut archive) => self.unpack(task, &mut archive),
                Outputs::Stored(blob) => match find(blob) {
                    Ok(mapping) => self.unpack(task, &mut archive::BlobReader::new(mapping)),
                    Err(Cause::BlobLost { message, .. }) => {
                        failed.insert(row, Cause::ResultLost { message });
                        continue;
                    }
                    Err(cause) => Err(io::Error::other(cause.to_string())),
                },
            };
            failed.extend(
                written.err().map(|error| (row, Cause::BadResult { message: error.to_string() })),
            );
        }
        if Outputs::of_all_rows(&outcomes).next().is_none() {
            return Ok(outcomes);
        }
        rewrite_rows(&outcomes, without_outputs, |row, _, _| failed.get(&row).cloned())
    }

    fn unpack(&mut self, task: TaskId, archive: &mut dyn Read) -> io::Result<()> {
        let entries = archive::read_entries(archive)?;
        let path_of = |entry: &Entry| PathBuf::from(OsStr::from_bytes(&entry.path));
        // All entries are checked first, so that a rejected task writes nothing.
        for entry in &entries {
            let path = path_of(entry);
            self.declared_output_of(&path)?;
            entry.file.map_or(Ok(()), |contents| self.check_conflict(task, &path, contents))?;
        }
        self.logical_clock += 1;
        for entry in &entries {
            let path = path_of(entry);
            self.write_entry(task, &path, entry, archive).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display()))
            })?;
        }
        Ok(())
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

    /// Fails if a concurrent task has written different contents to `path`. The program's original
    /// file is then restored.
    fn check_conflict(
        &mut self,
        task: TaskId,
        path: &Path,
        contents: OutputFileInfo,
    ) -> io::Result<()> {
        // A batch that a task has opened is unknown here, but began no earlier than its parent
        // task, so the newest batch's time is used.
        let called = self.open_batches.get(&task.batch).copied().unwrap_or(self.last_opened_at);
        let Some(&WrittenFile { digest, written_at, written_by }) =
            self.written_files.get(&hash_path(path))
        else {
            return Ok(());
        };
        if written_at <= called || written_by == task || digest == contents.digest {
            return Ok(());
        }
        let restore = |mut original: File| {
            Destination::open(&self.root, self.declared_output_of(path)?, path)?
                .write(&mut original, None)
        };
        let original = self.original_files.get(&hash_path(path)).map(File::try_clone);
        let has = match original.map(|original| original.and_then(rewound).and_then(restore)) {
            Some(Ok(())) => "The program's file stays as it was",
            Some(Err(_)) | None => "The file has what the first has written",
        };
        Err(io::Error::other(format!(
            "two tasks have written different contents to {}: this one and execution {written_by}. {has}. \
             Give each task a file of its own, or let tasks return their rows",
            path.display()
        )))
    }

    fn write_entry(
        &mut self,
        written_by: TaskId,
        path: &Path,
        entry: &Entry,
        archive: &mut dyn Read,
    ) -> io::Result<()> {
        let destination = Destination::open(&self.root, self.declared_output_of(path)?, path)?;
        let Some(contents) = entry.file else {
            destination.make_directory()?;
            let (directories, _) =
                &mut *WATCHED_DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
            directories
                .extend((directories.len() < WATCHED_DIRECTORIES_MAX).then(|| path.to_owned()));
            return Ok(());
        };
        let key = hash_path(path);
        let original = destination.existing_file();
        destination.write(&mut archive.take(contents.bytes), Some(contents))?;
        let written =
            WrittenFile { digest: contents.digest, written_at: self.logical_clock, written_by };
        let called =
            self.open_batches.get(&written_by.batch).copied().unwrap_or(self.last_opened_at);
        let is_first = self
            .written_files
            .insert(key, written)
            .is_none_or(|earlier| earlier.written_at <= called);
        if is_first {
            self.original_files.remove(&key);
            let has_room = self.original_files.len() < ORIGINAL_FILES_MAX;
            self.original_files.extend(original.filter(|_| has_room).map(|file| (key, file)));
        }
        Ok(())
    }
}

fn without_outputs(names: &[u8]) -> &[u8] {
    ResultRefs::decode_with_outputs(names)
        .map_or(names, |(_, outputs)| &names[..names.len() - outputs.len()])
}

fn rewound(mut file: File) -> io::Result<File> {
    io::Seek::rewind(&mut file).map(|()| file)
}
