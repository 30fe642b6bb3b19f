//! Tells a running job from a killed one. A free lock does not show that on a shared disk, whose
//! locks may hold only on one machine or mount.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands_common::planted::planted;
use allhands_common::sorted::SortedSet;
use allhands_os::proc;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::folder::ORIGINALS_DIRECTORY;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::backup;
use crate::disk::{self, Kind, Machine, Open, disk};

/// How often making a backup directory is tried, since another job may remove the one above it.
const TRIES_MAX: usize = 5;

/// The id of a boot, the id of a process, and a backup directory.
type Claim = (String, u32, PathBuf);

/// What each process has locked. A lock of `fcntl` is not inherited by a forked child, which may
/// outlive a killed job, but neither does it exclude the threads of its own process.
static CLAIMS: Mutex<SortedSet<Claim>> = Mutex::new(SortedSet::new());

fn claims() -> MutexGuard<'static, SortedSet<Claim>> {
    CLAIMS.lock()
}

/// A process, and how it reaches a backup directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) machine: Machine,
    process_namespace: Option<u64>,
    process: u32,
    kind: Kind,
    device: Option<u64>,
}

impl Holder {
    pub(crate) fn this_process(backup: &Path) -> Self {
        let hidden = backup.parent().unwrap_or(backup);
        Self {
            machine: disk().machine(),
            process_namespace: proc::pid_namespace(),
            process: std::process::id(),
            kind: disk().kind(hidden),
            device: hidden.metadata().ok().map(|stat| stat.dev()),
        }
    }

    fn has_boot_of(&self, other: &Self) -> bool {
        !self.machine.boot_id.is_empty() && self.machine.boot_id == other.machine.boot_id
    }

    fn sees_locks_of(&self, other: &Self) -> bool {
        ![self.kind, other.kind].contains(&Kind::Shared)
            || self.has_boot_of(other) && self.device.is_some() && self.device == other.device
            || planted("locks_trusted")
    }

    /// Whether `other` has exited, or its machine has started again.
    fn knows_end_of(&self, other: &Self) -> bool {
        let (here, there) = (&self.machine, &other.machine);
        if !self.has_boot_of(other) {
            return (&here.host_name, &here.id) == (&there.host_name, &there.id)
                && here.boot_id != there.boot_id;
        }
        self.process_namespace.is_some()
            && self.process_namespace == other.process_namespace
            && Pid::from_raw(other.process.cast_signed().max(0))
                .is_some_and(|process| test_kill_process(process) == Err(Errno::SRCH))
    }
}

/// The right to change a backup directory. If it is dropped and not released, the job counts as
/// killed.
#[derive(Debug)]
pub(crate) struct Lock {
    claim: Claim,
    file: Option<File>,
    /// Whether the disk has granted the lock. Some have no locks.
    is_granted: bool,
}

impl Lock {
    /// Makes the backup directory `name` in the hidden directory of `directory`.
    pub(crate) fn for_new_backup(directory: &Path, name: &str) -> io::Result<Self> {
        let backup = directory.join(ORIGINALS_DIRECTORY).join(name);
        let create = || {
            backup::make_hidden_directory(directory)?;
            let mut lock = Self::claim(&backup).ok_or(ErrorKind::AlreadyExists)?;
            // This job may have failed to remove what it had here earlier.
            if disk::is_directory(&backup) && backup::kept_files(&backup).is_empty() {
                disk::remove_all(&backup);
            }
            let file = disk::create_anew(&backup::lock_path(&backup), 0o600)?;
            lock.is_granted = fcntl_lock(&file, FlockOperation::LockExclusive).is_ok();
            if lock.file.insert(file).metadata()?.nlink() == 0 {
                return Err(ErrorKind::NotFound.into());
            }
            match disk().make_directory(&backup, 0o700) {
                Ok(()) => Ok(lock),
                Err(error) => {
                    lock.release();
                    Err(error)
                }
            }
        };
        let is_raced = |made: &io::Result<_>| {
            made.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let made = std::iter::repeat_with(create).take(TRIES_MAX).find(|made| !is_raced(made));
        made.unwrap_or_else(|| Err(ErrorKind::NotFound.into()))
    }

    /// Takes the lock of this user's job that has not ended in order. Returns `None` if it is held.
    pub(crate) fn take(backup: &Path) -> Option<Self> {
        let path = backup::lock_path(backup);
        let mut lock = Self::claim(backup)?;
        let file = lock.file.insert(disk().open(&path, Open::Write).ok()?);
        lock.is_granted = match fcntl_lock(&*file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => return None,
            locked => locked.is_ok(),
        };
        (file.metadata().ok()?.nlink() > 0 && backup::is_own(&path)).then_some(lock)
    }

    /// Whether the job whose lock this was is certain to run no more. Without a `holder`, its
    /// journal does not say who it was.
    pub(crate) fn is_job_gone(&self, holder: Option<&Holder>) -> bool {
        let this = Holder::this_process(self.backup());
        match holder {
            Some(holder) => {
                self.is_granted && this.sees_locks_of(holder) || this.knows_end_of(holder)
            }
            None => self.is_granted && this.kind != Kind::Shared,
        }
    }

    fn claim(backup: &Path) -> Option<Self> {
        let claim = (disk().machine().boot_id, std::process::id(), backup.to_owned());
        let is_free = claims().insert(claim.clone());
        is_free.then(|| Self { claim, file: None, is_granted: false })
    }

    pub(crate) fn backup(&self) -> &Path {
        &self.claim.2
    }

    /// Marks the job as ended in order. If that fails, the next program does it.
    pub(crate) fn release(self) {
        let backup = self.backup().to_owned();
        _ = disk().remove_file(&backup::lock_path(&backup));
        // NFS hides a removed file under another name until it is closed.
        drop(self);
        backup::remove_hidden_directory_if_empty(&backup);
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.file = None;
        claims().remove(&self.claim);
    }
}
