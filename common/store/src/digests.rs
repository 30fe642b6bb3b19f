//! Hashes the contents of a user's files. The digests of large files are remembered on disk, so
//! that an unchanged file is not read again, even by another process.
//!
//! The memory is a file of fixed size, in which a new digest takes the place of an old one:
//!
//! ```text
//! slot   stamp u64 LE | size u64 LE | digest [32] | checksum [16]
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use allhands_common::id::BlobId;
use rustix::fs::{FileType, Stat, fstat};
use twox_hash::XxHash3_64;

use crate::program::manifest_of;
use crate::tree::scan::wall_clock;

/// Reading a smaller file takes hardly longer than looking it up.
const REMEMBERED_BYTES_MIN: u64 = 64 << 10;

/// The memory takes at most 64 MiB, and only the pages that are used.
const SLOTS: u64 = 1 << 20;
const SLOT_BYTES: usize = 64;

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// The device of the workspace's mount, whose inode numbers differ in each process.
static MOUNT_DEVICE: OnceLock<u64> = OnceLock::new();

/// Lets this process remember digests in `directory`.
pub fn remember_in(directory: impl FnOnce() -> PathBuf) {
    DIRECTORY.get_or_init(directory);
}

/// Declares that the files at and below `root` are a program's, mounted by a worker.
pub fn note_mount(root: &Path) {
    if let Ok(stat) = rustix::fs::stat(root) {
        MOUNT_DEVICE.get_or_init(|| stat.st_dev);
    }
}

/// What `stat` tells of one version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub kind: FileType,
    pub bytes: u64,
    /// A hash of the size, the times and the inode. Users can set neither the ctime nor the inode,
    /// so this differs after any change.
    pub stamp: u64,
    /// The modification time, in nanoseconds since 1970.
    pub modified_ns: i64,
    changed_at: Duration,
}

impl Version {
    /// Follows links. This does not allocate if `path` is a C string.
    ///
    /// # Errors
    /// There is no such file.
    pub fn of(path: impl rustix::path::Arg) -> io::Result<Self> {
        Ok(Self::from_stat(&rustix::fs::stat(path)?))
    }

    fn from_stat(stat: &Stat) -> Self {
        let inode = if MOUNT_DEVICE.get() == Some(&stat.st_dev) { 0 } else { stat.st_ino };
        let bytes = stat.st_size as u64;
        let modified_ns =
            stat.st_mtime.saturating_mul(1_000_000_000).saturating_add(stat.st_mtime_nsec as i64);
        let changed_at = Duration::new(stat.st_ctime.max(0) as u64, stat.st_ctime_nsec as u32);

        let words = [inode, bytes, modified_ns as u64, changed_at.as_nanos() as u64];
        let stamp = XxHash3_64::oneshot(words.map(u64::to_le_bytes).as_flattened());
        Self { kind: FileType::from_raw_mode(stat.st_mode), bytes, stamp, modified_ns, changed_at }
    }

    /// Whether any further write would change the stamp. Files are dated by a clock that ticks
    /// every few milliseconds, and on some file systems every second.
    pub fn is_settled(&self) -> bool {
        let tick_ms = if self.changed_at.subsec_nanos() == 0 { 1020 } else { 20 };
        wall_clock().abs_diff(self.changed_at) >= Duration::from_millis(tick_ms)
    }
}

/// The digest of the file at `path`.
///
/// # Errors
/// The file cannot be read.
pub fn of_file(path: &Path) -> io::Result<BlobId> {
    // Opening a pipe that has taken the file's place would wait for a writer.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let version = Version::from_stat(&fstat(&file)?);

    let is_worth_remembering = version.bytes >= REMEMBERED_BYTES_MIN && version.is_settled();
    let memory = if is_worth_remembering { open_memory() } else { None };

    // On a mount, only their paths tell apart files that a task has written at the same moment.
    let of_path = XxHash3_64::oneshot(path.as_os_str().as_encoded_bytes());
    let key = Version { stamp: version.stamp ^ of_path, ..version };
    if let Some(digest) = memory.as_ref().and_then(|memory| recall(memory, key)) {
        return Ok(digest);
    }

    let digest = manifest_of(&file)?.id();
    if let Some(memory) = memory
        && Version::from_stat(&fstat(&file)?) == version
    {
        // A digest that is not remembered is only computed again.
        _ = memory.write_all_at(&slot(key, digest), slot_offset(key));
    }
    Ok(digest)
}

fn open_memory() -> Option<File> {
    let directory = DIRECTORY.get()?;
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600);

    let open = || options.open(directory.join("file-digests"));
    open().or_else(|_| fs::create_dir_all(directory).and_then(|()| open())).ok()
}

fn recall(memory: &File, version: Version) -> Option<BlobId> {
    let mut stored = [0; SLOT_BYTES];
    memory.read_exact_at(&mut stored, slot_offset(version)).ok()?;

    let digest = BlobId(*stored[16..].first_chunk()?);
    (stored == slot(version, digest)).then_some(digest)
}

/// The checksum reveals a slot that two processes have written at once.
fn slot(version: Version, digest: BlobId) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    slot[..8].copy_from_slice(&version.stamp.to_le_bytes());
    slot[8..16].copy_from_slice(&version.bytes.to_le_bytes());
    slot[16..48].copy_from_slice(&digest.0);

    let checksum = blake3::hash(&slot[..48]);
    slot[48..].copy_from_slice(&checksum.as_bytes()[..16]);
    slot
}

const fn slot_offset(version: Version) -> u64 {
    version.stamp % SLOTS * SLOT_BYTES as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_recalled_only_for_its_own_version_and_from_an_intact_slot() {
        let memory = tempfile::tempfile().unwrap();
        let version = Version::of("/").unwrap();
        let digest = BlobId([7; 32]);
        assert_eq!(recall(&memory, version), None);

        memory.write_all_at(&slot(version, digest), slot_offset(version)).unwrap();
        assert_eq!(recall(&memory, version), Some(digest));
        let in_same_slot = Version { stamp: version.stamp ^ SLOTS, ..version };
        assert_eq!(recall(&memory, in_same_slot), None);

        memory.write_all_at(&[8], slot_offset(version) + 20).unwrap();
        assert_eq!(recall(&memory, version), None);
    }
}
