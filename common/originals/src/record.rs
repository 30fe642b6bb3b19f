//! Lists what jobs have changed.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allhands_common::sorted::{SortedMap, SortedSet};

use crate::disk::{self, disk};
use crate::journal::{Contents, State};
use crate::step::{Action, FileChange, Step};
use crate::{backup, retention, sqlite};

/// What this machine remembers of a job that has changed files.
#[derive(Debug)]
pub struct JobRecord {
    pub id: String,
    pub started: SystemTime,
    /// On a shared disk, this includes a job of another machine that was killed.
    pub is_running: bool,
    /// The backup directories, the nearest first.
    backups: Vec<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Added,
    Replaced,
    Removed,
    RemovedDirectory {
        mode: u16,
    },
    /// The file of a task that has failed. It was kept instead of being put at its path.
    Unapplied,
    /// A file that may be the user's, but of which no journal says where it was. Its path is the
    /// place where it is kept.
    Unknown,
}

/// A file that a job has added, or a file of the user's that it has replaced or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedFile {
    pub path: PathBuf,
    pub kind: ChangeKind,
    /// Where the user's file is kept, and its size. `None` once it is deleted.
    pub original: Option<(PathBuf, u64)>,
    /// It is the same for the files of one task, and greater for a later task.
    pub(crate) transaction: u64,
}

/// What a job's journals say.
#[derive(Debug, Default)]
pub struct JobChanges {
    pub program: String,
    pub working_directory: PathBuf,
    /// Whether the folder has been renamed or copied since. The paths here have followed it.
    pub has_moved: bool,
    /// The paths that the user has named. The journals of 0.1.4 lack them.
    pub outputs: SortedSet<PathBuf>,
    /// Sorted by path. A path that has held several files of the user's has the oldest first.
    pub files: Vec<ChangedFile>,
}

impl JobRecord {
    /// This user's jobs that have a backup directory in one of `directories`, oldest first. Of a
    /// folder and its copy, the one that comes first in `directories` counts.
    pub fn find_all(directories: &[PathBuf]) -> Vec<Self> {
        let found: Vec<_> = directories.iter().flat_map(|it| backup::list(it)).collect();
        let linked = found.iter().flat_map(|(backup, _)| backup::with_linked(backup));
        let mut by_name = SortedMap::<_, Vec<_>>::new();
        for backup in found.iter().map(|(backup, _)| backup.clone()).chain(linked) {
            let backups = by_name.entry(backup.file_name().map(ToOwned::to_owned)).or_default();
            if !backups.contains(&backup) && backup::is_own(&backup) {
                backups.push(backup);
            }
        }
        let record = |backups: Vec<PathBuf>| {
            let (started, id) = backup::parse_name(backups.first()?)?;
            let is_running = !backups.iter().all(|backup| backup::has_ended(backup));
            Some(Self { id: id.into(), started, is_running, backups })
        };
        by_name.into_values().filter_map(record).collect()
    }

    /// Each backup directory with its journal, but for those whose copy is nearer.
    fn journals(&self) -> io::Result<Vec<(&Path, Option<Contents>)>> {
        let mut all = Vec::new();
        let mut places = SortedSet::new();
        for backup in &self.backups {
            let journal = Contents::read(backup).map_err(|error| {
                io::Error::other(format!("cannot read {}: {error}", backup.display()))
            })?;
            if journal.as_ref().is_none_or(|it| places.insert(it.header.made_at.clone())) {
                all.push((&**backup, journal));
            }
        }
        let moves: Vec<_> =
            all.iter().filter_map(|(_, it)| it.as_ref()?.move_of_folder()).collect();
        for journal in all.iter_mut().filter_map(|(_, journal)| journal.as_mut()) {
            if journal.move_of_folder().is_none() {
                moves.iter().for_each(|(from, to)| journal.follow_move(from, to));
            }
        }
        Ok(all)
    }

