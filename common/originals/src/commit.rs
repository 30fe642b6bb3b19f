//! Applies staged transactions, each whole or not at all, with one sync for all of them.
//!
//! 1. Each is recorded in the journals, and its originals are linked where that is needed.
//! 2. The journals and those links are synced, so each original can be found after a power cut.
//! 3. The steps of each are applied. If one fails, that transaction is undone.

use std::io::{self, ErrorKind};
use std::path::Path;

use allhands_common::planted::planted;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::shield::Shield;
use allhands_os::writeback;
use allhands_store::blobs::round_to_blocks;

use crate::backup;
use crate::disk::{self, Kind, disk};
use crate::error::{Obstacle, failure};
use crate::journal::{Entry, Offset, State};
use crate::keeper::{Keeper, KeptBytes};
use crate::sqlite;
use crate::step::{Action, FileChange, Step};
use crate::transaction::{Staged, UnnamedFile};

/// What is about to happen to the files of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// The old files get a second name, which changes their ctime.
    BeforeLinking,
    BeforeChanging,
}

/// A transaction that is in the journals.
struct Open {
    staged: Staged,
    /// Its record in each backup directory.
    records: Vec<(usize, Offset)>,
    /// The positions of the steps whose originals are linked.
    linked: Vec<usize>,
}

/// Applies `transactions`, which must concern different paths, and returns how each has ended.
/// `notify` gets the position of each before anything happens to its files.
pub fn commit(
    keeper: &mut Keeper,
    transactions: Vec<Staged>,
    notify: &mut dyn FnMut(usize, Moment),
) -> Vec<io::Result<()>> {
    let has_steps = transactions.iter().any(|staged| !staged.steps.is_empty());
    let shield = has_steps.then(Shield::raise);
    let mut commit = Commit { keeper, is_stuck: false, kept: SortedMap::new() };
    let prepare = |(at, staged)| {
        if matches!(shield, Some(None)) {
            return Err(io::Error::other("the program is exiting"));
        }
        commit.prepare(staged, &mut || notify(at, Moment::BeforeLinking))
    };
    let prepared: Vec<_> = transactions.into_iter().enumerate().map(prepare).collect();
    let synced = commit.sync(prepared.iter().flatten());
    let apply = |(at, prepared): (usize, io::Result<Open>)| {
        let open = prepared?;
        if let (Err(error), true) = (&synced, open.staged.needs_sync()) {
            return Err(commit.cancel(&open, failure(open.first_path(), error)));
        }
        notify(at, Moment::BeforeChanging);
        commit.apply(open)
    };
    let outcomes = prepared.into_iter().enumerate().map(apply).collect();
    drop(shield);
    commit.finish();
    outcomes
}

struct Commit<'a> {
    keeper: &'a mut Keeper,
    /// Whether a transaction could not be brought to an end.
    is_stuck: bool,
    /// The new originals in each backup directory, and whether any has moved there unlinked.
    kept: SortedMap<usize, (KeptBytes, bool)>,
}

impl Open {
    fn first_path(&self) -> &Path {
        self.staged.steps.first().map_or_else(|| "".as_ref(), |(step, _)| step.path())
    }

    /// Each step of a file, with its position and that of its backup directory.
    fn files(&self) -> impl Iterator<Item = (usize, &Step, &FileChange, usize)> {
        let steps = self.staged.steps.iter().enumerate();
        steps.filter_map(|(position, (step, at))| Some((position, step, step.file()?, *at)))
    }

    /// Removes the links of the steps from `first` on, which have not touched their paths. One that
    /// stays is an original too many.
    fn unlink_from(&self, first: usize) {
        let unused = self.linked.iter().filter(|position| **position >= first);
        for change in unused.filter_map(|position| self.staged.steps[*position].0.file()) {
            _ = disk().remove_file(&change.original());
        }
    }
}

