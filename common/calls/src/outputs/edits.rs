//! Protects what the program itself has done in a shared folder. A task replaces or removes only a
//! file that it has seen, and that the program is not writing to.

use std::cell::LazyCell;
use std::fmt::Debug;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use allhands_common::id::TaskId;
use allhands_os::proc;
use allhands_store::tree::{Kind, scan};

use super::change::{Change, length_and_digest};
use super::{OutputReceiver, ReceivedChange, hash_path};

/// The program's folder as the tasks of one batch see it.
pub trait SharedFolder: Debug + Send {
    /// Whether `path` is in `share`, and not in one of the `outputs` below that.
    fn is_shared(&self, path: &Path) -> bool;

    /// Whether tasks see the file that is at `path` now.
    fn has_file(&self, path: &Path, stat: &Metadata) -> bool;

    /// Whether outcomes may come from the cache, and so from tasks that saw another folder.
    fn is_cached(&self) -> bool;
}

impl OutputReceiver {
    fn shared_folder(&self, task: TaskId, path: &Path) -> Option<&dyn SharedFolder> {
        self.open_batches.get(&task.batch)?.folder.as_deref().filter(|it| it.is_shared(path))
    }

    /// Fails if changes would undo the program's own work. For a call that the program has not made
    /// itself, an edited file is only spared.
    pub(super) fn check_edits<'a>(
        &self,
        task: TaskId,
        changes: impl Iterator<Item = &'a ReceivedChange>,
    ) -> io::Result<()> {
        let open = LazyCell::new(proc::files_open_for_writing);
        let mapped = LazyCell::new(proc::files_mapped_for_writing);
        for received @ ReceivedChange { path, change, .. } in changes {
            let is_own_call = self.shared_folder(task, path).is_some();
            let is_dated =
                matches!(change, Change::File { seen_at: Some(_), .. } | Change::Removal(_));
            let is_shared = is_own_call || is_dated && self.writes_real_paths();
            let Some(stat) = is_shared.then(|| file_at(path)).flatten() else { continue };
            let problem = if open.contains(&(stat.dev(), stat.ino())) || mapped.contains(path) {
                "the program has it open for writing. Close it before the call"
            } else if !is_own_call
                || change.contents().is_none()
                || !self.hits_unseen_file(task, received)
            {
                continue;
            } else if self.is_left_out(path) {
                "the program's file is left out of the shared folder. Name it in `share`"
            } else {
                "the program's file has changed since the call. Wait for the task before you \
                 change it"
            };
            return Err(io::Error::other(format!(
                "a task has changed {}, but {problem}, or give the task a file of its own",
                path.display()
            )));
        }
        Ok(())
    }

    /// Whether a change would destroy shared contents that its task has not seen.
    pub(super) fn hits_unseen_file(&self, task: TaskId, received: &ReceivedChange) -> bool {
        let ReceivedChange { path, change, .. } = received;
        let folder = self.shared_folder(task, path);
        let seen_at = match *change {
            Change::File { seen_at, .. } => seen_at.filter(|_| folder.is_none()),
            Change::Removal(at) => folder.is_none_or(SharedFolder::is_cached).then_some(at),
            Change::Directory => return false,
        };
        let is_checked = self.writes_real_paths() && (folder.is_some() || seen_at.is_some());
        let Some(stat) = is_checked.then(|| file_at(path)).flatten() else { return false };
        let changed_at = Duration::new(stat.ctime().max(0) as u64, stat.ctime_nsec() as u32);
        if seen_at.is_none_or(|at| UNIX_EPOCH + changed_at <= at)
            && folder.map_or_else(|| !self.is_left_out(path), |it| it.has_file(path, &stat))
        {
            return false;
        }
        let from_task = self.written_files.get(&hash_path(path)).map(|written| written.digest);
        let contents = File::open(path).and_then(|file| length_and_digest(&file));
        !contents.is_ok_and(|(_, digest)| digest == change.digest() || Some(digest) == from_task)
    }

    fn is_left_out(&self, path: &Path) -> bool {
        self.declared_output_of(path).is_ok_and(|root| scan::is_left_out(root, Kind::Shared, path))
    }
}

fn file_at(path: &Path) -> Option<Metadata> {
    path.symlink_metadata().ok().filter(Metadata::is_file)
}
