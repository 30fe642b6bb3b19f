//! Finds the files of a whole program that conflict with the user's, and lets both versions stay.
//!
//! The program's version then goes beside the user's, as `summary.job-7.csv`. A database takes its
//! journal or log along. Nothing is removed, since a removal may be half of a rename whose other
//! half has not arrived.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use allhands_common::id::JobId;
use allhands_common::sorted::SortedSet;
use allhands_originals::sqlite;

use super::archive::OpenArchive;
use super::change::Change;
use super::collection::Collection;
use super::edits::Found;
use super::{OutputReceiver, ReceivedChange};

impl OutputReceiver {
    /// The user's files that keep the changes in `archives` from arriving.
    pub(super) fn find_conflicts(
        &self,
        collection: &Collection,
        archives: &[OpenArchive<'_>],
    ) -> SortedSet<PathBuf> {
        let changes = || archives.iter().flat_map(|archive| &archive.changes);
        let file_at = |path: &Path| Found::at(path).ok().flatten().filter(|it| !it.stat.is_dir());
        let changed: SortedSet<_> = changes().map(|received| &received.path).collect();
        let mut conflicts = SortedSet::new();
        for ReceivedChange { path, change, .. } in changes() {
            let found = file_at(path);
            if *change == Change::Directory
                || found.as_ref().is_some_and(|found| found.equals(path, *change))
            {
                continue;
            }
            let is_left_out = |path: &Path| self.is_left_out(path);
            if found.is_some_and(|it| collection.check((path, *change), &it, is_left_out).is_err())
            {
                conflicts.insert(path.clone());
            }
            let files = sqlite::files_of(database_of(path));
            let is_edited = |other: &&PathBuf| {
                !changed.contains(other)
                    && file_at(other)
                        .is_some_and(|it| collection.check_unedited(other, &it).is_err())
            };
            let edited: Vec<_> = files.iter().filter(is_edited).cloned().collect();
            if !edited.is_empty() && files.iter().any(|file| sqlite::is_sqlite_file(file)) {
                conflicts.extend(edited);
            }
        }
        conflicts
    }
}

/// Changes `archives` so that they touch none of `conflicts`, and notes that in the report.
pub(super) fn keep_both(
    collection: &Collection,
    conflicts: &SortedSet<PathBuf>,
    archives: &mut [OpenArchive<'_>],
) {
    let conflicts: SortedSet<_> = conflicts.iter().map(|path| database_of(path)).collect();
    let changes = archives.iter().flat_map(|archive| &archive.changes);
    let written = changes.filter(|received| received.change.contents().is_some());
    let written: SortedSet<_> = written.map(|received| received.path.clone()).collect();
    let mut report = collection.report();
    for archive in archives {
        let mut gap_bytes = 0;
        archive.changes.retain_mut(|received| {
            received.gap_bytes += std::mem::take(&mut gap_bytes);
            let database = database_of(&received.path);
            let is_conflict = conflicts.contains(database);
            match received.change {
                Change::File { .. } if is_conflict => {
                    received.path = beside(&received.path, collection.job);
                    // The program has seen no file under this name.
                    received.change.set_seen_at(UNIX_EPOCH);
                    report.put_beside.push(received.path.clone());
                }
                // An old log would corrupt the database that arrives.
                Change::Removal(_) if is_conflict || !written.contains(database) => {
                    let is_file = Found::at(&received.path).ok().flatten();
                    if is_file.is_some_and(|found| !found.stat.is_dir()) {
                        report.not_removed.push(received.path.clone());
                    }
                    gap_bytes = received.gap_bytes;
                    return false;
                }
                _ => {}
            }
            true
        });
    }
}

/// The database if `path` is named like its journal or log, and otherwise `path` itself.
fn database_of(path: &Path) -> &Path {
    sqlite::database_of(path).unwrap_or(path)
}

/// `runs.db` becomes `runs.job-7.db`, and `runs.db-wal` becomes `runs.job-7.db-wal`.
fn beside(path: &Path, job: JobId) -> PathBuf {
    let database = database_of(path);
    let mut name = database.file_stem().unwrap_or_default().to_owned();
    name.push(format!(".job-{job}"));
    if let Some(extension) = database.extension() {
        name.extend([".".as_ref(), extension]);
    }
    let position = sqlite::files_of(database).iter().position(|file| file == path);
    sqlite::files_of(&database.with_file_name(name))[position.unwrap_or(0)].clone()
}
