//! Collects the files that a task has written to the program's output paths, and resets those paths
//! for the next task. A task with outputs has its process to itself, so every new file comes from
//! that task, unless it has inherited the file.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands_calls::outputs::placement::Placements;
use allhands_calls::outputs::{LOCK_SUBJECT, lock_warning};
use allhands_common::failure::Cause;
use allhands_common::id::TaskId;
use allhands_common::sorted::SortedSet;
use allhands_common::wire::executor::StartedTaskRef;
use allhands_os::disk::is_full;
use allhands_os::proc;
use allhands_store::tree::under_root;

use super::baseline::{Baseline, Changes};
use super::inheritance::{Inheritance, OutcomeFiles};
use super::ledger::{ChangedPaths, Circumstances};
use super::repairs::Repairs;
use super::updates::{Update, Updates};
use super::{Layout, TaskEnd, Warning, sqlite};
use crate::call_batch::CallBatch;
use crate::full_disk;

/// Tracks the contents of an executor's output paths.
#[derive(Debug)]
pub(super) struct OutputTracker {
    pub(super) baseline: Baseline,
    /// Whether a full disk has kept the baseline from being restored for the running task.
    is_incomplete: bool,
    /// `None` between tasks.
    pub(super) inheritance: Option<Inheritance>,
    placements: Placements,
    umask: u16,
    /// The SQLite databases to which earlier tasks have left a connection. New connections share
    /// its index, and so would miss any change.
    connected_databases: SortedSet<PathBuf>,
    /// Whether one of those has changed, so that this process should run no further task.
    pub(super) is_spoiled: bool,
}

impl OutputTracker {
    pub(super) fn new(layout: &Layout) -> io::Result<Self> {
        let baseline = Baseline::new(layout)?;
        let placements = Placements::default();
        let umask = proc::umask().unwrap_or(0o022) as u16;
        Ok(Self {
            baseline,
            is_incomplete: false,
            inheritance: None,
            placements,
            umask,
            connected_databases: SortedSet::new(),
            is_spoiled: false,
        })
    }

    /// See [`Inheritance::hand_over`].
    pub(super) fn hand_over(
        &mut self,
        layout: &Layout,
        updates: &Updates,
        task: StartedTaskRef,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        let changes = layout.has_writable_inputs().then(|| self.baseline.changes(layout));
        let changes = changes.transpose()?.unwrap_or_default();
        let Some(inheritance) = &self.inheritance else { return Ok(None) };
        let changed = self.changed_paths(layout, updates, inheritance, &changes);
        let Some(inheritance) = &mut self.inheritance else { return Ok(None) };
        inheritance.hand_over(layout, changed, task, calls, is_native)
    }

    /// What the running task has changed, and the links, pipes and sockets that it has made.
    pub(super) fn changed_so_far(
        &mut self,
        layout: &Layout,
        updates: &Updates,
    ) -> io::Result<(ChangedPaths, Vec<PathBuf>)> {
        let changes = self.baseline.changes(layout)?;
        let Some(inheritance) = &self.inheritance else { return Ok(Default::default()) };
        let special = changes.written.iter().filter(|(_, stat)| is_special(stat));
        let special = special.map(|(path, _)| path.clone()).collect();
        Ok((self.changed_paths(layout, updates, inheritance, &changes), special))
    }

    /// The changes that others get.
    fn changed_paths(
        &self,
        layout: &Layout,
        updates: &Updates,
        inheritance: &Inheritance,
        changes: &Changes,
    ) -> ChangedPaths {
        let Some(root) = &layout.root else { return ChangedPaths::new() };
        let as_found = |path: &Path| Circumstances {
            time_at_start: self.baseline.time_at_start(path),
            ..Circumstances::default()
        };
        let describe = |(path, stat): (&PathBuf, &Metadata)| {
            let of_new_file = if stat.is_dir() { 0o777 } else { 0o666 } & !self.umask;
            let plain_mode = self.baseline.mode_at_start(path, stat).or(Some(of_new_file));
            // SQLite locks its files in a way that the observer does not see.
            let is_database = || {
                let has_pages = stat.len().is_multiple_of(512) && self.baseline.had_file(path);
                has_pages && sqlite::is_database(&under_root(root, path))
            };
            let is_update =
                stat.is_file() && stat.len() > 0 && (updates.has_any(path) || is_database());
            (path.clone(), Circumstances { plain_mode, is_update, ..as_found(path) })
        };
        let removed = changes.removed.keys().map(|path| (path.clone(), as_found(path)));
        let mut changed: ChangedPaths =
            changes.written.iter().map(describe).chain(removed).collect();
        if layout.is_driver || layout.runs_commands {
            leave_out_special_files(&mut changed, changes);
        }
        let databases = changed.iter().filter_map(|(path, circumstances)| {
            sqlite::database_of(path).or_else(|| circumstances.is_update.then_some(&**path))
        });
        let databases: SortedSet<_> = databases.map(sqlite::files_of).collect();
        for files @ [database, log, index] in &databases {
            if !sqlite::is_database(&under_root(root, database)) {
                continue;
            }
            let has_wal_changes = changed.contains_key(log) || changed.contains_key(index);
            if has_wal_changes
                && !files.iter().any(|path| inheritance.has_record(path))
                && self.has_only_read(layout, root, files, &changed) == Some(true)
            {
                files.iter().for_each(|path| _ = changed.remove(path));
            } else {
                for path in [database, log] {
                    changed.entry(path.clone()).or_insert_with(|| as_found(path));
                }
            }
        }
        changed
    }

