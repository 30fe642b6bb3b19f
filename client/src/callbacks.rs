//! The thread that runs `on_done` callbacks. Callbacks are user code and may block, so they need
//! their own thread. On the thread that delivers outcomes, a callback that waited for another
//! outcome would deadlock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

const THREAD_NAME: &str = "allhands-done";

/// A callback whose execution has ended, and which is ready to run.
pub(crate) type Callback = Box<dyn FnOnce() + Send>;

static ENDED_COUNT: AtomicU64 = AtomicU64::new(0);

/// The queue needs no bound: it holds at most the callbacks that the user has registered.
static CALLBACK_QUEUE: LazyLock<Option<Sender<Callback>>> = LazyLock::new(|| {
    let (sender, callbacks) = channel::<Callback>();
    let run = move || {
        for callback in callbacks {
            // The panic hook has reported the panic. The other callbacks still run.
            _ = catch_unwind(AssertUnwindSafe(callback));
        }
    };
    let thread = std::thread::Builder::new().name(THREAD_NAME.into());
    allhands_calls::platform::spawn_own_thread(thread, run).ok().map(|_| sender)
});

/// Runs `callback` on the callback thread, or on the current thread if the callback thread could
/// not start.
pub(crate) fn schedule(callback: Callback) {
    enqueue(Box::new(move || {
        callback();
        ENDED_COUNT.fetch_add(1, Ordering::Relaxed);
    }));
}

/// How many callbacks have returned so far.
pub(crate) fn ended_count() -> u64 {
    ENDED_COUNT.load(Ordering::Relaxed)
}

fn enqueue(callback: Callback) {
    match CALLBACK_QUEUE.as_ref() {
        // Sending cannot fail, because the callback thread lives as long as the process.
        Some(sender) => _ = sender.send(callback),
        None => callback(),
    }
}

/// Waits until the callbacks that are scheduled have run, unless this is one of them. Returns
/// `false` if they have not within `timeout`.
pub(crate) fn wait_for_scheduled(timeout: Duration) -> bool {
    let is_callback = std::thread::current().name() == Some(THREAD_NAME);
    if !is_callback && !std::thread::panicking() && LazyLock::get(&CALLBACK_QUEUE).is_some() {
        let (done, is_done) = channel::<()>();
        enqueue(Box::new(move || drop(done)));
        return is_done.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout);
    }
    true
}
