//! Collects the files that a task has written to the program's output paths, and resets those paths
//! for the next task. A task with outputs has its process to itself, so every new file comes from
//! that task or its calls.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use allhands_calls::arrays::blob_socket::{self, BlobStream};
use allhands_calls::arrays::mapping;
use allhands_calls::arrays::task::catch_lost_blob;
use allhands_calls::outputs::OutputReceiver;
use allhands_calls::outputs::archive::ArchivePlan;
use allhands_common::blob::BlobRef;
use allhands_common::execution::OutcomeReply;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::options::variables::{FILES_TREE, tree_copy_variable};
use allhands_common::outputs::INLINE_BYTES_MAX;
use allhands_common::segment::Segment;
use allhands_os::disk::is_full;
use allhands_os::proc;
use allhands_store::tree::under_root;

use super::{Layout, TaskEnd, Warning};
use crate::full_disk;

/// The most task-created directories that are kept for later tasks, which may rely on directories
/// made by an initializer or an import. The limit exists because each is listed after every task.
const DIRECTORIES_KEPT_MAX: usize = 64;

/// The archive of a task's outputs.
#[derive(Debug)]
pub(crate) enum OutputArchive {
    Inline(Vec<u8>),
    Stored(BlobRef),
}

/// Tracks the contents of an executor's output paths.
#[derive(Debug)]
pub(super) struct OutputTracker {
    /// What the output paths contain at the start of each task: the program's directories, and the
    /// files that it has shipped in them.
    baseline: BTreeMap<PathBuf, FileVersion>,
    directories_kept: usize,
    /// Whether a full disk has kept the baseline from being restored for the running task.
    is_incomplete: bool,
    /// Unpacks the output files that come back from the running task's calls.
    receiver: OutputReceiver,
    /// The running task's single calls whose outcomes have not arrived.
    unawaited_calls: BTreeSet<BatchId>,
}

/// A file's inode, size and modification time, for detecting changes. `None` for a directory.
type FileVersion = Option<(u64, u64, i64, i64)>;

fn file_version(stat: &Metadata) -> FileVersion {
    (!stat.is_dir()).then(|| (stat.ino(), stat.len(), stat.mtime(), stat.mtime_nsec()))
}

impl OutputTracker {
    pub(super) fn new(layout: &Layout) -> io::Result<Self> {
        let baseline = list_outputs(layout)?
            .into_iter()
            .map(|(path, stat)| (path, file_version(&stat)))
            .collect();
        let receiver = new_receiver(layout);
        let unawaited_calls = BTreeSet::new();
        Ok(Self { baseline, directories_kept: 0, is_incomplete: false, receiver, unawaited_calls })
    }

    /// Adds the file or directory at `path` to the baseline, so that it is not taken for a task's
    /// output.
    pub(super) fn add_to_baseline(&mut self, root: &Path, path: &Path) {
        let stat = under_root(root, path).symlink_metadata();
        self.baseline.extend(stat.map(|stat| (path.to_owned(), file_version(&stat))));
    }

    /// Whether this file or directory exists at the start of each task.
    pub(super) fn is_in_baseline(&self, path: &Path) -> bool {
        self.baseline.contains_key(path)
    }

    pub(super) fn record_calls(&mut self, batch: BatchId, is_single: bool) {
        self.receiver.on_batch_opened(batch);
        self.unawaited_calls.extend(is_single.then_some(batch));
    }

    pub(super) fn receive(&mut self, given: &OutcomeReply) -> Option<OutcomeReply> {
        let first = TaskId { index: given.first_task_index, ..given.awaited.task };
        self.unawaited_calls.remove(&first.batch);
        let outcomes = Segment::parse(given.outcome.bytes.clone()).ok()?;
        // A lost archive becomes an error for which the waiter asks again.
        let find = |blob| catch_lost_blob(|| mapping::map_blob(blob)).0;
        let outcomes = self.receiver.receive(first, outcomes, find).ok()?;
        Some(OutcomeReply { outcome: outcomes.bytes().clone().into(), ..given.clone() })
    }

