//! Writes and compares the contents of files.

use std::ffi::OsStr;
use std::fs::{File, FileTimes, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::Path;

use allhands_common::wire::folder::FileTime;
use allhands_store::attributes::to_system_time;
use rustix::buffer::spare_capacity;
use rustix::fs::{Mode, XattrFlags, fchmod, fremovexattr, fsetxattr, lgetxattr, llistxattr};
use serde::{Deserialize, Serialize};

use crate::disk::{self, Open, disk};

/// A block of this many zeros becomes a hole, so that a sparse file stays sparse.
const BLOCK_BYTES: u64 = 128 << 10;

/// Linux has this limit for the value of an extended attribute, and for the list of their names.
const EXTENDED_BYTES_MAX: usize = 64 << 10;

/// Identifies the contents of a file, or the target of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest {
    pub bytes: u64,
    pub hash: [u8; 16],
}

impl Digest {
    /// # Errors
    /// The file cannot be read.
    pub fn of_file(file: &File) -> io::Result<Self> {
        Ok(Self::finish(blake3::Hasher::new().update_reader(file)?))
    }

    fn finish(hasher: &blake3::Hasher) -> Self {
        let hash = hasher.finalize();
        Self { bytes: hasher.count(), hash: std::array::from_fn(|at| hash.as_bytes()[at]) }
    }

    /// Reads the file or link at `path`, of which `stat` is known.
    ///
    /// # Errors
    /// It cannot be read, or is neither.
    pub fn read(path: &Path, stat: &Metadata) -> io::Result<Self> {
        if stat.is_symlink() {
            let mut hasher = blake3::Hasher::new_derive_key("allhands symbolic link");
            Ok(Self::finish(hasher.update(path.read_link()?.as_os_str().as_bytes())))
        } else if stat.is_file() {
            Self::of_file(&disk().open(path, Open::Read)?)
        } else {
            Err(io::Error::other("it is neither a file nor a link"))
        }
    }

    /// Whether `path` can be read, and has these contents.
    pub(crate) fn is_at(self, path: &Path) -> bool {
        disk().stat(path).is_ok_and(|stat| {
            stat.len() == self.bytes && Self::read(path, &stat).is_ok_and(|found| found == self)
        })
    }
}

/// Whether `copy` has the contents of `original`, and keeps them after a power cut.
pub(crate) fn is_durable_copy(copy: &Path, original: &Path) -> bool {
    let digest = disk().stat(original).and_then(|stat| Digest::read(original, &stat));
    digest.is_ok_and(|digest| digest.is_at(copy))
        && (original.is_symlink() || disk::sync_path(copy).is_ok())
        && disk::sync_name(copy).is_ok()
}

/// Copies the next `bytes` bytes of `archive` into the empty `file`. `check` may stop that.
///
/// # Errors
/// The archive is too short, or the disk fails.
pub fn copy(
    archive: &mut dyn Read,
    bytes: u64,
    file: &File,
    check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; bytes.min(BLOCK_BYTES) as usize];
    for start in (0..bytes).step_by(BLOCK_BYTES as usize) {
        check()?;
        let block = &mut buffer[..(bytes - start).min(BLOCK_BYTES) as usize];
        archive.read_exact(block).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the task's archive is truncated"),
            _ => error,
        })?;
        // The last block is always written, which gives the file its length.
        if start + BLOCK_BYTES >= bytes || block.as_chunks().0.iter().any(|it| *it != [0; 64]) {
            file.write_all_at(block, start)?;
        }
    }
    Ok(())
}

/// Sets what is given, as far as the file system has modes and times.
pub fn set_attributes(file: &File, mode: Option<u16>, modified: Option<FileTime>) {
    if let Some(mode) = mode {
        _ = fchmod(file, Mode::from_raw_mode(mode.into()));
    }
    if let Some(time) = modified {
        let times = FileTimes::new().set_modified(to_system_time(time));
        // Version 2 of libfuse sets both times or none.
        let accessed = file.metadata().and_then(|stat| stat.accessed());
        _ = file.set_times(accessed.map_or(times, |accessed| times.set_accessed(accessed)));
    }
}

/// Gives `file` the owner and the extended attributes of the one at `path`, as far as this user may.
pub fn take_over(file: &File, path: &Path, old: &Metadata) {
    let group = Some(old.gid());
    _ = fchown(file, Some(old.uid()), group).or_else(|_| fchown(file, None, group));
    // The directory's default access list could let others read what they could not.
    _ = fremovexattr(file, "system.posix_acl_access");
    let mut names = Vec::with_capacity(EXTENDED_BYTES_MAX);
    _ = llistxattr(path, spare_capacity(&mut names));
    // The others are about the old contents, or give a program privileges.
    let is_kept = |name: &&[u8]| name.starts_with(b"user.") || name.starts_with(b"system.");
    for name in names.split(|byte| *byte == 0).filter(is_kept).map(OsStr::from_bytes) {
        let mut value = Vec::with_capacity(EXTENDED_BYTES_MAX);
        if lgetxattr(path, name, spare_capacity(&mut value)).is_ok() {
            _ = fsetxattr(file, name, &value, XattrFlags::empty());
        }
    }
}
