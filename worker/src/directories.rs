//! Makes the directories below `DIR/work`, which the users of tasks enter but cannot change.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use allhands_store::scratch::Directory;
use allhands_store::tree::stamp::User;

/// Creates a directory for the worker alone. Other users may traverse its parent, but not list it.
pub(crate) fn create(directory: PathBuf) -> io::Result<Directory> {
    let all = directory.parent().unwrap_or(&directory);
    DirBuilder::new().recursive(true).mode(0o711).create(all)?;
    fs::set_permissions(all, Permissions::from_mode(0o711))?;
    Directory::create(directory)
}

/// Lets `user` enter a directory of [`create`].
pub(crate) fn admit(directory: &Path, user: Option<User>) -> io::Result<()> {
    let Some((_, group)) = user else { return Ok(()) };
    chown(directory, None, Some(group))?;
    fs::set_permissions(directory, Permissions::from_mode(0o710))
}
