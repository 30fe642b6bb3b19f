//! The task that runs on this thread. Its calls go to its own pool.

use std::future::Future;
use std::sync::Arc;

use allhands_calls::caller::Caller;
pub(crate) use allhands_calls::notice::notice as print_notice;
use allhands_calls::promise::Promise;
use allhands_calls::promise::wait_cell::Waiter;
use allhands_calls::running::{TaskCallError, local};
use allhands_threads::task;
pub(crate) use allhands_threads::task::{AwaitGuard, TaskToken, current_token, is_running, park};

pub(crate) fn caller() -> Arc<dyn Caller> {
    current_token().expect("only a task makes calls without a cluster").pool().caller()
}

pub(crate) const fn is_remote() -> bool {
    false
}

/// A task has the id that the program has.
pub(crate) const fn program_run_id() -> Option<String> {
    None
}

pub(crate) const fn inputs_digest() -> Option<[u8; 32]> {
    None
}

pub(crate) const fn passes_on_initializer() -> bool {
    false
}

/// The advice is about the time that values take to other processes.
pub(crate) fn warn(_: &str, _: impl FnOnce(&str) -> String) {}

pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    local::block_on(task::yielding(Box::pin(future)))
}

pub(crate) fn register_await<'a>(_: impl Iterator<Item = &'a Arc<Promise>>) -> Option<AwaitGuard> {
    is_running().then(task::mark_awaited)
}

pub(crate) fn will_poll_again() -> Result<bool, TaskCallError> {
    Ok(!is_running() || task::is_polled_by_pool())
}

pub(crate) fn when_done(promise: &Arc<Promise>, run: Box<dyn FnOnce() + Send>) {
    promise.add_waiter(Waiter::Run(run));
}

pub(crate) fn poll_cluster(promise: &Arc<Promise>) {
    if promise.settled().is_none() {
        task::note_polled(promise.awaited());
    }
}

/// No history names the item that a loop is at.
#[derive(Debug)]
pub(crate) enum ItemTracker {}

pub(crate) type Position = ItemTracker;

impl ItemTracker {
    pub(crate) const fn start() -> Option<Self> {
        None
    }

    pub(crate) const fn position(&self) -> &Self {
        self
    }

    pub(crate) const fn set(&self, _: u64) {
        match *self {}
    }
}
