//! The operations with which files arrive. Tests replace them, to simulate other disks, a full one,
//! a killed program and a power cut.
//!
//! Every disk is trusted to rename a file, to make a hard link or else refuse it, and to report a
//! file's size and modification time. Only a [native](Kind::Native) one is trusted with more.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use allhands_common::planted::planted;
use allhands_os::{file_system, proc};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, linkat, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// One of Linux's own, whose exchanges are atomic and whose inode numbers stay.
    Native,
    /// Any other that only this machine uses, so that a lock excludes everybody.
    Local,
    /// Other machines may use it, and may not see this one's locks.
    Shared,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    Read,
    Write,
    /// Creates the file for writing, with this mode less the umask.
    New(u32),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub host_name: String,
    pub id: String,
    pub boot_id: String,
}

/// The provided methods use the real disks. None follows a symbolic link at the end of a path.
pub trait Disk {
    fn kind(&self, path: &Path) -> Kind {
        if file_system::is_native(path) {
            Kind::Native
        } else if file_system::is_shared(path) {
            Kind::Shared
        } else {
            Kind::Local
        }
    }

    fn machine(&self) -> Machine {
        let host_name = rustix::system::uname().nodename().to_string_lossy().into();
        let id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
        Machine { host_name, id, boot_id: proc::boot_id() }
    }

    fn stat(&self, path: &Path) -> io::Result<Metadata> {
        path.symlink_metadata()
    }

    fn inode(&self, stat: &Metadata) -> u64 {
        stat.ino()
    }

    fn owner(&self, stat: &Metadata) -> u32 {
        stat.uid()
    }

    /// The time of a file's last change, by the disk's own clock.
    fn changed_at(&self, stat: &Metadata) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::new(stat.ctime().max(0) as u64, stat.ctime_nsec() as u32)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<File> {
        let (flags, mode) = match how {
            // A pipe must not make this wait.
            Open::Read => (OFlags::RDONLY | OFlags::NONBLOCK, 0),
            Open::Write => (OFlags::WRONLY, 0),
            Open::New(mode) => (OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, mode),
        };
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(mode))?.into())
    }

    /// Such a file has the group and the access list that `directory` gives, and vanishes with this
    /// process. Not all file systems have them.
    fn create_unnamed(&self, directory: &Path, mode: u32) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
        Ok(rustix::fs::open(directory, flags, Mode::from_raw_mode(mode))?.into())
    }

    fn link_unnamed(&self, file: &File, path: &Path) -> io::Result<()> {
        Ok(linkat(CWD, proc::descriptor_path(file.as_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
    }

    fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(target, path)
    }

    fn rename(&self, from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
        if flags.is_empty() {
            return fs::rename(from, to);
        }
        Ok(renameat_with(CWD, from, CWD, to, flags)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn make_directory(&self, path: &Path, mode: u32) -> io::Result<()> {
        DirBuilder::new().mode(mode).create(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    /// Makes a file's contents durable, or the names in a directory.
    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_all()
    }
}

#[derive(Debug)]
pub struct RealDisk;

impl Disk for RealDisk {}

thread_local! {
    static DISK: Cell<&'static dyn Disk> = const { Cell::new(&RealDisk) };
}

pub fn disk() -> &'static dyn Disk {
    DISK.get()
}

/// Lets a test use `disk` on this thread.
pub fn simulate(disk: &'static dyn Disk) {
    DISK.set(disk);
}

/// What is at `path`, if anything is.
///
/// # Errors
/// The disk cannot tell.
pub fn stat(path: &Path) -> io::Result<Option<Metadata>> {
    match disk().stat(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        stat => stat.map(Some),
    }
}

pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    Ok(stat(path)?.is_some())
}

pub(crate) fn is_directory(path: &Path) -> bool {
    disk().stat(path).is_ok_and(|stat| stat.is_dir())
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    disk().rename(from, to, RenameFlags::empty())
}

/// Whether a disk has refused an operation because it lacks that.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP))
}

/// Fails with [`ErrorKind::AlreadyExists`] rather than replace a file.
pub(crate) fn rename_to_free_name(from: &Path, to: &Path) -> io::Result<()> {
    let attempt = || match disk().rename(from, to, RenameFlags::NOREPLACE) {
        Err(error) if is_unsupported(&error) && exists(to)? => Err(Errno::EXIST.into()),
        Err(error) if is_unsupported(&error) => rename(from, to),
        renamed => renamed,
    };
    match attempt() {
        // The kernel may still remember a file that has left under another spelling.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            file_system::refresh(to);
            attempt()
        }
        renamed => renamed,
    }
}

/// Syncs an open file or directory, unless its disk has no way to.
///
/// # Errors
/// The disk has failed, or is full.
pub fn sync(file: &File) -> io::Result<()> {
    match disk().sync(file) {
        Err(error) if is_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

pub(crate) fn sync_path(path: &Path) -> io::Result<()> {
    sync(&disk().open(path, Open::Read)?)
}

/// Makes the name `path` durable, with the names that lead to it on its disk.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    let parent = path.parent().unwrap_or(path);
    let device = disk().stat(parent)?.dev();
    for directory in parent.ancestors().filter(|_| !planted("directories_not_synced")) {
        match disk().open(directory, Open::Read) {
            Ok(open) if open.metadata()?.dev() == device => sync(&open)?,
            // A directory that this user cannot list was not made by one of their jobs.
            _ => break,
        }
    }
    Ok(())
}

/// Removes a file, or a directory with all that is in it. What cannot be removed stays.
pub(crate) fn remove_all(path: &Path) {
    if !is_directory(path) {
        _ = disk().remove_file(path);
        return;
    }
    for name in disk().list(path).unwrap_or_default() {
        remove_all(&path.join(name));
    }
    _ = disk().remove_directory(path);
}

/// Makes `path` and the directories above it, as far as they are missing.
pub(crate) fn make_directories(path: &Path, mode: u32) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|it| !it.is_dir()).collect();
    missing.into_iter().rev().try_for_each(|directory| make_directory(directory, mode))
}

/// Makes a directory, unless there is one.
pub(crate) fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    match disk().make_directory(path, mode) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && is_directory(path) => Ok(()),
        made => made,
    }
}

/// Creates a file under a name of this job's, in place of anything that the job has left there.
pub(crate) fn create_anew(path: &Path, mode: u32) -> io::Result<File> {
    match disk().open(path, Open::New(mode)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            remove_all(path);
            disk().open(path, Open::New(mode))
        }
        created => created,
    }
}

/// Writes a small new file.
pub(crate) fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    disk().write_at(&disk().open(path, Open::New(0o666))?, bytes, 0)
}