    pub(super) fn collect(
        &mut self,
        layout: &Layout,
        end: &TaskEnd<'_>,
        warnings: &mut Vec<Warning>,
    ) -> Result<Option<OutputArchive>, Cause> {
        self.receiver = new_receiver(layout);
        let mut unread = std::mem::take(&mut self.unawaited_calls);
        for (task, _) in end.executions {
            unread.remove(&task.batch);
        }
        let Some(root) = &layout.root else { return Ok(None) };
        let mut warn = |about: &str, text: String| {
            warnings.extend(
                (end.has_value || end.recurs).then(|| Warning { subject: about.into(), text }),
            );
        };
        if !unread.is_empty() {
            let text = "a task has ended without waiting for a call that it has submitted. What \
                        that call writes to the outputs does not come back: let the task wait for \
                        it, or return its execution";
            warn("unread", text.into());
        }
        let now = list_outputs(layout).map_err(to_cause)?;
        let is_new = |(path, stat): &(&PathBuf, &Metadata)| {
            self.baseline.get(*path) != Some(&file_version(stat))
        };
        let new: Vec<_> = now.iter().filter(is_new).collect();
        let gone: Vec<_> =
            self.baseline.keys().filter(|it| !now.contains_key(*it)).cloned().collect();
        let mut files = new.iter().filter(|(_, stat)| stat.is_file()).peekable();
        let first = files.peek().map(|(path, _)| layout.display_path(path).display());
        let open = first.as_ref().map(|_| proc::files_open_for_writing()).unwrap_or_default();
        if let Some(path) = first.as_ref().filter(|_| end.forwards) {
            // A caller that follows forwarded executions gets only the last outcome, and so misses
            // this task's files.
            warn(
                "forwarded",
                format!(
                    "a task has written {path}, and has returned an execution. If another task has \
                     called it, the file may not come back: let it wait for that execution, and \
                     return the value"
                ),
            );
        }
        if let Some(path) = first.filter(|_| end.recurs) {
            warn(
                "round",
                format!(
                    "{path} does not come back: only the last round of a recurring task has outputs"
                ),
            );
        }
        if let Some((path, _)) = files.find(|(_, it)| open.contains(&(it.dev(), it.ino()))) {
            let path = layout.display_path(path).display();
            warn(
                "open",
                format!(
                    "a task has ended while {path} was still open. What is written to it later does \
                 not come back: close the file in the task"
                ),
            );
        }
        if let Some(path) = gone.iter().find(|path| self.baseline[*path].is_some()) {
            let path = layout.display_path(path).display();
            warn(
                "removed",
                format!(
                    "a task has removed {path}, but only on its worker: remove it in the program"
                ),
            );
        }
        let paths = new.iter().map(|(path, _)| path.as_path());
        let counts = end.has_value && !new.is_empty();
        if end.has_value {
            // A command may have ignored a failed write.
            full_disk::check(None);
        }
        let collected = match self.is_incomplete || end.has_value && end.disk.was_full() {
            true => Err(full_disk::cause("")),
            false => counts
                .then(|| pack(&ArchivePlan::scan(root, paths)?, end))
                .transpose()
                .map_err(to_cause),
        };
        let kept = self.remove_new_files(root, &new, counts && collected.is_ok());
        let restored = kept.and_then(|()| {
            let changed = new.iter().map(|(path, _)| *path).chain(&gone);
            changed.collect::<BTreeSet<_>>().into_iter().try_for_each(|it| self.restore(root, it))
        });
        self.is_incomplete = restored.as_ref().is_err_and(is_full);
        restored.map_err(to_cause).and(collected)
    }