impl Commit<'_> {
    fn prepare(&mut self, staged: Staged, before_linking: &mut dyn FnMut()) -> io::Result<Open> {
        self.keeper.check_running()?;
        let mut open = Open { staged, records: Vec::new(), linked: Vec::new() };
        if open.staged.keeper_name != self.keeper.name {
            let cause = io::Error::other("its disk has failed while another task's files arrived");
            return Err(failure(open.first_path(), &cause));
        }
        let recorded = self.record(&mut open).map_err(|error| failure(open.first_path(), &error));
        match recorded.and_then(|()| link_originals(&mut open, before_linking)) {
            Ok(()) => Ok(open),
            Err(error) => Err(self.cancel(&open, error)),
        }
    }

    fn record(&mut self, open: &mut Open) -> io::Result<()> {
        let mut by_backup = SortedMap::<usize, Vec<_>>::new();
        for (position, (step, at)) in (0..).zip(&open.staged.steps) {
            by_backup.entry(*at).or_default().push((position, step.clone()));
        }
        // Whoever finishes the transaction must find all its parts.
        for (from, to) in by_backup.keys().flat_map(|a| by_backup.keys().map(move |b| (*a, *b))) {
            if from != to {
                backup::link(self.keeper.backups[from].path(), self.keeper.backups[to].path())?;
            }
        }
        let number = self.keeper.next_number();
        for (at, steps) in by_backup {
            let journal = &mut self.keeper.backups[at].journal;
            let offset = journal.append(&Entry::Transaction(number, steps), State::Prepared)?;
            open.records.push((at, offset));
        }
        Ok(())
    }

    fn sync<'o>(&mut self, all: impl Iterator<Item = &'o Open>) -> io::Result<()> {
        let mut has_links = SortedMap::<usize, bool>::new();
        for open in all.filter(|open| open.staged.needs_sync()) {
            for (_, step, change, at) in open.files() {
                let Some(old) = change.old else { continue };
                *has_links.entry(at).or_default() |= !open.linked.is_empty();
                // The user may just have written it. The journal's sync then covers it too.
                if old.is_kept && self.keeper.backups[at].kind != Kind::Shared {
                    writeback::wait(step.path());
                }
            }
        }
        has_links.into_iter().try_for_each(|(at, has_links)| self.keeper.sync(at, has_links))
    }

    fn set_state(&self, open: &Open, state: State) -> io::Result<()> {
        let backups = &self.keeper.backups;
        open.records
            .iter()
            .try_for_each(|(at, offset)| backups[*at].journal.set_state(*offset, state))
    }

    /// Gives up a transaction that has changed no path, and returns `error`.
    fn cancel(&self, open: &Open, error: io::Error) -> io::Error {
        // Recovery does nothing for a record that stays prepared.
        _ = self.set_state(open, State::Cancelled);
        open.unlink_from(0);
        error
    }

    fn apply(&mut self, mut open: Open) -> io::Result<()> {
        if let Some(only_file) = open.staged.only_file.take() {
            return self.link_only_file(only_file);
        }
        let blame = |error| failure(open.first_path(), &error);
        let mut begun = 0;
        let applied = self.set_state(&open, State::Applying).map_err(blame).and_then(|()| {
            for (step, _) in &open.staged.steps {
                begun += 1;
                step.apply().map_err(|obstacle| obstacle.at(step.path()))?;
            }
            self.set_state(&open, State::Done).map_err(blame)
        });
        let Err(error) = applied else {
            self.settle(open);
            return Ok(());
        };
        let Err(cause) = self.undo(&open, begun) else { return Err(error) };
        // Recovery needs the staged files to tell how far each step has got.
        open.staged.steps.clear();
        self.is_stuck = true;
        Err(io::Error::other(format!(
            "{error}. Some of the task's changes cannot be undone now ({cause}): nothing is lost, \
             and `allhands originals` tries again"
        )))
    }

    fn link_only_file(&mut self, UnnamedFile { file, path, .. }: UnnamedFile) -> io::Result<()> {
        match disk().link_unnamed(&file, &path) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(Obstacle::Changed.at(&path));
            }
            Err(error) => return Err(failure(&path, &error)),
        }
        self.keeper.record_centrally(vec![Step { path: path.into(), action: Action::Linked }]);
        Ok(())
    }

    /// Undoes the first `begun` steps.
    fn undo(&self, open: &Open, begun: usize) -> io::Result<()> {
        // Undoing frees space, so it is tried even if the journal cannot be written.
        _ = self.set_state(open, State::Undoing);
        let steps: Vec<_> = open.staged.steps[..begun].iter().map(|(step, _)| step).collect();
        undo_steps(&steps)?;
        open.unlink_from(begun);
        self.set_state(open, State::Cancelled)?;
        // Once the staged files are gone, a second undoing would take the user's for the task's.
        open.records.iter().try_for_each(|(at, _)| self.keeper.backups[*at].journal.sync())
    }

    /// Counts what an applied transaction has kept, and deletes the job's own versions.
    fn settle(&mut self, mut open: Open) {
        let written: SortedSet<_> =
            open.staged.steps.iter().filter_map(|(step, _)| step.contents()).collect();
        let mut stays_listed =
            open.records.iter().any(|(at, _)| self.keeper.backups[*at].is_central);
        for (position, step, change, at) in open.files() {
            // What cannot be deleted is an original too many.
            let Ok(Some(bytes)) = change.drop_unkept(step.path()) else { continue };
            stays_listed = true;
            let (kept, has_moved) = self.kept.entry(at).or_default();
            *has_moved |= open.linked.binary_search(&position).is_err();
            match change.old.and_then(|old| old.digest).is_some_and(|it| written.contains(&it)) {
                true => kept.renamed += round_to_blocks(bytes),
                false => kept.others += round_to_blocks(bytes),
            }
        }
        let steps = std::mem::take(&mut open.staged.steps);
        if !stays_listed && !steps.is_empty() {
            self.keeper.record_centrally(steps.into_iter().map(|(step, _)| step).collect());
        }
    }

    fn finish(self) {
        for (at, (bytes, has_moved)) in self.kept {
            let backup = &self.keeper.backups[at];
            // On a disk without a journal of its own, such as FAT, a rename is two writes. This
            // shortens the time in which a power cut could fall between them.
            if has_moved && backup.kind != Kind::Native {
                _ = disk::sync_path(backup.path());
            }
            self.keeper.add_originals(at, bytes);
        }
        if self.is_stuck {
            self.keeper.abandon_backups();
        }
    }
}

