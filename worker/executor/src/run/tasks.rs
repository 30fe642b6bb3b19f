//! A running task's interface to the cluster: submitting calls and waiting for their outcomes.
//!
//! A task that waits *blocks*: the finished outcomes of its load are sent, the rest of the load is closed, the worker is told,
//! and the thread gives up its lane (`lanes`). The task's outcome is sent later, separately from its load. After the first
//! block, a dedicated thread reads the worker's messages, because all other threads may be busy.

mod calls;
mod waits;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::{Duration, Instant};

use allhands_common::execution::Awaited;
use allhands_common::id::{AttemptId, BatchId, JobId, TaskId};
use allhands_common::limit::{BLOCKED_ON_MAX, WATCHED_MAX};
use allhands_common::range::TaskRange;
use allhands_common::wire::executor::{Begun, FromExecutor};
use allhands_common::wire::note::Line;
use allhands_store::cell::Running;
use allhands_store::cell::monotonic_us;
use calls::{CALLS_MAX, Calls};

use super::lanes::ActiveLoad;
use super::threads::Executor;
use super::waiters::{AtEnd, OnOutcome, WaiterId, Wake};

pub use calls::{Called, crowding, still_open, submit};
pub use waits::block;
pub(crate) use waits::yielding;

/// How long a task may poll for a missing outcome before it yields its lane.
const LOOKS_MAX: Duration = Duration::from_millis(20);

/// The executor of this process.
static EXECUTOR: OnceLock<Arc<Executor>> = OnceLock::new();

/// The task of a thread.
pub(super) struct Current {
    active: Arc<ActiveLoad>,
    lane: Cell<u32>,
    place: Cell<u32>,
    /// Whether the task has used this module, so that the fields below need a reset.
    asked: Cell<bool>,
    /// Whether the task has blocked, and so has left its load.
    waited: Cell<bool>,
    calls: RefCell<Calls>,
    /// Outcomes that its futures await, whichever task requested them first.
    awaited: RefCell<BTreeSet<Awaited>>,
    /// Outcomes that the worker will deliver without another request.
    watched: RefCell<BTreeSet<Awaited>>,
    /// Whether its future is being polled by code that suspends the task on the outcomes it awaits.
    polled: Cell<bool>,
    /// Since when the task has been polling for missing outcomes while holding its lane.
    in_vain: Cell<Option<Instant>>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Current>>> = const { RefCell::new(None) };
}

/// Makes `executor` available to the tasks of this process.
pub(super) fn open(executor: &Arc<Executor>) {
    _ = EXECUTOR.set(Arc::clone(executor));
}

impl Current {
    /// Sets up this thread to run tasks of `active` in `lane`.
    pub(super) fn enter(active: &Arc<ActiveLoad>, lane: u32) -> Rc<Self> {
        let current = Rc::new(Self {
            active: Arc::clone(active),
            lane: Cell::new(lane),
            place: Cell::new(0),
            asked: Cell::new(false),
            waited: Cell::new(false),
            calls: RefCell::default(),
            awaited: RefCell::default(),
            watched: RefCell::default(),
            polled: Cell::new(false),
            in_vain: Cell::new(None),
        });
        CURRENT.set(Some(Rc::clone(&current)));
        current
    }

    /// The task at `place` of the load begins.
    #[inline]
    pub(super) fn begin(&self, place: u32) {
        self.place.set(place);
        if self.asked.replace(false) {
            self.forget_last();
        }
    }

    /// Clears the state that the previous task left.
    #[cold]
    fn forget_last(&self) {
        self.in_vain.set(None);
        self.calls.take();
        self.awaited.take();
        self.watched.take();
    }

    fn say_watched(&self, executor: &Executor, mut of: Vec<Awaited>) {
        let mut watched = self.watched.borrow_mut();
        of.retain(|of| watched.insert(*of));
        for of in of.chunks(WATCHED_MAX) {
            let (task, of) = (self.begun(), of.to_vec());
            executor.outcomes.say(FromExecutor::Watch { task, of });
        }
    }

    /// Returns the outcomes to list in the `Blocked` message. Those beyond its limit are watched instead, which is sent only
    /// once.
    fn names_of(&self, executor: &Executor, mut on: Vec<Awaited>) -> Vec<Awaited> {
        if on.len() > BLOCKED_ON_MAX {
            self.say_watched(executor, on.split_off(BLOCKED_ON_MAX));
        }
        on
    }