    /// Whether this process must not show another version of `path`.
    pub(super) fn is_connected_to(&self, path: &Path) -> bool {
        self.connected_databases.contains(sqlite::database_of(path).unwrap_or(path))
    }

    /// Whether a SQLite database has the pages that the task has found.
    fn has_only_read(
        &self,
        layout: &Layout,
        root: &Path,
        [database, log, _]: &[PathBuf; 3],
        changed: &ChangedPaths,
    ) -> Option<bool> {
        let now = |path: &Path| Some(under_root(root, path)).filter(|it| it.is_file());
        let after = sqlite::Version { database: now(database)?, log: now(log) };
        // The outer `None` is for a file whose master copy is out of reach.
        let at_start = |path: &Path| match changed.contains_key(path) {
            false => Some(now(path)),
            true if self.baseline.had_file(path) => {
                self.baseline.master_copy(layout, path).map(Some)
            }
            true => Some(None),
        };
        let before = sqlite::Version { database: at_start(database)??, log: at_start(log)? };
        sqlite::has_same_pages(&before, &after).ok()
    }

    /// Packs the files of the task that has ended, warns of those that do not come back, and resets
    /// the output paths for the next task.
    pub(super) fn collect(
        &mut self,
        layout: &Layout,
        (updates, repairs): (&Updates, &Repairs),
        end: &TaskEnd<'_>,
        warnings: &mut Vec<Warning>,
    ) -> Result<Option<OutcomeFiles>, Cause> {
        let Some(mut inheritance) = self.inheritance.take() else { return Ok(None) };
        self.warn_of_other_tasks(layout, &mut inheritance, warnings);
        let Some(root) = &layout.root else { return Ok(None) };

        // No file of a failed task comes back, so warnings about single ones would only mislead.
        let mut warn = |subject: &str, text: Option<String>| {
            if end.has_value || end.recurs {
                warnings.extend(text.map(|text| Warning { subject: subject.into(), text }));
            }
        };
        warn("unread", unawaited_calls_warning(&mut inheritance, end));

        let changes = self.baseline.changes(layout).map_err(to_cause)?;
        let changed = self.changed_paths(layout, updates, &inheritance, &changes);
        let still_open = self.note_open_files(&changes, &changed);

        let locked = self.find_locked_file(updates, &changes, &changed);
        warn(LOCK_SUBJECT, locked.map(|path| lock_warning(layout.display_path(path))));
        if end.recurs {
            warn("round", round_warning(layout, &inheritance, &changes, &changed));
        }
        warn("open", still_open.map(|path| open_file_warning(layout, path)));

        if end.has_value {
            // A command may have ignored a failed write.
            full_disk::check(None);
        }
        // A task that has found or left incomplete files must run again, whatever it has returned.
        let collected = if self.is_incomplete || end.has_value && end.disk.was_full() {
            Err(full_disk::cause(""))
        } else if end.has_value {
            inheritance.finish(layout, root, changed, end).map_err(to_cause)
        } else {
            Ok(None)
        };
        warn("removed", removal_warning(layout, &inheritance, &changes));
        warn("forwarded", forwarding_warning(layout, &inheritance, end));

        // The paths are reset even if collecting has failed, or the next task would send these
        // files as its own.
        let is_sent = matches!(collected, Ok(Some(_)));
        repairs.remember_directories(&self.baseline, &changes);
        let restored = self.baseline.restore(layout, &changes, is_sent);
        self.is_incomplete = restored.as_ref().is_err_and(is_full);
        restored.map_err(to_cause).and(collected)
    }

    /// Adds the warnings that concern the files of other tasks too. They hold however this task has
    /// ended.
    fn warn_of_other_tasks(
        &mut self,
        layout: &Layout,
        inheritance: &mut Inheritance,
        warnings: &mut Vec<Warning>,
    ) {
        if !layout.shared.is_empty() {
            let subjects =
                self.placements.add_task(layout.root.is_none(), inheritance.is_in_pipeline());
            warnings.extend(
                subjects.map(|subject| Warning { subject: subject.into(), text: subject.into() }),
            );
        }

        for (subject, text) in inheritance.take_warnings() {
            warnings.push(Warning { subject: subject.into(), text });
        }
    }