fn link_originals(open: &mut Open, before_linking: &mut dyn FnMut()) -> io::Result<()> {
    let mut is_first = true;
    for (position, (step, _)) in open.staged.steps.iter().enumerate() {
        let Some(change) = step.file().filter(|change| change.wants_link()) else { continue };
        if std::mem::take(&mut is_first) {
            before_linking();
        }
        if change.link_original(step.path()).map_err(|obstacle| obstacle.at(step.path()))? {
            open.linked.push(position);
        }
    }
    Ok(())
}

/// Undoes `steps`, the last one first. What cannot go back stays an original.
pub(crate) fn undo_steps(steps: &[&Step]) -> io::Result<()> {
    let removal = |step: &&&Step| step.file().is_some_and(|change| change.new.is_none());
    let removed: SortedMap<_, _> =
        steps.iter().filter(removal).filter_map(|step| Some((step.path(), step.file()?))).collect();
    for step in steps.iter().rev().filter(|_| !planted("failed_transaction_not_undone")) {
        // A log must not go back beside a database that the user has made meanwhile.
        if let Some(database) = sqlite::database_of(step.path()).filter(|_| removal(&step))
            && let Some(change) = removed.get(database)
            && disk::exists(&change.original())?
            && disk::exists(database)?
        {
            continue;
        }
        step.undo()?;
    }
    // The journal may be removed next, and without it nothing would say where an original was.
    let backups = steps.iter().filter_map(|step| Some(&*step.file()?.backup));
    backups.collect::<SortedSet<_>>().into_iter().try_for_each(disk::sync_path)
}
