//! The task that runs on this thread. In an executor, its calls go through the worker.

use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use allhands_calls::promise::Promise;
use allhands_calls::promise::signal::Signal;
use allhands_calls::promise::wait_cell::Waiter;
use allhands_calls::running::{TaskCallError, local};
use allhands_common::execution::Awaited;
use allhands_common::options::process::surroundings;
pub(crate) use allhands_executor::calls::caller;
pub(crate) use allhands_executor::environment::is_remote;
pub(crate) use allhands_executor::items::{ItemTracker, Position};
pub(crate) use allhands_executor::tasks::{
    AwaitGuard, TaskToken, current_token, inputs_digest, print_notice,
};
use allhands_executor::{calls, is_executor, tasks};

/// Whether the calls of this thread are those of a task, which has no `Cluster`. Under `n_jobs(1)`
/// they are not.
pub(crate) fn is_running() -> bool {
    is_executor()
}

/// In a task, identifies the run of its program.
pub(crate) fn program_run_id() -> Option<String> {
    is_executor().then(|| tasks::job().map(|job| job.to_string()).unwrap_or_default())
}

/// Whether the calls of this task get its initializer.
pub(crate) fn passes_on_initializer() -> bool {
    is_executor() && surroundings().initializer.is_some()
}

/// Tells the program `text` of the task's loop, once for each `topic`.
pub(crate) fn warn(topic: &str, text: impl FnOnce(&str) -> String) {
    if let Some(token) = current_token() {
        token.warn(topic, &text(token.label()));
    }
}

/// Runs the future of a task on this thread. It has no slot while it waits for other tasks.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    local::block_on(tasks::yielding(Box::pin(future)))
}

/// Blocks until `signal` is set, which happens when an outcome that `awaited` lists arrives.
/// Returns `false` if `deadline` passes first.
///
/// # Errors
/// The task of this thread cannot wait, or was cancelled.
pub(crate) fn park(
    signal: &Arc<Signal>,
    awaited: impl FnOnce() -> Vec<Awaited>,
    deadline: Option<Instant>,
) -> Result<bool, TaskCallError> {
    if is_executor() {
        let awaited = awaited();
        // An empty list means that the data is already on its way, so there is nothing to request.
        if !awaited.is_empty() {
            return calls::park(signal, awaited, deadline);
        }
    }
    Ok(signal.wait(deadline))
}

/// In a task, registers that a future awaits `promises`, so that the task can free its slot. The
/// registration ends when the returned guard is dropped.
pub(crate) fn register_await<'a>(
    promises: impl Iterator<Item = &'a Arc<Promise>>,
) -> Option<AwaitGuard> {
    let awaited_by = |promise: &'a Arc<Promise>| {
        promise.flattened_parent().into_iter().chain([promise]).map(|promise| promise.awaited())
    };
    is_executor().then(|| tasks::mark_awaited(promises.flat_map(awaited_by).collect::<Vec<_>>()))
}

/// Whether a pending future on this thread is polled again when its outcome arrives. If not, the
/// thread must block.
///
/// # Errors
/// The task was cancelled, or this thread of an executor runs no task.
pub(crate) fn will_poll_again() -> Result<bool, TaskCallError> {
    if is_executor() { tasks::is_polled_by_executor() } else { Ok(true) }
}

/// Calls `run` when the outcome of `promise` has arrived.
pub(crate) fn when_done(promise: &Arc<Promise>, run: Box<dyn FnOnce() + Send>) {
    if is_executor() {
        calls::when_done(promise, run);
    } else {
        promise.add_waiter(Waiter::Run(run));
    }
}

/// In a task, asks the cluster whether the outcome of `promise` is ready. Call this before a
/// non-blocking check, because a task receives only the outcomes that it requests.
pub(crate) fn poll_cluster(promise: &Arc<Promise>) {
    if is_executor() {
        calls::poll_outcome(promise);
    }
}
