//! Creates and locks data directories, and writes files in them.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use allhands_os::disk::{Disk as _, RealDisk};
use allhands_os::lock;
use anyhow::{Context, bail};

/// Owner only: the directories hold the arguments and results of users' tasks.
pub(crate) const PRIVATE_MODE: u32 = 0o700;

/// Other users may reach paths that they know, but not list the directory.
pub(crate) const TRAVERSABLE_MODE: u32 = 0o711;

/// Creates `dir` and its missing parents with this mode. An existing directory is left unchanged.
pub(crate) fn create(dir: &Path, mode: u32) -> anyhow::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(dir)
        .with_context(|| format!("cannot create {}", dir.display()))
}

/// Replaces a file atomically and durably. Only the file's owner may read it.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    RealDisk.replace(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Locks the file `name` in `dir` until the returned file is dropped. `who` names the holder in the
/// error message.
pub(crate) fn lock(dir: &Path, name: &str, who: &str) -> anyhow::Result<File> {
    let path = dir.join(name);
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    match lock::acquire_exclusive(&file) {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => bail!("{who} is running in {} already", dir.display()),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}
