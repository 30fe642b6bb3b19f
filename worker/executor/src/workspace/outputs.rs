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
    /// The SQLite databases to which earlier tasks have left a connection. New connections share its
    /// index, and so would miss any change.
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

    pub(super) fn collect(
        &mut self,
        layout: &Layout,
        (updates, repairs): (&Updates, &Repairs),
        end: &TaskEnd<'_>,
        warnings: &mut Vec<Warning>,
    ) -> Result<Option<OutcomeFiles>, Cause> {
        let Some(mut inheritance) = self.inheritance.take() else { return Ok(None) };
        if !layout.shared.is_empty() {
            let new = self.placements.add_task(layout.root.is_none(), inheritance.is_in_pipeline());
            warnings.extend(new.map(|it| Warning { subject: it.into(), text: it.into() }));
        }
        let of_others = inheritance.take_warnings().into_iter();
        warnings.extend(of_others.map(|(subject, text)| Warning { subject: subject.into(), text }));
        let Some(root) = &layout.root else { return Ok(None) };
        let mut warn = |about: &str, text: String| {
            warnings.extend(
                (end.has_value || end.recurs).then(|| Warning { subject: about.into(), text }),
            );
        };
        if inheritance.has_unawaited_calls(end) {
            let text = "a task has ended without waiting for a call that it has submitted. What \
                        that call writes to the outputs does not come back: let the task wait for \
                        it, or return its execution";
            warn("unread", text.into());
        }
        let changes = self.baseline.changes(layout).map_err(to_cause)?;
        let changed = self.changed_paths(layout, updates, &inheritance, &changes);
        let mut files = changes.written.iter().filter(|(_, stat)| stat.is_file()).peekable();
        // Libraries such as HDF5 lock each file that they create, which harms nobody.
        let is_relied_on = |path: &Path| {
            updates.has(path, Update::LockOfContents)
                && self.baseline.had_file(path)
                && changed.contains_key(path)
        };
        if let Some((path, _)) = files.clone().find(|(path, _)| is_relied_on(path)) {
            warn(LOCK_SUBJECT, lock_warning(layout.display_path(path)));
        }
        let open = files.peek().map(|_| proc::files_open_for_writing()).unwrap_or_default();
        let mut still_open = files.clone().filter(|(_, it)| open.contains(&(it.dev(), it.ino())));
        let connected = still_open.clone().filter_map(|(path, _)| sqlite::database_of(path));
        self.connected_databases.extend(connected.map(Path::to_owned));
        self.is_spoiled |= changed.keys().any(|path| self.is_connected_to(path));
        let first =
            files.find(|(path, _)| changed.contains_key(*path) && !inheritance.is_inherited(path));
        let first = first.map(|(path, _)| layout.display_path(path).display());
        if let Some(path) = first.filter(|_| end.recurs) {
            warn(
                "round",
                format!(
                    "{path} does not come back: only the last round of a recurring task has outputs"
                ),
            );
        }
        if let Some((path, _)) = still_open.next() {
            let path = layout.display_path(path).display();
            warn(
                "open",
                format!(
                    "a task has ended while {path} was still open. What is written to it later does \
                 not come back: close the file in the task"
                ),
            );
        }
        if end.has_value {
            // A command may have ignored a failed write.
            full_disk::check(None);
        }
        let collected = match self.is_incomplete || end.has_value && end.disk.was_full() {
            true => Err(full_disk::cause("")),
            false if !end.has_value => Ok(None),
            false => inheritance.finish(layout, root, changed, end).map_err(to_cause),
        };
        let mut removed = changes.removed.iter().filter(|(_, is_directory)| !**is_directory);
        let removed = removed.find(|(path, _)| !layout.is_shared(path)).map(|(path, _)| path);
        if let Some(path) = removed.or(inheritance.removed_file.as_ref()) {
            let path = layout.display_path(path).display();
            warn(
                "removed",
                format!(
                    "a task has removed {path}, but only on its worker: remove it in the program"
                ),
            );
        }
        if let Some(path) = inheritance.unforwarded_file(layout, end) {
            // A caller that follows forwarded executions gets only the last outcome.
            let path = layout.display_path(path).display();
            let text = format!(
                "a task has written {path}, and has returned an execution. If another task has \
                 called it, the file may not come back: write it to a shared folder before \
                 submitting that call, or wait for the execution and return its value"
            );
            warn("forwarded", text);
        }
        let is_sent = matches!(collected, Ok(Some(_)));
        repairs.remember_directories(&self.baseline, &changes);
        let restored = self.baseline.restore(layout, &changes, is_sent);
        self.is_incomplete = restored.as_ref().is_err_and(is_full);
        restored.map_err(to_cause).and(collected)
    }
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
