//! Notices that directories which tasks have made are gone again. A process keeps those of its
//! initializer, and brings others back for a task that writes to them. So it must then be replaced.

use std::path::{Path, PathBuf};

use allhands_common::sorted::SortedSet;
use allhands_os::sync::{Mutex, MutexGuard};

/// The most directories that are watched. An executor remembers no more.
pub const DIRECTORIES_MAX: usize = 1024;

/// The directories that this program has received from its tasks, and the counter that
/// [`poll_removal_count`] returns.
static WATCHED: Mutex<(SortedSet<PathBuf>, u64)> = Mutex::new((SortedSet::new(), 0));

fn watched() -> MutexGuard<'static, (SortedSet<PathBuf>, u64)> {
    WATCHED.lock()
}

pub(super) fn watch(directory: &Path) {
    let (directories, _) = &mut *watched();
    if directories.len() < DIRECTORIES_MAX {
        directories.insert(directory.into());
    }
}

/// Checks whether any directory that a task has made is gone. Returns how many such checks have
/// found a removal so far. Blocks on the file system.
pub fn poll_removal_count() -> u64 {
    let (directories, removals) = &mut *watched();
    let before = directories.len();
    directories.retain(|directory| directory.is_dir());
    *removals += u64::from(directories.len() < before);
    *removals
}
