//! File locks that give one process exclusive use of a directory.

use std::fs::{File, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

/// How long to wait for a lock whose holder may have just exited. A killed process keeps its files
/// open until its memory is freed, and a forked child holds copies of the descriptors until `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks `file` until it is closed. Fails if another holder still has the lock after a short wait.
#[expect(clippy::disallowed_methods, reason = "nobody tells when a lock is free")]
pub fn acquire_exclusive(file: &File) -> Result<(), TryLockError> {
    let start = Instant::now();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if start.elapsed() < LOCK_TIMEOUT => {
                thread::sleep(Duration::from_millis(5));
            }
            end => return end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_lock_can_be_acquired() {
        let temporary = tempfile::tempdir().unwrap();
        let open = || File::create(temporary.path().join("lock")).unwrap();
        let held = open();
        acquire_exclusive(&held).unwrap();
        assert!(matches!(acquire_exclusive(&open()), Err(TryLockError::WouldBlock)));
        let file = open();
        thread::scope(|scope| {
            let waits = scope.spawn(|| acquire_exclusive(&file));
            drop(held);
            waits.join().unwrap().unwrap();
        });
    }
}
