//! Locks on files, by which a process keeps others out of its directory.

use std::fs::{File, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

/// A lock may outlast its holder by so much: a process that was killed keeps what was open until its memory has been
/// given back, and each process that was being started at that moment has a copy until it runs its program.
const LET_GO: Duration = Duration::from_secs(2);

/// Locks `file` until it is closed. Somebody else has it if it is still locked after a short wait.
#[expect(clippy::disallowed_methods, reason = "nobody tells when a lock is free")]
pub fn exclusive(file: &File) -> Result<(), TryLockError> {
    let start = Instant::now();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if start.elapsed() < LET_GO => {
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
    fn a_lock_that_is_let_go_is_taken() {
        let temporary = tempfile::tempdir().unwrap();
        let open = || File::create(temporary.path().join("lock")).unwrap();
        let held = open();
        exclusive(&held).unwrap();
        assert!(matches!(exclusive(&open()), Err(TryLockError::WouldBlock)));
        let file = open();
        thread::scope(|scope| {
            let waits = scope.spawn(|| exclusive(&file));
            drop(held);
            waits.join().unwrap().unwrap();
        });
    }
}
