//! One change of one path. A step can be done and undone any number of times, since the files
//! themselves say how far it has got. Only [`Step::settle`] deletes anything.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use allhands_common::planted::planted;
use allhands_common::wire::folder::Attributes;
use allhands_os::writers;
use allhands_store::attributes;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::faults;

/// Why a file is not replaced or removed.
pub(crate) const CHANGED: &str =
    "the program's file has changed since the call. Wait for the task before you change it";
pub(crate) const OPEN_FOR_WRITING: &str =
    "a process on the program's machine has it open for writing. Close it before the call";

pub(super) const SLOT_EXTENSION: &str = "slot";

/// How much of a file's name the name of its original repeats.
const NAME_BYTES_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) path: OsString,
    pub(super) action: Action,
}

/// It is stored in journals, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// The file in `slot` takes the place of `old`. Without `new` this is a removal.
    File {
        slot: OsString,
        new: Option<Identity>,
        old: Option<Identity>,
        keeps_old: bool,
    },
    MakeDirectory {
        mode: u16,
    },
    /// It stays if it is not empty.
    RemoveDirectory {
        mode: u16,
    },
    SetAttributes {
        before: Attributes,
        after: Attributes,
    },
    /// A new file that was linked into place at once. That needs no slot, and is only recorded.
    Linked,
}

/// Tells a file from another one, and from an edited version of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

impl Identity {
    pub(super) fn new(stat: &Metadata) -> Self {
        Self { inode: stat.ino(), bytes: stat.len(), modified: (stat.mtime(), stat.mtime_nsec()) }
    }

    fn at(path: &Path) -> io::Result<Option<Self>> {
        match path.symlink_metadata() {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(None)
            }
            stat => Ok(Some(Self::new(&stat?))),
        }
    }
}

/// What has kept a step from being done.
#[derive(Debug)]
pub(super) enum Obstacle {
    /// The user has changed the path since the step was planned.
    Changed,
    OpenForWriting,
    Failed(io::Error),
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl Step {
    pub(super) fn path(&self) -> &Path {
        self.path.as_ref()
    }

    pub(super) fn slot(&self) -> Option<&Path> {
        let Action::File { slot, .. } = &self.action else { return None };
        Some(slot.as_ref())
    }

    /// Where the step's original is, if it has kept one.
    pub(super) fn original(&self) -> Option<PathBuf> {
        let slot = self.slot()?;
        let name = self.path().file_name()?.as_bytes();
        let name = [slot.file_stem()?.as_bytes(), b"-", &name[..name.len().min(NAME_BYTES_MAX)]];
        Some(slot.with_file_name(OsStr::from_bytes(&name.concat())))
    }

    pub(super) fn apply(&self) -> Result<(), Obstacle> {
        let path = self.path();
        match &self.action {
            Action::File { slot, new, old, .. } => return move_in(path, slot.as_ref(), *new, *old),
            Action::MakeDirectory { mode } => match make_directory(path, *mode) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    return Err(Obstacle::Changed);
                }
                made => made?,
            },
            Action::RemoveDirectory { .. } => remove_directory(path)?,
            // It may be another user's, or on a file system without modes.
            Action::SetAttributes { after, .. } => _ = attributes::apply(path, *after),
            Action::Linked => {}
        }
        Ok(())
    }

    /// Undoes as much of the step as was done, unless the user has changed the path since.
    pub(super) fn undo(&self) -> io::Result<()> {
        let path = self.path();
        match &self.action {
            Action::File { slot, new, .. } => move_out(path, slot.as_ref(), *new),
            Action::MakeDirectory { .. } => remove_directory(path),
            Action::RemoveDirectory { mode } if Identity::at(path)?.is_none() => {
                make_directory(path, *mode)?;
                _ = fs::set_permissions(path, Permissions::from_mode((*mode).into()));
                Ok(())
            }
            Action::SetAttributes { before, .. } => {
                _ = attributes::apply(path, *before);
                Ok(())
            }
            Action::RemoveDirectory { .. } | Action::Linked => Ok(()),
        }
    }

    /// Empties the slot. Its file is kept as an original, unless it is exactly the task's, or one
    /// that a transaction which `is_applied` need not keep. Returns the size of what is kept.
    pub(super) fn settle(&self, is_applied: bool) -> io::Result<Option<u64>> {
        let (Action::File { slot, new, old, keeps_old }, Some(original)) =
            (&self.action, self.original())
        else {
            return Ok(None);
        };
        let Some(found) = Identity::at(slot.as_ref())? else { return Ok(None) };
        faults::point()?;
        let is_unwanted = Some(found) == *old || planted("edit_of_own_version_dropped");
        if Some(found) == *new || is_applied && !keeps_old && is_unwanted {
            return fs::remove_file(slot).map(|()| None);
        }
        fs::rename(slot, original).map(|()| Some(found.bytes))
    }
}

