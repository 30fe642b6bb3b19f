//! How a thread waits for outcomes: on a condition variable of its own, never in a runtime.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Wake, Waker};
use std::time::Instant;

/// A flag that wakes one thread.
#[derive(Debug, Default)]
pub struct Signal {
    given: Mutex<bool>,
    bell: Condvar,
}

thread_local! {
    /// This thread's signal. The waker is reused, so that a promise registers it only once.
    static OWN: (Arc<Signal>, Waker) = {
        let signal = Arc::<Signal>::default();
        let waker = Waker::from(Arc::clone(&signal));
        (signal, waker)
    };
}

impl Signal {
    /// Calls `wait` with this thread's signal and a waker that gives it.
    pub fn with_own<R>(wait: impl FnOnce(&Arc<Self>, &Waker) -> R) -> R {
        let (signal, waker) = OWN.with(|(signal, waker)| (Arc::clone(signal), waker.clone()));
        wait(&signal, &waker)
    }

    /// Sets the flag and wakes the thread.
    pub fn give(&self) {
        *self.given.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.bell.notify_one();
    }

    /// Waits for the flag and clears it. Returns `false` if `deadline` passes first.
    pub fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut given = self.given.lock().unwrap_or_else(PoisonError::into_inner);
        while !*given {
            given = match deadline {
                None => self.bell.wait(given).unwrap_or_else(PoisonError::into_inner),
                Some(deadline) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return false;
                    }
                    self.bell.wait_timeout(given, left).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        *given = false;
        true
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.give();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.give();
    }
}