    /// # Errors
    /// A journal cannot be read.
    pub fn changes(&self) -> io::Result<JobChanges> {
        let mut changes = JobChanges::default();
        let journals = self.journals()?;
        let mut kept = SortedMap::<_, Vec<_>>::new();
        for (backup, _) in &journals {
            for (number, path) in backup::kept_files(backup) {
                kept.entry((*backup, number)).or_default().push(path);
            }
        }
        let mut listed = SortedSet::new();
        for (backup, journal) in
            journals.iter().rev().filter_map(|(at, it)| Some((*at, it.as_ref()?)))
        {
            changes.has_moved |= journal.move_of_folder().is_some();
            changes.program.clone_from(&journal.header.program);
            changes.working_directory = journal.header.working_directory.clone().into();
            changes.outputs.extend(journal.outputs.iter().map(PathBuf::from));
            for record in &journal.records {
                let steps = || record.steps.iter().map(|(_, step)| step);
                let first_file = steps().filter_map(Step::file).map(|change| change.number).min();
                let written = steps().filter(|step| step.file().is_some_and(|it| it.new.is_some()));
                let written: SortedSet<_> = written.map(Step::path).collect();
                for step in steps() {
                    // 0.1.4 has written a transaction to the journals of all its disks.
                    if step.file().is_some_and(|change| !listed.insert(change.number)) {
                        continue;
                    }
                    if let Action::Unapplied { number } = step.action {
                        let kept = kept.remove(&(backup, number)).into_iter().flatten();
                        changes.files.extend(kept.map(|place| ChangedFile {
                            path: step.path().into(),
                            kind: ChangeKind::Unapplied,
                            original: with_size(place),
                            transaction: number,
                        }));
                    }

                    let original = step.file().and_then(|change| {
                        let files = kept.get_mut(&(&*change.backup, change.number))?;
                        take_original(files, step, change, record.state)
                    });
                    let is_done = record.state == State::Done;
                    let kind = kind_of(step, original.is_some(), written.contains(step.path()));
                    if let Some(kind) = kind.filter(|_| is_done || original.is_some()) {
                        let (path, transaction) = (step.path().into(), first_file.unwrap_or(0));
                        changes.files.push(ChangedFile { path, kind, original, transaction });
                    }
                }
            }
        }
        changes.files.extend(kept.into_values().flatten().map(|path| ChangedFile {
            original: with_size(path.clone()),
            path,
            kind: ChangeKind::Unknown,
            transaction: 0,
        }));
        let is_added = |file: &ChangedFile| file.kind == ChangeKind::Added;
        changes.files.sort_by_cached_key(|it| (it.path.clone(), it.transaction, is_added(it)));
        // A file that had to leave before its successor came counts as replaced, and so does not
        // count as added. Nor does one that the job has removed again.
        changes.files.dedup_by(|file, before| {
            file == before
                || is_added(file)
                    && file.path == before.path
                    && (is_added(before) || file.transaction == before.transaction)
        });
        changes.files.retain(|file| !is_added(file) || disk().stat(&file.path).is_ok());
        Ok(changes)
    }

    /// Deletes the originals of the paths for which `is_wanted` holds. Those of a database go
    /// together. Returns the paths.
    ///
    /// # Errors
    /// A journal cannot be read, or an original cannot be deleted.
    pub fn discard(&self, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Vec<PathBuf>> {
        let files = self.changes()?.files;
        let of_sqlite = |file: &&ChangedFile| {
            file.original.as_ref().is_some_and(|(original, _)| sqlite::is_sqlite_file(original))
        };
        let wanted: SortedSet<_> =
            files.iter().filter(|file| is_wanted(&file.path)).map(ChangedFile::database).collect();
        let databases = files.iter().filter(|file| wanted.contains(file.database()));
        let databases: SortedSet<_> =
            databases.filter(of_sqlite).map(ChangedFile::database).collect();
        let mut deleted = Vec::new();
        let mut changed = SortedSet::new();
        for file in
            files.iter().filter(|it| is_wanted(&it.path) || databases.contains(it.database()))
        {
            let Some((original, _)) = &file.original else { continue };
            let backup = original.parent().unwrap_or(original);
            if changed.insert(backup) {
                retention::before_deleting(backup)?;
            }
            disk().remove_file(original)?;
            deleted.push(file.path.clone());
        }
        changed.into_iter().filter(|it| backup::has_ended(it)).for_each(retention::tidy_ended);
        Ok(deleted)
    }
}

impl ChangedFile {
    /// The database, if this file is named like one's journal or log. Otherwise the file itself.
    pub(crate) fn database(&self) -> &Path {
        sqlite::database_of(&self.path).unwrap_or(&self.path)
    }
}

fn with_size(path: PathBuf) -> Option<(PathBuf, u64)> {
    let bytes = disk().stat(&path).ok()?.len();
    Some((path, bytes))
}

/// Picks the step's original from the kept `files` that have its number. It may still be in transit.
fn take_original(
    files: &mut Vec<PathBuf>,
    step: &Step,
    change: &FileChange,
    state: State,
) -> Option<(PathBuf, u64)> {
    // A disk may list a name in another spelling.
    let prefix = format!("{}-", change.number);
    let is_named = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_bytes().starts_with(prefix.as_bytes()))
    };

    // What the path has now says nothing about a step that has ended. A file that is still in
    // transit then may be the task's, which a power cut has damaged.
    let is_displaced = |path: &PathBuf| match state.is_half_done() {
        true => change.has_displaced(path, step.path()),
        false => change.old.is_some_and(|old| old.stat.is_at(path)),
    };

    let at = files.iter().position(is_named).or_else(|| files.iter().position(is_displaced))?;
    with_size(files.remove(at))
}

/// Returns `None` for a step that concerns only the job's own files. `is_written` says whether the
/// transaction leaves a file at the step's path.
fn kind_of(step: &Step, has_original: bool, is_written: bool) -> Option<ChangeKind> {
    match &step.action {
        Action::Linked => Some(ChangeKind::Added),
        Action::File(FileChange { old: None, .. }) if !has_original => Some(ChangeKind::Added),
        Action::File(FileChange { old: Some(old), .. }) if !old.is_kept && !has_original => None,
        Action::File(_) if is_written => Some(ChangeKind::Replaced),
        Action::File(_) => Some(ChangeKind::Removed),
        Action::RemoveDirectory { mode } if !disk::is_directory(step.path()) => {
            Some(ChangeKind::RemovedDirectory { mode: *mode })
        }
        Action::RemoveDirectory { .. }
        | Action::MakeDirectory { .. }
        | Action::Present(_)
        | Action::Unapplied { .. }
        | Action::SetAttributes { .. } => None,
    }
}
