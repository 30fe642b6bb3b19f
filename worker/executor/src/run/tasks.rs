//! A running task's interface to the cluster: submitting calls and waiting for their outcomes.
//!
//! A task that waits *blocks*. The executor then sends the finished outcomes of the task's load
//! (its range of tasks), gives up the rest of the load, and tells the worker. The thread frees its
//! lane, the permit to run tasks. The task's own outcome is sent later, separately. After the first
//! block, a dedicated thread reads the worker's messages, because all other threads may be busy.
//!
//! Killing a process also kills its blocked tasks, so the worker avoids it. A task with a timeout
//! runs in another process, as long as the worker may start more. A cancelled task that does not
//! stop gets more time if other tasks have started in its process.

mod calls;
mod waits;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::{Duration, Instant};

pub use allhands_calls::running::TaskCallError;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::id::{AttemptId, BatchId, JobId, TaskId};
use allhands_common::options::Inputs;
use allhands_common::range::TaskRange;
use allhands_common::wire::executor::{FromExecutor, StartedTaskRef};
use allhands_common::wire::log_filter::FilterQuestion;
use allhands_common::wire::note::Line;
use allhands_os::cell::{Running, monotonic_us};
use allhands_os::own_threads;
use bytes::Bytes;

use super::lanes::ActiveLoad;
use super::seats::{Seat, TaskGuard};
use super::threads::Executor;
use super::waiters::{OnOutcome, OnTaskEnd, WaitId, WaiterId, WakeFn};

pub use crate::call_batch::CallBatch;
use crate::workspace;
pub(super) use calls::{TaskCalls, has_only_submitted, has_unseen_forwarder};
pub(crate) use calls::{record_request, watch_forwarder};
pub use calls::{requeue_unfinished, submit, take_calls_to_check};
pub use waits::yielding;
pub use waits::{block, block_while};

/// How long a task may poll for a missing outcome before it yields its lane.
const POLL_TIME_MAX: Duration = Duration::from_millis(20);

/// The executor of this process.
static EXECUTOR: OnceLock<Arc<Executor>> = OnceLock::new();

/// The task that this thread is running.
pub(super) struct CurrentTask {
    seat: Arc<Seat>,
    index_in_load: Cell<u32>,
    /// The lane that the thread holds between tasks. While a task runs the lane can change, and
    /// `seat` has the current one.
    lane: Cell<u32>,
    /// Whether the executor itself is polling the task's future, and so can suspend the task if it
    /// awaits an outcome.
    is_polled_by_executor: Cell<bool>,
}

/// A reference to a running task, for any thread that acts for it.
#[derive(Clone)]
pub(crate) struct TaskHandle {
    seat: Arc<Seat>,
    index_in_load: u32,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<CurrentTask>>> = const { RefCell::new(None) };
    /// The task whose context this thread has entered.
    static ENTERED_TASK: RefCell<Option<TaskHandle>> = const { RefCell::new(None) };
}

/// Makes `executor` available to the tasks of this process.
pub(super) fn set_executor(executor: &Arc<Executor>) {
    _ = EXECUTOR.set(Arc::clone(executor));
}

pub(super) fn executor() -> Option<&'static Arc<Executor>> {
    EXECUTOR.get()
}

/// Sends `question` to the program, from any thread. Returns `false` if no answer can come.
pub(crate) fn ask_program(question: FilterQuestion) -> bool {
    EXECUTOR.get().is_some_and(|executor| executor.ask_program(question))
}

impl CurrentTask {
    /// Sets up this thread to run tasks of `active` in `lane`.
    pub(super) fn enter(active: &Arc<ActiveLoad>, lane: u32, executor: &Executor) -> Rc<Self> {
        let seat = Seat::new(active, lane);
        executor.seats.add(&seat);
        Self::restore(&TaskHandle { seat, index_in_load: 0 }, lane)
    }

    /// Sets up this thread to resume a suspended task in `lane`.
    pub(super) fn restore(task: &TaskHandle, lane: u32) -> Rc<Self> {
        let TaskHandle { seat, index_in_load } = task.clone();
        let current = Rc::new(Self {
            seat,
            index_in_load: index_in_load.into(),
            lane: lane.into(),
            is_polled_by_executor: false.into(),
        });
        CURRENT.set(Some(Rc::clone(&current)));
        current
    }

