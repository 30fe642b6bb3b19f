//! Blocks a task on its own thread, which gives up its lane meanwhile.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use allhands_common::execution::Awaited;

use super::{Current, EXECUTOR, Pause, TaskCallError, current};
use crate::run::waiters::Wake;

/// Blocks this thread's task on the outcomes `on` while `wait` runs. `wake` must end `wait`; it is called if the task is
/// cancelled.
///
/// # Errors
/// The task cannot wait, or was cancelled.
pub fn block<R>(
    on: Vec<Awaited>,
    wake: Wake,
    wait: impl FnOnce() -> R,
) -> Result<R, TaskCallError> {
    let blocked = Blocked::begin(on, wake)?;
    let waited = wait();
    blocked.resume()?;
    Ok(waited)
}

/// The state of this thread's task while it has no lane.
struct Blocked {
    current: Rc<Current>,
    pause: Pause,
}

impl Blocked {
    fn begin(on: Vec<Awaited>, wake: Wake) -> Result<Self, TaskCallError> {
        let (Some(current), Some(executor)) = (current(), EXECUTOR.get()) else {
            return Err(TaskCallError::AnotherThread);
        };
        let pause = current.pause(executor, wake)?;
        let (task, lane) = (current.begun(), current.lane.get());
        let on = current.names_of(executor, on);
        let suspended = executor.suspend(&current.active, lane, current.waited.get(), task, on);
        if suspended.is_err() {
            executor.waiters.unpark(task);
            return Err(TaskCallError::NoThread);
        }
        current.waited.set(true);
        Ok(Self { current, pause })
    }

    /// Waits for a lane, and resumes the task.
    fn resume(self) -> Result<(), TaskCallError> {
        let Some(executor) = EXECUTOR.get() else { return Err(TaskCallError::AnotherThread) };
        let lane = executor.lanes.resume();
        self.current.resume(executor, lane, self.pause)
    }
}

/// Wraps the future of a task that is bound to its thread. The task gives up its lane while it awaits outcomes, and the thread
/// keeps driving its timers and sockets.
pub(crate) struct Yielding<F> {
    future: F,
    blocked: Option<Blocked>,
}

/// Wraps `future`, which must be the whole task, in a [`Yielding`].
pub(crate) const fn yielding<F: Future>(future: F) -> Yielding<F> {
    Yielding { future, blocked: None }
}

impl<F: Future + Unpin> Future for Yielding<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(blocked) = self.blocked.take() {
            // A cancelled task resumes too. It checks for cancellation itself, and is killed if it does not.
            _ = blocked.resume();
        }
        let future = Pin::new(&mut self.future);
        let polled = match current() {
            Some(current) => current.polling(|| future.poll(context)),
            None => future.poll(context),
        };
        if polled.is_pending() {
            let on =
                EXECUTOR.get().zip(current()).map(|(executor, current)| current.awaits(executor));
            let waker = context.waker().clone();
            if let Some(on) = on.filter(|on| !on.is_empty()) {
                self.blocked = Blocked::begin(on, Box::new(move || waker.wake_by_ref())).ok();
            }
        }
        polled
    }
}
