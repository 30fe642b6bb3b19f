//! Brings the transactions of a killed program to an end. It deletes only the task's staged files,
//! and only once their job is certain to be gone.

use std::io;
use std::path::{Component, Path};

use allhands_common::sorted::{SortedMap, SortedSet};

use crate::commit::undo_steps;
use crate::disk;
use crate::journal::{Contents, State};
use crate::lock::Lock;
use crate::settings::Settings;
use crate::step::Step;
use crate::{backup, retention};

/// Finishes the transactions of killed jobs that this user's central directories or the working
/// directory know of, and deletes expired originals. Returns what the user must be told.
pub fn finish_interrupted(settings: &Settings) -> Vec<String> {
    let directories = settings.central_directories().chain(std::env::current_dir());
    let mut notices: Vec<_> = directories.flat_map(|it| finish_interrupted_in(&it)).collect();
    notices.dedup();
    notices
}

/// Like [`finish_interrupted`], for the hidden directory in `directory`.
pub fn finish_interrupted_in(directory: &Path) -> Vec<String> {
    let mut notices = Vec::new();
    for (backup, has_ended) in backup::list(directory) {
        if has_ended {
            retention::drop_if_expired(&backup);
            continue;
        }
        let command = format!("`allhands originals {}`", backup::job(&backup));
        let stopped = "an earlier program was stopped while the files of a task arrived";
        notices.extend(match finish_job(&backup) {
            Ok(Ending::Quiet) => None,
            Ok(Ending::Finished(what)) => {
                Some(format!("{stopped}. {what}; {command} lists what that program has changed"))
            }
            Ok(Ending::Elsewhere(host)) => Some(format!(
                "a program on {host} is changing files here, or was stopped while it did. If it was \
                 stopped, `allhands originals` on that machine finishes its task. Nothing is lost: \
                 {command} lists what that program has changed"
            )),
            Err(error) => Some(format!(
                "{stopped}, and that cannot be finished: {error}. Nothing is lost: {command} lists \
                 its files, which are in {}",
                backup.display()
            )),
        });
    }
    notices
}