    /// Undoes [`Self::enter`]. A suspended task keeps the seat.
    pub(super) fn leave(&self, executor: &Executor) {
        if CURRENT.take().is_some() {
            executor.seats.remove(&self.seat);
        }
    }

    /// Marks the task at index `place` of the load as running.
    #[inline]
    pub(super) fn begin(&self, place: u32) {
        self.index_in_load.set(place);
        self.seat.begin(place);
    }

    /// Ends the task. Returns whether it has ever blocked, in which case its outcome is reported
    /// separately from its load.
    #[inline]
    pub(super) fn end(&self, executor: &Arc<Executor>) -> bool {
        self.seat.end(executor, self.index_in_load.get()).map(|lane| self.lane.set(lane)).is_some()
    }

    /// Calls `poll`, which polls the task's future, with `is_polled_by_executor` set.
    pub(super) fn with_polling_flag<R>(&self, poll: impl FnOnce() -> R) -> R {
        /// Restores the flag's previous value, even after a panic.
        struct Restore<'a>(&'a Cell<bool>, bool);
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                self.0.set(self.1);
            }
        }
        let _restore =
            Restore(&self.is_polled_by_executor, self.is_polled_by_executor.replace(true));
        poll()
    }

    /// The lane that this thread holds. The value is valid only after the task has ended or was
    /// suspended.
    pub(super) fn lane(&self) -> u32 {
        self.lane.get()
    }

    pub(super) fn id(&self) -> StartedTaskRef {
        StartedTaskRef {
            load_sequence: self.active_load().load.sequence,
            position: self.index_in_load.get(),
        }
    }

    /// The load that the task belongs to.
    pub(super) fn active_load(&self) -> &Arc<ActiveLoad> {
        &self.seat.active_load
    }

    pub(super) fn handle(&self) -> TaskHandle {
        TaskHandle { seat: Arc::clone(&self.seat), index_in_load: self.index_in_load.get() }
    }

    fn lock<'a>(&'a self, executor: &'a Arc<Executor>) -> TaskGuard<'a> {
        self.seat.lock(executor, self.index_in_load.get())
    }

    /// The missing outcomes that the task's futures await. Outcomes that it only polled for, or no
    /// longer wants, are excluded: for those it keeps its lane and its timeout keeps running.
    pub(super) fn awaited_outcomes(&self, executor: &Arc<Executor>) -> Vec<Awaited> {
        executor.waiters.retain_awaited(&mut self.lock(executor).state.awaited)
    }

    /// Suspends the task on `on` and detaches it from this thread, which keeps its lane.
    ///
    /// # Errors
    /// The task was cancelled, or the reader thread cannot be started.
    pub(super) fn suspend_future(
        &self,
        executor: &Arc<Executor>,
        on: Vec<Awaited>,
        wake: WakeFn,
    ) -> Result<WaitId, TaskCallError> {
        let (wait, lane) = self.lock(executor).suspend_future(on, wake)?;
        self.lane.set(lane);
        CURRENT.set(None);
        Ok(wait)
    }

    /// Resumes the suspended task on this thread. If it was cancelled, it finds out at its await
    /// point.
    pub(super) fn resume(&self, executor: &Arc<Executor>, wait: WaitId) {
        _ = self.lock(executor).end_wait(wait, Some(self.lane()));
    }

    /// Calls `work`, whose time does not count towards the task's timeout.
    pub(super) fn run_without_timeout<R>(
        &self,
        executor: &Arc<Executor>,
        work: impl FnOnce() -> R,
    ) -> R {
        stop_timeout();
        let done = work();
        let guard = self.lock(executor);
        let StartedTaskRef { load_sequence, position: index } = guard.task;
        let running = Running { sequence: load_sequence, index, started_us: monotonic_us() };
        if let Some(lane) = guard.lane() {
            executor.cell.set_running(lane, running);
        }
        done
    }
}

