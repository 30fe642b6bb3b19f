//! Works with several executions at once: waits for some or all, yields results as they finish, and
//! submits calls lazily as results are consumed.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use allhands_calls::promise::wait_cell::{Listener, Waiter};
use allhands_calls::promise::{Promise, Settled};
use allhands_calls::running::TaskCallError;
use allhands_common::execution::Awaited;
use allhands_common::limit::BLOCKED_ON_OUTCOMES_MAX;
use allhands_portable::sync::{Mutex, MutexGuard};
use futures_util::Stream;
use serde::de::DeserializeOwned;

use super::Execution;
use super::outcome::{block_until, pending_outcomes, wait_error_kind};
use crate::backend::task;
use crate::backend::task::AwaitGuard;
use crate::cluster::Cluster;
use crate::error::{Result as ClusterResult, RunError, TaskError, TaskErrorKind};
use crate::function::delayed::Delayed;
use crate::progress::ProgressDisplay;

/// How many outcomes a task requests at a time while it waits for every execution in a list.
const OUTCOMES_PER_WAIT: usize = 32;

/// The condition on which [`wait`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// When all executions have ended.
    All,
    /// When any execution has ended.
    First,
    /// When one execution has failed or returned `Err`, or else when all have ended.
    FirstError,
}

/// The executions that have ended and those that have not, as indices into the given list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waited {
    /// The ended executions, in the order of the list.
    ///
    /// Waiting is impossible in a cancelled task, and on a thread that a task has started. In those
    /// cases all executions are listed here, and their `result` returns at once.
    pub done: Vec<usize>,
    /// The executions that have not ended.
    pub open: Vec<usize>,
}

impl Waited {
    /// Lists all executions as done, for a task that cannot wait.
    fn all_done(executions: usize) -> Self {
        Self { done: (0..executions).collect(), open: Vec::new() }
    }
}

/// Waits until `until` is met, and returns which executions have ended. Failed executions count as
/// ended.
///
/// ```no_run
/// use allhands::{Until, delayed, wait};
///
/// # fn fetch(id: u32) -> String { id.to_string() }
/// let both = [delayed(fetch)(1).submit()?, delayed(fetch)(2).submit()?];
/// let first = wait(&both, Until::First).done[0];
/// println!("{}", both[first].result()?);
/// # Ok::<(), allhands::Error>(())
/// ```
pub fn wait<R>(executions: &[Execution<R>], until: Until) -> Waited {
    wait_for(executions, until, None)
}

/// Like [`wait`], but waits at most `timeout`.
pub fn wait_timeout<R>(executions: &[Execution<R>], until: Until, timeout: Duration) -> Waited {
    let deadline = Instant::now().checked_add(timeout);
    let waited = wait_for(executions, until, deadline);

    if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
        waited.open.iter().for_each(|open| executions[*open].untyped.abandon());
    }
    waited
}

fn wait_for<R>(executions: &[Execution<R>], until: Until, deadline: Option<Instant>) -> Waited {
    let promises = executions.iter().map(|execution| execution.untyped.promise());
    // Request all outcomes before the first wait, so that they arrive together.
    for promise in promises.clone() {
        promise.request();
    }
    match until {
        Until::All => {
            // Wait for each execution in turn. Each wait also requests the next few outcomes, so
            // that they arrive together.
            for at in 0..executions.len() {
                let near = || {
                    pending_outcomes(&executions[at..executions.len().min(at + OUTCOMES_PER_WAIT)])
                };
                let ended =
                    |waker: &Waker| executions[at].untyped.promise().poll(waker).map(|_| ());
                match block_until(near, deadline, ended) {
                    Ok(Some(())) => {}
                    Ok(None) => break,
                    Err(_) => return Waited::all_done(executions.len()),
                }
            }
        }
        Until::First | Until::FirstError => {
            let ended = EndedQueue::new(promises.clone());
            let mut left = executions.len();
            let mut cursor = WaitCursor::default();
            let waited = block_until(
                || cursor.next_awaited(executions),
                deadline,
                |waker| {
                    while left > 0 {
                        let at = ended.poll_next_index(waker)?;
                        left -= 1;
                        let settled = executions[at].untyped.promise().settled();
                        if until == Until::First || settled.is_some_and(Settled::is_error) {
                            break;
                        }
                    }
                    Some(())
                },
            );
            if waited.is_err() {
                return Waited::all_done(executions.len());
            }
        }
    }
    let has_ended = |at: &usize| executions[*at].untyped.promise().settled().is_some();
    let (done, open) = (0..executions.len()).partition(has_ended);
    Waited { done, open }
}

