//! The thread that runs `on_done` callbacks. Callbacks are user code and may block, so they need
//! their own thread. On the thread that delivers outcomes, a callback that waited for another
//! outcome would deadlock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};

/// A callback whose execution has ended, and which is ready to run.
pub(super) type Callback = Box<dyn FnOnce() + Send>;

/// The queue needs no bound: it holds at most the callbacks that the user has registered.
static CALLBACK_QUEUE: LazyLock<Option<Sender<Callback>>> = LazyLock::new(|| {
    let (sender, callbacks) = channel::<Callback>();
    let run = move || {
        for callback in callbacks {
            // The panic hook has reported the panic. The other callbacks still run.
            _ = catch_unwind(AssertUnwindSafe(callback));
        }
    };
    let thread = std::thread::Builder::new().name("allhands-done".into());
    allhands_os::own_threads::spawn(thread, run).ok().map(|_| sender)
});

/// Runs `callback` on the callback thread, or on the current thread if the callback thread could
/// not start.
pub(super) fn schedule(callback: Callback) {
    match CALLBACK_QUEUE.as_ref() {
        // Sending cannot fail, because the callback thread lives as long as the process.
        Some(sender) => _ = sender.send(callback),
        None => callback(),
    }
}
