//! The threads of a pool, and the lock around its scheduler.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use allhands_calls::promise::wait_cell::Waiter;
use allhands_calls::running::{panics, program};
use allhands_calls::submission::BatchingKey;
use allhands_calls::task_log;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, ClusterId};
use allhands_common::wire::note::{Note, TaskMessage};
use allhands_portable::sync::{Condvar, Mutex, MutexGuard};

use crate::action::Action;
use crate::batch::{Batch, Calls, Reader, Settings};
use crate::load::{Load, Repeat};
use crate::scheduler::Scheduler;

/// The stack of a task, as large as that of `main` on Linux.
const STACK_BYTES: usize = 8 << 20;

/// How long a thread keeps the arguments that it has decoded for a batch without ready tasks.
const DECODED_ARGUMENTS_TIME: Duration = Duration::from_millis(200);

/// How often slow loads and the open segments of a `Parallel` are looked at.
pub(crate) const TICK: Duration = Duration::from_millis(4);

static POOLS: Mutex<Vec<Weak<Pool>>> = Mutex::new(Vec::new());

/// Runs a load on this thread.
pub(crate) type RunLoad = fn(&Arc<Pool>, &Arc<Load>) -> Option<Repeat>;

type KnownSettings = (Box<dyn BatchingKey>, Arc<Settings>);

/// Runs calls on threads of this process.
#[derive(Debug)]
pub struct Pool {
    id: ClusterId,
    slots: u32,
    run_load: RunLoad,
    state: Mutex<State>,
    has_work: Condvar,
    pub(crate) wake_clock: Condvar,
    /// Notified when all actions are done, while somebody waits for calls to end.
    pub(crate) has_changed: Condvar,
    batches_opened: AtomicU64,
    /// The settings of the latest single calls.
    pub(crate) known_settings: Mutex<Vec<KnownSettings>>,
    listeners: Mutex<Vec<SyncSender<Note>>>,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) scheduler: Scheduler,
    /// The batches whose open segment must be looked at.
    pub(crate) polled: BTreeSet<BatchId>,
    /// Until when the clock sleeps. `None` is for ever.
    pub(crate) clock_wakes_at: Option<Instant>,
    pub(crate) is_clock_ticking: bool,
    /// Whether a thread is doing the scheduler's actions. One at a time does, to keep their order.
    pub(crate) is_acting: bool,
    pub(crate) change_waiters: u32,
    idle_threads: u32,
    /// Whether a thread was woken or started, and has not looked for a load yet.
    is_thread_coming: bool,
}

impl State {
    pub(crate) fn needs_ticks(&self) -> bool {
        self.scheduler.has_loads() || !self.polled.is_empty()
    }
}

/// Bytes that no other call of this function returns, in any process.
pub fn random_id() -> [u8; 16] {
    #[expect(clippy::disallowed_types, reason = "it is the only randomness that std has")]
    let random = std::hash::RandomState::new();
    (u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1))).to_le_bytes()
}

