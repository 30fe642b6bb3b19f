//! What the task on this thread knows of itself, and how it waits for other tasks.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Instant;

use allhands_calls::caller_span::CallerSpan;
use allhands_calls::context;
use allhands_calls::promise::signal::Signal;
use allhands_calls::running::{TaskCallError, initializer};
use allhands_common::execution::Awaited;
use allhands_common::id::{AttemptId, JobId, TaskId};
use allhands_common::wire::note::{Line, Note, TaskMessage};

use crate::batch::{CallRecord, CallerId, Origin};
use crate::cancellation::Cancellation;
use crate::load::{Load, Repeat};
use crate::pool::Pool;

/// A pool has one job.
const JOB: JobId = JobId(1);

enum Current {
    /// This thread runs a load.
    Load(Arc<Pool>, Arc<Load>),
    /// This thread works for a task of another thread.
    Entered(TaskToken),
}

thread_local! {
    static CURRENT: RefCell<Option<Current>> = const { RefCell::new(None) };
    static IS_TASK: Cell<bool> = const { Cell::new(false) };
    static IS_PROGRAM: Cell<bool> = const { Cell::new(false) };
    /// Set while the future of this thread's task is polled: whether it waits for a `Parallel`.
    static AWAITS_PARALLEL: Cell<Option<bool>> = const { Cell::new(None) };
    /// Has a reference for each future of this thread that waits for executions.
    static AWAITS: Arc<()> = Arc::default();
}

/// Restores what a thread has worked for before.
struct Restore(Option<Current>);

impl Restore {
    fn after(current: Current) -> Self {
        IS_TASK.set(true);
        Self(CURRENT.replace(Some(current)))
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        IS_TASK.set(self.0.is_some());
        drop(CURRENT.replace(self.0.take()));
    }
}

pub(crate) fn run_load(pool: &Arc<Pool>, load: &Arc<Load>) -> Option<Repeat> {
    let batch = &load.work.calls.batch;
    let _restore = Restore::after(Current::Load(Arc::clone(pool), Arc::clone(load)));
    context::set(&batch.context, batch.id);

    let repeat = CallerSpan::enter(batch.caller_span.as_deref(), || {
        let initializer = batch.settings.initializer.as_ref();
        let prepared = initializer.map_or(Ok(()), |it| initializer::run(it, batch.id, || ()));

        // The task may have been cancelled meanwhile.
        if initializer.is_some() && load.progress.lock().is_abandoned {
            return None;
        }

        // The initializer's time is not the task's.
        if batch.policy().timeout_ms.is_some() {
            pool.update(|scheduler| scheduler.start_timeout(load.id));
        }
        load.run(&prepared)
    });
    context::clear();
    repeat
}

/// Whether this thread works for a task.
#[inline]
pub fn is_running() -> bool {
    IS_TASK.get()
}

/// Notes that this thread runs `main` or a test, so that no task has started it.
pub fn mark_program_thread() {
    IS_PROGRAM.set(true);
}

pub fn is_program_thread() -> bool {
    IS_PROGRAM.get()
}

/// The task that this thread works for.
pub fn current_token() -> Option<TaskToken> {
    if !is_running() {
        return None;
    }

    // The cell is gone while the thread ends.
    let token = CURRENT.try_with(|current| match current.borrow().as_ref()? {
        Current::Load(pool, load) => Some(TaskToken::new(pool, load)),
        Current::Entered(token) => Some(token.clone()),
    });
    token.ok()?
}

/// Who makes the calls of this thread.
pub(crate) fn origin(token: Option<&TaskToken>) -> Origin {
    static THREADS: AtomicU64 = AtomicU64::new(0);
    thread_local! {
        static NUMBER: u64 = THREADS.fetch_add(1, Ordering::Relaxed);
    }

    match token {
        Some(token) => {
            let parent = &token.load.work.calls.batch;
            Origin {
                caller: Some(CallerId::Task(token.first_run)),
                depth: parent.origin.depth + 1,
                priority: Some(parent.priority()),
            }
        }
        None if IS_PROGRAM.get() => Origin::default(),
        None => {
            Origin { caller: Some(CallerId::Thread(NUMBER.with(|it| *it))), ..Origin::default() }
        }
    }
}

/// One try of a task.
#[derive(Debug, Clone)]
pub struct TaskToken {
    /// The task's id.
    pub first_run: TaskId,
    pub attempt: AttemptId,
    pub job: JobId,
    /// The first of the task's limits on time.
    pub deadline: Option<Instant>,
    pool: Arc<Pool>,
    load: Arc<Load>,
    cancellation: Arc<Cancellation>,
    pub(crate) record: Option<Arc<CallRecord>>,
}