/// The inputs' digest of the call for which this thread acts. That of the process may be another
/// call's.
pub fn inputs_digest() -> Option<[u8; 32]> {
    let task = TaskHandle::of_thread().ok()?;
    task.seat.active_load.load.options().surroundings.inputs_digest
}

impl TaskHandle {
    pub(crate) fn inputs(&self) -> &Inputs {
        &self.seat.active_load.load.options().inputs
    }

    pub(crate) fn workspace_task(&self) -> workspace::Task<'_> {
        self.seat.active_load.load.workspace_task(self.index_in_load)
    }

    /// The task of a process that runs one at a time, for any of its threads.
    pub(crate) fn only_running() -> Option<Self> {
        Self::possible_owners_of_thread(EXECUTOR.get()?).pop()
    }

    /// The task for which this thread acts, or else all that may have started the thread.
    pub(super) fn possible_owners_of_thread(executor: &Executor) -> Vec<Self> {
        let to_handle = |(seat, index_in_load)| Self { seat, index_in_load };
        match Self::current_or_entered() {
            Some(task) => vec![task],
            None => executor.seats.running_tasks(usize::MAX).into_iter().map(to_handle).collect(),
        }
    }

    /// Reports that the task fails with `message`, although it still runs. Returns `false` if it
    /// does not.
    pub(super) fn refuse(&self, message: &str, executor: &Executor) -> bool {
        let Ok(has_blocked) = self.lock_if_running().map(|guard| guard.has_blocked()) else {
            return false;
        };
        self.seat.active_load.load.report_refusal(self.id(), message, has_blocked, executor);
        true
    }

    /// The task that this thread runs, or whose context it has entered.
    fn current_or_entered() -> Option<Self> {
        current().map(|current| current.handle()).or_else(|| ENTERED_TASK.with_borrow(Clone::clone))
    }

    pub(crate) fn id(&self) -> StartedTaskRef {
        let load_sequence = self.seat.active_load.load.sequence;
        StartedTaskRef { load_sequence, position: self.index_in_load }
    }

    /// Finds the task for which this thread acts: the task that it runs, the task whose context it
    /// has entered, or the only task that could have started it.
    pub(crate) fn of_thread() -> Result<Self, TaskCallError> {
        if let Some(named) = Self::current_or_entered() {
            return Ok(named);
        }
        let executor = EXECUTOR.get().filter(|executor| executor.is_native);
        let executor = executor.ok_or(TaskCallError::AnotherThread)?;
        if own_threads::is_own() {
            return Err(TaskCallError::UnknownTask);
        }
        let (seat, index_in_load) =
            executor.seats.find_thread_owner(!executor.has_several_lanes())?;
        Ok(Self { seat, index_in_load })
    }

    fn lock_if_running(&self) -> Result<TaskGuard<'_>, TaskCallError> {
        self.seat.lock_if_running(
            EXECUTOR.get().ok_or(TaskCallError::AnotherThread)?,
            self.index_in_load,
        )
    }

    /// The earlier of the task's deadline and the current expiry of its timeout.
    fn deadline(&self) -> Option<Instant> {
        let deadline = self.seat.active_load.load.deadline(self.index_in_load);
        self.timeout_at().into_iter().chain(deadline).min()
    }

    /// When the task's timeout expires. The worker uses the same clock.
    fn timeout_at(&self) -> Option<Instant> {
        let timeout = Duration::from_millis(self.seat.active_load.load.timeout_ms()?);
        Instant::now().checked_add(timeout.saturating_sub(self.lock_if_running().ok()?.run_time()))
    }
}

impl fmt::Debug for TaskHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.seat.active_load.load.task(self.index_in_load).fmt(f)
    }
}

/// The task that this thread runs.
fn current() -> Option<Rc<CurrentTask>> {
    CURRENT.with_borrow(Clone::clone)
}

/// The seat of the task that this thread runs, if the history would show which item it is at.
pub(super) fn current_seat() -> Option<(Arc<Seat>, StartedTaskRef)> {
    let current = current().filter(|current| current.active_load().load.records_history())?;
    let executor = EXECUTOR.get()?;
    executor.slow_calls.watch(executor);
    Some((Arc::clone(&current.seat), current.id()))
}

