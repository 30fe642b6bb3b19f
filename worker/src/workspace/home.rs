//! The home of the tasks' user on the worker.
//!
//! A directory that lacks a mount point is [opened](super::layout), and what tasks add to it ends
//! with the workspace. That must not happen to the home, where tasks keep downloads and
//! checkpoints. So the worker makes real, empty directories there to mount on. They stay, since
//! other workers may share the home.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use allhands_common::options::surroundings::HomePath;
use allhands_os::view::MOUNT_POINT_MODE;
use allhands_store::tree::stamp::User;
use rustix::fs::{Gid, Mode, OFlags, Uid, fchown, fstat, mkdirat, open, openat};
use rustix::process::geteuid;

use super::requirements::Requirements;

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// Returns the place in `home` of each path that the program has in its own, and its real path.
pub(super) fn aliases(home: &Path, paths: &[HomePath]) -> Vec<(PathBuf, PathBuf)> {
    paths.iter().map(|path| (home.join(&path.relative), path.real.to_path_buf())).collect()
}

/// Makes the directories that are required in `home`. Where that fails, the parent is opened.
pub(super) fn make_mount_points(home: &Path, requirements: &Requirements, user: Option<User>) {
    let Ok(directory) = open(home, DIRECTORY_FLAGS, Mode::empty()) else { return };
    make_below(&directory, home, requirements, user);
    let lacks_mount_point = |name| {
        let path = home.join(name);
        !(requirements.needs_directory(&path)
            && path.symlink_metadata().is_ok_and(|it| it.is_dir()))
    };
    if requirements.is_private(home)
        || requirements.required_names_in(home).into_iter().any(lacks_mount_point)
    {
        // Even if the home is opened, its existing directories are the real ones.
        open_or_make(&directory, ".cache".as_ref(), user);
    }
}

fn make_below(directory: &OwnedFd, path: &Path, requirements: &Requirements, user: Option<User>) {
    if !requirements.shows_worker_directory(path) {
        return;
    }
    for name in requirements.required_names_in(path) {
        let path = path.join(name);
        if requirements.needs_directory(&path)
            && let Some(inner) = open_or_make(directory, name, user)
        {
            make_below(&inner, &path, requirements, user);
        }
    }
}

/// The program chooses the names, and the worker may be root. So this follows no link, and writes
/// only in directories of the tasks' user.
fn open_or_make(directory: &OwnedFd, name: &OsStr, user: Option<User>) -> Option<OwnedFd> {
    let owner = user.map_or_else(|| geteuid().as_raw(), |(user, _)| user);
    fstat(directory).ok().filter(|stat| stat.st_uid == owner)?;
    let is_new = mkdirat(directory, name, Mode::from_raw_mode(MOUNT_POINT_MODE)).is_ok();
    let inner = openat(directory, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty()).ok()?;
    if let Some((user, group)) = user.filter(|_| is_new) {
        fchown(&inner, Some(Uid::from_raw(user)), Some(Gid::from_raw(group))).ok()?;
    }
    Some(inner)
}
