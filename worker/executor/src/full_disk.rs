//! Notices that a task has run into a full disk of its worker, so that it can run on another.
//!
//! The outcome does not show this: a task may ignore a failed write, and it often removes its files
//! before it ends. So the disks are checked at the moment when a write or a command fails.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use allhands_common::failure::Cause;
use allhands_common::options::process::placement;
use rustix::fs::{stat, statvfs};
use rustix::process::geteuid;

/// File systems refuse writes a little before their last block or inode is taken.
const FREE_BYTES_MIN: u64 = 1 << 20;
const FREE_INODES_MIN: u64 = 4;

/// Root may use a file system's reserve, except for up to 16 MiB that ext4 keeps for itself.
const RESERVE_BYTES_MIN: u64 = 32 << 20;

/// The worker's directories that tasks write to. They are set only on a real cluster.
static DIRECTORIES: OnceLock<Vec<Directory>> = OnceLock::new();

/// How often a disk was found full, and the index of the last such directory.
static FULL_COUNT: AtomicUsize = AtomicUsize::new(0);
static LAST_FULL: AtomicUsize = AtomicUsize::new(0);

struct Directory {
    path: CString,
    device: u64,
}

impl Directory {
    fn new(path: &Path) -> Option<Self> {
        let path = CString::new(path.as_os_str().as_bytes()).ok()?;
        let device = stat(&path).ok()?.st_dev;
        Some(Self { path, device })
    }

    fn is_full(&self) -> bool {
        let Ok(disk) = statvfs(&self.path) else { return false };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let has_space = bytes(disk.f_bavail) >= FREE_BYTES_MIN
            || geteuid().is_root() && bytes(disk.f_bfree) >= RESERVE_BYTES_MIN;
        // A file system without a limit reports a total of zero.
        disk.f_blocks > 0 && !has_space || disk.f_files > 0 && disk.f_ffree < FREE_INODES_MIN
    }
}

/// Finds the worker's directories, before a task can change `TMPDIR`.
pub(crate) fn find_directories() {
    let temporary = std::env::var_os("TMPDIR");
    let paths = [
        placement().workspace.as_deref(),
        placement().store.as_deref(),
        temporary.as_deref().map(Path::new),
    ];
    DIRECTORIES.get_or_init(|| paths.into_iter().flatten().filter_map(Directory::new).collect());
}

/// Records it if a disk of the worker is full now, or is the `full_device` that has just refused a
/// write. This neither allocates nor locks, so an observer may call it.
pub(crate) fn check(full_device: Option<u64>) {
    let mut directories = DIRECTORIES.get().into_iter().flatten();
    if let Some(index) = directories.position(|it| full_device == Some(it.device) || it.is_full()) {
        LAST_FULL.store(index, Ordering::Relaxed);
        FULL_COUNT.fetch_add(1, Ordering::Release);
    }
}

/// Tells whether a disk was found full after this value was made.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskWatch(usize);

impl DiskWatch {
    #[inline]
    pub(crate) fn start() -> Self {
        Self(FULL_COUNT.load(Ordering::Acquire))
    }

    #[inline]
    pub(crate) fn was_full(self) -> bool {
        FULL_COUNT.load(Ordering::Acquire) != self.0
    }
}

/// The failure of a task that has run into a full disk. The leader retries it a few times, on other
/// workers if there are any. `task_error` is the task's own error, or empty.
#[cold]
pub(crate) fn cause(task_error: &str) -> Cause {
    let directory = DIRECTORIES.get().and_then(|all| all.get(LAST_FULL.load(Ordering::Relaxed)));
    let path = directory.map(|directory| directory.path.to_string_lossy()).unwrap_or_default();
    let mut message = format!(
        "the worker's disk was full while the task ran, in {path}: free space there, or let the \
         task write less"
    );
    if !task_error.is_empty() {
        message.push_str(". The task's own error: ");
        message.push_str(task_error);
    }
    Cause::Unlent { message }
}
