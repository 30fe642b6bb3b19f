//! Remembers which files the running task has locked. A lock on a worker's copy of a file excludes
//! nobody, so the program is warned if tasks rely on one.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most files of one task whose locks are noticed.
const FILES_MAX: usize = 64;

/// The hashes of the paths, followed by zeros. The observer adds to it, and so must not allocate.
#[derive(Debug)]
pub(super) struct LockedFiles([AtomicU64; FILES_MAX]);

fn key(path: &Path, had_contents: bool) -> u64 {
    let hash = blake3::hash(path.as_os_str().as_bytes());
    u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at])) << 2
        | 2
        | u64::from(had_contents)
}

impl LockedFiles {
    pub(super) const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; FILES_MAX])
    }

    pub(super) fn add(&self, path: &Path, has_contents: bool) {
        let key = key(path, has_contents);
        let take = |place: &&AtomicU64| {
            let taken = place.compare_exchange(0, key, Ordering::Relaxed, Ordering::Relaxed);
            taken.is_ok() || taken == Err(key)
        };
        self.0.iter().find(take);
    }

    pub(super) fn clear(&self) {
        self.0.iter().for_each(|place| place.store(0, Ordering::Relaxed));
    }

    /// Whether the task has locked the file while it had contents, or while it was empty.
    pub(super) fn has(&self, path: &Path, with_contents: bool) -> bool {
        let all = self.0.iter().map(|place| place.load(Ordering::Relaxed));
        let mut all = all.take_while(|key| *key != 0).peekable();
        all.peek().is_some() && {
            let wanted = key(path, with_contents);
            all.any(|key| key == wanted)
        }
    }
}
