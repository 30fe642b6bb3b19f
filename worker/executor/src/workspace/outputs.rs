//! Collects the files that a task has written to the program's output paths, and resets those paths
//! for later tasks.
//!
//! Tasks may share a process. Each then takes the changes that it [claims](Claims), and the
//! workspace is reset only when the last of them ends. A file that stays open is never reset, so
//! that later tasks can write through its descriptor.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands_calls::outputs::links;
use allhands_common::failure::Cause;
use allhands_common::id::TaskId;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::executor::StartedTaskRef;
use allhands_common::wire::folder::FileTime;
use allhands_os::disk::is_full;
use allhands_os::proc;
use allhands_store::tree::under_root;

use super::accesses::{Accesses, Claims, Use};
use super::appends::Appends;
use super::baseline::{Baseline, Changes};
use super::folder::{FolderEntry, FolderLink};
use super::inheritance::{Inheritance, OutcomeFiles};
use super::ledger::{ChangedPaths, Circumstances, Left, Prior};
use super::repairs::Repairs;
use super::tasks::TaskRecord;
use super::writing::{Evidence, Manner};
use super::{Layout, TaskEnd, refusals, sqlite};
use crate::call_batch::CallBatch;
use crate::full_disk;

/// One task's records, and its claims.
pub(super) type Party<'a> = (&'a mut Inheritance, &'a Claims<'a>);

/// Tracks the contents of an executor's output paths.
#[derive(Debug)]
pub(super) struct OutputTracker {
    pub(super) baseline: Baseline,
    appends: Appends,
    /// What tasks have sent or received, and is still in the workspace.
    remains: SortedMap<PathBuf, Remains>,
    /// The changed files that this process had open for writing when its last task ended.
    open_files: SortedSet<PathBuf>,
    /// Whether a full disk has kept the baseline from being restored for the running task.
    is_incomplete: bool,
    umask: u16,
    /// The SQLite databases to which earlier tasks have left a connection. New connections share
    /// its index, and so would miss any change.
    connected_databases: SortedSet<PathBuf>,
    /// Whether a file that stays open has changed, so that this process should run no further task.
    pub(super) is_spoiled: bool,
    /// Whether a driver saves the files itself.
    pub(super) sends_nothing: bool,
}

#[derive(Debug)]
struct Remains {
    left: Left,
    /// The times of the versions that were sent from here.
    times: SortedSet<FileTime>,
}

#[derive(Debug, Default)]
pub(super) struct Collected {
    pub(super) files: Option<OutcomeFiles>,
    /// Why a change of the task's cannot come back.
    pub(super) refusal: Option<String>,
}

impl OutputTracker {
    pub(super) fn new(layout: &Layout) -> io::Result<Self> {
        Ok(Self {
            baseline: Baseline::new(layout)?,
            appends: Appends::default(),
            remains: SortedMap::new(),
            open_files: SortedSet::new(),
            is_incomplete: false,
            umask: proc::umask().unwrap_or(0o022) as u16,
            connected_databases: SortedSet::new(),
            is_spoiled: false,
            sends_nothing: false,
        })
    }

    /// Whether the workspace has yet to be reset, or some change has yet to be taken.
    pub(super) fn is_dirty(&self) -> bool {
        self.is_incomplete || self.baseline.is_dirty()
    }

    /// Whether the end of the task with this `record` takes a look at the outputs.
    pub(super) fn has_work(&self, layout: &Layout, record: &TaskRecord) -> bool {
        let has_written_in_place = layout.root.is_none() && writes_in_place(&record.accesses);
        let has_changes = self.is_dirty() || layout.may_have_changes();
        !self.sends_nothing && (record.inheritance.is_some() || has_written_in_place || has_changes)
    }

