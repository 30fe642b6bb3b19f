//! The executor's main loop. It reads messages and runs *loads*, which are ranges of tasks. The
//! number of *lanes* is how many tasks may run at once.
//!
//! With one lane, the first thread both reads and runs tasks. The next load waits in the socket's
//! buffer, so no other thread is woken between loads. With several lanes, threads take tasks from
//! the same load, and the first thread only reads. An executor with one lane also starts a
//! dedicated reader thread once a task has waited for another.
//!
//! A lane that finds a load exhausted moves to the next, while others may still run tasks of the
//! first. The last lane to leave a load finishes it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle, ThreadId};

use allhands_common::execution::Awaited;
use allhands_common::id::WorkerId;
use allhands_common::wire::executor::{FromExecutor, StartedTaskRef, ToExecutor};
use allhands_common::wire::log_filter::FilterQuestion;
use allhands_os::cell::Cell;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_os::{futexes, own_threads};
use rustix::process::Pid;

use super::futures::FutureTask;
use super::lanes::{ActiveLoad, Lanes, Work};
use super::load::{Batch, Batches, Load, LoadExit};
use super::notes::Notes;
use super::printed::PrintMarks;
use super::rate_limit::RateLimit;
use super::seats::Seats;
use super::slow_calls::SlowCalls;
use super::stalls::StallDetector;
use super::tasks;
use super::waiters::Waiters;
use crate::collect::OutcomeCollector;
use crate::link::{Link, Reader};
use crate::subprocesses::SubprocessMonitor;
use crate::{environment, exit_with, logging, panics, program, watch};

/// The number of threads at which growing the kernel's futex table pays off. It can be reached
/// because each blocked task keeps a thread.
const FUTEX_GROWTH_THREADS: u32 = 2048;

/// Spawns a task thread.
fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let builder = thread::Builder::new().name("allhands-lane".into());
    own_threads::spawn(builder.stack_size(environment::stack_bytes()), work)
}

/// What the threads of an executor share.
pub(super) struct Executor {
    pub(super) cell: Cell,
    pub(super) outcomes: OutcomeCollector,
    pub(super) lanes: Lanes,
    pub(super) waiters: Waiters,
    pub(super) seats: Seats,
    pub(super) stalls: StallDetector,
    /// Whether the program is native code. An interpreter has its own rules for threads and locks.
    pub(super) is_native: bool,
    /// Whether a blocked task can ask to have the process to itself.
    pub(super) may_reserve_process: bool,
    /// Whether the program's initializer, if any, has run.
    pub(super) is_initialized: AtomicBool,
    pub(super) notes: Notes,
    pub(super) print_marks: Option<PrintMarks>,
    pub(super) rate_limit: RateLimit,
    pub(super) slow_calls: SlowCalls,
    pub(super) subprocesses: SubprocessMonitor,
    /// Locked by whichever thread reads the worker's messages.
    input: Mutex<WorkerInput>,
    /// Whether a dedicated thread reads the worker's messages.
    has_reader_thread: AtomicBool,
    /// Whether the worker knows that tasks want to hear of their cancellation.
    listens_for_cancel: AtomicBool,
    /// Task threads beside the first, blocked or not.
    spawned_threads: AtomicU32,
    has_several_lanes: bool,
    /// Whether a task has the process to itself. While it is blocked, further loads are given back.
    is_exclusive: bool,
    worker: WorkerId,
}

/// The reading end of the socket, and the batches received through it.
struct WorkerInput {
    reader: Reader,
    batches: Batches,
}

/// Runs loads on a new thread until the worker says stop. The calling thread is unsuitable, because
/// it may be inside the program's async runtime or have a test's small stack.
///
/// # Errors
/// The worker violates the protocol.
pub(crate) fn run_on_new_thread(link: Link, worker: Pid) -> io::Result<()> {
    // This must run on the calling thread, because the parent-death signal was set for that thread.
    watch::watch(worker, link.reader.socket()?)?;
    own_threads::register_initial_thread();
    let ended = spawn(move || run(link, None, true))?.join();
    ended.unwrap_or_else(|_| {
        Err(io::Error::other(
            "a thread panicked outside any task; this is probably a bug in allhands",
        ))
    })
}

