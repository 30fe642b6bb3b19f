//! Blocks a thread of a task. The task gives up its lane meanwhile.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use allhands_common::execution::Awaited;

use super::{EXECUTOR, TaskCallError, TaskHandle, current, with_task};
use crate::run::waiters::{WaitId, WakeFn};

/// Blocks this thread's task on the outcomes `on` while `wait` runs. `wake` must end `wait`; it is
/// called if the task is cancelled or ends.
///
/// # Errors
/// The task cannot wait, or was cancelled.
pub fn block<R>(
    on: Vec<Awaited>,
    wake: WakeFn,
    wait: impl FnOnce() -> R,
) -> Result<R, TaskCallError> {
    let blocked = WaitHandle::begin(on, wake)?;
    let waited = wait();
    blocked.resume()?;
    Ok(waited)
}

/// Like [`block`]. As long as `wait` returns further outcomes, the task stays blocked on those, and
/// `wait` is called again.
///
/// # Errors
/// The task cannot wait, or was cancelled.
pub fn block_while(
    on: Vec<Awaited>,
    wake: WakeFn,
    mut wait: impl FnMut() -> Option<Vec<Awaited>>,
) -> Result<(), TaskCallError> {
    let blocked = WaitHandle::begin(on, wake)?;
    while let Some(on) = wait()
        && blocked.task.lock_if_running()?.change_wait(blocked.wait_id, on).is_ok()
    {}
    blocked.resume()
}

/// A handle on a wait that this thread has begun.
struct WaitHandle {
    task: TaskHandle,
    wait_id: WaitId,
}

impl WaitHandle {
    fn begin(on: Vec<Awaited>, wake: WakeFn) -> Result<Self, TaskCallError> {
        with_task(|held| {
            let task =
                TaskHandle { seat: Arc::clone(held.seat), index_in_load: held.task.position };
            Ok(Self { task, wait_id: held.begin_wait(on, wake)? })
        })?
    }

    /// Waits for a lane and resumes the task, unless another of its threads still waits.
    fn resume(self) -> Result<(), TaskCallError> {
        self.task.lock_if_running()?.end_wait(self.wait_id, None)
    }
}

/// Wraps the future of a task that is bound to its thread. The task gives up its lane while it
/// awaits outcomes, and the thread keeps driving its timers and sockets.
struct Yielding<F> {
    future: F,
    current_wait: Option<WaitHandle>,
}

/// Wraps `future`, which must be the whole task, in a `Yielding`.
pub const fn yielding<F: Future + Unpin>(future: F) -> impl Future<Output = F::Output> {
    Yielding { future, current_wait: None }
}

impl<F: Future + Unpin> Future for Yielding<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(blocked) = self.current_wait.take() {
            // A cancelled task resumes too. It checks for cancellation itself, and is killed if it
            // does not.
            _ = blocked.resume();
        }
        let future = Pin::new(&mut self.future);
        let polled = match current() {
            Some(current) => current.with_polling_flag(|| future.poll(context)),
            None => future.poll(context),
        };
        if polled.is_pending() {
            let on = EXECUTOR
                .get()
                .zip(current())
                .map(|(executor, current)| current.awaited_outcomes(executor));
            let waker = context.waker().clone();
            if let Some(on) = on.filter(|on| !on.is_empty()) {
                self.current_wait =
                    WaitHandle::begin(on, Box::new(move || waker.wake_by_ref())).ok();
            }
        }
        polled
    }
}