    /// Calls `unpack`, which puts the files of other tasks into the workspace if it `has_files`.
    pub(super) fn receive(
        &mut self,
        layout: &Layout,
        (inheritance, claims): Party<'_>,
        has_files: bool,
        unpack: impl FnOnce(&mut Inheritance, &mut Appends) -> Result<(), Cause>,
    ) -> Result<(), Cause> {
        let Some(root) = layout.root.as_ref().filter(|_| has_files) else {
            return unpack(inheritance, &mut self.appends);
        };

        // The rows of this task must be told from those that are about to follow them.
        if layout.may_have_changes() || self.is_dirty() {
            let changes = self.baseline.changes(layout).map_err(to_cause)?;
            let mut changed = self.changed_paths(layout, (inheritance, claims), &changes);
            self.cut_appends(root, inheritance, &mut changed).map_err(to_cause)?;
        }

        let revision = inheritance.ledger.revision();
        let unpacked = unpack(inheritance, &mut self.appends);
        self.baseline.take_reports(layout).map_err(to_cause)?;
        self.note_remains(root, inheritance, revision);

        if inheritance.take_need_of_newest_version() {
            self.show_newest(layout).map_err(to_cause)?;
        }
        unpacked
    }

    /// Records the changes that the ledger has got after `revision` as no task's to send.
    fn note_remains(&mut self, root: &Path, inheritance: &Inheritance, revision: u64) {
        for (path, record) in
            inheritance.ledger.all_records().filter(|(_, it)| it.revision > revision)
        {
            self.baseline.accept(root, path);
            if record.change.append_id().is_some() {
                continue;
            }

            if inheritance.is_own_writer(record.writer) {
                self.appends.note_whole(path, record.change.contents().map(|it| it.bytes));
            }
            let left = record.left();
            let remains = self.remains.entry(path.into());
            let remains = remains.or_insert_with(|| Remains { left, times: SortedSet::new() });
            remains.left = left;
            remains.times.extend(record.modified());
        }
    }

    /// See [`Inheritance::hand_over`].
    pub(super) fn hand_over(
        &mut self,
        layout: &Layout,
        (inheritance, claims): Party<'_>,
        task: StartedTaskRef,
        calls: &mut CallBatch,
        is_native: bool,
    ) -> io::Result<Option<TaskId>> {
        let may_have_changes = layout.may_have_changes() || self.is_dirty();
        match &layout.root {
            Some(root) if layout.has_writable_inputs() && may_have_changes => {
                let changes = self.baseline.changes(layout)?;
                let mut changed = self.changed_paths(layout, (inheritance, claims), &changes);
                changed.retain(|path, _| layout.is_input(path));

                let revision = inheritance.ledger.revision();
                self.cut_appends(root, inheritance, &mut changed)?;
                inheritance
                    .record_step(layout, root, changed, &|path| self.remains_at(path, claims));
                self.note_remains(root, inheritance, revision);
            }
            None if writes_in_place(claims.own) => inheritance.note_written_in_place(),
            _ => {}
        }
        inheritance.hand_over(layout, task, calls, is_native)
    }

    /// What the other tasks of this process have to do with `path`.
    fn remains_at(&self, path: &Path, claims: &Claims<'_>) -> Prior {
        let remains = self.remains.get(path).map(|it| it.left);
        Prior { remains, is_claimed: claims.is_own(path), may_take: claims.may_take(path) }
    }

    /// Moves what was only appended from `changed` into the ledger.
    fn cut_appends(
        &mut self,
        root: &Path,
        inheritance: &mut Inheritance,
        changed: &mut ChangedPaths,
    ) -> io::Result<()> {
        for (path, circumstances) in
            changed.iter().filter(|(_, it)| matches!(it.manner, Manner::Append { .. }))
        {
            let Manner::Append { after_bytes } = circumstances.manner else { continue };
            let (id, is_new) = (inheritance.next_append_id(), !self.baseline.had_file(path));
            if let Some(piece) = self.appends.cut((root, path), (after_bytes, is_new), id)? {
                inheritance.add_append(root, path, id, piece)?;
            }
            self.baseline.accept(root, path);
        }
        changed.retain(|_, circumstances| !matches!(circumstances.manner, Manner::Append { .. }));
        Ok(())
    }

