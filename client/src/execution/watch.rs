//! Waits for any execution in a set, while other threads may add and remove executions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Instant;

use allhands_calls::promise::Promise;
use allhands_calls::promise::wait_cell::Waiter;

use super::outcome::block_until;
use super::{Execution, delivery};
use crate::error::Result;

/// A set of executions, each identified by a number that the caller chooses. Any thread may change
/// the set, but only one thread may wait at a time.
#[derive(Debug, Clone, Default)]
pub struct Watch(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    pending: BTreeMap<u64, Arc<Promise>>,
    ended: Vec<u64>,
    waker: Option<Waker>,
}

impl Watch {
    /// Makes [`wait`](Self::wait) return `number` when `execution` has ended.
    pub fn add<R>(&self, number: u64, execution: &Execution<R>) {
        self.state().pending.insert(number, Arc::clone(execution.untyped.promise()));
        let state = Arc::downgrade(&self.0);
        execution.untyped.promise().add_waiter(Waiter::Run(Box::new(move || {
            if let Some(watch) = state.upgrade().map(Self)
                && watch.remove(number)
            {
                watch.give(number);
            }
        })));
    }

    /// Removes an execution. Returns `false` if it has ended, or was not in the set.
    pub fn remove(&self, number: u64) -> bool {
        // Dropping a promise calls into its session, so drop it outside the lock.
        let promise = self.state().pending.remove(&number);
        promise.is_some()
    }

    /// Makes [`wait`](Self::wait) return `number` now.
    pub fn give(&self, number: u64) {
        let mut state = self.state();
        state.ended.push(number);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the numbers of the executions that have ended since the last call, or `None` if
    /// `deadline` passes first.
    ///
    /// # Errors
    /// The task of this thread cannot wait, or was cancelled.
    pub fn wait(&self, deadline: Option<Instant>) -> Result<Option<Vec<u64>>> {
        let open = || self.state().pending.values().map(|promise| promise.awaited()).collect();
        let ended = |waker: &Waker| {
            let mut state = self.state();
            state.waker = state.ended.is_empty().then(|| waker.clone());
            Some(std::mem::take(&mut state.ended)).filter(|ended| !ended.is_empty())
        };
        block_until(open, deadline, ended).map_err(delivery::in_task_error)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
