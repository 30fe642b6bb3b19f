//! Lets a thread block until an outcome arrives, using a condition variable instead of an async
//! runtime.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Instant;

use allhands_portable::sync::{Condvar, Mutex};

/// A flag that wakes one thread.
#[derive(Debug, Default)]
pub struct Signal {
    is_set: Mutex<bool>,
    condvar: Condvar,
}

thread_local! {
    /// This thread's signal. The waker is reused, so that a promise registers it only once.
    static THREAD_SIGNAL: (Arc<Signal>, Waker) = {
        let signal = Arc::<Signal>::default();
        let waker = Waker::from(Arc::clone(&signal));
        (signal, waker)
    };
}

impl Signal {
    /// Calls `wait` with this thread's signal and a waker that sets it.
    pub fn with_current<R>(wait: impl FnOnce(&Arc<Self>, &Waker) -> R) -> R {
        let (signal, waker) =
            THREAD_SIGNAL.with(|(signal, waker)| (Arc::clone(signal), waker.clone()));
        wait(&signal, &waker)
    }

    /// Sets the flag and wakes the thread.
    pub fn notify(&self) {
        *self.is_set.lock() = true;
        self.condvar.notify_one();
    }

    /// Waits for the flag and clears it. Returns `false` if `deadline` passes first.
    pub fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut is_set = self.is_set.lock();
        while !*is_set {
            is_set = match deadline {
                None => self.condvar.wait(is_set),
                Some(deadline) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return false;
                    }
                    self.condvar.wait_timeout(is_set, left).0
                }
            };
        }
        *is_set = false;
        true
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.notify();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.notify();
    }
}
