//! Runs the future of an `async` task to completion on the task's thread. Used for futures not
//! known to be `Send`.
//!
//! The future of a `delayed` call need not be `Send`, because the compiler could not infer that
//! bound for a recursive `async fn`. So each thread has its own current-thread runtime with a local
//! set. A thread that is already inside a runtime, as with `n_jobs(1)` in an `async main`, may not
//! enter a second one. Such a thread polls the future and parks in between, while a background
//! thread drives the timers and sockets.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::runtime::{Handle, Runtime};
use tokio::task::LocalSet;

use super::driver;

thread_local! {
    static RUNTIME: Runtime = driver::new_runtime();
}

/// Waits for `future` on this thread.
pub fn block_on<F: Future>(future: F) -> F::Output {
    // In a pool each waiting task has a thread, and a runtime for each takes descriptors.
    // Nor may Windows wait for the threads of a runtime while it ends the thread that owns it.
    if cfg!(allhands_threads) || Handle::try_current().is_ok() {
        return park_on(future);
    }
    RUNTIME.with(|runtime| LocalSet::new().block_on(runtime, future))
}

/// Polls `future` on this thread, while the background runtime drives its timers and sockets.
fn park_on<F: Future>(future: F) -> F::Output {
    let _driver = driver::runtime().enter();
    let local = LocalSet::new();
    let mut future = pin!(local.run_until(future));
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::time::Duration;

    use tokio::runtime::Builder;

    use super::block_on;

    async fn not_send() -> usize {
        let shared = Rc::new(5);
        let other = Rc::clone(&shared);
        let spawned = tokio::task::spawn_local(async move { *other });
        tokio::time::sleep(Duration::from_millis(2)).await;
        *shared + spawned.await.unwrap()
    }

    #[test]
    fn block_on_works_inside_and_outside_a_runtime() {
        assert_eq!(block_on(not_send()), 10);
        for flavor in [Builder::new_current_thread, Builder::new_multi_thread] {
            let outer = flavor().enable_all().build().unwrap();
            outer.block_on(async { assert_eq!(block_on(not_send()), 10) });
        }
        assert_eq!(block_on(async { block_on(not_send()) }), 10);
    }
}
