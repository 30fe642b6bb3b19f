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

/// Starts a thread, and marks it as belonging to allhands and not to a task.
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

/// Counts the calling thread as belonging to allhands. Under the test harness the caller is not the
/// main thread, so the main thread is counted too.
pub fn register_initial_thread() {
    let is_main = rustix::thread::gettid() == rustix::process::getpid();
    OWN_THREADS_STARTED.fetch_add(if is_main { 1 } else { 2 }, Ordering::SeqCst);
}

/// Whether [`spawn`] has started this thread.
pub fn is_own() -> bool {
    IS_OWN_THREAD.get()
}

/// Whether the process may have threads that allhands did not start. A thread that is just starting
/// or ending can cause a false positive, but there are no false negatives.
pub fn may_have_user_threads() -> bool {
    static PROC_TASK_DIRECTORY: LazyLock<Option<File>> =
        LazyLock::new(|| File::open("/proc/self/task").ok());
    let started = OWN_THREADS_STARTED.load(Ordering::SeqCst);
    let Some(Ok(list)) = PROC_TASK_DIRECTORY.as_ref().map(File::metadata) else { return true };
    // The directory's link count is two plus the number of threads.
    std::os::unix::fs::MetadataExt::nlink(&list) + OWN_THREADS_ENDED.load(Ordering::SeqCst)
        != started + 2
}