/// Chooses which outcomes a task requests when it waits for any one of many executions. The first
/// wait lists all unfinished executions. Later waits list at most [`BLOCKED_ON_OUTCOMES_MAX`],
/// because a task that lists that many is also notified of the unlisted ones.
#[derive(Debug, Default)]
struct WaitCursor {
    has_named_all: bool,
    /// All executions before this index have ended.
    first_open: usize,
}

impl WaitCursor {
    fn next_awaited<R>(&mut self, executions: &[Execution<R>]) -> Vec<Awaited> {
        if !std::mem::replace(&mut self.has_named_all, true) {
            return pending_outcomes(executions);
        }
        let is_open = |execution: &&Execution<R>| execution.untyped.promise().settled().is_none();
        self.first_open +=
            executions[self.first_open..].iter().take_while(|one| !is_open(one)).count();
        let open =
            executions[self.first_open..].iter().filter(is_open).take(BLOCKED_ON_OUTCOMES_MAX);
        open.map(|execution| execution.untyped.promise().awaited()).collect()
    }
}

/// A queue of the indices of executions, in the order in which they end.
#[derive(Debug, Default)]
struct EndedQueue(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    indices: VecDeque<usize>,
    waker: Option<Waker>,
}

impl Listener for EndedQueue {
    fn on_set(&self, index: u64) {
        let mut queue = self.lock_state();
        queue.indices.push_back(index as usize);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl EndedQueue {
    fn new<'a>(promises: impl Iterator<Item = &'a Arc<Promise>>) -> Arc<Self> {
        let ended = Arc::<Self>::default();
        for (index, promise) in (0..).zip(promises) {
            promise.add_waiter(Waiter::Tell(Arc::<Self>::downgrade(&ended), index));
        }
        ended
    }

    fn lock_state(&self) -> MutexGuard<'_, Queue> {
        self.0.lock()
    }

    /// Takes the next index, or registers `waker` if there is none.
    fn poll_next_index(&self, waker: &Waker) -> Option<usize> {
        let mut queue = self.lock_state();
        let next = queue.indices.pop_front();
        if next.is_none() {
            queue.waker = Some(waker.clone());
        }
        next
    }
}

/// Yields the results of `executions` as they finish, each with its index in the list. The return
/// value is both an iterator and a [`Stream`].
///
/// ```no_run
/// use allhands::{as_completed, delayed};
///
/// # fn fetch(id: u32) -> String { id.to_string() }
/// let all: Vec<_> = (0..10).map(|id| delayed(fetch)(id).submit()).collect::<Result<_, _>>()?;
/// for (place, result) in as_completed(&all) {
///     println!("{place}: {}", result?);
/// }
/// # Ok::<(), allhands::Error>(())
/// ```
pub fn as_completed<R>(executions: &[Execution<R>]) -> AsCompleted<R> {
    let ended = EndedQueue::new(executions.iter().map(|execution| execution.untyped.promise()));
    let shared_executions = Arc::from(executions);
    let cursor = WaitCursor::default();
    let remaining = Remaining::new(executions.len());
    let display = None;
    AsCompleted {
        executions: shared_executions,
        ended,
        remaining,
        next: None,
        cursor,
        awaiting: None,
        wait_error: None,
        display,
        failed: 0,
    }
}