/// Like [`run_on_new_thread`], but runs on this thread, and starts tasks on it whenever possible.
///
/// # Errors
/// The worker violates the protocol.
pub(crate) fn run_on_this_thread(link: Link, worker: Pid) -> io::Result<()> {
    watch::watch(worker, link.reader.socket()?)?;
    // With several lanes this thread only reads.
    let main = (link.lanes == 1).then(|| thread::current().id());
    run(link, main, false)
}

fn run(link: Link, main: Option<ThreadId>, is_native: bool) -> io::Result<()> {
    let Link { reader, writer, cell, worker, lanes, is_exclusive } = link;
    panics::install_in_executor();
    let executor = Arc::new(Executor {
        print_marks: PrintMarks::new(&cell, lanes)?,
        cell,
        outcomes: OutcomeCollector::start(writer)?,
        lanes: Lanes::new(lanes, main),
        waiters: Waiters::default(),
        seats: Seats::default(),
        stalls: StallDetector::default(),
        is_native,
        may_reserve_process: lanes == 1,
        is_initialized: AtomicBool::new(false),
        notes: Notes::new(),
        rate_limit: RateLimit::default(),
        slow_calls: SlowCalls::default(),
        subprocesses: SubprocessMonitor::new(),
        input: Mutex::new(WorkerInput { reader, batches: Batches::new() }),
        has_reader_thread: AtomicBool::new(lanes > 1),
        listens_for_cancel: AtomicBool::new(lanes > 1),
        spawned_threads: AtomicU32::new(0),
        has_several_lanes: lanes > 1,
        is_exclusive: is_exclusive && lanes == 1,
        worker,
    });
    tasks::set_executor(&executor);
    if executor.has_several_lanes {
        for _ in 0..lanes {
            executor.lanes.add_thread();
            executor.spawn_thread()?;
        }
        if is_native {
            // The stall detector recognises the reader thread by this name.
            _ = rustix::thread::set_name(c"allhands-read");
        }
        return executor.read_messages();
    }
    executor.lanes.add_thread();
    if executor.read_and_work()? == SingleThreadExit::Stopped {
        return Ok(());
    }
    executor.work_from_queue();
    if main.is_some() {
        executor.outcomes.send();
        return Ok(());
    }
    // The reader thread ends the process.
    loop {
        thread::park();
    }
}

/// Why the first thread stopped reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SingleThreadExit {
    /// The worker said stop, or a task has asked for the process to end.
    Stopped,
    /// A dedicated reader thread took over.
    ReaderStarted,
}

impl Executor {
    /// Whether several lanes work on one load.
    pub(super) const fn has_several_lanes(&self) -> bool {
        self.has_several_lanes
    }

