//! Stages the changes of one task, and then applies all of them or none.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::Attributes;
use allhands_os::disk::is_full;
use allhands_os::shield::Shield;
use allhands_store::attributes;
use allhands_store::blobs::round_to_blocks;

use super::keeper::{Keeper, create_nameless, link_nameless};
use super::step::{Action, CHANGED, Identity, OPEN_FOR_WRITING, Obstacle, Step};
use super::{faults, recovery, shelf};

const SET_GROUP_BIT: u32 = 0o2000;

/// The file or link that a change replaces or removes. The change fails if that is no longer there.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Existing<'a> {
    pub(crate) stat: &'a Metadata,
    pub(crate) is_kept: bool,
}

/// Nothing in the user's folder changes until [`Self::commit`]. All paths must be resolved.
#[derive(Debug)]
pub(crate) struct Transaction<'a> {
    keeper: &'a mut Keeper,
    new_directories: SortedMap<PathBuf, u16>,
    removed_directories: SortedMap<PathBuf, u16>,
    /// The attributes before and after.
    set_attributes: SortedMap<PathBuf, (Attributes, Attributes)>,
    /// The steps of files, each with its shelf.
    files: Vec<(Step, usize)>,
    /// A new file needs no shelf if it stays the only change.
    first_file: Option<NamelessFile>,
    /// A directory that is changed, and its output.
    any_directory: Option<(PathBuf, PathBuf)>,
}

#[derive(Debug)]
struct NamelessFile {
    file: File,
    path: PathBuf,
    output: PathBuf,
}

impl<'a> Transaction<'a> {
    pub(crate) const fn new(keeper: &'a mut Keeper) -> Self {
        Self {
            keeper,
            new_directories: SortedMap::new(),
            removed_directories: SortedMap::new(),
            set_attributes: SortedMap::new(),
            files: Vec::new(),
            first_file: None,
            any_directory: None,
        }
    }

