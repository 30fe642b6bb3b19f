//! The executor's main loop: reads messages, and runs loads on one lane or many.
//!
//! With one lane, the first thread both reads and runs tasks. The next load waits in the socket's buffer, so no other thread is
//! woken between loads. With several lanes, threads take tasks from the same load, and the first thread only reads. One lane
//! also switches to a dedicated reader thread once a task has waited for another.
//!
//! A lane that finds a load exhausted moves to the next, while others may still run tasks of the first. The last lane to leave
//! a load finishes it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, ThreadId};

use allhands_common::execution::Awaited;
use allhands_common::id::WorkerId;
use allhands_common::wire::executor::{Begun, FromExecutor, ToExecutor};
use allhands_store::cell::Cell;
use rustix::process::{Pid, Resource, getrlimit};

use super::allowance::Allowance;
use super::asked::Asked;
use super::futures::FutureTask;
use super::lanes::{ActiveLoad, Lanes, Work};
use super::load::{Batch, Batches, Load, Worked};
use super::notes::Notes;
use super::tasks;
use crate::collect::Collector;
use crate::link::{Link, Reader};
use crate::{leave, panics, program, watch};

/// Stack size of a task thread if `ulimit -s` is unlimited, in bytes. It allows deep recursion; only touched pages take memory.
const STACK_BYTES: usize = 64 << 20;

/// Stack size of a task thread, in bytes. At least that of `main`, so that code which works there works here.
static STACK: LazyLock<usize> = LazyLock::new(|| {
    let of_main = getrlimit(Resource::Stack).current;
    let of_main =
        of_main.map_or(STACK_BYTES, |bytes| usize::try_from(bytes).unwrap_or(STACK_BYTES));
    let said = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok());
    of_main.max(said.unwrap_or(0))
});

/// Spawns a task thread.
fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().name("allhands-lane".into()).stack_size(*STACK).spawn(work)
}

/// What the threads of an executor share.
pub(super) struct Executor {
    pub(super) cell: Cell,
    pub(super) outcomes: Collector,
    pub(super) lanes: Lanes,
    pub(super) asked: Asked,
    pub(super) notes: Notes,
    pub(super) allowance: Allowance,
    /// Held by the thread that reads.
    desk: Mutex<Desk>,
    /// Whether a dedicated thread reads.
    apart: AtomicBool,
    several: bool,
    worker: WorkerId,
}

/// The reading end of the socket, and the batches received through it.
struct Desk {
    reader: Reader,
    batches: Batches,
}

/// Runs loads on a new thread until the worker says stop. The calling thread may be inside the program's runtime, or have a
/// test's small stack.
///
/// # Errors
/// The worker violates the protocol.
pub(crate) fn run_apart(link: Link, worker: Pid) -> io::Result<()> {
    // Must happen here: the parent-death signal was set for this thread.
    watch::watch(worker, link.reader.socket()?)?;
    let ended = spawn(move || run(link, None))?.join();
    ended.unwrap_or_else(|_| Err(io::Error::other("what runs its tasks has panicked")))
}

/// Like [`run_on_new_thread`], but on this thread, which starts all the tasks that it can.
///
/// # Errors
/// The worker violates the protocol.
pub(crate) fn run_here(link: Link, worker: Pid) -> io::Result<()> {
    watch::watch(worker, link.reader.socket()?)?;
    // With several lanes this thread only reads.
    let main = (link.lanes == 1).then(|| thread::current().id());
    run(link, main)
}