    fn input(&self) -> MutexGuard<'_, WorkerInput> {
        self.input.lock()
    }

    /// Reads loads and runs them, both on this thread.
    fn read_and_work(self: &Arc<Self>) -> io::Result<SingleThreadExit> {
        let mut out = Vec::new();
        while !self.has_reader_thread.load(Ordering::Relaxed) {
            let mut input = self.input();
            // Finished outcomes are held back only if the next message is already here.
            if !input.reader.has_frame() {
                self.outcomes.send();
            }
            let message = input.next(&self.lanes)?;
            if matches!(message, ToExecutor::Stop) {
                return Ok(SingleThreadExit::Stopped);
            }
            let load = self.handle_message(&mut input, message)?;
            drop(input);
            let Some(active) = load else { continue };
            active.enter();
            let lane = self.lanes.take_first_lane();
            self.work_on_load(&active, lane, &mut out);
            if self.lanes.is_stopped() {
                self.outcomes.send();
                return Ok(SingleThreadExit::Stopped);
            }
        }
        self.outcomes.send();
        Ok(SingleThreadExit::ReaderStarted)
    }

    /// Runs the loads that the reader thread queues, until this thread is surplus.
    fn work_from_queue(self: &Arc<Self>) {
        let mut out = Vec::new();
        while let Some((work, lane)) = self.lanes.wait_for_work(|| self.spawn_thread()) {
            match work {
                Work::Begin(active) => self.work_on_load(&active, lane, &mut out),
                Work::Resume(future) => {
                    let active = Arc::clone(future.active_load());
                    let lane = active.load.resume(future, lane, self);
                    self.lanes.leave(&active, lane, LoadExit::Blocked);
                }
            }
        }
    }

    /// Works on a load that this thread has entered, in `lane`.
    fn work_on_load(self: &Arc<Self>, active: &Arc<ActiveLoad>, lane: u32, out: &mut Vec<u8>) {
        let give_back_rest = || self.cell.lower_limit(active.load.sequence, |next, _| next);
        let is_occupied = || match self.lanes.has_main_thread() {
            true => !self.lanes.is_main_thread(),
            false => crate::workspace::current().is_some_and(|it| it.has_task_with_outputs()),
        };
        if self.is_exclusive && is_occupied() || self.seats.refuses_load() {
            give_back_rest();
        }
        let (mut worked, lane) = active.load.run_tasks(active, lane, out, self);
        if worked == LoadExit::Yielded && self.lanes.is_stopped() {
            give_back_rest();
            worked = LoadExit::Exhausted;
        }
        let over = match worked {
            LoadExit::Exhausted => active.leave(true),
            LoadExit::Yielded => active.leave(false),
            // The thread left the load when its task blocked.
            LoadExit::Blocked => false,
        };
        // The last lane to leave an exhausted load removes it, even if that lane was yielding.
        self.lanes.leave(active, lane, if over { LoadExit::Exhausted } else { worked });
        if over {
            // The outcomes may stay buffered if this thread also reads messages, because it sends
            // them before it waits for the next message.
            let sends = !self.has_reader_thread.load(Ordering::Relaxed);
            self.outcomes.finish_load(active.load.sequence, sends);
        }
    }

    /// Starts a task thread. The caller counts it in `lanes`.
    fn spawn_thread(self: &Arc<Self>) -> io::Result<()> {
        let executor = Arc::clone(self);
        spawn(move || {
            if executor.spawned_threads.fetch_add(1, Ordering::Relaxed) == FUTEX_GROWTH_THREADS {
                futexes::grow_table();
            }
            executor.work_from_queue();
            executor.spawned_threads.fetch_sub(1, Ordering::Relaxed);
        })?;
        Ok(())
    }

    /// Queues a woken future.
    pub(super) fn wake(self: &Arc<Self>, future: Box<FutureTask>) {
        self.lanes.wake(future, || self.spawn_thread());
    }

    /// Starts the dedicated reader thread, unless there is one.
    pub(super) fn start_reader(self: &Arc<Self>) -> io::Result<()> {
        // Several threads of a task may get here at once.
        if self.has_reader_thread.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let executor = Arc::clone(self);
        let read = move || match executor.read_messages() {
            // An interpreter shuts down cleanly only on its main thread.
            Ok(()) if executor.lanes.has_main_thread() => executor.lanes.stop(),
            Ok(()) => exit_with(0, ""),
            Err(error) => exit_with(
                crate::EXIT_LINK_FAILED,
                &format!("cannot take tasks from the worker: {error}"),
            ),
        };
        let started = own_threads::spawn(thread::Builder::new().name("allhands-read".into()), read);
        started.map(drop).inspect_err(|_| self.has_reader_thread.store(false, Ordering::Relaxed))
    }

    /// Starts the reader thread, so that a running task is notified of its cancellation. If that
    /// fails, the task is notified later.
    pub(super) fn listen_for_cancel(self: &Arc<Self>) {
        if self.listens_for_cancel.load(Ordering::Relaxed) {
            return;
        }
        match self.start_reader() {
            Ok(()) => {
                self.listens_for_cancel.store(true, Ordering::Relaxed);
                self.outcomes.send_message(FromExecutor::Listening);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start the thread that reads the worker's messages");
            }
        }
    }

    /// Sends `question` to the program. Returns `false` if no answer can come.
    pub(super) fn ask_program(self: &Arc<Self>, question: FilterQuestion) -> bool {
        let can_ask = !self.notes.is_inherited() && self.start_reader().is_ok();
        if can_ask {
            self.outcomes.send_message(FromExecutor::FilterQuestion(question));
        }
        can_ask
    }

    /// Reads until the worker says stop.
    fn read_messages(self: &Arc<Self>) -> io::Result<()> {
        let mut input = self.input();
        loop {
            if !input.reader.has_frame() {
                self.outcomes.send();
            }
            let message = input.next(&self.lanes)?;
            if matches!(message, ToExecutor::Stop) {
                return Ok(());
            }
            if let Some(active) = self.handle_message(&mut input, message)? {
                self.lanes.queue_load(active);
            }
        }
    }

    /// Handles a message. Returns the load, if the message is one.
    fn handle_message(
        &self,
        input: &mut WorkerInput,
        message: ToExecutor,
    ) -> io::Result<Option<Arc<ActiveLoad>>> {
        match message {
            ToExecutor::Batch(common) => {
                input.batches.insert(common.batch, Arc::new(Batch::new(*common)));
            }
            ToExecutor::Load(load) => {
                let load = Load::new(load, self.worker, &input.batches)?;
                load.begin(&self.outcomes, self.has_several_lanes);
                return Ok(Some(ActiveLoad::new(load)));
            }
            ToExecutor::Forget { batch } => {
                input.batches.remove(&batch);
                program::forget_arguments(batch);
            }
            ToExecutor::AwaitedOutcome(given) => self.waiters.deliver(&given),
            ToExecutor::NotReady { awaited } => self.waiters.notify_not_ready(awaited),
            ToExecutor::BatchesCommitted { batches } => self.waiters.release_committed(batches),
            ToExecutor::FilterAnswer(answer) => logging::receive_answer(answer),
            ToExecutor::Cancel { task } => self.waiters.cancel(task),
            ToExecutor::Stop | ToExecutor::Welcome { .. } => {
                return Err(io::Error::other(
                    "the worker sent a second welcome message; this is a bug in allhands",
                ));
            }
        }
        Ok(None)
    }

    /// Gives up `lane` because its task blocks, and tells the worker after sending all earlier
    /// outcomes. The task is detached from its load; `had_left` means that an earlier block has
    /// already done so.
    pub(super) fn suspend(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        task: StartedTaskRef,
        on: Vec<Awaited>,
    ) -> io::Result<()> {
        self.start_reader()?;
        self.lanes.suspend(
            active,
            lane,
            || self.spawn_thread(),
            || self.mark_lane_idle(active, lane, had_left),
        )?;
        self.send_blocked(active, had_left, task, on);
        Ok(())
    }

    /// Like [`Self::suspend`] for a task that is a future: the thread keeps its lane.
    pub(super) fn suspend_future(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        task: StartedTaskRef,
        on: Vec<Awaited>,
    ) -> io::Result<()> {
        self.start_reader()?;
        self.mark_lane_idle(active, lane, had_left);
        self.lanes.close_load(active);
        self.send_blocked(active, had_left, task, on);
        Ok(())
    }

    /// Tells the worker whose the output so far is. That is due before a task stops running.
    pub(super) fn mark_printed(&self) {
        if let Some(marks) = &self.print_marks {
            marks.mark(&self.cell);
        }
    }

    /// Marks `lane` as idle in the memory shared with the worker. If this is the task's first
    /// block, no further task of its load starts.
    fn mark_lane_idle(&self, active: &ActiveLoad, lane: u32, had_left: bool) {
        self.mark_printed();
        self.cell.set_idle(lane);
        if !had_left {
            self.cell.lower_limit(active.load.sequence, |next, _| next);
        }
    }

    fn send_blocked(
        &self,
        active: &ActiveLoad,
        had_left: bool,
        task: StartedTaskRef,
        awaited: Vec<Awaited>,
    ) {
        if had_left {
            self.outcomes.send_message(FromExecutor::Blocked { task, awaited, run_us: None });
            return;
        }
        self.outcomes.send_blocked(task, awaited);
        if active.leave(true) {
            self.outcomes.finish_load(active.load.sequence, false);
        }
    }
}

impl WorkerInput {
    /// Reads the next message. If the socket closes instead, the worker is gone and this process
    /// ends.
    fn next(&mut self, lanes: &Lanes) -> io::Result<ToExecutor> {
        loop {
            match self.reader.next_or_signal() {
                Ok(Some(message)) => return Ok(message),
                Ok(None) => watch::kill_process_group(),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Err(_) if lanes.is_stopped() => return Ok(ToExecutor::Stop),
                Err(_) => {}
            }
        }
    }
}
