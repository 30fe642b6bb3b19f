//! Traits for the disk operations behind the blob store and other durable files, so that tests can
//! inject failures.
//!
//! [`RealDisk`] uses the real file system. Reads and writes take an explicit offset, so threads
//! share no file cursor. All calls block.

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, FallocateFlags};
use rustix::io::{Errno, retry_on_intr};

/// What a file is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading only. Such a descriptor may be passed to other processes.
    Read,
    /// Reading and writing.
    Write,
}

/// An open file. Its descriptor can be mapped.
pub trait DiskFile: AsFd + Debug + Send + Sync {
    /// Allocates space for this range, extending the file if necessary. A full disk fails here, and
    /// not in later writes.
    fn allocate(&self, bytes: Range<u64>) -> io::Result<()>;
    /// Frees the disk space of this range, which then reads as zeros. The range must not be mapped.
    fn punch_hole(&self, bytes: Range<u64>) -> io::Result<()>;
    /// Sets the file's length. Growing allocates nothing, and shrinking frees space. Use this only
    /// on a file that no reader has been given, since a reader may have mapped it.
    fn set_length(&self, bytes: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes two buffers back to back, starting at `offset`. Linux caches a single write of 2 MiB
    /// in a huge page (ext4 since 6.16, XFS, tmpfs), which saves readers page faults and TLB
    /// misses.
    fn write_pair_at(&self, [first, second]: [&[u8]; 2], offset: u64) -> io::Result<()> {
        self.write_at(first, offset)?;
        self.write_at(second, offset + first.len() as u64)
    }
    /// Fills `bytes` from `offset`; a shorter file is `UnexpectedEof`.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Removes the file's write permission.
    fn make_read_only(&self) -> io::Result<()>;
    /// Restores the write permission.
    fn make_writable(&self) -> io::Result<()>;
    /// Makes what was written durable.
    fn sync(&self) -> io::Result<()>;
    /// The file's length in bytes.
    fn length(&self) -> io::Result<u64>;
}

/// A file system.
pub trait Disk: Debug + Send + Sync {
    /// Makes a new, empty file that only its owner may read.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>>;
    /// Unlinks a file. Open descriptors and maps stay valid.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames a file, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes a hard link. `from` may be the [path of a descriptor](crate::proc::descriptor_path).
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a directory that only its owner may enter, and any missing parents.
    fn make_directory(&self, path: &Path) -> io::Result<()>;
    /// The names in a directory.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Makes the names in a directory durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Replaces a file durably and atomically: after a crash it has the old bytes or the new. The
    /// crash may leave a file at [`replacement_path`] behind.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let new = replacement_path(path);
        _ = self.remove(&new);
        let file = self.create(&new)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        self.rename(&new, path)?;
        match self.sync_directory(&path.with_file_name(".")) {
            // Some network file systems cannot sync a directory, and home directories are often on
            // one.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }
}

/// Where [`Disk::replace`] writes the new bytes of `path`.
pub fn replacement_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// The implementation of [`Disk`] that uses the real file system.
#[derive(Debug, Clone, Copy)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = File::options();
        Ok(Arc::new(options.read(true).write(true).create_new(true).mode(0o600).open(path)?))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let write = access == Access::Write;
        Ok(Arc::new(File::options().read(true).write(write).open(path)?))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        Ok(rustix::fs::linkat(CWD, from, CWD, to, AtFlags::SYMLINK_FOLLOW)?)
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            // Names that are not UTF-8 are skipped, because allhands never creates them.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }
}

impl DiskFile for File {
    fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let step = rest.start..rest.end.min(rest.start + ALLOCATE_STEP_BYTES);
            fallocate(self, FallocateFlags::empty(), step.clone())?;
            rest.start = step.end;
        }
        Ok(())
    }

    fn punch_hole(&self, bytes: Range<u64>) -> io::Result<()> {
        fallocate(self, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, bytes)
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn write_pair_at(&self, [first, second]: [&[u8]; 2], offset: u64) -> io::Result<()> {
        let both = [IoSlice::new(first), IoSlice::new(second)];
        let written = retry_on_intr(|| rustix::io::pwritev(self, &both, offset))?;
        // The write may be short, because of a signal or a full disk.
        let rest = written.saturating_sub(first.len());
        let first = first.get(written..);
        let offset = offset + written as u64;
        let first = first.unwrap_or_default();
        self.write_all_at(first, offset)?;
        self.write_all_at(&second[rest..], offset + first.len() as u64)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    fn make_read_only(&self) -> io::Result<()> {
        self.set_permissions(fs::Permissions::from_mode(0o400))
    }

    fn make_writable(&self) -> io::Result<()> {
        self.set_permissions(fs::Permissions::from_mode(0o600))
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

/// Space is allocated in steps of this size. A signal rolls back a running `fallocate`, so with a
/// profiler's frequent signals a single large call would never finish.
const ALLOCATE_STEP_BYTES: u64 = 16 << 20;

fn fallocate(file: &File, flags: FallocateFlags, bytes: Range<u64>) -> io::Result<()> {
    match bytes.end.saturating_sub(bytes.start) {
        // `fallocate` rejects a length of 0.
        0 => Ok(()),
        length => Ok(retry_on_intr(|| rustix::fs::fallocate(file, flags, bytes.start, length))?),
    }
}

/// Whether the disk is full, or the user's disk quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the error is a shortage of descriptors or memory, or an interruption, and so no fault of
/// the disk.
pub fn is_resource_shortage(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::INTR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_replaced_privately_also_after_an_interrupted_try() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("plan.json");
        fs::write(&path, "old and long").unwrap();
        fs::write(replacement_path(&path), "half of another").unwrap();
        RealDisk.replace(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(RealDisk.list(directory.path()).unwrap(), ["plan.json"]);
    }

    #[test]
    fn vectored_write_puts_the_second_buffer_right_after_the_first() {
        let file = tempfile::tempfile().unwrap();
        for pieces in [[&b"abc"[..], b"defg"], [b"hi", b""], [b"", b""]] {
            file.write_pair_at(pieces, 3).unwrap();
            let mut found = vec![0; pieces.concat().len()];
            file.read_exact_at(&mut found, 3).unwrap();
            assert_eq!(found, pieces.concat());
        }
        assert_eq!(file.length().unwrap(), 10);
    }
}