    /// Removes the `new` files, but keeps a few directories. `is_sent` means that the program
    /// receives them.
    fn remove_new_files(
        &mut self,
        root: &Path,
        new: &[(&PathBuf, &Metadata)],
        is_sent: bool,
    ) -> io::Result<()> {
        for (path, stat) in new {
            let place = under_root(root, path);
            let is_kept = stat.is_dir()
                && self.directories_kept < DIRECTORIES_KEPT_MAX
                && !self.baseline.contains_key(*path);
            let removed = match stat.is_dir() {
                true if is_kept && is_sent => {
                    self.directories_kept += 1;
                    self.baseline.insert(path.to_path_buf(), None);
                    Ok(())
                }
                true if is_kept => Ok(()),
                true => fs::remove_dir_all(place),
                false => fs::remove_file(place),
            };
            // The file may have been removed with its directory.
            removed.or_else(|error| {
                if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
            })?;
        }
        Ok(())
    }

    /// Recreates the file or directory at `path`, if it is in the baseline.
    fn restore(&mut self, root: &Path, path: &Path) -> io::Result<()> {
        let place = under_root(root, path);
        match self.baseline.get(path) {
            None => Ok(()),
            Some(None) => fs::create_dir_all(place),
            Some(Some(_)) => {
                let tree =
                    std::env::var_os(tree_copy_variable(FILES_TREE)).filter(|it| !it.is_empty());
                // A module that was added later has no original in the tree.
                if let Some(mut original) =
                    tree.and_then(|it| File::open(under_root(it.as_ref(), path)).ok())
                {
                    let mut copy = File::create_new(place)?;
                    let stat = original.metadata()?;
                    io::copy(&mut original, &mut copy)?;
                    copy.set_modified(stat.modified()?)?;
                    copy.set_permissions(Permissions::from_mode(stat.mode() | 0o200))?;
                    self.add_to_baseline(root, path);
                } else {
                    self.baseline.remove(path);
                }
                Ok(())
            }
        }
    }
}

fn new_receiver(layout: &Layout) -> OutputReceiver {
    let mut receiver = OutputReceiver::with_root(layout.root.clone().unwrap_or_default());
    receiver.allow(layout.outputs.iter().cloned());
    receiver
}

/// Lists all files and directories under the output paths. The list is empty if there is no private
/// workspace.
fn list_outputs(layout: &Layout) -> io::Result<BTreeMap<PathBuf, Metadata>> {
    let Some(root) = &layout.root else { return Ok(BTreeMap::new()) };
    let mut all = BTreeMap::new();
    let mut unseen = layout.outputs.clone();
    while let Some(path) = unseen.pop() {
        let place = under_root(root, &path);
        let stat = match place.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            stat => stat?,
        };
        for entry in stat.is_dir().then(|| fs::read_dir(place)).transpose()?.into_iter().flatten() {
            let name = entry?.file_name();
            unseen.extend((name != "__pycache__").then(|| path.join(name)));
        }
        all.insert(path, stat);
    }
    Ok(all)
}

fn pack(planned: &ArchivePlan, end: &TaskEnd<'_>) -> io::Result<OutputArchive> {
    if planned.archive_bytes() <= INLINE_BYTES_MAX {
        let mut archive = Vec::with_capacity(planned.archive_bytes() as usize);
        return planned.write(&mut archive).map(|()| OutputArchive::Inline(archive));
    }
    let stream = BlobWriter(blob_socket::open_stream(end.task).map_err(to_io_error)?);
    let mut out = BufWriter::with_capacity(INLINE_BYTES_MAX as usize, stream);
    planned.write(&mut out)?;
    let BlobWriter(stream) = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    stream.finish().map(OutputArchive::Stored).map_err(to_io_error)
}

/// A lack of space is the worker's fault, so the task may run on another.
fn to_cause(error: io::Error) -> Cause {
    let message = error.to_string();
    if is_full(&error) { Cause::Unlent { message } } else { Cause::BadResult { message } }
}

fn to_io_error(cause: Cause) -> io::Error {
    if let Cause::Unlent { message } = cause {
        return io::Error::new(io::ErrorKind::StorageFull, message);
    }
    io::Error::other(cause.to_string())
}

/// Writes to the worker's store.
struct BlobWriter(BlobStream);

impl Write for BlobWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes).map(|()| bytes.len()).map_err(to_io_error)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
