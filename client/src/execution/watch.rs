//! Waits for any execution in a set, while other threads may add and remove executions.

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use allhands_calls::promise::Promise;
use allhands_calls::promise::wait_cell::{Listener, Waiter};
use allhands_common::execution::Awaited;
use allhands_common::limit::BLOCKED_ON_OUTCOMES_MAX;
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::{Mutex, MutexGuard};

use super::outcome::block_until;
use super::{Execution, delivery};
use crate::error::Result;

/// A set of executions, each identified by a number that the caller chooses. Any thread may change
/// the set, but only one thread may wait at a time.
#[derive(Debug, Clone, Default)]
pub struct Watch(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pending: SortedMap<u64, Arc<Promise>>,
    /// An earlier wait has listed the pending executions below this number.
    first_unlisted: u64,
    ended: Vec<u64>,
    waker: Option<Waker>,
}

impl State {
    /// The outcomes that a task lists when it blocks. Those after the first
    /// [`BLOCKED_ON_OUTCOMES_MAX`] stay requested, so they are listed only once.
    fn next_awaited(&mut self) -> Vec<Awaited> {
        let first = self.pending.iter().take(BLOCKED_ON_OUTCOMES_MAX);
        let further = self.pending.keys().nth(BLOCKED_ON_OUTCOMES_MAX);
        let unlisted = further.map(|number| self.pending.range(self.first_unlisted.max(*number)..));
        self.first_unlisted = self.pending.last_key_value().map_or(0, |(number, _)| number + 1);
        first.chain(unlisted.into_iter().flatten()).map(|(_, promise)| promise.awaited()).collect()
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Dropping a promise calls into its session, so the caller drops it outside the lock.
    fn take(&self, number: u64) -> Option<Arc<Promise>> {
        self.state().pending.remove(&number)
    }

    fn give(&self, number: u64) {
        let mut state = self.state();
        state.ended.push(number);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Listener for Shared {
    fn on_set(&self, number: u64) {
        if self.take(number).is_some() {
            self.give(number);
        }
    }
}

impl Watch {
    /// A set of `executions`, numbered by their indices.
    pub fn of<R>(executions: &[&Execution<R>]) -> Self {
        let numbered = || (0..).zip(executions.iter().map(|one| one.untyped.promise()));
        let watch = Self::default();
        watch.0.state().pending = numbered().map(|(at, one)| (at, Arc::clone(one))).collect();
        for (number, promise) in numbered() {
            watch.listen(number, promise);
        }
        watch
    }

    /// Makes [`wait`](Self::wait) return `number` when `execution` has ended.
    pub fn add<R>(&self, number: u64, execution: &Execution<R>) {
        let mut state = self.0.state();
        state.pending.insert(number, Arc::clone(execution.untyped.promise()));
        state.first_unlisted = state.first_unlisted.min(number);
        drop(state);
        self.listen(number, execution.untyped.promise());
    }

    fn listen(&self, number: u64, promise: &Arc<Promise>) {
        promise.add_waiter(Waiter::Tell(Arc::<Shared>::downgrade(&self.0), number));
    }

    /// Removes an execution. Returns `false` if it has ended, or was not in the set.
    pub fn remove(&self, number: u64) -> bool {
        self.0.take(number).inspect(|promise| promise.remove_listener(&*self.0, number)).is_some()
    }

    /// Makes [`wait`](Self::wait) return `number` now.
    pub fn give(&self, number: u64) {
        self.0.give(number);
    }

    /// Returns the numbers of the executions that have ended since the last call, or `None` if
    /// `deadline` passes first.
    ///
    /// # Errors
    /// The task of this thread cannot wait, or was cancelled.
    pub fn wait(&self, deadline: Option<Instant>) -> Result<Option<Vec<u64>>> {
        let open = || self.0.state().next_awaited();
        let ended = |waker: &Waker| {
            let mut state = self.0.state();
            state.waker = state.ended.is_empty().then(|| waker.clone());
            Some(std::mem::take(&mut state.ended)).filter(|ended| !ended.is_empty())
        };
        block_until(open, deadline, ended).map_err(|error| {
            // A wait that has failed may have requested nothing.
            self.0.state().first_unlisted = 0;
            delivery::in_task_error(error)
        })
    }
}

#[cfg(test)]
mod tests {
    use allhands_calls::promise::PromiseParams;
    use allhands_common::id::{BatchId, ClusterId, TaskId};

    use super::*;
    use crate::execution::UntypedExecution;

    fn add(watch: &Watch, index: u32) {
        let promise = Promise::new(PromiseParams {
            awaited: Awaited { task: TaskId { batch: BatchId([7; 16]), index }, follow: false },
            cluster: ClusterId([1; 16]),
            source: delivery::sessionless_source(),
            function: None,
            return_type: None,
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: false,
            is_outcome_expected: true,
        });
        let execution = Execution::<()>::from_untyped(UntypedExecution::from_promise(&promise));
        watch.add(index.into(), &execution);
    }

    fn listed(watch: &Watch) -> Vec<u32> {
        watch.0.state().next_awaited().iter().map(|one| one.task.index).collect()
    }

    #[test]
    fn later_waits_list_only_the_first_executions_and_the_new_ones() {
        let most = BLOCKED_ON_OUTCOMES_MAX as u32;
        let watch = Watch::default();
        for index in 1..200 {
            add(&watch, index);
        }
        assert_eq!(listed(&watch), Vec::from_iter(1..200));
        add(&watch, 200);
        assert_eq!(listed(&watch), Vec::from_iter((1..=most).chain([200])));
        add(&watch, 0);
        assert!(
            listed(&watch).contains(&most),
            "the task that task 0 pushed out of the list should be listed once more"
        );
        assert_eq!(listed(&watch), Vec::from_iter(0..most));
    }
}
