//! Brings a transaction to its end, also one that a killed program has left behind.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::planted::planted;

use super::journal::Journal;
use super::keeper::Settings;
use super::retention;
use super::shelf::{self, Lock};
use super::step::{Obstacle, Step};

/// Undoes the pending transaction of `journal`, which has these steps. Returns whether an original
/// could not go back, because the user has written to its path meanwhile.
pub(super) fn undo(journal: &mut Journal, steps: &[Step]) -> io::Result<bool> {
    // Undoing frees space, so it is tried even if the journal cannot be written.
    let marked = journal.mark_undoing();
    if !planted("failed_transaction_not_undone") {
        steps.iter().rev().try_for_each(Step::undo)?;
    }
    marked.or_else(|_| journal.mark_undoing())?;
    steps.iter().try_for_each(|step| step.settle(false).map(drop))?;
    let is_kept = |step: &Step| step.original().is_some_and(|it| it.symlink_metadata().is_ok());
    if steps.iter().any(is_kept) {
        journal.finish().map(|()| true)
    } else {
        journal.cancel().map(|()| false)
    }
}

/// Finishes the transactions of killed jobs that the cache or the working directory knows of, and
/// drops expired originals. Returns what the user must be told.
pub fn finish_interrupted(settings: &Settings) -> Vec<String> {
    let directories = settings.cache.iter().cloned().chain(std::env::current_dir());
    directories.flat_map(|directory| finish_interrupted_in(&directory)).collect()
}

/// Like [`finish_interrupted`], for the hidden directory in `directory`.
pub fn finish_interrupted_in(directory: &Path) -> Vec<String> {
    let mut notices = Vec::new();
    for (shelf, has_ended) in shelf::list(directory) {
        if has_ended {
            retention::drop_if_expired(&shelf);
        } else if let Some(lock) = Lock::of_killed_job(&shelf) {
            let job = shelf::parse_name(&shelf).map_or("", |(_, job)| job);
            match finish_job(lock) {
                Ok(None) => {}
                Ok(Some(what)) => notices.push(format!(
                    "an earlier program was stopped while the files of a task arrived. {what}; \
                     `allhands originals {job}` lists what that program has changed"
                )),
                Err(error) => notices.push(format!(
                    "an earlier program was stopped while the files of a task arrived, and that \
                     cannot be finished: {error}. Nothing is lost: its files are in {}",
                    shelf.display()
                )),
            }
        }
    }
    notices
}

/// Returns what has become of the job's pending transaction, if it had one.
fn finish_job(lock: Lock) -> io::Result<Option<&'static str>> {
    let shelves = shelf::with_linked(&lock.shelf);
    let mut locks: Vec<_> = shelves.iter().filter_map(|it| Lock::of_killed_job(it)).collect();
    locks.push(lock);
    // The steps of a copied journal are about other files, and an archive could have any steps.
    if let Some(copy) = locks.iter().find(|lock| is_copy(&lock.shelf)) {
        let has_slots = shelf::slots(&copy.shelf).next().is_some();
        locks.into_iter().for_each(Lock::release);
        return if has_slots { Err(io::Error::other("the folder is a copy")) } else { Ok(None) };
    }
    let mut outcome = None;
    for lock in &locks {
        outcome = outcome.or(finish_shelf(&lock.shelf)?);
    }
    for lock in &locks {
        copy_last_transaction(&lock.shelf, &locks)?;
    }
    // A slot may hold an original that only the journal of another shelf knows of.
    let is_out_of_reach = |path: &PathBuf| {
        locks.iter().all(|lock| lock.shelf != *path)
            && (!shelf::is_own(path) || !shelf::has_ended(path))
    };
    for Lock { shelf, .. } in &locks {
        if !shelf::with_linked(shelf).iter().any(is_out_of_reach) {
            shelf::slots(shelf).try_for_each(fs::remove_file)?;
        }
    }
    locks.into_iter().for_each(retention::close_shelf);
    Ok(outcome)
}

fn is_copy(shelf: &Path) -> bool {
    let opened = Journal::open(shelf).ok().flatten();
    opened.is_some_and(|(_, contents)| shelf::birth(shelf).ok() != Some(contents.header.birth))
}

fn finish_shelf(shelf: &Path) -> io::Result<Option<&'static str>> {
    let Some((mut journal, contents)) = Journal::open(shelf)? else { return Ok(None) };
    let settle = |steps: &[Step]| steps.iter().try_for_each(|step| step.settle(true).map(drop));
    if !planted("unsettled_slots_swept") {
        contents.finished.iter().try_for_each(|steps| settle(steps))?;
    }
    let Some(steps) = contents.pending else { return Ok(None) };
    // What the user has changed since counts as changed after the task.
    let is_done = |step: &Step| matches!(step.apply(), Ok(()) | Err(Obstacle::Changed));
    if !contents.is_undoing && steps.iter().all(is_done) {
        journal.finish()?;
        settle(&steps).map(|()| Some("The rest of them have been put in place"))
    } else {
        undo(&mut journal, &steps).map(|_| Some("That task's changes have been undone"))
    }
}

/// Records the last transaction of `shelf` on the other shelves that have its originals.
fn copy_last_transaction(shelf: &Path, locks: &[Lock]) -> io::Result<()> {
    let last = Journal::open(shelf)?.and_then(|(_, mut contents)| contents.finished.pop());
    let steps = last.unwrap_or_default();
    for Lock { shelf: other, .. } in locks.iter().filter(|lock| lock.shelf != shelf) {
        if steps.iter().filter_map(Step::slot).any(|slot| slot.starts_with(other))
            && let Some((mut journal, contents)) = Journal::open(other)?
            && !contents.finished.contains(&steps)
        {
            journal.add_finished(&steps)?;
        }
    }
    Ok(())
}