fn run(link: Link, main: Option<ThreadId>) -> io::Result<()> {
    let Link { reader, writer, cell, worker, lanes } = link;
    panics::install();
    let executor = Arc::new(Executor {
        cell,
        outcomes: Collector::start(writer)?,
        lanes: Lanes::new(lanes, main),
        asked: Asked::default(),
        notes: Notes::default(),
        allowance: Allowance::default(),
        desk: Mutex::new(Desk { reader, batches: Batches::new() }),
        apart: AtomicBool::new(lanes > 1),
        several: lanes > 1,
        worker,
    });
    tasks::open(&executor);
    if executor.several {
        for _ in 0..lanes {
            executor.lanes.join();
            executor.hire()?;
        }
        return executor.read();
    }
    executor.lanes.join();
    if executor.work_alone()? == Ended::Told {
        return Ok(());
    }
    executor.work_with_others();
    // The reader thread ends the process.
    loop {
        thread::park();
    }
}

/// Why the first thread stopped reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    /// The worker said stop.
    Told,
    /// A dedicated reader thread took over.
    Apart,
}

impl Executor {
    /// Whether several lanes work on one load.
    pub(super) const fn is_several(&self) -> bool {
        self.several
    }

    fn desk(&self) -> MutexGuard<'_, Desk> {
        self.desk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads loads and runs them, both on this thread.
    fn work_alone(self: &Arc<Self>) -> io::Result<Ended> {
        let mut out = Vec::new();
        while !self.apart.load(Ordering::Relaxed) {
            let mut desk = self.desk();
            // Finished outcomes are held back only if the next message is already here.
            if !desk.reader.has_frame() {
                self.outcomes.send();
            }
            let message = desk.next()?;
            if matches!(message, ToExecutor::Stop) {
                return Ok(Ended::Told);
            }
            let load = self.take(&mut desk, message)?;
            drop(desk);
            let Some(active) = load else { continue };
            active.enter();
            let lane = self.lanes.take_first();
            self.work(&active, lane, &mut out);
        }
        self.outcomes.send();
        Ok(Ended::Apart)
    }

    /// Runs the loads that the reader thread queues, until this thread is surplus.
    fn work_with_others(self: &Arc<Self>) {
        let mut out = Vec::new();
        while let Some((work, lane)) = self.lanes.enter(|| self.hire()) {
            match work {
                Work::Begin(active) => self.work(&active, lane, &mut out),
                Work::GoOn(future) => {
                    let active = Arc::clone(future.active());
                    let lane = active.load.go_on(future, lane, self);
                    self.lanes.leave(&active, lane, Worked::Waited);
                }
            }
        }
    }

    /// Works on a load that this thread has entered, in `lane`.
    fn work(self: &Arc<Self>, active: &Arc<ActiveLoad>, lane: u32, out: &mut Vec<u8>) {
        let (worked, lane) = active.load.work(active, lane, out, self);
        let over = match worked {
            Worked::Exhausted => active.leave(true),
            Worked::Yielded => active.leave(false),
            // The thread left the load when its task blocked.
            Worked::Waited => false,
        };
        // The last lane to leave an exhausted load removes it, even if that lane was yielding.
        self.lanes.leave(active, lane, if over { Worked::Exhausted } else { worked });
        if over {
            // A thread that also reads sends the outcomes before it blocks.
            let sends = !self.apart.load(Ordering::Relaxed);
            self.outcomes.finish(active.load.sequence, sends);
        }
    }

    /// Starts a task thread. The caller counts it in `lanes`.
    fn hire(self: &Arc<Self>) -> io::Result<()> {
        let executor = Arc::clone(self);
        spawn(move || executor.work_with_others())?;
        Ok(())
    }

    /// Queues a woken future.
    pub(super) fn wake(self: &Arc<Self>, future: Box<FutureTask>) {
        self.lanes.wake(future, || self.hire());
    }

