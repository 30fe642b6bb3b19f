//! Tells the reader of a [`Feed`](super::Feed) whether the feeding thread has produced the next
//! call, so that the reader never blocks on the source.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::task::AtomicWaker;

#[derive(Debug, Default)]
pub(super) struct FeedGate {
    /// The number of calls that the thread has put into the channel, or `usize::MAX` once it has
    /// ended.
    ready_call_count: AtomicUsize,
    waker: AtomicWaker,
}

impl FeedGate {
    /// Whether the call with this index can be read without blocking.
    pub(super) fn is_ready(&self, index: usize) -> bool {
        self.ready_call_count.load(Ordering::Acquire) > index
    }

    pub(super) fn set_ready_calls(&self, calls: usize) {
        self.ready_call_count.store(calls, Ordering::Release);
        self.waker.wake();
    }

    /// Waits until the call with this index is ready, or another event happens. `register_other`
    /// registers a waker for that event, and returns `false` if the event has already happened.
    /// Given a `waker`, this method does not block, and returns `true` if the caller should wait to
    /// be woken.
    pub(super) fn wait(
        &self,
        index: usize,
        waker: Option<&Waker>,
        timeout: Option<Duration>,
        register_other: &mut dyn FnMut(&Waker) -> bool,
    ) -> bool {
        let mut register = |waker: &Waker| {
            self.waker.register(waker);
            !self.is_ready(index) && register_other(waker)
        };
        if let Some(waker) = waker {
            return register(waker);
        }
        if register(&Arc::new(ThreadWaker(thread::current())).into()) {
            timeout.map_or_else(thread::park, thread::park_timeout);
        }
        false
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