fn move_in(
    path: &Path,
    slot: &Path,
    new: Option<Identity>,
    old: Option<Identity>,
) -> Result<(), Obstacle> {
    finish_exchange(path, slot)?;
    let in_slot = Identity::at(slot)?;
    if in_slot.map(|it| it.inode) != new.map(|it| it.inode) {
        // This was done before the program was killed.
        return Ok(());
    }
    if in_slot != new {
        return Err(io::Error::other("the task's file was damaged while it waited").into());
    }
    if Identity::at(path)? != old {
        return Err(Obstacle::Changed);
    }
    let moved = match (new, old) {
        (Some(_), Some(_)) => exchange(path, slot),
        (Some(_), None) => rename_to_free_name(slot, path),
        (None, _) => rename_to_free_name(path, slot),
    };
    match moved {
        Err(it) if matches!(it.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => {
            return Err(Obstacle::Changed);
        }
        moved => moved?,
    }
    // Nobody can open the old file any more, so these checks miss no write.
    if old.is_some_and(|it| it.bytes > 0) && writers::ask_kernel(slot) == Some(true) {
        return Err(Obstacle::OpenForWriting);
    }
    if old.is_some() && Identity::at(slot)? != old && !planted("edit_of_own_version_dropped") {
        return Err(Obstacle::Changed);
    }
    Ok(())
}

fn move_out(path: &Path, slot: &Path, new: Option<Identity>) -> io::Result<()> {
    finish_exchange(path, slot)?;
    if Identity::at(path)? != new {
        return Ok(());
    }
    let has_original = Identity::at(slot)?.is_some();
    let swap =
        |from, to| if has_original { exchange(path, slot) } else { rename_to_free_name(from, to) };
    let moved = match new {
        // The user may have written to the task's file at the last moment.
        Some(_) => swap(path, slot)
            .and_then(|()| if Identity::at(slot)? == new { Ok(()) } else { swap(slot, path) }),
        None if has_original => rename_to_free_name(slot, path),
        None => Ok(()),
    };
    match moved {
        Err(it) if matches!(it.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => Ok(()),
        moved => moved,
    }
}

fn lacks_flags(error: Errno) -> bool {
    matches!(error, Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP)
}

fn rename_to_free_name(from: &Path, to: &Path) -> io::Result<()> {
    faults::point()?;
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Err(error) if lacks_flags(error) && Identity::at(to)?.is_some() => Err(Errno::EXIST.into()),
        Err(error) if lacks_flags(error) => fs::rename(from, to),
        renamed => Ok(renamed?),
    }
}

/// Where the file from `path` waits during an exchange that takes several operations.
fn spare_name(slot: &Path) -> PathBuf {
    slot.with_extension("spare")
}

fn exchange(path: &Path, slot: &Path) -> io::Result<()> {
    faults::point()?;
    match faults::has_exchange().then(|| renameat_with(CWD, path, CWD, slot, RenameFlags::EXCHANGE))
    {
        Some(Err(error)) if lacks_flags(error) => {}
        Some(exchanged) => return Ok(exchanged?),
        None => {}
    }
    // Only where there are no hard links either does the path vanish for a moment.
    let spare = spare_name(slot);
    fs::hard_link(path, &spare).or_else(|_| fs::rename(path, &spare))?;
    faults::point()?;
    fs::rename(slot, path)?;
    faults::point()?;
    fs::rename(spare, slot)
}

/// Completes or undoes an exchange that was interrupted between its operations.
fn finish_exchange(path: &Path, slot: &Path) -> io::Result<()> {
    let spare = spare_name(slot);
    if Identity::at(&spare)?.is_none() {
        return Ok(());
    }
    match (Identity::at(slot)?, Identity::at(path)?) {
        (None, _) => fs::rename(spare, slot),
        (Some(_), None) => fs::rename(spare, path),
        (Some(_), Some(_)) => fs::remove_file(spare),
    }
}

fn make_directory(path: &Path, mode: u16) -> io::Result<()> {
    faults::point()?;
    match DirBuilder::new().mode(mode.into()).create(path) {
        Err(_) if path.symlink_metadata().is_ok_and(|stat| stat.is_dir()) => Ok(()),
        made => made,
    }
}

fn remove_directory(path: &Path) -> io::Result<()> {
    faults::point()?;
    match rustix::fs::rmdir(path) {
        // It has files that the task has not seen, or it is a mount point, or is gone.
        Err(Errno::NOTEMPTY | Errno::EXIST | Errno::BUSY | Errno::NOENT | Errno::NOTDIR) => Ok(()),
        removed => Ok(removed?),
    }
}