enum Ending {
    /// The job runs, or has left no task half done.
    Quiet,
    Finished(&'static str),
    /// The job has a task half done, and may still run on this host.
    Elsewhere(String),
}

fn finish_job(backup: &Path) -> io::Result<Ending> {
    let Some(lock) = Lock::take(backup) else { return Ok(Ending::Quiet) };
    let first = Contents::read(backup)?;
    let holder = first.as_ref().and_then(|journal| journal.header.holder.as_ref());
    if !lock.is_job_gone(holder) && !retention::is_expired(backup) {
        let records = first.iter().flat_map(|journal| &journal.records);
        return Ok(match records.map(|record| record.state).any(State::is_half_done) {
            true => Ending::Elsewhere(
                holder.map_or("another machine", |holder| &holder.machine.host_name).into(),
            ),
            false => Ending::Quiet,
        });
    }
    // The links of a copy lead to the directories of the folder from which it was copied.
    let has_moved = first.as_ref().is_some_and(|journal| journal.move_of_folder().is_some());
    let others = backup::with_linked(backup).into_iter().filter(|_| !has_moved);
    let mut locks: Vec<_> = others.filter_map(|other| Lock::take(&other)).collect();
    let mut journals = Vec::from_iter(first);
    for lock in &locks {
        journals.extend(Contents::read(lock.backup())?);
    }
    locks.push(lock);
    if let Some(folder) = journals.iter().find_map(missing_folder)
        && !retention::is_expired(backup)
    {
        return Err(io::Error::other(format!(
            "its folder {} is gone. If you have renamed it, give it its old name for a moment, and \
             run `allhands originals`",
            folder.display()
        )));
    }
    let ending = match journals.iter().all(is_trusted) {
        true => finish_transactions(&journals)?,
        false => in_doubt(&journals),
    };
    locks.into_iter().for_each(retention::close);
    Ok(ending)
}

/// A folder in which a transaction is half done, and which that has neither made nor removed.
fn missing_folder(journal: &Contents) -> Option<&Path> {
    let half_done = journal.records.iter().filter(|record| record.state.is_half_done());
    let paths: SortedSet<_> =
        half_done.flat_map(|it| &it.steps).map(|(_, step)| step.path()).collect();
    let named = journal.outputs.iter().chain([&journal.header.working_directory]).map(Path::new);
    let used = named.filter(|output| paths.iter().any(|path| path.starts_with(output)));
    let mut folders = used.filter_map(|output| output.ancestors().find(|it| !paths.contains(it)));
    folders.find(|folder| !folder.exists())
}

/// A journal that has come with a copy or an archive could have any steps. So it may change only the
/// folder that it is in.
fn is_trusted(journal: &Contents) -> bool {
    if backup::creation(&journal.backup).ok() == Some(journal.header.creation) {
        return true;
    }
    let is_inside = |path: &Path| {
        let mut parents =
            path.ancestors().skip(1).take_while(|it| it.starts_with(backup::base(&journal.backup)));
        path.starts_with(backup::base(&journal.backup))
            && !path.components().any(|name| name == Component::ParentDir)
            && !parents.any(Path::is_symlink)
    };
    journal.steps().all(|step| {
        is_inside(step.path()) && step.file().is_none_or(|change| change.backup == journal.backup)
    })
}

fn in_doubt(journals: &[Contents]) -> Ending {
    let records = journals.iter().flat_map(|journal| &journal.records);
    match records.map(|record| record.state).any(State::is_half_done) {
        true => Ending::Finished("Its records have been copied since, so the task stays half done"),
        false => Ending::Quiet,
    }
}

fn finish_transactions(journals: &[Contents]) -> io::Result<Ending> {
    let mut transactions = SortedMap::<u64, (Vec<State>, Vec<&(u32, Step)>)>::new();
    for journal in journals {
        journal.upgrade_files()?;
        for directory in &journal.scratch_directories {
            disk::remove_all(&backup::scratch_path(&journal.backup, directory.as_ref()));
        }
        for record in &journal.records {
            let (states, steps) = transactions.entry(record.number).or_default();
            states.push(record.state);
            steps.extend(&record.steps);
        }
    }
    let mut ending = Ending::Quiet;
    for (number, (states, mut steps)) in transactions {
        steps.sort_by_key(|(position, _)| *position);
        let steps: Vec<_> = steps.into_iter().map(|(_, step)| step).collect();
        let set_state = |state| journals.iter().try_for_each(|it| it.set_state(number, state));

        // The journals are removed one after the other. If this program is killed too, those that
        // remain must not have the next one apply their part of a transaction that never began.
        let state = joint_state(&states);
        let has_not_begun = matches!(state, State::Prepared | State::Cancelled);
        if has_not_begun && states.contains(&State::Applying) {
            set_state(state)?;
        }

        if let Some(what) = finish_transaction(&steps, state, &set_state)? {
            ending = Ending::Finished(what);
        }
    }
    Ok(ending)
}

/// The state of a transaction whose journals differ, since they are written one after the other.
fn joint_state(states: &[State]) -> State {
    let order = [State::Cancelled, State::Undoing, State::Done, State::Prepared];
    order.into_iter().find(|state| states.contains(state)).unwrap_or(State::Applying)
}

/// Returns what has become of a transaction that was half done.
fn finish_transaction(
    steps: &[&Step],
    state: State,
    set_state: &dyn Fn(State) -> io::Result<()>,
) -> io::Result<Option<&'static str>> {
    let files = || steps.iter().filter_map(|step| Some((step.path(), step.file()?)));
    let drop_unkept = || files().try_for_each(|(path, change)| change.drop_unkept(path).map(drop));
    files().try_for_each(|(path, change)| change.end_transit(path))?;
    let resume = |step: &&Step| match step.file() {
        Some(change) => change.resume(step.path()).is_ok(),
        None => step.apply().is_ok(),
    };
    match state {
        State::Done => drop_unkept().map(|()| None),
        // After a power cut, its steps may have been done all the same.
        State::Prepared | State::Cancelled => {
            files().try_for_each(|(path, change)| change.unlink_unused_original(path))?;
            let has_originals =
                files().any(|(_, change)| disk::exists(&change.original()).is_ok_and(|it| it));
            let what = "Some of them may be missing or empty, but what they have replaced is kept";
            Ok((state == State::Prepared && has_originals).then_some(what))
        }
        State::Applying if steps.iter().all(resume) => {
            set_state(State::Done)?;
            drop_unkept().map(|()| Some("The rest of them have been put in place"))
        }
        State::Applying | State::Undoing => {
            set_state(State::Undoing)?;
            undo_steps(steps)?;
            set_state(State::Cancelled).map(|()| Some("That task's changes have been undone"))
        }
    }
}