    /// Calls `poll`, which polls the future of its task.
    pub(super) fn polling<R>(&self, poll: impl FnOnce() -> R) -> R {
        /// Restores the flag's previous value, even after a panic.
        struct Restore<'a>(&'a Cell<bool>, bool);
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                self.0.set(self.1);
            }
        }
        let _restore = Restore(&self.polled, self.polled.replace(true));
        poll()
    }

    /// The lane that its thread has.
    pub(super) fn lane(&self) -> u32 {
        self.lane.get()
    }

    /// Whether the task that ends has waited.
    #[inline]
    pub(super) fn has_waited(&self) -> bool {
        self.waited.get()
    }

    pub(super) fn begun(&self) -> Begun {
        Begun { sequence: self.active.load.sequence, place: self.place.get() }
    }

    /// The load that the task belongs to.
    pub(super) const fn active(&self) -> &Arc<ActiveLoad> {
        &self.active
    }

    fn task(&self) -> TaskId {
        self.active.load.task(self.place.get())
    }

    /// When the task will be ended, by its timeout or its deadline, as of now.
    fn deadline(&self) -> Option<Instant> {
        let deadline = self.active.load.deadline(self.place.get());
        self.times_out().into_iter().chain(deadline).min()
    }

    /// When the task's timeout expires. The worker uses the same clock.
    fn times_out(&self) -> Option<Instant> {
        let timeout_ms = self.active.load.timeout_ms()?;
        let started_us = EXECUTOR.get()?.cell.started_us(self.lane());
        let ran = Duration::from_micros(monotonic_us().saturating_sub(started_us));
        Instant::now().checked_add(Duration::from_millis(timeout_ms).saturating_sub(ran))
    }
}

/// Clears this thread's current task.
pub(super) fn leave() {
    CURRENT.set(None);
}

/// This thread's task. Marks its state as used.
fn current() -> Option<Rc<Current>> {
    let current = CURRENT.with_borrow(Clone::clone)?;
    current.asked.set(true);
    Some(current)
}

/// Why a task cannot submit or wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TaskCallError {
    /// The caller is not on the task's own thread.
    #[error(
        "executions must be submitted and awaited on the task's own thread: do that before or \
         after the work is spread over threads"
    )]
    AnotherThread,
    /// The task was cancelled.
    #[error("the task was cancelled while it waited")]
    Cancelled,
    /// The task has reached its limit of calls.
    #[error(
        "a task may submit at most {max} calls one by one: use `Parallel`, which has no such \
         limit, or spread the calls over several tasks",
        max = CALLS_MAX
    )]
    TooManyCalls,
    /// A thread that is needed for waiting cannot be started.
    #[error(
        "cannot start a thread to run other tasks while this task waits: raise `ulimit -u` on the \
         worker, or `pids.max` of the worker's cgroup"
    )]
    NoThread,
}

/// Whether this thread's task may return `Pending` for an outcome. `false` if the awaiting future is polled by the task's own
/// runtime, or was spawned on this thread: then the thread itself must block.
///
/// # Errors
/// No task runs on this thread, or it was cancelled.
pub fn is_polled() -> Result<bool, TaskCallError> {
    match current() {
        None => Err(TaskCallError::AnotherThread),
        Some(current) if was_cancelled(current.begun()) => Err(TaskCallError::Cancelled),
        Some(current) => Ok(current.polled.get()),
    }
}

/// Whether a cancellation of `task` has been received.
fn was_cancelled(task: Begun) -> bool {
    EXECUTOR.get().is_some_and(|executor| executor.waiters.was_cancelled(task))
}

/// Registers a callback for an outcome. The outcome arrives only while a task of this process waits for it.
pub fn ask(by: WaiterId, of: Awaited, told: OnOutcome) {
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.ask(by, of, told);
    }
}

/// Removes the callback that `by` registered with [`ask`].
pub fn unask(by: WaiterId, of: Awaited) {
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.unask(by, of);
    }
}

/// A guard that marks outcomes as awaited by a task's futures.
#[derive(Debug)]
pub struct Awaiting(Vec<Awaited>);

/// Marks these outcomes as awaited by futures of this thread's task.
pub fn awaiting(of: impl Into<Vec<Awaited>>) -> Awaiting {
    let of = of.into();
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.begin_to_await(&of);
    }
    if let Some(current) = current() {
        current.awaited.borrow_mut().extend(&of);
    }
    Awaiting(of)
}