/// Calls `act` with the task for which this thread acts. The task cannot end meanwhile.
fn with_task<R>(act: impl FnOnce(&mut TaskGuard<'_>) -> R) -> Result<R, TaskCallError> {
    Ok(act(&mut TaskHandle::of_thread()?.lock_if_running()?))
}

/// Whether this thread's task may return `Pending` for an outcome. `false` if the awaiting future
/// is polled by the task's own runtime, or was spawned on this thread: then the thread itself must
/// block.
///
/// # Errors
/// No task runs on this thread, or it was cancelled.
pub fn is_polled_by_executor() -> Result<bool, TaskCallError> {
    if was_cancelled(owning_task()?) {
        return Err(TaskCallError::Cancelled);
    }
    Ok(current().is_some_and(|current| current.is_polled_by_executor.get()))
}

/// The task for which this thread acts.
///
/// # Errors
/// The task cannot be determined, or has ended.
pub fn owning_task() -> Result<StartedTaskRef, TaskCallError> {
    with_task(|guard| guard.task)
}

/// The job of the task for which this thread acts.
pub fn job() -> Option<JobId> {
    with_task(|guard| guard.seat.active_load.load.job()).ok()
}

/// Whether the task that this thread runs has been cancelled.
pub(crate) fn is_current_cancelled() -> bool {
    current().is_some_and(|current| was_cancelled(current.id()))
}

/// Whether a cancellation of `task` has been received.
fn was_cancelled(task: StartedTaskRef) -> bool {
    EXECUTOR.get().is_some_and(|executor| executor.waiters.was_cancelled(task))
}

/// Returns the outcome of `task`, if the worker sent it along with the current task's arguments.
pub fn outcome_sent_with_load(task: TaskId) -> Option<Bytes> {
    let handle = TaskHandle::current_or_entered()?;
    let outcome = handle.seat.active_load.load.inputs().awaited_outcome(task)?;
    // It may have been sent for another task of the load, so that this one lacks its files.
    let awaited = Awaited { task, follow: false };
    let given = OutcomeReply { awaited, first_task_index: task.index, outcome: outcome.into() };
    let received = workspace::current().and_then(|workspace| {
        workspace.expect_outcomes(handle.workspace_task(), task.batch);
        workspace.receive_outputs(&given)
    });
    Some(received.unwrap_or(given).outcome.bytes)
}

/// Registers a callback for an outcome. The outcome arrives only while a task of this process waits
/// for it.
pub fn subscribe(by: WaiterId, of: Awaited, callback: OnOutcome) {
    if let Some(workspace) = workspace::current()
        && let Ok(task) = TaskHandle::of_thread()
    {
        workspace.expect_outcomes(task.workspace_task(), of.task.batch);
    }
    subscribe_with_files(by, of, callback);
}

/// Like [`subscribe`], but the outcome's files are not unpacked for this thread's task.
pub(super) fn subscribe_with_files(by: WaiterId, of: Awaited, callback: OnOutcome) {
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.subscribe(by, of, callback);
    }
}

/// Removes the callback that `by` registered with [`subscribe`].
pub fn unsubscribe(by: WaiterId, of: Awaited) {
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.unsubscribe(by, of);
    }
}

/// A guard that marks outcomes as awaited by a task's futures.
#[derive(Debug)]
pub struct AwaitGuard(Vec<Awaited>);

/// Marks these outcomes as awaited by futures of this thread's task.
pub fn mark_awaited(of: impl Into<Vec<Awaited>>) -> AwaitGuard {
    let of = of.into();
    if let Some(executor) = EXECUTOR.get() {
        executor.waiters.add_awaiter(&of);
    }
    if let (Some(current), Some(executor)) = (current(), EXECUTOR.get()) {
        current.lock(executor).state.awaited.extend(of.iter().copied());
    }
    AwaitGuard(of)
}

impl Drop for AwaitGuard {
    fn drop(&mut self) {
        if let Some(executor) = EXECUTOR.get() {
            executor.waiters.remove_awaiter(&self.0);
        }
    }
}