    /// Plans the directories that are missing above `path`. Returns the nearest existing one.
    fn make_parents<'p>(&mut self, path: &'p Path) -> &'p Path {
        let parent = existing_parent(path);
        for missing in path.ancestors().skip(1).take_while(|it| *it != parent) {
            self.new_directories.entry(missing.into()).or_insert(0o777);
        }
        parent
    }

    /// Makes a directory with `mode`, less the umask.
    pub(crate) fn make_directory(&mut self, path: &Path, output: &Path, mode: u16) {
        let parent = self.make_parents(path);
        self.new_directories.insert(path.into(), mode | 0o700);
        self.any_directory.get_or_insert_with(|| (parent.into(), output.into()));
    }

    /// Changes attributes in place, after all other steps.
    pub(crate) fn set_attributes(
        &mut self,
        path: &Path,
        output: &Path,
        (before, after): (Attributes, Attributes),
    ) {
        self.set_attributes.insert(path.into(), (before, after));
        let directory = if path.is_dir() { path } else { existing_parent(path) };
        self.any_directory.get_or_insert_with(|| (directory.into(), output.into()));
    }

    pub(crate) fn remove_directory(&mut self, path: &Path, output: &Path, stat: &Metadata) {
        self.removed_directories.insert(path.into(), attributes::of(stat).mode);
        self.any_directory.get_or_insert_with(|| (existing_parent(path).into(), output.into()));
    }

    pub(crate) fn remove(
        &mut self,
        path: &Path,
        output: &Path,
        old: Existing<'_>,
    ) -> io::Result<()> {
        let (shelf, slot) = self.new_slot(existing_parent(path), output)?;
        self.add_file(path, (shelf, slot), None, Some(old));
        Ok(())
    }

    /// Stages a file, which is created with `mode` less the umask. `fill` writes it.
    pub(crate) fn write(
        &mut self,
        path: &Path,
        output: &Path,
        old: Option<Existing<'_>>,
        mode: u32,
        fill: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        self.keeper.check_running()?;
        faults::point()?;
        let directory = self.make_parents(path);
        let Ok(file) = create_nameless(directory, mode) else {
            return self.stage(path, output, old, |slot| {
                let file = File::options().write(true).create_new(true).mode(mode).open(slot)?;
                let above = directory.metadata()?;
                _ = fchown(&file, None, (above.mode() & SET_GROUP_BIT != 0).then(|| above.gid()));
                fill(&file)?;
                // A network file system may not report a full disk until the file is synced.
                file.sync_data()
            });
        };
        fill(&file)?;
        if old.is_none() && self.files.is_empty() && self.first_file.is_none() {
            self.first_file = Some(NamelessFile { file, path: path.into(), output: output.into() });
            return Ok(());
        }
        self.stage(path, output, old, |slot| link_nameless(&file, slot))
    }

    /// Stages the file that `create` makes at the path which it is given.
    pub(super) fn stage(
        &mut self,
        path: &Path,
        output: &Path,
        old: Option<Existing<'_>>,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let directory = self.make_parents(path);
        let (shelf, slot) = self.new_slot(directory, output)?;
        faults::point()?;
        let stat = create(&slot).and_then(|()| slot.symlink_metadata());
        let stat = stat.inspect_err(|_| _ = fs::remove_file(&slot))?;
        self.add_file(path, (shelf, slot), Some(Identity::new(&stat)), old);
        Ok(())
    }

    fn new_slot(&mut self, directory: &Path, output: &Path) -> io::Result<(usize, PathBuf)> {
        let shelf = self.keeper.shelf_for(directory, output)?;
        Ok((shelf, self.keeper.next_slot(shelf)))
    }

    fn add_file(
        &mut self,
        path: &Path,
        (shelf, slot): (usize, PathBuf),
        new: Option<Identity>,
        old: Option<Existing<'_>>,
    ) {
        // Writing to a file needs no permission of its directory, but exchanging it does.
        if let (Some(parent), Some(_), Some(_)) = (path.parent(), new, old)
            && let Ok(before) = parent.metadata().map(|stat| attributes::of(&stat))
            && before.mode & 0o200 == 0
        {
            let before = Attributes { modified: None, ..before };
            self.set_attributes.entry(parent.into()).or_insert((before, before));
        }
        let keeps_old = old.is_some_and(|old| old.is_kept);
        let old = old.map(|old| Identity::new(old.stat));
        let action = Action::File { slot: slot.into(), new, old, keeps_old };
        self.files.push((Step { path: path.into(), action }, shelf));
    }

    /// The steps in their order. A file is removed after all are written, so that one which the
    /// task has renamed is in the folder at all times.
    fn steps(&self) -> Vec<Step> {
        let step = |path: &PathBuf, action| Step { path: path.into(), action };
        let changed = self.set_attributes.iter().filter(|(path, _)| path.is_dir());
        let changed = changed.map(|(path, (before, _))| (path, before.mode));
        let removed = self.removed_directories.iter().map(|(path, mode)| (path, *mode));
        let read_only = changed.chain(removed).filter(|(_, mode)| mode & 0o700 != 0o700);
        let opened = read_only.map(|(path, mode)| {
            let [before, after] =
                [mode, mode | 0o700].map(|mode| Attributes { mode, modified: None });
            step(path, Action::SetAttributes { before, after })
        });
        let made = self.new_directories.iter();
        let (removals, writes): (Vec<_>, Vec<_>) =
            (self.files.iter().map(|(step, _)| step.clone()))
                .partition(|step| matches!(step.action, Action::File { new: None, .. }));
        let removed = self.removed_directories.iter().rev();
        let set = self.set_attributes.iter().rev();
        opened
            .chain(made.map(|(path, &mode)| step(path, Action::MakeDirectory { mode })))
            .chain(writes)
            .chain(removals)
            .chain(removed.map(|(path, &mode)| step(path, Action::RemoveDirectory { mode })))
            .chain(set.map(|(path, &(before, after))| {
                step(path, Action::SetAttributes { before, after })
            }))
            .collect()
    }

    /// Applies all changes, or none.
    pub(crate) fn commit(mut self) -> io::Result<()> {
        if let Some(NamelessFile { file, path, output }) = self.first_file.take() {
            if self.steps().is_empty() {
                return self.link_only_file(&file, path);
            }
            let staged = self.stage(&path, &output, None, |slot| link_nameless(&file, slot));
            staged.map_err(|error| explain(&path, error.into()))?;
        }
        let steps = self.steps();
        let Some(first) = steps.first() else { return Ok(()) };
        let blame = |error: io::Error| explain(first.path(), error.into());
        let shelves = self.choose_journals().map_err(blame)?;
        let _shield = Shield::raise().ok_or_else(|| io::Error::other("the program is exiting"))?;
        self.keeper.check_running()?;
        let journal = &mut self.keeper.shelves[shelves[0]].journal;
        journal.begin(&steps).map_err(blame)?;
        // From here on, a slot may hold a file of the user's.
        let files = std::mem::take(&mut self.files);
        let apply = |step: &Step| step.apply().map_err(|obstacle| explain(step.path(), obstacle));
        let applied =
            steps.iter().try_for_each(apply).and_then(|()| journal.finish().map_err(blame));
        if let Err(error) = applied {
            let undone = recovery::undo(journal, &steps);
            if !matches!(undone, Ok(false)) {
                self.keeper.abandon_shelves();
            }
            let Err(cause) = undone else { return Err(error) };
            return Err(io::Error::other(format!(
                "{error}. Some of the task's changes cannot be undone now ({cause}): nothing is \
                 lost, and `allhands originals` tries again"
            )));
        }
        self.settle(&steps, &files, &shelves);
        Ok(())
    }

    fn link_only_file(&mut self, file: &File, path: PathBuf) -> io::Result<()> {
        self.keeper.check_running()?;
        match faults::point().and_then(|()| link_nameless(file, &path)) {
            Ok(()) => {
                self.keeper.record_in_cache(&[Step { path: path.into(), action: Action::Linked }])
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(explain(&path, Obstacle::Changed));
            }
            Err(error) => return Err(explain(&path, error.into())),
        }
        Ok(())
    }

    /// The shelves that are involved. The first one's journal decides, and the others link to it.
    fn choose_journals(&mut self) -> io::Result<Vec<usize>> {
        let mut all = Vec::from_iter(SortedSet::from_iter(self.files.iter().map(|(_, it)| *it)));
        if let Some((directory, output)) = self.any_directory.as_ref().filter(|_| all.is_empty()) {
            all.push(self.keeper.shelf_for(directory, output)?);
        }
        // The cache of a container may be gone when the next program starts.
        let shelves = &self.keeper.shelves;
        all.sort_by_key(|at| shelves[*at].is_in_cache);
        for other in &all[1..] {
            shelf::link(shelves[*other].path(), shelves[all[0]].path())?;
        }
        Ok(all)
    }

    /// Keeps or deletes what the applied steps have left in their slots.
    fn settle(&mut self, steps: &[Step], files: &[(Step, usize)], shelves: &[usize]) {
        let mut kept = SortedMap::<usize, u64>::new();
        for (step, shelf) in files {
            match step.settle(true) {
                Ok(None) => {}
                Ok(Some(bytes)) => *kept.entry(*shelf).or_default() += round_to_blocks(bytes),
                Err(_) => return self.keeper.abandon_shelves(),
            }
        }
        for other in &shelves[1..] {
            if self.keeper.shelves[*other].journal.add_finished(steps).is_err() {
                return self.keeper.abandon_shelves();
            }
        }
        if kept.is_empty() && shelves.iter().all(|at| !self.keeper.shelves[*at].is_in_cache) {
            self.keeper.record_in_cache(steps);
        }
        kept.into_iter().for_each(|(shelf, bytes)| self.keeper.add_originals(shelf, bytes));
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        // After a panic, the next program cleans up as it does after a kill.
        if !std::thread::panicking() {
            for slot in self.files.iter().filter_map(|(step, _)| step.slot()) {
                _ = fs::remove_file(slot);
            }
        }
    }
}

fn existing_parent(path: &Path) -> &Path {
    path.ancestors().skip(1).find(|it| it.is_dir()).unwrap_or(path)
}

/// The error for a change that is not allowed.
pub(crate) fn refusal(path: &Path, problem: &str) -> io::Error {
    io::Error::other(format!(
        "a task has changed {}, but {problem}, or give the task a file of its own",
        path.display()
    ))
}

/// The error for a change that has failed.
pub(crate) fn failure(path: &Path, error: &io::Error) -> io::Error {
    let advice = match is_full(error) {
        true => ". Free some space; `allhands originals` shows how much the kept originals take",
        false => "",
    };
    io::Error::new(error.kind(), format!("cannot write {}: {error}{advice}", path.display()))
}

fn explain(path: &Path, obstacle: Obstacle) -> io::Error {
    match obstacle {
        Obstacle::Changed => refusal(path, CHANGED),
        Obstacle::OpenForWriting => refusal(path, OPEN_FOR_WRITING),
        Obstacle::Failed(error) => failure(path, &error),
    }
}