/// The results of executions as they finish. See [`as_completed`].
#[derive(Debug)]
pub struct AsCompleted<R> {
    executions: Arc<[Execution<R>]>,
    ended: Arc<EndedQueue>,
    remaining: Remaining,
    /// The index of the next execution to yield. It has ended, but a large result may still be in
    /// transit.
    next: Option<usize>,
    cursor: WaitCursor,
    /// Inside a task, this guard marks the task as waiting. It is set when a poll first returns
    /// `Pending`.
    awaiting: Option<AwaitGuard>,
    /// Why the task on this thread cannot wait, once a wait has failed.
    wait_error: Option<TaskCallError>,
    display: Option<ProgressDisplay>,
    /// The number of errors yielded so far.
    failed: u64,
}

impl<R> AsCompleted<R> {
    /// Shows progress while results are taken, like
    /// [`Parallel::verbose`](crate::Parallel::verbose).
    ///
    /// ```no_run
    /// # use allhands::{as_completed, delayed};
    /// # fn heavy(n: u64) -> u64 { n }
    /// let all = (0..100).map(|n| delayed(heavy)(n).submit()).collect::<Result<Vec<_>, _>>()?;
    /// for (place, result) in as_completed(&all).verbose(10) {
    ///     println!("{place}: {}", result?);
    /// }
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn verbose(mut self, n: u32) -> Self {
        self.display =
            ProgressDisplay::new(None, n, None, Some(self.executions.len() as u64), None);
        self
    }

    /// Updates the display after a result was taken.
    fn update_progress(&mut self, failed: bool) {
        let done = (self.executions.len() - self.remaining.count) as u64;
        let left = self.remaining.count;
        self.failed += u64::from(failed);
        if left == 0 {
            if let Some(display) = self.display.take() {
                display.finish(done, self.failed);
            }
        } else if let Some(display) = &mut self.display {
            display.show(done, self.failed);
        }
    }
}

/// The indices that were not yielded yet.
#[derive(Debug)]
struct Remaining {
    is_yielded: Vec<bool>,
    count: usize,
    /// All indices before this one were yielded.
    cursor: usize,
}

impl Remaining {
    fn new(count: usize) -> Self {
        Self { is_yielded: vec![false; count], count, cursor: 0 }
    }

    fn mark_yielded(&mut self, place: usize) {
        self.is_yielded[place] = true;
        self.count -= 1;
    }

    /// The first remaining index.
    fn first(&mut self) -> Option<usize> {
        self.cursor += self.is_yielded[self.cursor..].iter().take_while(|given| **given).count();
        (self.cursor < self.is_yielded.len()).then_some(self.cursor)
    }
}

// No field is structurally pinned.
impl<R> Unpin for AsCompleted<R> {}

impl<R: DeserializeOwned> AsCompleted<R> {
    fn poll(&mut self, waker: &Waker) -> Option<Option<(usize, Result<R, TaskError>)>> {
        if let Some(error) = self.wait_error {
            return Some(self.next_without_waiting(error));
        }
        let place = match self.next {
            Some(place) => place,
            None if self.remaining.count == 0 => return Some(None),
            None => *self.next.insert(self.ended.poll_next_index(waker)?),
        };
        let result = self.executions[place].poll_result(waker)?;
        self.next = None;
        self.remaining.mark_yielded(place);
        self.update_progress(result.is_err());
        Some(Some((place, result)))
    }

    /// Yields the next remaining execution when the current task cannot wait. If that execution is
    /// unfinished, its result is `error`.
    fn next_without_waiting(
        &mut self,
        error: TaskCallError,
    ) -> Option<(usize, Result<R, TaskError>)> {
        self.wait_error = Some(error);
        let place = self.remaining.first()?;
        self.remaining.mark_yielded(place);
        let execution = &self.executions[place];
        let cannot = || Err(execution.untyped.task_error(wait_error_kind(error)));
        Some((place, execution.poll_result(Waker::noop()).unwrap_or_else(cannot)))
    }
}

impl<R: DeserializeOwned> Iterator for AsCompleted<R> {
    type Item = (usize, Result<R, TaskError>);

