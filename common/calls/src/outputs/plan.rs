//! Compares a task's changes with the program's files, and decides what to do about each.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use allhands_common::id::TaskId;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_originals::disk::disk;
use allhands_originals::names::Spellings;
use allhands_originals::{OPEN_FOR_WRITING, failure, name_clash, refusal};
use allhands_os::writers::Writers;
use allhands_store::attributes;
use allhands_store::folder::COPY_BYTES_MAX;
use allhands_variables::ALLHANDS_SHARE;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::archive::OpenArchive;
use super::change::Change;
use super::databases::Companion;
use super::edits::Found;
use super::{OutputReceiver, ReceivedChange, hash_path, protection};

/// What asks the program's machine about its files, and remembers the costly answers.
#[derive(Debug, Default)]
pub(super) struct Probes {
    pub(super) writers: Writers,
    spellings: Spellings,
}

/// What to do about one change.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) output: PathBuf,
    pub(super) found: Option<Found>,
    /// Whether the path is as the change would leave it.
    pub(super) is_done: bool,
    pub(super) has_other_contents: bool,
    /// Whether the file only gets other attributes, and stays the same file.
    pub(super) stays: bool,
    /// Whether what is there is a file or link of the user's.
    pub(super) is_users: bool,
    /// Whether the file is one of a database that changes.
    pub(super) is_of_database: bool,
}

#[derive(Debug)]
pub(super) struct Plans {
    /// One for each change.
    pub(super) changes: Vec<Plan>,
    pub(super) companions: Vec<Companion>,
    /// Whether the task has renamed something to a name that the disk takes for the same.
    pub(super) respells: bool,
}

impl OutputReceiver {
    /// Returns `None` if nothing is to be done.
    pub(super) fn plan(
        &mut self,
        task: TaskId,
        archives: &[OpenArchive<'_>],
    ) -> io::Result<Option<Plans>> {
        let changes: Vec<_> = archives.iter().flat_map(|archive| &archive.changes).collect();
        let mut real_directories = SortedSet::new();
        let look = |received: &&'_ ReceivedChange| {
            self.declared_output_of(&received.path).map(Path::to_owned)
        };
        let outputs = changes.iter().map(look).collect::<io::Result<Vec<_>>>()?;
        let mut found = Vec::new();
        for (received, output) in changes.iter().zip(&outputs) {
            found.push(find(received, output, &mut real_directories)?);
        }
        let respells = self.follow_spellings(task, &changes, &outputs, &mut found)?;
        let mut plans = Vec::new();
        for ((received, output), found) in changes.iter().zip(outputs).zip(found) {
            plans.push(self.plan_change(received, output, found)?);
        }
        for append in archives.iter().flat_map(|archive| &archive.appends) {
            let output = self.declared_output_of(&append.path)?;
            let found = find(append, output, &mut real_directories)?;
            self.check_append(task, append, found.as_ref())?;
        }
        let has_appends = archives.iter().any(|archive| !archive.appends.is_empty());
        if self.check_edits(task, &changes, &plans, has_appends)? == Edits::Spared {
            return Ok(None);
        }
        let companions = self.join_databases(task, &changes, &mut plans)?;
        Ok(Some(Plans { changes: plans, companions, respells }))
    }

    /// Where a disk ignores case, what is found at a path may have another name. If the task has
    /// removed that name, the path counts as free. Returns whether that has happened.
    fn follow_spellings(
        &mut self,
        task: TaskId,
        changes: &[&ReceivedChange],
        outputs: &[PathBuf],
        found: &mut [Option<Found>],
    ) -> io::Result<bool> {
        let is_removal = |at: &usize| matches!(changes[*at].change, Change::Removal(_));
        let (removals, writes): (Vec<_>, Vec<_>) =
            (0..changes.len()).filter(|at| found[*at].is_some()).partition(is_removal);
        if writes.is_empty() {
            return Ok(false);
        }
        let is_new_to_task = |at: &usize| {
            let ReceivedChange { path, change, .. } = changes[*at];
            let is_unseen = self.shared_folder(task, path).is_some_and(|it| !it.has_path(path));
            change.contents().is_some() && (is_unseen || change.seen_at() == Some(UNIX_EPOCH))
        };
        // An old listing is good enough for a task that replaces the files which it has seen.
        let must_be_exact = !removals.is_empty() || writes.iter().any(is_new_to_task);
        let spellings = &mut self.probes.spellings;
        if must_be_exact {
            spellings.forget();
        }
        let mut on_disk = |at: usize| spellings.on_disk(&changes[at].path, &outputs[at]);
        let removed: SortedSet<_> = removals.into_iter().map(&mut on_disk).collect();
        let mut written = SortedMap::new();
        let mut respells = false;
        for at in writes {
            let (ReceivedChange { path, change, .. }, spelled) = (changes[at], on_disk(at));
            if removed.contains(&spelled) {
                found[at] = None;
                respells = true;
            } else if *change != Change::Directory {
                // A task that has seen the folder means another file, and so does one of two tasks.
                // Otherwise it replaces the user's file, as it would on the user's machine.
                let is_other_file = change.seen_at().is_some()
                    || self.written_files.contains_key(&hash_path(&spelled));
                if spelled != *path && is_other_file {
                    return Err(name_clash(path, &spelled));
                }
                if let Some(other) = written.insert(spelled, path).filter(|other| *other != path) {
                    return Err(name_clash(path, other));
                }
            }
        }
        Ok(respells)
    }

