//! Lets async code await a loop or a call, which then runs on a thread of its own.

use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use allhands_calls::caller_span::CallerSpan;
use tokio::sync::oneshot;

use crate::cluster::DefaultCluster;

/// How soon a waiting loop notices that its future was dropped.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// On a thread of [`unblock`]: alive as long as the future.
    static FUTURE: OnceCell<Weak<()>> = const { OnceCell::new() };
}

/// Runs `work` on a new thread, so that async code can await any end of a [loop](crate::iter).
///
/// Nothing is encoded on the runtime's thread, so large values stall no other task there. Dropping
/// the future cancels the loops and `Parallel` runs of `work`, which then return an error. Any
/// runtime will do.
///
/// ```no_run
/// # use allhands::prelude::*;
/// async fn energy(masses: Vec<f64>) -> allhands::Result<f64> {
///     allhands::unblock(move || masses.dist_iter().map(|mass| mass * 9e16).sum()).await
/// }
/// ```
///
/// # Panics
/// The future panics if `work` does.
pub fn unblock<T, F>(work: F) -> impl Future<Output = T> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (send, receive) = oneshot::channel();
    let alive = spawn(Box::new(move || _ = send.send(catch_unwind(AssertUnwindSafe(work)))));
    async move {
        let result = receive.await.expect("the thread always sends");
        drop(alive);
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// Runs `work` as if it were this thread's. Dropping the result abandons it.
fn spawn(work: Box<dyn FnOnce() + Send>) -> Arc<()> {
    let alive = Arc::new(());
    let future = Arc::downgrade(&alive);
    let (context, caller) = (crate::context(), CallerSpan::capture());
    let default = DefaultCluster::current();
    thread::spawn(move || {
        let _default = default.enter();
        FUTURE.with(|it| _ = it.set(future));
        CallerSpan::enter(caller.as_deref(), || context.enter(work));
    });
    alive
}

/// Whether the future for this thread's work was dropped. `None` on other threads.
pub(crate) fn is_abandoned() -> Option<bool> {
    FUTURE.with(|it| Some(it.get()?.strong_count() == 0))
}