    fn next(&mut self) -> Option<Self::Item> {
        let executions = Arc::clone(&self.executions);
        let mut cursor = std::mem::take(&mut self.cursor);
        let next = block_until(|| cursor.next_awaited(&executions), None, |waker| self.poll(waker));
        self.cursor = cursor;
        match next {
            Ok(next) => next.flatten(),
            Err(error) => self.next_without_waiting(error),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining.count, Some(self.remaining.count))
    }
}

impl<R: DeserializeOwned> Stream for AsCompleted<R> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(next) = self.poll(context.waker()) {
            return Poll::Ready(next);
        }
        match task::will_poll_again() {
            Ok(true) => {
                if self.awaiting.is_none() {
                    self.awaiting = task::register_await(
                        self.executions.iter().map(|one| one.untyped.promise()),
                    );
                }
                Poll::Pending
            }
            Ok(false) => Poll::Ready(Iterator::next(&mut *self)),
            Err(error) => Poll::Ready(self.next_without_waiting(error)),
        }
    }
}

/// Waits for the first execution to end, and returns its index and result. Returns `None` for an
/// empty list.
///
/// With `cancel_rest`, the other executions are cancelled. In a task that cannot wait, nothing is
/// cancelled, and the result is an error that gives the reason.
pub fn select<R: DeserializeOwned>(
    executions: &[Execution<R>],
    cancel_rest: bool,
) -> Option<(usize, Result<R, TaskError>)> {
    let first = *wait(executions, Until::First).done.first()?;
    if cancel_rest && executions[first].untyped.promise().settled().is_some() {
        let others = executions.iter().enumerate().filter(|(place, _)| *place != first);
        for (_, execution) in others {
            _ = execution.cancel();
        }
    }
    Some((first, executions[first].result()))
}

impl Cluster {
    /// Returns an iterator of results in order, and submits `calls` as the results are taken.
    ///
    /// At most `buffer` calls are pending (one, if `buffer` is 0), so `calls` may be endless.
    /// Dropping the iterator cancels the pending calls.
    ///
    /// For very many short calls, [`Parallel::run_iter`](crate::Parallel::run_iter) is cheaper.
    ///
    /// ```no_run
    /// # use allhands::{Cluster, delayed};
    /// # fn fetch(id: u32) -> String { id.to_string() }
    /// for page in Cluster::from_env()?.map((0..).map(delayed(fetch)), 100) {
    ///     if page?.is_empty() {
    ///         break;
    ///     }
    /// }
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn map<R, I>(&self, calls: I, buffer: usize) -> Buffered<R, I::IntoIter>
    where
        I: IntoIterator<Item = Delayed<R>>,
    {
        let calls = Some(calls.into_iter());
        Buffered {
            cluster: self.clone(),
            calls,
            buffer: buffer.max(1),
            sent: VecDeque::new(),
            taken: 0,
        }
    }
}

/// An iterator that submits calls as it yields their results. See [`Cluster::map`].
#[derive(Debug)]
pub struct Buffered<R, I> {
    cluster: Cluster,
    /// `None` once the iterator of calls has ended.
    calls: Option<I>,
    buffer: usize,
    sent: VecDeque<ClusterResult<Execution<R>>>,
    taken: usize,
}

impl<R: DeserializeOwned, I: Iterator<Item = Delayed<R>>> Iterator for Buffered<R, I> {
    type Item = Result<R, TaskError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.sent.len() < self.buffer
            && let Some(calls) = &mut self.calls
        {
            match calls.next() {
                Some(call) => self.sent.push_back(self.cluster.submit(call)),
                None => self.calls = None,
            }
        }
        let next = self.sent.pop_front()?;
        self.taken += 1;
        Some(match next {
            Ok(execution) => execution.result(),
            Err(error) => {
                let kind = TaskErrorKind::Call(Arc::new(RunError::from(error)));
                Err(TaskError::new(self.taken - 1, "the call".into(), String::new(), kind))
            }
        })
    }
}

impl<R, I> Drop for Buffered<R, I> {
    fn drop(&mut self) {
        for execution in self.sent.iter().flatten() {
            _ = execution.cancel();
        }
    }
}