    fn plan_change(
        &mut self,
        received: &ReceivedChange,
        output: PathBuf,
        found: Option<Found>,
    ) -> io::Result<Plan> {
        let ReceivedChange { path, change, .. } = received;
        match (change, found.as_ref().map(|found| found.stat.is_dir())) {
            (Change::Directory, Some(false)) => return Err(no_directory(path, path)),
            (Change::File { .. }, Some(true)) => {
                return Err(refusal(
                    path,
                    "it has made a file where the program has a folder. If the task needs that folder, let it make the folder itself",
                ));
            }
            _ => {}
        }
        let file = found.as_ref().filter(|found| !found.stat.is_dir());
        let is_equal = file.is_some_and(|file| file.equals(path, *change));
        let has_attributes = |Found { stat, .. }: &Found| {
            let (now, wanted) = (attributes::of(stat), received.attributes);
            wanted.mode_after(stat, false) == now.mode
                && wanted.attributes.modified.is_none_or(|time| Some(time) == now.modified)
        };
        let is_done = match change {
            Change::Removal(_) => found.is_none(),
            // The files that arrive with it change its time.
            Change::Directory => {
                received.attributes.attributes.modified.is_none()
                    && found.as_ref().is_some_and(has_attributes)
            }
            Change::File { .. } if change.is_link() => is_equal,
            Change::File { .. } => is_equal && file.is_some_and(has_attributes),
        };
        // `mkstemp` leaves an empty file open, whose name a program may give as an output.
        let is_placeholder = |file: &Found| file.stat.len() == 0 && change.seen_at().is_none();
        let is_open = !is_done
            && file.is_some_and(|it| it.stat.is_file() && !is_placeholder(it))
            && self.probes.writers.has(path);
        if is_open && !is_equal {
            return Err(refusal(path, OPEN_FOR_WRITING));
        }
        // Earlier calls need a large file with its old time, and only an owner can set a time. So
        // such a file is replaced, by a copy that has been synced.
        let can_stay = |Found { stat, .. }: &Found| {
            let is_owner = disk().owner(stat) == geteuid().as_raw();
            stat.nlink() > 1 || stat.len() <= COPY_BYTES_MAX && is_owner
        };
        Ok(Plan {
            output,
            is_done,
            has_other_contents: !is_equal,
            stays: is_equal && (is_open || file.is_some_and(can_stay)),
            is_users: !is_done
                && file.is_some_and(|file| {
                    received.displaces_rival || !self.versions.is_own(path, file)
                }),
            is_of_database: false,
            found,
        })
    }

    /// An append undoes nothing, but needs a file that can take it.
    fn check_append(
        &self,
        task: TaskId,
        append: &ReceivedChange,
        found: Option<&Found>,
    ) -> io::Result<()> {
        let path = &append.path;
        match found {
            Some(found) if !found.stat.is_file() => {
                return Err(refusal(
                    path,
                    "the program has a folder or a link there. Name the file itself",
                ));
            }
            Some(_) => {
                access(path, Access::WRITE_OK).map_err(|errno| failure(path, &errno.into()))?
            }
            None => {}
        }
        self.check_protection(task, path, found)
    }