    /// Notes the databases to which the task has left a connection, and whether that spoils this
    /// process. Returns the first written file that is still open.
    fn note_open_files<'a>(
        &mut self,
        changes: &'a Changes,
        changed: &ChangedPaths,
    ) -> Option<&'a Path> {
        // A task that has written nothing does not pay for reading `/proc`.
        let has_written = written_files(changes).next().is_some();
        let open = if has_written { proc::files_open_for_writing() } else { Vec::new() };

        let mut first = None;
        for (path, stat) in written_files(changes) {
            if open.contains(&(stat.dev(), stat.ino())) {
                first.get_or_insert(path);
                if let Some(database) = sqlite::database_of(path) {
                    self.connected_databases.insert(database.to_owned());
                }
            }
        }

        self.is_spoiled |= changed.keys().any(|path| self.is_connected_to(path));
        first
    }

    /// A file that the task has changed under a lock, which other tasks do not see.
    fn find_locked_file<'a>(
        &self,
        updates: &Updates,
        changes: &'a Changes,
        changed: &ChangedPaths,
    ) -> Option<&'a Path> {
        // Libraries such as HDF5 lock each file that they create, which harms nobody.
        written_files(changes).map(|(path, _)| path).find(|&path| {
            updates.has(path, Update::LockOfContents)
                && self.baseline.had_file(path)
                && changed.contains_key(path)
        })
    }
}

/// The regular files that the task has written.
fn written_files(changes: &Changes) -> impl Iterator<Item = (&Path, &Metadata)> {
    let files = changes.written.iter().filter(|(_, stat)| stat.is_file());
    files.map(|(path, stat)| (path.as_path(), stat))
}

fn unawaited_calls_warning(inheritance: &mut Inheritance, end: &TaskEnd<'_>) -> Option<String> {
    let text = "a task has ended without waiting for a call that it has submitted. What that call \
                writes to the outputs does not come back: let the task wait for it, or return its \
                execution";
    inheritance.has_unawaited_calls(end).then(|| text.into())
}

/// The warning for a round that is not the last, if it has written a file of its own.
fn round_warning(
    layout: &Layout,
    inheritance: &Inheritance,
    changes: &Changes,
    changed: &ChangedPaths,
) -> Option<String> {
    let (path, _) = written_files(changes)
        .find(|&(path, _)| changed.contains_key(path) && !inheritance.is_inherited(path))?;

    let path = layout.display_path(path).display();
    Some(format!("{path} does not come back: only the last round of a recurring task has outputs"))
}

fn open_file_warning(layout: &Layout, path: &Path) -> String {
    let path = layout.display_path(path).display();
    format!(
        "a task has ended while {path} was still open. What is written to it later does not come \
         back: close the file in the task"
    )
}

/// The warning for a removed file. Only in a shared folder does a removal come back.
fn removal_warning(
    layout: &Layout,
    inheritance: &Inheritance,
    changes: &Changes,
) -> Option<String> {
    let mut files = changes.removed.iter().filter(|(_, is_directory)| !**is_directory);
    let removed = files.find(|(path, _)| !layout.is_shared(path)).map(|(path, _)| path);
    let path = removed.or(inheritance.removed_file.as_ref())?;

    let path = layout.display_path(path).display();
    Some(format!("a task has removed {path}, but only on its worker: remove it in the program"))
}

/// The warning for a file of a task that has returned an execution. A caller that follows forwarded
/// executions gets only the last outcome.
fn forwarding_warning(
    layout: &Layout,
    inheritance: &Inheritance,
    end: &TaskEnd<'_>,
) -> Option<String> {
    let path = inheritance.unforwarded_file(layout, end)?;

    let path = layout.display_path(path).display();
    Some(format!(
        "a task has written {path}, and has returned an execution. If another task has called it, \
         the file may not come back: write it to a shared folder before submitting that call, or \
         wait for the execution and return its value"
    ))
}

fn is_special(stat: &Metadata) -> bool {
    !stat.is_file() && !stat.is_dir()
}

/// A link, a pipe or a socket would fail the task, and so cost a program or command all its files.
fn leave_out_special_files(changed: &mut ChangedPaths, changes: &Changes) {
    let is_special = |path: &Path| changes.written.get(path).is_some_and(is_special);
    changed.retain(|path, circumstances| {
        circumstances.is_behind_link = path.ancestors().skip(1).any(is_special);
        circumstances.is_behind_link || !is_special(path)
    });
}

/// A lack of space is the worker's fault, so the task may run on another.
fn to_cause(error: io::Error) -> Cause {
    let message = error.to_string();
    if is_full(&error) { Cause::Unlent { message } } else { Cause::BadResult { message } }
}
