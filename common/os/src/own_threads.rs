//! Distinguishes the threads that allhands has started in an executor from those that tasks have
//! started.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Builder, JoinHandle};

static OWN_THREADS_STARTED: AtomicU64 = AtomicU64::new(0);
static OWN_THREADS_ENDED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_OWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Starts a thread of allhands.
///
/// # Errors
/// The system refuses the thread.
pub fn spawn<T: Send + 'static>(
    builder: Builder,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let thread = builder.spawn(|| {
        IS_OWN_THREAD.set(true);
        let done = work();
        OWN_THREADS_ENDED.fetch_add(1, Ordering::SeqCst);
        done
    })?;
    OWN_THREADS_STARTED.fetch_add(1, Ordering::SeqCst);
    Ok(thread)
}

/// Counts the executor's initial thread as one of allhands. In a test, the main thread is a
/// separate one, and is counted too.
pub fn register_initial_thread() {
    let is_main = rustix::thread::gettid() == rustix::process::getpid();
    OWN_THREADS_STARTED.fetch_add(if is_main { 1 } else { 2 }, Ordering::SeqCst);
}

/// Whether [`spawn`] has started this thread.
pub fn is_own() -> bool {
    IS_OWN_THREAD.get()
}

/// Whether the process may have other threads. `false` is certain; `true` may be due to a thread
/// that just starts or ends.
pub fn may_have_user_threads() -> bool {
    static PROC_TASK_DIRECTORY: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/task").ok());
    let started = OWN_THREADS_STARTED.load(Ordering::SeqCst);
    let Some(Ok(list)) = PROC_TASK_DIRECTORY.as_ref().map(File::metadata) else { return true };
    // The directory has two links, and one for each thread.
    std::os::unix::fs::MetadataExt::nlink(&list) + OWN_THREADS_ENDED.load(Ordering::SeqCst) != started + 2
}
