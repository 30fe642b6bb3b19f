//! Writes the contents of one output file.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::Path;

use allhands_common::wire::folder::FileTime;
use allhands_store::attributes::to_system_time;
use rustix::buffer::spare_capacity;
use rustix::fs::{Mode, XattrFlags, fchmod, fsetxattr, lgetxattr, llistxattr};

/// A block of this many zeros becomes a hole, so that a sparse file stays sparse.
const BLOCK_BYTES: u64 = 128 << 10;

/// Linux has this limit for the value of an extended attribute, and for the list of their names.
const EXTENDED_BYTES_MAX: usize = 64 << 10;

/// Copies the next `bytes` bytes of `archive` into the empty `file`. `check` may stop that.
pub(super) fn copy(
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
pub(super) fn set_attributes(file: &File, mode: Option<u16>, modified: Option<FileTime>) {
    if let Some(mode) = mode {
        _ = fchmod(file, Mode::from_raw_mode(mode.into()));
    }
    if let Some(time) = modified {
        _ = file.set_modified(to_system_time(time));
    }
}

/// Gives `file` the owner and the extended attributes of the one at `path`, as far as this user may.
pub(super) fn take_over(file: &File, path: &Path, old: &Metadata) {
    let group = Some(old.gid());
    _ = fchown(file, Some(old.uid()), group).or_else(|_| fchown(file, None, group));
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