    /// What the running task has changed, and the links, pipes and sockets that cannot come back.
    pub(super) fn changed_so_far(
        &mut self,
        layout: &Layout,
        party: Party<'_>,
    ) -> io::Result<(ChangedPaths, Vec<PathBuf>)> {
        let changes = self.baseline.changes(layout)?;
        let special = changes.written.iter().filter(|(path, stat)| is_special(layout, path, stat));
        let special = special.map(|(path, _)| path.clone()).collect();
        Ok((self.changed_paths(layout, party, &changes), special))
    }

    /// The changes that others get from this task.
    fn changed_paths(
        &self,
        layout: &Layout,
        (inheritance, claims): Party<'_>,
        changes: &Changes,
    ) -> ChangedPaths {
        let Some(root) = &layout.root else { return ChangedPaths::new() };
        let as_found = |path: &Path| Circumstances {
            time_at_start: self.baseline.time_at_start(path),
            seen_at: self.baseline.seen_at(path),
            ..Circumstances::default()
        };

        let evidence = Evidence {
            root,
            baseline: &self.baseline,
            appends: &self.appends,
            accesses: claims.own,
            busy_since_us: layout.mount().map_or(0, FolderLink::busy_since_us),
        };
        let has_lock_file = evidence.has_lock_file();
        let describe = |(path, stat): (&PathBuf, &Metadata)| {
            let of_new_file = if stat.is_dir() { 0o777 } else { 0o666 } & !self.umask;
            let plain_mode = self.baseline.mode_at_start(path, stat).or(Some(of_new_file));
            let manner = evidence.manner(path, stat, has_lock_file);
            (path.clone(), Circumstances { plain_mode, manner, ..as_found(path) })
        };

        let written = changes
            .written
            .iter()
            .filter(|(path, stat)| claims.may_take(path) && !is_special(layout, path, stat));
        let removed = changes.removed.keys().filter(|path| claims.may_take(path));
        let mut changed: ChangedPaths = written
            .map(describe)
            .chain(removed.map(|path| (path.clone(), as_found(path))))
            .collect();

        let is_no_directory =
            |path: &Path| changes.written.get(path).is_some_and(|it| !it.is_dir());
        for (path, circumstances) in changed.iter_mut() {
            circumstances.is_behind_link = path.ancestors().skip(1).any(is_no_directory);
        }
        self.join_databases(layout, inheritance, &mut changed, as_found);
        changed
    }

