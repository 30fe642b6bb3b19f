//! Runs the same work on several threads, since hashing and copying are CPU-bound.

use std::num::NonZero;
use std::sync::LazyLock;
use std::thread;

use allhands_os::sync::Mutex;

/// Most threads for one blob. Four cores hash and copy faster than a network or disk delivers.
pub(crate) const THREADS_MAX: usize = 4;

/// Runs `work` on this thread and others: one per core, but at most `parts` and [`THREADS_MAX`].
/// Waits for all of them, and returns the first error.
pub(crate) fn run_in_parallel<E: Send>(
    parts: usize,
    work: impl Fn() -> Result<(), E> + Sync,
) -> Result<(), E> {
    // The number of cores is cached, because finding it reads several files.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get));
    let others = CORES.min(THREADS_MAX).min(parts).saturating_sub(1);
    if others == 0 {
        return work();
    }
    let failed = Mutex::new(None);
    let record_error = |result: Result<(), E>| {
        if let Err(error) = result {
            failed.lock().get_or_insert(error);
        }
    };
    thread::scope(|scope| {
        for _ in 0..others {
            // If a thread cannot be spawned, the others do its share.
            _ = thread::Builder::new().spawn_scoped(scope, || record_error(work()));
        }
        record_error(work());
    });
    failed.into_inner().map_or(Ok(()), Err)
}