/// Has the worker deliver a requested outcome even while this thread's task does not wait for it.
/// `at_end` is called when the task ends.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn watch(of: Awaited, at_end: OnTaskEnd) -> Result<(), TaskCallError> {
    with_task(|guard| {
        guard.executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
        guard.executor.waiters.on_task_end(guard.task, at_end);
        guard.watch(vec![of]);
        Ok(())
    })?
}

/// Like [`watch`] for many outcomes, without a callback.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn watch_all(of: Vec<Awaited>) -> Result<(), TaskCallError> {
    with_task(|guard| {
        guard.executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
        guard.watch(of);
        Ok(())
    })?
}

/// Forgets that these outcomes are watched, so that a later [`watch`] requests them again.
pub fn unwatch(of: impl Iterator<Item = Awaited>) {
    _ = with_task(|guard| {
        for of in of {
            guard.state.watched.remove(&of);
        }
    });
}

/// Checks for a requested outcome without blocking: either it is delivered, or `not_yet` is called.
/// The task keeps its lane.
///
/// # Errors
/// No task runs on this thread, or the reader thread cannot be started.
pub fn poll_outcome(awaited: Awaited, not_yet: WakeFn) -> Result<(), TaskCallError> {
    with_task(|TaskGuard { executor, .. }| {
        executor.start_reader().map_err(|_| TaskCallError::NoThread)?;
        executor.waiters.add_poll(awaited, not_yet);
        executor.outcomes.send_message(FromExecutor::Poll { awaited });
        Ok(())
    })?
}

/// Records an unsuccessful [`poll_outcome`]. Returns `true` if the task has polled for so long that
/// it should yield: the call that it polls may need its slot.
pub fn record_failed_poll() -> bool {
    let since = with_task(|guard| *guard.state.polling_since.get_or_insert_with(Instant::now));
    since.is_ok_and(|since| since.elapsed() >= POLL_TIME_MAX)
}

/// Cancels those of `tasks` that have not ended.
pub fn cancel(batch: BatchId, tasks: TaskRange) {
    if let Some(executor) = EXECUTOR.get() {
        executor.outcomes.send_message(FromExecutor::Cancel { batch, tasks });
    }
}

/// Ends this executor after the task that runs on its main thread. Its other tasks go to another
/// executor.
///
/// If the main thread is waiting for a message from the worker, it notices only when a signal
/// interrupts that wait.
pub fn retire() {
    if let Some(executor) = EXECUTOR.get().filter(|executor| executor.lanes.has_main_thread()) {
        executor.lanes.stop();
    }
}

/// Tells the worker whether this process imports a module, which makes no task slow.
pub fn set_importing(is_importing: bool) {
    if let Some(executor) = EXECUTOR.get() {
        executor.cell.set_importing(is_importing);
    }
}

/// Stops the timeout of this thread's task: it has returned, and storing its value does not count.
pub(super) fn stop_timeout() {
    _ = with_task(|guard| guard.lane().map(|lane| guard.executor.cell.stop_timeout_clock(lane)));
}

/// The task that runs on this thread, or whose context the thread has [entered](TaskToken::enter).
pub fn current_token() -> Option<TaskToken> {
    let handle = TaskHandle::current_or_entered()?;
    let load = &handle.seat.active_load.load;
    Some(TaskToken {
        started_task: handle.id(),
        task: load.task(handle.index_in_load),
        first_run: load.first_run(handle.index_in_load),
        attempt: load.attempt(),
        job: load.job(),
        deadline: handle.deadline(),
        handle,
    })
}

/// Sends `line` for the task that this thread acts for, or for the only task that can have started
/// the thread. Returns `false` if the line may not arrive, because there is no such task.
pub(crate) fn log_for_thread(line: &Line) -> bool {
    let Some(executor) = EXECUTOR.get() else { return false };
    if let Some(task) = TaskHandle::current_or_entered() {
        executor.notes.push_line(executor, task.id(), line.clone());
        return true;
    }
    if own_threads::is_own() || executor.notes.is_inherited() {
        return false;
    }
    let Ok([(seat, index_in_load)]) = <[_; 1]>::try_from(executor.seats.running_tasks(2)) else {
        return false;
    };
    let task = TaskHandle { seat, index_in_load };
    executor.notes.push_line(executor, task.id(), line.clone());
    // The worker drops the lines of a task that has ended meanwhile.
    task.seat.is_running(index_in_load)
}

