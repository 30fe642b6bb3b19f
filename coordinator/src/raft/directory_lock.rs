//! Guards the data directory with an exclusive lock and a *nameplate*: a file with the ids of the
//! owning cluster and node, which is checked at every start.
//!
//! The nameplate is written and synced once, before the first vote. The lock is released when the
//! process ends. Another node's directory is refused, because a node that used it could vote twice.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use allhands_common::id::ClusterId;
use allhands_os::disk::{Disk as _, RealDisk};
use rustix::fs::{FlockOperation, flock};

use super::types::NodeId;

const NAMEPLATE_FILE: &str = "identity";
const LOCK_FILE: &str = "lock";
const NAMEPLATE_HEADER: &str = "allhands coordinator directory 1";

/// Why this node may not use a directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryLockError {
    /// Another process holds the lock, until it ends.
    #[error("{dir} is in use by another process")]
    InUse { dir: PathBuf },
    /// The directory belongs to another node or cluster.
    #[error(
        "{dir} belongs to another coordinator ({found}): give this one ({expected}) a directory of its own"
    )]
    WrongOwner {
        dir: PathBuf,
        /// The coordinator that the directory belongs to.
        found: String,
        /// The coordinator that tried to use it.
        expected: String,
    },
    /// The directory has files but no nameplate, or an unrecognised nameplate.
    #[error("{dir} is neither empty nor a coordinator's directory: check the path given as --dir")]
    Unknown { dir: PathBuf },
    /// An I/O error.
    #[error("locking or initialising {dir} failed")]
    Io {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The lock on a directory. Held as long as anything writes there.
#[derive(Debug)]
pub struct DirectoryLock {
    lock: File,
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that is being started may share the
        // descriptor.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

impl DirectoryLock {
    /// Makes `dir` if need be, locks it, and checks or writes its nameplate.
    pub fn acquire(
        dir: &Path,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<Self, DirectoryLockError> {
        let io = |source| DirectoryLockError::Io { dir: dir.to_owned(), source };
        fs::create_dir_all(dir).map_err(io)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(dir.join(LOCK_FILE))
            .map_err(io)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| {
            if error == rustix::io::Errno::WOULDBLOCK {
                DirectoryLockError::InUse { dir: dir.to_owned() }
            } else {
                io(error.into())
            }
        })?;
        let claim = Self { lock };
        let expected = format!("cluster {cluster} node {node}");
        match fs::read_to_string(dir.join(NAMEPLATE_FILE)) {
            Ok(nameplate) => {
                let Some(found) = nameplate.strip_prefix(NAMEPLATE_HEADER) else {
                    return Err(DirectoryLockError::Unknown { dir: dir.to_owned() });
                };
                if found.trim() != expected {
                    let found = found.trim().to_owned();
                    return Err(DirectoryLockError::WrongOwner {
                        dir: dir.to_owned(),
                        found,
                        expected,
                    });
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let used = fs::read_dir(dir).map_err(io)?.any(|entry| {
                    !entry.is_ok_and(|entry| {
                        let name = entry.file_name();
                        // An interrupted write of the nameplate leaves a temporary file with an
                        // extension.
                        name == LOCK_FILE
                            || Path::new(&name)
                                .file_stem()
                                .is_some_and(|stem| stem == NAMEPLATE_FILE)
                    })
                });
                if used {
                    return Err(DirectoryLockError::Unknown { dir: dir.to_owned() });
                }
                let nameplate = format!("{NAMEPLATE_HEADER}\n{expected}\n");
                RealDisk.replace(&dir.join(NAMEPLATE_FILE), nameplate.as_bytes()).map_err(io)?;
            }
            Err(error) => return Err(io(error)),
        }
        Ok(claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_is_refused_if_locked_or_owned_by_another_node_or_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = ClusterId([1; 16]);
        let claim = DirectoryLock::acquire(dir.path(), cluster, 1).unwrap();
        assert!(matches!(
            DirectoryLock::acquire(dir.path(), cluster, 1),
            Err(DirectoryLockError::InUse { .. })
        ));
        drop(claim);
        DirectoryLock::acquire(dir.path(), cluster, 1).unwrap();
        assert!(matches!(
            DirectoryLock::acquire(dir.path(), cluster, 2),
            Err(DirectoryLockError::WrongOwner { .. })
        ));
        let other = ClusterId([2; 16]);
        assert!(matches!(
            DirectoryLock::acquire(dir.path(), other, 1),
            Err(DirectoryLockError::WrongOwner { .. })
        ));
    }

    #[test]
    fn data_directory_with_unrelated_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("holiday.jpg"), b"x").unwrap();
        let claim = DirectoryLock::acquire(dir.path(), ClusterId([1; 16]), 1);
        assert!(matches!(claim, Err(DirectoryLockError::Unknown { .. })));
    }
}
