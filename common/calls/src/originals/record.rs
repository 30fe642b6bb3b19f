//! Lists what jobs have changed, and puts their originals back.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::Attributes;
use allhands_os::writers::Writers;
use allhands_store::attributes;

use super::journal::{Contents, Journal};
use super::keeper::{Keeper, Settings};
use super::step::{Action, Step};
use super::transaction::{Existing, Transaction, failure};
use super::{retention, shelf};

/// What this machine remembers of a job that has changed files.
#[derive(Debug)]
pub struct JobRecord {
    pub id: String,
    pub started: SystemTime,
    pub is_running: bool,
    shelves: SortedSet<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Added,
    Replaced,
    Removed,
    RemovedDirectory { mode: u16 },
}

/// A file that a job has added, or a file of the user's that it has replaced or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedFile {
    pub path: PathBuf,
    pub kind: ChangeKind,
    /// Where the user's file is kept, and its size. `None` once it is dropped or put back.
    pub original: Option<(PathBuf, u64)>,
}

/// What a job's journals say.
#[derive(Debug, Default)]
pub struct JobChanges {
    pub program: String,
    pub working_directory: PathBuf,
    /// Sorted by path. A path that has held several files of the user's has the oldest first.
    pub files: Vec<ChangedFile>,
}

/// What [`JobRecord::restore`] has done.
#[derive(Debug)]
pub struct Restored {
    pub paths: Vec<PathBuf>,
    /// The id under which the files that were there are kept, if there were any.
    pub displaced: Option<String>,
}

impl JobRecord {
    /// This user's jobs that have a shelf in one of `directories`, oldest first.
    pub fn find_all(directories: &[PathBuf]) -> Vec<Self> {
        let mut by_name = SortedMap::<_, SortedSet<_>>::new();
        for (shelf, _) in directories.iter().flat_map(|directory| shelf::list(directory)) {
            let shelves = shelf::with_linked(&shelf).into_iter().filter(|it| shelf::is_own(it));
            by_name.entry(shelf.file_name().map(ToOwned::to_owned)).or_default().extend(shelves);
        }
        let record = |shelves: SortedSet<PathBuf>| {
            let (started, id) = shelf::parse_name(shelves.first()?)?;
            let is_running = !shelves.iter().all(|shelf| shelf::has_ended(shelf));
            Some(Self { id: id.into(), started, is_running, shelves })
        };
        by_name.into_values().filter_map(record).collect()
    }

    /// # Errors
    /// A journal cannot be read.
    pub fn changes(&self) -> io::Result<JobChanges> {
        let mut changes = JobChanges::default();
        let mut steps = Vec::new();
        for shelf in &self.shelves {
            let opened = Journal::open(shelf).map_err(|error| {
                io::Error::other(format!("cannot read {}: {error}", shelf.display()))
            })?;
            if let Some((_, Contents { header, finished, .. })) = opened {
                changes.program = header.program;
                changes.working_directory = header.working_directory.into();
                steps.extend(finished.into_iter().flatten());
            }
        }
        let number = |step: &Step| step.slot()?.file_stem()?.to_str()?.parse::<u64>().ok();
        steps.sort_by_cached_key(|step| (step.path().to_owned(), number(step)));
        changes.files = steps.iter().filter_map(describe).collect();
        // A transaction is in the journals of all its shelves.
        changes.files.dedup();
        // What the job has added and removed again is no change.
        changes
            .files
            .retain(|it| it.kind != ChangeKind::Added || it.path.symlink_metadata().is_ok());
        Ok(changes)
    }