impl Drop for Awaiting {
    fn drop(&mut self) {
        if let Some(executor) = EXECUTOR.get() {
            executor.waiters.end_to_await(&self.0);
        }
    }
}

/// Has the worker deliver a requested outcome even while this thread's task does not wait for it. `at_end` is called when the
/// task ends.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn watch(of: Awaited, at_end: AtEnd) -> Result<(), TaskCallError> {
    let (Some(current), Some(executor)) = (current(), EXECUTOR.get()) else {
        return Err(TaskCallError::AnotherThread);
    };
    executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
    executor.waiters.at_end(current.begun(), at_end);
    current.say_watched(executor, vec![of]);
    Ok(())
}

/// Like [`watch`] for many outcomes, without a callback.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn watch_all(of: Vec<Awaited>) -> Result<(), TaskCallError> {
    let (Some(current), Some(executor)) = (current(), EXECUTOR.get()) else {
        return Err(TaskCallError::AnotherThread);
    };
    executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
    current.say_watched(executor, of);
    Ok(())
}

/// Forgets that these outcomes are watched, so that a later [`watch`] requests them again.
pub fn unwatch(of: impl Iterator<Item = Awaited>) {
    if let Some(current) = current() {
        let mut watched = current.watched.borrow_mut();
        of.for_each(|of| _ = watched.remove(&of));
    }
}

/// Checks for a requested outcome without blocking: either it is delivered, or `not_yet` is called. The task keeps its lane.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn look(of: Awaited, not_yet: Wake) -> Result<(), TaskCallError> {
    let (Some(_), Some(executor)) = (current(), EXECUTOR.get()) else {
        return Err(TaskCallError::AnotherThread);
    };
    executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
    executor.waiters.look(of, not_yet);
    executor.outcomes.say(FromExecutor::Look { of });
    Ok(())
}

/// Records an unsuccessful [`look`]. Returns `true` if the task has polled for so long that it should yield: the call that it
/// polls may need its slot.
pub fn looked_in_vain() -> bool {
    current().is_some_and(|current| match current.in_vain.get() {
        Some(since) => since.elapsed() >= LOOKS_MAX,
        None => {
            current.in_vain.set(Some(Instant::now()));
            false
        }
    })
}

/// Cancels those of `tasks` that have not ended.
pub fn cancel(batch: BatchId, tasks: TaskRange) {
    if let Some(executor) = EXECUTOR.get() {
        executor.outcomes.say(FromExecutor::Cancel { batch, tasks });
    }
}

/// Ends this executor after the task that runs on its main thread. Its other tasks go to another executor.
///
/// If that thread waits for the worker, it notices once a signal interrupts it.
pub fn retire() {
    if let Some(executor) = EXECUTOR.get().filter(|executor| executor.lanes.has_main()) {
        executor.lanes.stop();
    }
}

/// Stops the timeout of this thread's task: it has returned, and storing its value does not count.
pub(super) fn has_returned() {
    if let (Some(current), Some(executor)) = (current(), EXECUTOR.get()) {
        executor.cell.returned(current.lane());
    }
}

/// The task that runs on this thread.
pub fn this() -> Option<Token> {
    current().map(|current| Token {
        begun: current.begun(),
        task: current.task(),
        attempt: current.active.load.attempt(),
        job: current.active.load.job(),
        deadline: current.deadline(),
    })
}

/// Which task of this process runs on this thread.
pub fn number() -> Option<Begun> {
    CURRENT.with_borrow(|current| current.as_ref().map(|current| current.begun()))
}

/// Whether the task of this thread has called others.
pub(super) fn has_called() -> bool {
    current().is_some_and(|current| !current.calls.borrow().is_empty())
}

/// A handle on a running task of this process.
#[derive(Debug, Clone)]
pub struct Token {
    pub begun: Begun,
    pub task: TaskId,
    pub attempt: AttemptId,
    pub job: JobId,
    /// When the task will be ended if it still runs, as known when the token was made.
    pub deadline: Option<Instant>,
}

impl Token {
    /// Sends a log line.
    pub fn log(&self, line: Line) {
        if let Some(executor) = EXECUTOR.get() {
            executor.notes.line(executor, self.begun, line);
        }
    }

    /// Reports progress.
    pub fn progress(&self, done: u64, total: u64) {
        if let Some(executor) = EXECUTOR.get() {
            executor.notes.progress(executor, self.begun, done, total);
        }
    }

