//! Lets a [SQLite database](allhands_originals::sqlite) and its journal or log arrive as one thing.
//! If a task has changed any of those files, all must be as it has seen them. Then all are kept, and
//! all are gone before the first new one comes.

use std::io;
use std::path::{Path, PathBuf};

use allhands_common::id::TaskId;
use allhands_common::sorted::SortedMap;
use allhands_originals::{OPEN_FOR_WRITING, failure, refusal, sqlite};

use super::change::Change;
use super::edits::Found;
use super::plan::Plan;
use super::{OutputReceiver, ReceivedChange};

/// A file of a changed database that the task itself has not changed.
#[derive(Debug)]
pub(super) struct Companion {
    pub(super) path: PathBuf,
    pub(super) output: PathBuf,
    pub(super) found: Found,
    /// Whether it belongs to the task's version too. A log that the task has not seen does not.
    pub(super) stays: bool,
    pub(super) is_users: bool,
}

/// Rules most files out without a look at the disk.
fn may_be_of_database(ReceivedChange { path, change, .. }: &ReceivedChange, plan: &Plan) -> bool {
    let sizes = [change.contents().map(|it| it.bytes), plan.found.as_ref().map(|it| it.stat.len())];
    let has_pages = |bytes: u64| bytes > 0 && bytes.is_multiple_of(sqlite::PAGE_BYTES_MIN);
    sqlite::database_of(path).is_some() || sizes.into_iter().flatten().any(has_pages)
}

impl OutputReceiver {
    /// Marks the plans of the databases that change, and returns their other files.
    pub(super) fn join_databases(
        &mut self,
        task: TaskId,
        changes: &[&ReceivedChange],
        plans: &mut [Plan],
    ) -> io::Result<Vec<Companion>> {
        let mut databases = SortedMap::new();
        for (received, plan) in changes.iter().zip(&*plans) {
            if !plan.is_done
                && plan.has_other_contents
                && received.change != Change::Directory
                && may_be_of_database(received, plan)
            {
                let database = sqlite::database_of(&received.path).unwrap_or(&received.path);
                databases.entry(database).or_insert_with(|| (received.change, plan.output.clone()));
            }
        }
        if databases.is_empty() {
            return Ok(Vec::new());
        }
        let positions: SortedMap<_, _> = changes.iter().map(|it| &it.path).zip(0..).collect();
        let mut companions = Vec::new();
        for (database, (change, output)) in databases {
            let mut members = Vec::new();
            let mut others = Vec::new();
            for path in sqlite::files_of(database) {
                match positions.get(&path).copied() {
                    Some(at) => members.push(at),
                    // Its name may be too long for the disk.
                    None => others.extend(Found::at(&path).ok().flatten().map(|it| (path, it))),
                }
            }
            others.retain(|(_, found)| found.stat.is_file());
            members.retain(|at: &usize| {
                changes[*at].change != Change::Directory
                    && plans[*at].found.as_ref().is_none_or(|found| found.stat.is_file())
            });
            let of_members = members.iter().map(|at| (&changes[*at].path, &plans[*at].found));
            let of_members = of_members.filter_map(|(path, found)| Some((path, found.as_ref()?)));
            let present: Vec<_> =
                others.iter().map(|(path, it)| (path, it)).chain(of_members).collect();
            let written =
                members.iter().filter(|at| plans[**at].found.is_none() && !plans[**at].is_done);
            // A database by itself is a file like any other.
            if present.len() + written.count() < 2
                || !present.iter().any(|(path, _)| sqlite::is_sqlite_file(path))
            {
                continue;
            }
            if let Some((path, _)) = present.iter().find(|(path, _)| self.probes.writers.has(path))
            {
                return Err(refusal(path, OPEN_FOR_WRITING));
            }
            let is_users = present.iter().any(|(path, found)| !self.versions.is_own(path, found));
            for at in members {
                let plan = &mut plans[at];
                plan.is_done &= plan.found.is_none();
                (plan.stays, plan.is_users, plan.is_of_database) = (false, is_users, true);
            }
            for (path, found) in others {
                self.check_companion(task, (&path, change), &found)?;
                let stays = path == database || change.seen_at().is_some();
                companions.push(Companion { path, output: output.clone(), found, stays, is_users });
            }
        }
        Ok(companions)
    }

    /// Fails if the user has changed `path` since the call. `change` is of another file of its database.
    fn check_companion(
        &self,
        task: TaskId,
        (path, change): (&Path, Change),
        found: &Found,
    ) -> io::Result<()> {
        if let Some(collection) = self.destination.collection() {
            return collection.check_unedited(path, found);
        }
        if !self.is_output(path) {
            let problem = "it belongs to a database that a task has written, but is not among the \
                           outputs. Name the database's folder instead";
            return Err(failure(path, &io::Error::other(problem)));
        }
        let Some(seen_at) = change.seen_at() else { return Ok(()) };
        match self.unseen_edit(task, (path, Change::Removal(seen_at)), Some(found)) {
            Some(problem) => Err(refusal(path, problem)),
            None => Ok(()),
        }
    }
}