    /// Puts back the newest original of each path for which `is_wanted` holds, all or none. What is
    /// at those paths now is kept in turn, as by a job of its own.
    ///
    /// # Errors
    /// A file is open for writing, a directory is in the way, or the disk fails.
    pub fn restore(
        &self,
        settings: &Settings,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> io::Result<Restored> {
        let mut files = self.changes()?.files;
        let wanted = files.iter().filter(|it| it.original.is_some() && is_wanted(&it.path));
        let above: SortedSet<_> =
            wanted.flat_map(|it| it.path.ancestors().skip(1)).map(Path::to_owned).collect();
        files.retain(|file| {
            is_wanted(&file.path) || file.original.is_none() && above.contains(&file.path)
        });
        // The limit could drop this job's other originals.
        let mut keeper = Keeper::new(Settings { bytes_max: u64::MAX, ..settings.clone() });
        let restored = put_back(&mut keeper, &files);
        keeper.close();
        self.tidy();
        restored
    }

    /// Drops the originals of the paths for which `is_wanted` holds. Returns those paths.
    ///
    /// # Errors
    /// A journal cannot be read, or an original cannot be deleted.
    pub fn discard(&self, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Vec<PathBuf>> {
        let mut dropped = Vec::new();
        for ChangedFile { path, original, .. } in self.changes()?.files {
            if let Some((original, _)) = original.filter(|_| is_wanted(&path)) {
                fs::remove_file(original)?;
                dropped.push(path);
            }
        }
        self.tidy();
        Ok(dropped)
    }

    fn tidy(&self) {
        for shelf in self.shelves.iter().filter(|shelf| shelf::has_ended(shelf)) {
            retention::tidy_ended(shelf);
        }
    }
}

/// Returns `None` for a step that concerns only the job's own files.
fn describe(step: &Step) -> Option<ChangedFile> {
    let original = step.original().and_then(|path| {
        let bytes = path.symlink_metadata().ok()?.len();
        Some((path, bytes))
    });
    let kind = match step.action {
        Action::Linked => ChangeKind::Added,
        Action::File { old: None, .. } if original.is_none() => ChangeKind::Added,
        Action::File { keeps_old: false, .. } if original.is_none() => return None,
        Action::File { new: Some(_), .. } => ChangeKind::Replaced,
        Action::File { new: None, .. } => ChangeKind::Removed,
        Action::RemoveDirectory { mode } if !step.path().is_dir() => {
            ChangeKind::RemovedDirectory { mode }
        }
        Action::RemoveDirectory { .. }
        | Action::MakeDirectory { .. }
        | Action::SetAttributes { .. } => {
            return None;
        }
    };
    Some(ChangedFile { path: step.path().into(), kind, original })
}

fn put_back(keeper: &mut Keeper, files: &[ChangedFile]) -> io::Result<Restored> {
    let newest: SortedMap<_, _> =
        files.iter().filter_map(|it| Some((&*it.path, &*it.original.as_ref()?.0))).collect();
    let mut restored = Restored { paths: Vec::new(), displaced: None };
    let job = keeper.job().to_owned();
    let mut transaction = Transaction::new(keeper);
    let mut writers = Writers::default();
    for ChangedFile { path, kind, .. } in files {
        if let ChangeKind::RemovedDirectory { mode } = *kind
            && path.symlink_metadata().is_err()
            && !newest.contains_key(&**path)
        {
            transaction.make_directory(path, path, mode);
            let exact = Attributes { mode, modified: None };
            transaction.set_attributes(
                path,
                path,
                (Attributes { mode: mode | 0o700, ..exact }, exact),
            );
            restored.paths.push(path.clone());
        }
    }
    for (&path, &original) in &newest {
        let found = path.symlink_metadata().ok();
        let problem = match &found {
            Some(stat) if stat.is_dir() => Some("a directory is in its place: move that away"),
            Some(stat) if stat.is_file() && writers.has(path) => {
                Some("a process has the file in its place open for writing: close that")
            }
            _ if path.ancestors().skip(1).any(Path::is_file) => {
                Some("a file is in the place of its directory: move that away")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(io::Error::other(format!("cannot put {} back: {problem}", path.display())));
        }
        let old = found.as_ref().map(|stat| Existing { stat, is_kept: true });
        // What is displaced goes to the same hidden directory.
        let top = original.ancestors().nth(3).filter(|it| path.starts_with(it)).unwrap_or(path);
        let staged = transaction.stage(path, top, old, |slot| duplicate(original, slot));
        staged.map_err(|error| failure(path, &error))?;
        restored.displaced = restored.displaced.or_else(|| old.map(|_| job.clone()));
        restored.paths.push(path.into());
    }
    transaction.commit()?;
    // The two names are of one file, so the kept one would change with the user's next edit.
    newest.into_values().for_each(|original| _ = fs::remove_file(original));
    restored.paths.sort();
    Ok(restored)
}

/// The original stays until its duplicate is in place.
fn duplicate(original: &Path, slot: &Path) -> io::Result<()> {
    fs::hard_link(original, slot).or_else(|_| match original.read_link() {
        Ok(target) => symlink(target, slot),
        Err(_) => {
            fs::copy(original, slot)?;
            _ = attributes::apply(slot, attributes::of(&original.metadata()?));
            Ok(())
        }
    })
}