    /// Cancels the task's job, or one group of it.
    pub fn cancel_job(&self, group: Option<String>, reason: String) {
        if let Some(executor) = EXECUTOR.get() {
            executor.outcomes.say(FromExecutor::CancelJob { by: self.begun, group, reason });
        }
    }

    /// Starts listening for the task's cancellation.
    pub fn listen(&self) {
        if let Some(executor) = EXECUTOR.get() {
            executor.listen();
        }
    }

    /// Whether a cancellation has been received.
    pub fn is_cancelled(&self) -> bool {
        was_cancelled(self.begun)
    }

    /// Like [`Self::is_cancelled`]. If `false`, `waker` is woken on cancellation.
    pub fn wake_when_cancelled(&self, waker: &Waker) -> bool {
        let Some(executor) = EXECUTOR.get() else { return false };
        executor.waiters.wake_when_cancelled(self.begun, waker)
    }
}

/// When a blocked task started, and when it blocked, by the cell's clock.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pause {
    started_us: u64,
    since_us: u64,
}

/// The state of a task that moves with it from thread to thread.
#[derive(Default)]
pub(super) struct TaskLocals {
    place: u32,
    calls: Calls,
    awaited: BTreeSet<Awaited>,
    watched: BTreeSet<Awaited>,
}

impl Current {
    /// Sets up this thread to resume a suspended task in `lane`.
    pub(super) fn restore(active: &Arc<ActiveLoad>, lane: u32, locals: TaskLocals) -> Rc<Self> {
        let current = Self::enter(active, lane);
        let TaskLocals { place, calls, awaited, watched } = locals;
        current.place.set(place);
        current.waited.set(true);
        current.calls.replace(calls);
        current.awaited.replace(awaited);
        current.watched.replace(watched);
        current
    }

    /// The missing outcomes that the task's futures await. Outcomes that it only polled for, or no longer wants, are excluded:
    /// for those it keeps its lane and its timeout keeps running.
    pub(super) fn awaits(&self, executor: &Executor) -> Vec<Awaited> {
        executor.waiters.awaited_of(&mut self.awaited.borrow_mut())
    }

    /// Prepares the task to block. `wake` must end the wait; it is called if the task is cancelled.
    fn pause(&self, executor: &Executor, wake: Wake) -> Result<Pause, TaskCallError> {
        if !executor.waiters.park(self.begun(), wake) {
            return Err(TaskCallError::Cancelled);
        }
        let started_us = executor.cell.started_us(self.lane.get());
        Ok(Pause { started_us, since_us: monotonic_us() })
    }

    /// Suspends the task on `on` and detaches it from this thread, which keeps its lane. Returns the state for resuming it.
    ///
    /// # Errors
    /// The task was cancelled, or the reader thread cannot be started.
    pub(super) fn set_aside(
        &self,
        executor: &Arc<Executor>,
        on: Vec<Awaited>,
        wake: Wake,
    ) -> Result<(Pause, TaskLocals), TaskCallError> {
        let (task, lane) = (self.begun(), self.lane.get());
        let pause = self.pause(executor, wake)?;
        let on = self.names_of(executor, on);
        if executor.set_aside(&self.active, lane, self.waited.get(), task, on).is_err() {
            executor.waiters.unpark(task);
            return Err(TaskCallError::NoThread);
        }
        self.waited.set(true);
        let (calls, awaited) = (self.calls.take(), self.awaited.take());
        let watched = self.watched.take();
        Ok((pause, TaskLocals { place: task.place, calls, awaited, watched }))
    }

    /// Resumes the task in `lane`.
    ///
    /// # Errors
    /// The task was cancelled.
    pub(super) fn resume(
        &self,
        executor: &Executor,
        lane: u32,
        pause: Pause,
    ) -> Result<(), TaskCallError> {
        self.lane.set(lane);
        let task = self.begun();
        // Time spent blocked does not count towards the timeout.
        let started_us = match pause.started_us {
            0 => 0,
            started => started.saturating_add(monotonic_us() - pause.since_us),
        };
        let Begun { sequence, place: index } = task;
        crate::stacks::enter(&executor.cell, lane);
        executor.cell.go_on(lane, Running { sequence, index, started_us });
        executor.outcomes.say(FromExecutor::Resumed { task });
        self.in_vain.set(None);
        if executor.waiters.unpark(task) { Ok(()) } else { Err(TaskCallError::Cancelled) }
    }
}