impl TaskToken {
    fn new(pool: &Arc<Pool>, load: &Arc<Load>) -> Self {
        let mut progress = load.progress.lock();
        let cancellation = Arc::clone(progress.cancellation.get_or_insert_default());
        if progress.is_abandoned {
            cancellation.set(TaskCallError::Cancelled);
        }

        let calls = &load.work.calls;
        if calls.batch.policy().retries > 0 && progress.record.is_none() {
            progress.record = Some(CallRecord::after(load.work.earlier_calls.as_deref()).into());
        }

        let limits = [progress.times_out_at, calls.deadline(), calls.batch.deadline()];
        Self {
            first_run: calls.batch.task(progress.left.start),
            attempt: load.attempt(),
            job: JOB,
            deadline: limits.into_iter().flatten().min(),
            pool: Arc::clone(pool),
            load: Arc::clone(load),
            cancellation,
            record: progress.record.clone(),
        }
    }

    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Lets this thread work for the task.
    pub fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        let _restore = Restore::after(Current::Entered(self.clone()));
        work()
    }

    pub fn log(&self, line: Line) {
        self.say(TaskMessage::Line(line));
    }

    pub fn progress(&self, done: u64, total: u64) {
        self.say(TaskMessage::Progress { done, total });
    }

    fn say(&self, said: TaskMessage) {
        self.pool.tell_listeners(&Note { task: self.first_run, attempt: self.attempt, said });
    }

    /// Cancels the calls in `group`, or else the whole job.
    pub fn cancel_job(&self, group: Option<String>, reason: String) {
        self.pool.cancel(group.as_deref(), &reason);
    }

    /// Does nothing: a task hears of its cancellation anyway.
    pub const fn listen_for_cancel(&self) {}

    pub fn is_cancelled(&self) -> bool {
        self.refusal() == Some(TaskCallError::Cancelled)
    }

    /// Why the task can make no more calls.
    pub(crate) fn refusal(&self) -> Option<TaskCallError> {
        self.cancellation.reason()
    }

    /// Registers `waker`, and returns whether the task is cancelled already.
    pub fn wake_when_cancelled(&self, waker: &Waker) -> bool {
        self.cancellation.wake_when_set(waker) == Some(TaskCallError::Cancelled)
    }
}

/// The task of this thread has no slot for as long as this lives.
pub(crate) struct Wait(TaskToken);

impl Wait {
    pub(crate) fn begin() -> Option<Self> {
        let token = current_token()?;
        token.pool.update(|scheduler| scheduler.begin_wait(token.load.id, Instant::now()));
        Some(Self(token))
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let Self(token) = self;
        if let Some(has_slot) = token.pool.update(|scheduler| scheduler.end_wait(token.load.id)) {
            has_slot.wait(None);
        }
    }
}

/// Blocks until `signal` is set, which happens when one of the `awaited` outcomes arrives. Returns
/// `false` if `deadline` passes first.
///
/// # Errors
/// The task of this thread is cancelled, or has ended.
pub fn park(
    signal: &Arc<Signal>,
    awaited: impl FnOnce() -> Vec<Awaited>,
    deadline: Option<Instant>,
) -> Result<bool, TaskCallError> {
    let Some(token) = current_token() else {
        if !IS_PROGRAM.get() {
            note_awaited(None, &awaited());
        }
        return Ok(signal.wait(deadline));
    };

    if let Some(reason) = token.cancellation.wake_when_set(&Waker::from(Arc::clone(signal))) {
        return Err(reason);
    }
    note_awaited(Some(&token), &awaited());

    let _wait = Wait::begin();
    Ok(signal.wait(deadline))
}

/// Tells the pools of the `awaited` calls that this thread may hold up a slot until they have run.
fn note_awaited(token: Option<&TaskToken>, awaited: &[Awaited]) {
    let Some(caller) = origin(token).caller else { return };
    let tasks = || awaited.iter().map(|awaited| awaited.task);
    let pools = token.map_or_else(Pool::all, |token| vec![Arc::clone(&token.pool)]);

    for pool in pools {
        pool.update(|scheduler| scheduler.note_awaited(caller, tasks()));
    }
}

/// Notes that this thread looks whether `awaited` has ended. A task may do so in a loop, and so
/// never free its slot.
pub fn note_polled(awaited: Awaited) {
    let token = current_token();
    note_awaited(token.as_ref(), &[awaited]);

    if let Some(token) = token {
        token.pool.update(|scheduler| scheduler.open_spare_slot());
    }
}

/// Marks that a future of this thread's task waits for executions.
#[derive(Debug)]
pub struct AwaitGuard {
    _count: Arc<()>,
}

pub fn mark_awaited() -> AwaitGuard {
    AwaitGuard { _count: AWAITS.with(Arc::clone) }
}

/// Notes that a future of this thread waits for a `Parallel`.
pub(crate) fn mark_parallel_awaited() {
    AWAITS_PARALLEL.set(AWAITS_PARALLEL.get().map(|_| true));
}

/// Whether the task's slot is freed if a future that is polled now waits for other tasks.
pub fn is_polled_by_pool() -> bool {
    AWAITS_PARALLEL.get().is_some()
}

/// Wraps the future of a task, which then has no slot while it waits for other tasks.
pub fn yielding<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let mut wait = None;

    poll_fn(move |context| {
        drop(wait.take());

        let outer = AWAITS_PARALLEL.replace(Some(false));
        let polled = Pin::new(&mut future).poll(context);
        let awaits_parallel = AWAITS_PARALLEL.replace(outer) == Some(true);

        if polled.is_pending() && (awaits_parallel || AWAITS.with(Arc::strong_count) > 1) {
            wait = Wait::begin();
        }
        polled
    })
}