impl Pool {
    /// A pool whose threads start with its first calls. Its clock has yet to be started.
    pub(crate) fn new(slots: u32, run_load: RunLoad, report_at_exit: fn()) -> Arc<Self> {
        panics::install();

        let state = State {
            scheduler: Scheduler::new(slots, report_at_exit),
            polled: BTreeSet::new(),
            clock_wakes_at: None,
            is_clock_ticking: false,
            is_acting: false,
            change_waiters: 0,
            idle_threads: 0,
            is_thread_coming: false,
        };
        let pool = Arc::new(Self {
            id: ClusterId(random_id()),
            slots,
            run_load,
            state: state.into(),
            has_work: Condvar::new(),
            wake_clock: Condvar::new(),
            has_changed: Condvar::new(),
            batches_opened: AtomicU64::new(0),
            known_settings: Mutex::default(),
            listeners: Mutex::default(),
        });

        let mut all = POOLS.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&pool));
        pool
    }

    pub(crate) fn all() -> Vec<Arc<Self>> {
        POOLS.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub const fn id(&self) -> ClusterId {
        self.id
    }

    pub const fn slots(&self) -> u32 {
        self.slots
    }

    pub fn has_ended(&self) -> bool {
        self.lock().scheduler.is_closed()
    }

    /// Cancels the calls in `group`. Without a group, cancels all calls, also later ones.
    pub fn cancel(self: &Arc<Self>, group: Option<&str>, reason: &str) {
        self.update(|scheduler| scheduler.cancel_job(group, reason));
    }

    /// Calls `callback`, on a thread of its own, with what tasks say through their context.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn listen(&self, callback: impl FnMut(Note) + Send + 'static) -> io::Result<()> {
        self.listeners.lock().push(task_log::start_listener(callback)?);
        Ok(())
    }

    pub(crate) fn tell_listeners(&self, note: &Note) {
        let listeners = self.listeners.lock().clone();
        match &note.said {
            TaskMessage::Line(line) if listeners.is_empty() => {
                task_log::emit_log_line(line, &format_args!("{}: {line}", note.task));
            }
            TaskMessage::Line(_) => listeners.iter().for_each(|it| _ = it.send(note.clone())),
            TaskMessage::Progress { .. } | TaskMessage::Dropped(_) => {
                listeners.iter().for_each(|it| _ = it.try_send(note.clone()));
            }
        }
    }

    /// Ends all calls and all threads that are not abandoned.
    pub(crate) fn close(self: &Arc<Self>) {
        self.update(Scheduler::close);
        self.has_work.notify_all();
        self.wake_clock.notify_one();
        self.listeners.lock().clear();
    }

    /// A new id, and its number in this pool.
    pub(crate) fn next_batch_id(&self) -> (BatchId, u64) {
        let number = self.batches_opened.fetch_add(1, Ordering::Relaxed);

        // Tables are quickest with ids that ascend.
        let mut id = self.id.0;
        id[8..].copy_from_slice(&number.swap_bytes().to_le_bytes());
        (BatchId(id), number)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Tells the scheduler something, and does what follows from that.
    pub(crate) fn update<R>(self: &Arc<Self>, change: impl FnOnce(&mut Scheduler) -> R) -> R {
        let mut state = self.lock();
        let result = change(&mut state.scheduler);
        self.react(state);
        result
    }

    /// Does what follows from a change of the state.
    pub(crate) fn react<'a>(self: &'a Arc<Self>, state: MutexGuard<'a, State>) {
        let state = self.act(state);
        self.wake_threads(state);
    }

    /// Does the scheduler's actions, unless another thread is at it.
    fn act<'a>(self: &'a Arc<Self>, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        if state.is_acting {
            return state;
        }

        state.is_acting = true;
        while let Some(action) = state.scheduler.actions.pop_front() {
            drop(state);
            self.perform(action);
            state = self.lock();
        }
        state.is_acting = false;

        if state.change_waiters > 0 {
            self.has_changed.notify_all();
        }
        state
    }

    fn perform(self: &Arc<Self>, action: Action) {
        match action {
            Action::Acknowledge(batch, tasks) => {
                if let Reader::Parallel(outbox) = &batch.reader {
                    outbox.inbox.mark_committed(outbox.part_index, tasks);
                }
            }
            Action::Watch(calls) => self.watch(&calls),
            Action::Deliver(finished) => {
                let batch = Arc::clone(&finished.calls.batch);
                if finished.deliver() && batch.policy().fail_after.is_some() {
                    let reason = "too many tasks of the call failed".into();
                    self.update(|scheduler| scheduler.stop(batch.id, Cause::Cancelled { reason }));
                }
            }
            Action::End(batch, end) => batch.reader.end(end),
            Action::Signal(cancellation) => cancellation.wake_all(),
        }
    }

    fn watch(self: &Arc<Self>, calls: &Arc<Calls>) {
        let awaited = calls.needs.iter().enumerate().filter(|(_, it)| it.kind.delays_start());

        for (at, need) in awaited {
            // The calls hold the promise, so it must not hold them.
            let (pool, calls): (_, Weak<Calls>) = (Arc::clone(self), Arc::downgrade(calls));
            need.promise.add_waiter(Waiter::Run(Box::new(move || {
                let Some(calls) = calls.upgrade() else { return };
                let (batch, need) = (calls.batch.id, &calls.needs[at]);
                pool.update(|scheduler| scheduler.note_need_ended(batch, need, Instant::now()));
            })));
        }
    }

    fn wake_clock_if_late(&self, state: &mut State) {
        let timer = state.scheduler.next_timer();
        if (state.needs_ticks() && !state.is_clock_ticking)
            || timer.is_some_and(|timer| state.clock_wakes_at.is_none_or(|at| timer < at))
        {
            state.is_clock_ticking = true;
            state.clock_wakes_at = timer;
            self.wake_clock.notify_one();
        }
    }

    /// Gets one more thread if a task can start. That thread will do the same.
    fn wake_threads(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        self.wake_clock_if_late(&mut state);
        if state.is_thread_coming || state.scheduler.next_batch().is_none() {
            return;
        }
        state.is_thread_coming = true;
        let has_idle_thread = state.idle_threads > 0;
        drop(state);

        if has_idle_thread {
            return self.has_work.notify_one();
        }
        let pool = Arc::clone(self);
        let thread = thread::Builder::new().name("allhands-task".into()).stack_size(STACK_BYTES);
        if let Err(error) = thread.spawn(move || pool.work()) {
            self.do_without_thread(&error);
        }
    }

    /// Fails a batch if no thread is left that would ever take it.
    #[cold]
    fn do_without_thread(self: &Arc<Self>, error: &io::Error) {
        let mut state = self.lock();
        state.is_thread_coming = false;

        // The clock tries again at its next tick.
        let stuck = state.scheduler.next_batch().filter(|_| !state.scheduler.may_free_thread());
        if let Some(batch) = stuck {
            let message = format!(
                "cannot start a thread for this task: {error}. Each task that waits for other \
                 tasks keeps one, so let fewer wait at once, as by returning the `Execution`"
            );
            state.scheduler.stop(batch, Cause::Program { message });
            drop(self.act(state));
        }
    }

    /// The life of a thread that runs tasks.
    fn work(self: &Arc<Self>) {
        // The batch for which this thread may keep decoded arguments.
        let mut last_batch: Option<Arc<Batch>> = None;
        let mut state = self.lock();
        state.is_thread_coming = false;

        loop {
            if let Some(load) = state.scheduler.take_load(Instant::now()) {
                self.wake_threads(state);
                last_batch = Some(Arc::clone(&load.work.calls.batch));
                self.run(load);
                state = self.lock();
                continue;
            }

            // The next single call may have the same large arguments.
            let is_over = |batch: &mut Arc<Batch>| {
                !batch.is_single_call() && state.scheduler.batch(batch.id).is_none()
            };
            let mut forgotten = last_batch.take_if(is_over);
            let is_needed = !state.scheduler.is_closed() && state.idle_threads < 2 * self.slots;

            if forgotten.is_none() && is_needed {
                let has_timed_out;
                (state, has_timed_out) = self.wait_for_work(state, last_batch.is_some());
                forgotten = last_batch.take_if(|_| has_timed_out);
            } else if forgotten.is_none() {
                return;
            }

            if let Some(batch) = forgotten {
                drop(state);
                program::forget_arguments(batch.id);
                drop(batch);
                state = self.lock();
            }
        }
    }

    fn run(self: &Arc<Self>, load: Arc<Load>) {
        let repeat = (self.run_load)(self, &load);

        // This thread looks for the next load itself.
        let mut state = self.lock();
        state.scheduler.finish_load(&load, repeat, Instant::now());
        self.wake_clock_if_late(&mut self.act(state));
    }

    /// Also returns whether the wait has timed out, which only a `short` one does.
    fn wait_for_work<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        is_short: bool,
    ) -> (MutexGuard<'a, State>, bool) {
        state.idle_threads += 1;
        let timeout = if is_short { DECODED_ARGUMENTS_TIME } else { Duration::from_secs(3600) };
        let (mut state, wait) = self.has_work.wait_timeout(state, timeout);

        state.idle_threads -= 1;
        state.is_thread_coming = false;
        (state, wait.timed_out())
    }
}