    /// Fails if `path` is one that only tasks with a named folder may change.
    fn check_protection(&self, task: TaskId, path: &Path, found: Option<&Found>) -> io::Result<()> {
        let is_by_default = match self.shared_folder(task, path) {
            Some(folder) => folder.is_default(),
            None => !path.ancestors().any(|above| self.named_paths.contains(above)),
        };
        // What the job has made itself is nothing of the user's.
        let found = found.filter(|found| is_by_default && !self.versions.is_own(path, found));
        let reason = || {
            protection::reason(self.declared_output_of(path).ok()?, path, found.map(|it| &it.stat))
        };

        match is_by_default.then(reason).flatten() {
            Some(reason) => Err(io::Error::other(format!(
                "a task has changed {}, which is {reason}. Tasks may do that only in a folder that \
                 you have named: if you trust the workers, set {ALLHANDS_SHARE}=. or the option \
                 `share`",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Fails if a change would undo something of the user's.
    fn check_edits(
        &mut self,
        task: TaskId,
        changes: &[&ReceivedChange],
        plans: &[Plan],
        has_appends: bool,
    ) -> io::Result<Edits> {
        let mut spared = None;
        let mut changes_others = has_appends;
        for (ReceivedChange { path, change, attributes, .. }, plan) in
            changes.iter().copied().zip(plans)
        {
            let is_directory = plan.found.as_ref().is_some_and(|it| it.stat.is_dir());
            // A second run may write a script of the first again.
            let has_mode = |found: &Found| {
                attributes.mode_after(&found.stat, false) == attributes::of(&found.stat).mode
            };
            let is_repeated = !plan.has_other_contents && plan.found.as_ref().is_some_and(has_mode);
            if !plan.is_done && !is_repeated && !is_directory && *change != Change::Directory {
                self.check_protection(task, path, plan.found.as_ref())?;
            }

            let edit = match (self.destination.collection(), &plan.found) {
                _ if plan.is_done || is_directory || *change == Change::Directory => None,
                (Some(collection), Some(found)) => {
                    collection.check((path, *change), found, |path| self.is_left_out(path))?;
                    None
                }
                (_, found) => self.unseen_edit(task, (path, *change), found.as_ref()),
            };
            match edit {
                Some(problem) if change.contents().is_some() => {
                    return Err(refusal(path, problem));
                }
                Some(problem) => spared = Some((&**path, problem)),
                None => changes_others |= !plan.is_done && !is_directory && plan.has_other_contents,
            }
        }
        match spared {
            Some((path, problem)) if changes_others => Err(refusal(path, problem)),
            // Nothing of the task's is lost if a newer file stays. It is as if that had come later.
            Some((path, _)) => {
                self.warnings.push(("spared", spared_warning(path)));
                Ok(Edits::Spared)
            }
            None => Ok(Edits::None),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Edits {
    None,
    /// The task has only removed files, of which the user has edited one. They all stay.
    Spared,
}

fn spared_warning(path: &Path) -> String {
    format!(
        "a task has removed {}, but the program's file has changed since the call or was left out, \
         and so it stays",
        path.display()
    )
}

/// What is at the path of a change. `real_directories` are known to be no links.
fn find<'a>(
    ReceivedChange { path, change, .. }: &'a ReceivedChange,
    output: &Path,
    real_directories: &mut SortedSet<&'a Path>,
) -> io::Result<Option<Found>> {
    let mut parents = path.ancestors().skip(1).take_while(|it| it.starts_with(output));
    let is_no_directory = |parent: &&'a Path| {
        !real_directories.contains(parent) && disk().stat(parent).is_ok_and(|stat| !stat.is_dir())
    };
    match parents.find(is_no_directory) {
        Some(_) if matches!(change, Change::Removal(_)) => return Ok(None),
        Some(parent) => return Err(no_directory(path, parent)),
        None => real_directories.extend(path.ancestors().skip(1)),
    }
    match Found::at(path) {
        // Some disks do not even look for a name that they cannot hold. Staging says that.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::INVAL | Errno::ILSEQ)) => {
            Ok(None)
        }
        found => found.map_err(|error| failure(path, &error)),
    }
}

/// No link is followed below an output, so that a task cannot write anywhere else.
fn no_directory(path: &Path, obstacle: &Path) -> io::Error {
    io::Error::other(format!(
        "cannot write {}: {} is a file or a link on the program's machine, and no folder. Remove \
         it, or name it in the outputs too",
        path.display(),
        obstacle.display()
    ))
}