/// Sends the lines that this process has buffered.
pub(crate) fn flush_lines() {
    if let Some(executor) = EXECUTOR.get() {
        executor.notes.flush_lines(executor);
    }
}

/// Prints a notice on the standard error of the program whose task this thread acts for.
pub fn print_notice(text: &str) {
    let line = Line::notice(text);
    if let (Ok(task), Some(executor)) = (owning_task(), EXECUTOR.get()) {
        executor.notes.push_line(executor, task, line);
    }
}

/// Tells the program that this thread's task has a call for which its end must not wait.
pub(crate) fn report_abandoned_call() {
    if let (Ok(task), Some(executor)) = (owning_task(), EXECUTOR.get()) {
        executor.notes.report_abandoned_call(executor, task);
    }
}

/// Which task of this process runs on this thread.
pub fn current_id() -> Option<StartedTaskRef> {
    CURRENT.with_borrow(|current| current.as_ref().map(|current| current.id()))
}

/// Whether the task of this thread has called others.
pub(super) fn has_made_calls() -> bool {
    with_task(|guard| !guard.state.calls.is_empty()).unwrap_or(false)
}

/// A handle on a running task of this process.
#[derive(Debug, Clone)]
pub struct TaskToken {
    pub started_task: StartedTaskRef,
    pub task: TaskId,
    /// The id that the task had when it first ran. It differs from `task` only in a rerun.
    pub first_run: TaskId,
    pub attempt: AttemptId,
    pub job: JobId,
    /// When the task will be ended if it still runs, as known when the token was made.
    pub deadline: Option<Instant>,
    handle: TaskHandle,
}

impl TaskToken {
    /// Calls `work`, during which this thread acts for the task.
    pub fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        /// Restores the previous task, even after a panic.
        struct Restore(Option<TaskHandle>);
        impl Drop for Restore {
            fn drop(&mut self) {
                ENTERED_TASK.set(self.0.take());
            }
        }
        let _restore = Restore(ENTERED_TASK.replace(Some(self.handle.clone())));
        work()
    }

    /// Sends a log line.
    pub fn log(&self, line: Line) {
        if let Some(executor) = EXECUTOR.get() {
            executor.notes.push_line(executor, self.started_task, line);
        }
    }

    /// Gives the program a warning, unless it has had one on this `subject`.
    pub fn warn(&self, subject: &str, text: &str) {
        self.log(Line::warning(subject, text));
    }

    /// The display name of the task's function, if its batch has only one.
    pub fn label(&self) -> &str {
        self.handle.seat.active_load.load.functions().first_label()
    }

    /// Reports progress.
    pub fn progress(&self, done: u64, total: u64) {
        if let Some(executor) = EXECUTOR.get() {
            executor.notes.set_progress(executor, self.started_task, done, total);
        }
    }

    /// Cancels the task's job, or one group of it.
    pub fn cancel_job(&self, group: Option<String>, reason: String) {
        if let Some(executor) = EXECUTOR.get() {
            executor.outcomes.send_message(FromExecutor::CancelJob {
                requester: self.started_task,
                group,
                reason,
            });
        }
    }

    /// Starts listening for the task's cancellation.
    pub fn listen_for_cancel(&self) {
        if let Some(executor) = EXECUTOR.get() {
            executor.listen_for_cancel();
        }
    }

    /// Whether a cancellation has been received.
    pub fn is_cancelled(&self) -> bool {
        was_cancelled(self.started_task)
    }

    /// Like [`Self::is_cancelled`]. If `false`, `waker` is woken on cancellation.
    pub fn wake_when_cancelled(&self, waker: &Waker) -> bool {
        let Some(executor) = EXECUTOR.get() else { return false };
        executor.waiters.wake_when_cancelled(self.started_task, waker)
    }
}
