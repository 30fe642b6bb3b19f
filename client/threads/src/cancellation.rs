//! Tells the threads of a task that it is cancelled, or has ended without them.

use std::sync::OnceLock;
use std::task::Waker;

use allhands_calls::running::TaskCallError;
use allhands_portable::sync::Mutex;

/// Made only for a task that asks for its context or makes a call.
#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    /// Why the task can make no more calls, and wait for none.
    reason: OnceLock<TaskCallError>,
    wakers: Mutex<Vec<Waker>>,
}

impl Cancellation {
    pub(crate) fn reason(&self) -> Option<TaskCallError> {
        self.reason.get().copied()
    }

    /// Only the first reason counts. The wakers have yet to be woken.
    pub(crate) fn set(&self, reason: TaskCallError) {
        self.reason.get_or_init(|| reason);
    }

    pub(crate) fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Registers `waker`, and returns the reason if there is one already.
    pub(crate) fn wake_when_set(&self, waker: &Waker) -> Option<TaskCallError> {
        let mut wakers = self.wakers.lock();
        if !wakers.iter().any(|other| other.will_wake(waker)) {
            wakers.push(waker.clone());
        }
        self.reason()
    }
}