    /// Starts the dedicated reader thread, unless there is one.
    pub(super) fn read_apart(self: &Arc<Self>) -> io::Result<()> {
        if self.apart.load(Ordering::Relaxed) {
            return Ok(());
        }
        let executor = Arc::clone(self);
        let read = move || match executor.read() {
            Ok(()) => leave(0, ""),
            Err(error) => leave(crate::BROKEN, &format!("an executor lost its worker: {error}")),
        };
        thread::Builder::new().name("allhands-read".into()).spawn(read)?;
        self.apart.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Starts the reader thread so that a running task hears of its cancellation. If that fails, the task hears later.
    pub(super) fn listen(self: &Arc<Self>) {
        if self.apart.load(Ordering::Relaxed) {
            return;
        }
        match self.read_apart() {
            Ok(()) => self.outcomes.say(FromExecutor::Hears),
            Err(error) => {
                tracing::warn!(%error, "no thread can be made to hear what the worker says");
            }
        }
    }

    /// Reads until the worker says stop.
    fn read(self: &Arc<Self>) -> io::Result<()> {
        let mut desk = self.desk();
        loop {
            if !desk.reader.has_frame() {
                self.outcomes.send();
            }
            let message = desk.next()?;
            if matches!(message, ToExecutor::Stop) {
                return Ok(());
            }
            if let Some(active) = self.take(&mut desk, message)? {
                self.lanes.announce(active);
            }
        }
    }

    /// Handles a message. Returns the load, if the message is one.
    fn take(&self, desk: &mut Desk, message: ToExecutor) -> io::Result<Option<Arc<ActiveLoad>>> {
        match message {
            ToExecutor::Batch(common) => {
                desk.batches.insert(common.batch, Arc::new(Batch::new(common)));
            }
            ToExecutor::Load(load) => {
                let load = Load::new(load, self.worker, &desk.batches)?;
                load.begin(&self.outcomes, self.several);
                return Ok(Some(ActiveLoad::new(load)));
            }
            ToExecutor::Forget { batch } => {
                desk.batches.remove(&batch);
                program::forget_arguments();
            }
            ToExecutor::Give(given) => self.asked.give(&given),
            ToExecutor::NotYet { of } => self.asked.not_yet(of),
            ToExecutor::Opened { batches } => self.asked.commit(batches),
            ToExecutor::Cancel { task } => self.asked.cancel(task),
            ToExecutor::Stop | ToExecutor::Welcome { .. } => {
                return Err(io::Error::other("it said welcome twice"));
            }
        }
        Ok(None)
    }

    /// Gives up `lane` because its task blocks, and tells the worker, after all earlier outcomes. The task leaves its load,
    /// unless it `had_left` before.
    pub(super) fn suspend(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        task: Begun,
        on: Vec<Awaited>,
    ) -> io::Result<()> {
        self.read_apart()?;
        self.lanes.suspend(active, lane, || self.hire(), || self.rest(active, lane, had_left))?;
        self.say_blocked(active, had_left, task, on);
        Ok(())
    }

    /// Like [`Self::suspend`] for a task that is a future: the thread keeps its lane.
    pub(super) fn set_aside(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        task: Begun,
        on: Vec<Awaited>,
    ) -> io::Result<()> {
        self.read_apart()?;
        self.rest(active, lane, had_left);
        self.lanes.close(active);
        self.say_blocked(active, had_left, task, on);
        Ok(())
    }

    /// Marks `lane` as idle in the cell. Unless the task `had_left` its load, no further task of the load starts.
    fn rest(&self, active: &ActiveLoad, lane: u32, had_left: bool) {
        self.cell.rest(lane);
        if !had_left {
            self.cell.lower(active.load.sequence, |next, _| next);
        }
    }

    fn say_blocked(&self, active: &ActiveLoad, had_left: bool, task: Begun, on: Vec<Awaited>) {
        if had_left {
            self.outcomes.say(FromExecutor::Blocked { task, on, run_us: None });
            return;
        }
        self.outcomes.say_blocked(task, on);
        if active.leave(true) {
            self.outcomes.finish(active.load.sequence, false);
        }
    }
}

impl Desk {
    /// Reads the next message. If the socket closes instead, the worker is gone and this process ends.
    fn next(&mut self) -> io::Result<ToExecutor> {
        match self.reader.next()? {
            Some(message) => Ok(message),
            None => watch::end_group(),
        }
    }
}