    /// A database and its log change together, or not at all if they were only read.
    fn join_databases(
        &self,
        layout: &Layout,
        inheritance: &Inheritance,
        changed: &mut ChangedPaths,
        as_found: impl Fn(&Path) -> Circumstances,
    ) {
        let Some(root) = &layout.root else { return };
        let databases = changed.iter().filter_map(|(path, circumstances)| {
            sqlite::database_of(path)
                .or_else(|| (circumstances.manner == Manner::Update).then_some(&**path))
        });
        let databases: SortedSet<_> = databases.map(sqlite::files_of).collect();

        for files @ [database, log, index] in &databases {
            if !sqlite::is_database(&under_root(root, database)) {
                continue;
            }
            let has_wal_changes = changed.contains_key(log) || changed.contains_key(index);
            if has_wal_changes
                && !files.iter().any(|path| inheritance.has_record(path))
                && self.has_only_read(layout, root, files, changed) == Some(true)
            {
                files.iter().for_each(|path| _ = changed.remove(path));
            } else {
                for path in [database, log] {
                    changed.entry(path.clone()).or_insert_with(|| as_found(path));
                }
            }
        }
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

    /// Packs the files of the task that has ended, and resets the output paths if it was the last.
    pub(super) fn collect(
        &mut self,
        layout: &Layout,
        (inheritance, claims): Party<'_>,
        repairs: &Repairs,
        end: &TaskEnd<'_>,
    ) -> Result<Collected, Cause> {
        let left_calls = refusals::of_left_calls(layout, inheritance, end);
        let Some(root) = &layout.root else {
            let files = inheritance.finish_in_place(writes_in_place(claims.own), end);
            return Ok(Collected { files, refusal: left_calls });
        };

        let changes = self.baseline.changes(layout).map_err(to_cause)?;
        let mut changed = self.changed_paths(layout, (inheritance, claims), &changes);
        if !claims.is_alone {
            leave_to_other_tasks(layout, claims, end, &mut changed);
        }
        self.note_open_files(layout, root, &changes, &changed);
        if end.has_value && !changed.is_empty() {
            // A command may have ignored a failed write.
            full_disk::check(None);
        }

        // A task that has found or left incomplete files must run again, whatever it has returned.
        let revision = inheritance.ledger.revision();
        let files = match (end.disk.was_full(), end.has_value) {
            _ if self.is_incomplete => Err(full_disk::cause("")),
            (true, true) => Err(full_disk::cause("")),
            // Its own error is a part of that cause.
            (true, false) => Ok(None),
            (false, _) => self
                .cut_appends(root, inheritance, &mut changed)
                .and_then(|()| {
                    inheritance.finish(
                        layout,
                        root,
                        changed,
                        &|path| self.remains_at(path, claims),
                        end,
                    )
                })
                .map_err(to_cause),
        };
        let special = changes
            .written
            .iter()
            .find(|(path, stat)| claims.may_take(path) && is_special(layout, path, stat));
        let refusal =
            refusals::of_changes(layout, inheritance, (&changes, special.map(|it| &**it.0)), end)
                .or(left_calls);
        refusals::report_files_of_call(layout, inheritance, end);

        // The paths are reset even if collecting has failed, or the next task would send these
        // files as its own.
        repairs.remember_directories(&self.baseline, &changes);
        if !claims.is_alone || !self.open_files.is_empty() {
            self.note_remains(root, inheritance, revision);
        }
        let restored = if claims.is_alone {
            self.reset(layout, &changes, matches!(files, Ok(Some(_))))
        } else {
            Ok(())
        };
        self.is_incomplete = restored.as_ref().is_err_and(is_full);

        // A stored result that still holds brings its own files.
        let files = restored.map_err(to_cause).and(files)?.filter(|_| !end.is_stored_result);
        Ok(Collected { files, refusal })
    }

    fn reset(&mut self, layout: &Layout, changes: &Changes, is_sent: bool) -> io::Result<()> {
        let open = &self.open_files;
        self.remains.retain(|path, _| open.contains(path));
        self.appends.retain(|path| open.contains(path));
        self.baseline.restore(layout, changes, is_sent, open)
    }

    /// Notes the files that stay open, the databases among them, and whether those spoil this
    /// process.
    fn note_open_files(
        &mut self,
        layout: &Layout,
        root: &Path,
        changes: &Changes,
        changed: &ChangedPaths,
    ) {
        let written =
            changes.written.iter().filter(|(_, stat)| stat.is_file()).map(|(path, _)| path.clone());
        let candidates = match layout.mount() {
            Some(mount) => mount.open_files(),
            None => written.chain(std::mem::take(&mut self.open_files)).collect(),
        };
        let open = open_here(root, candidates);

        // A database in WAL mode is reset, and its process is not used for another version.
        self.connected_databases
            .extend(open.iter().filter_map(|it| sqlite::database_of(it)).map(PathBuf::from));
        self.is_spoiled |= changed.keys().any(|path| self.is_connected_to(path));
        self.open_files = open.into_iter().filter(|path| !self.is_connected_to(path)).collect();
    }

    fn is_connected_to(&self, path: &Path) -> bool {
        self.connected_databases.contains(sqlite::database_of(path).unwrap_or(path))
    }

    /// The paths that must stay as they are, whatever version is shown.
    pub(super) fn kept_paths(&self) -> SortedSet<PathBuf> {
        self.open_files.iter().cloned().chain(self.baseline.reported_paths()).collect()
    }

    /// Follows a change of the shown version at `path`. Returns whether the workspace takes it on.
    pub(super) fn on_shown(&mut self, path: &Path, entry: &FolderEntry) -> bool {
        self.is_spoiled |= self.is_connected_to(path);
        if !self.open_files.iter().any(|open| open.starts_with(path)) {
            if self.baseline.on_shown(path) {
                self.remains.remove(path);
                self.appends.retain(|other| other != path);
            }
            return true;
        }

        // Through its descriptor, a task would use a file that the program no longer has.
        let time = entry.attributes.and_then(|attributes| attributes.modified);
        let is_own =
            self.remains.get(path).zip(time).is_some_and(|(it, time)| it.times.contains(&time));
        self.is_spoiled |= self.open_files.contains(path)
            && !is_own
            && !self.appends.knows(path)
            && !is_appended_here(path);
        false
    }

    fn show_newest(&mut self, layout: &Layout) -> io::Result<()> {
        let Some(version) = layout.newest_version() else { return Ok(()) };
        super::versions::show(layout, Some(self), version, false, &|_, _| Ok(())).map(drop)
    }
}

/// Whether a task may have changed the program's own folder.
fn writes_in_place(accesses: &Accesses) -> bool {
    accesses.has_untracked || accesses.outputs().any(|(_, uses)| uses.has_any(Use::CHANGES))
}

/// Leaves out what the command of another task is still writing. A task that has failed may be
/// tried again, and its files dropped, so it takes nothing that another may need.
fn leave_to_other_tasks(
    layout: &Layout,
    claims: &Claims<'_>,
    end: &TaskEnd<'_>,
    changed: &mut ChangedPaths,
) {
    if !end.has_value {
        return changed.retain(|path, _| claims.is_own(path) && !claims.is_of_others(path));
    }

    let is_unclaimed = |path: &Path| {
        !claims.is_own(path)
            && changed.get(path).is_some_and(|it| !matches!(it.manner, Manner::Append { .. }))
    };
    let busy =
        layout.mount().map(|mount| mount.files_that_stay_open(is_unclaimed)).unwrap_or_default();
    let here = layout.root.as_ref().map(|root| open_here(root, busy.clone())).unwrap_or_default();
    changed.retain(|path, _| !busy.contains(path) || here.contains(path));
}

/// Those of `paths` that this process has open for writing.
fn open_here(root: &Path, mut paths: SortedSet<PathBuf>) -> SortedSet<PathBuf> {
    // A task that has written nothing does not pay for reading `/proc`.
    if !paths.is_empty() {
        let open = proc::files_open_for_writing();
        paths.retain(|path| {
            under_root(root, path).metadata().is_ok_and(|it| open.contains(&(it.dev(), it.ino())))
        });
    }
    paths
}

/// Whether this process has `path` open only to append to it.
fn is_appended_here(path: &Path) -> bool {
    path.metadata().is_ok_and(|stat| proc::log_files().contains(&(stat.dev(), stat.ino())))
}

/// Whether this is a pipe, a socket, or a link that may lead out of its folder.
fn is_special(layout: &Layout, path: &Path, stat: &Metadata) -> bool {
    let stays_inside = || {
        let target = under_root(layout.root.as_ref()?, path).read_link().ok()?;
        let output = path.ancestors().find(|above| layout.outputs.iter().any(|it| it == above))?;
        Some(links::stays_inside(output, path, &target))
    };
    !(stat.is_file() || stat.is_dir() || stat.is_symlink() && stays_inside() == Some(true))
}

/// A lack of space is the worker's fault, so the task may run on another.
fn to_cause(error: io::Error) -> Cause {
    let message = error.to_string();
    if is_full(&error) { Cause::Unlent { message } } else { Cause::BadResult { message } }
}
