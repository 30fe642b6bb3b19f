//! The executor's loop: messages in, loads worked off, by one lane or by many.
//!
//! One lane runs on the first thread, which reads the next load only when it is done with the current
//! one: it waits in the socket's buffer, so no other thread is woken between them. Several lanes are
//! threads that take from the same load, and the first thread reads. It is the same with one lane as soon as a
//! task of this process has waited for another: then a thread reads that does nothing else.
//!
//! A lane that finds nothing left goes on to the next load while others still run tasks of the first; the last
//! one to leave a load ends it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, ThreadId};

use allhands_common::execution::Awaited;
use allhands_common::id::WorkerId;
use allhands_common::wire::executor::{Begun, FromExecutor, ToExecutor};
use allhands_store::cell::Cell;
use rustix::process::Pid;

use super::allowance::Allowance;
use super::asked::Asked;
use super::futures::FutureTask;
use super::lanes::{ActiveLoad, Lanes, Work};
use super::load::{Batch, Batches, Load, Worked};
use super::notes::Notes;
use super::tasks;
use crate::collect::Collector;
use crate::link::{Link, Reader};
use crate::{leave, panics, program, surroundings, watch};

/// Makes a thread that runs tasks.
fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new()
        .name("allhands-lane".into())
        .stack_size(surroundings::stack_bytes())
        .spawn(work)
}

/// What the threads of an executor share.
pub(super) struct Executor {
    pub(super) cell: Cell,
    pub(super) outcomes: Collector,
    pub(super) lanes: Lanes,
    pub(super) asked: Asked,
    pub(super) notes: Notes,
    pub(super) allowance: Allowance,
    /// Whoever has it reads.
    desk: Mutex<Desk>,
    /// Whether a thread reads that does nothing else.
    apart: AtomicBool,
    several: bool,
    worker: WorkerId,
}

/// What comes from the worker.
struct Desk {
    reader: Reader,
    batches: Batches,
}

/// Runs loads until the worker says stop. Not in this thread: it may be within the program's runtime, or have the short stack of
/// a test.
///
/// # Errors
/// When the worker is not what it should be.
pub(crate) fn run_apart(link: Link, worker: Pid) -> io::Result<()> {
    // Here, for what the kernel was asked is of this thread.
    watch::watch(worker, link.reader.socket()?)?;
    let ended = spawn(move || run(link, None))?.join();
    ended.unwrap_or_else(|_| Err(io::Error::other("what runs its tasks has panicked")))
}

/// The same in this thread, which begins all tasks that it can.
///
/// # Errors
/// When the worker is not what it should be.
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
    // The process ends with what the reading thread hears.
    loop {
        thread::park();
    }
}

/// Why the first thread does not read any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ended {
    /// The worker said stop.
    Told,
    /// Another thread reads.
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

    /// Reads, and works off what it reads, in this thread.
    fn work_alone(self: &Arc<Self>) -> io::Result<Ended> {
        let mut out = Vec::new();
        while !self.apart.load(Ordering::Relaxed) {
            let mut desk = self.desk();
            // What has ended waits for what is at hand, and for nothing else.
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

    /// Works off what another thread reads, for as long as this one is needed.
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
            // It has left the load when it began to wait.
            Worked::Waited => false,
        };
        // Who was the last one in it has seen that nothing is left, whatever he was called away for.
        self.lanes.leave(active, lane, if over { Worked::Exhausted } else { worked });
        if over {
            // Who reads in this thread sends before it waits.
            let sends = !self.apart.load(Ordering::Relaxed);
            self.outcomes.finish(active.load.sequence, sends);
        }
    }

    /// Makes a thread that works. Whoever hires counts it.
    fn hire(self: &Arc<Self>) -> io::Result<()> {
        let executor = Arc::clone(self);
        spawn(move || executor.work_with_others())?;
        Ok(())
    }

    /// A future is to go on.
    pub(super) fn wake(self: &Arc<Self>, future: Box<FutureTask>) {
        self.lanes.wake(future, || self.hire());
    }

    /// From now on a thread reads that does nothing else.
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

    /// A task wants to know what the worker says while it runs. Where no thread can be made, it learns it later.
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

    /// Does what a message says; the load, if it is one.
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

    /// The task of the thread that has `lane` waits: says so, after all that has ended before it, and lets others
    /// run. It leaves its load with that, unless it `had_left` before.
    pub(super) fn suspend(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        (task, on): (Begun, Vec<Awaited>),
    ) -> io::Result<()> {
        self.read_apart()?;
        self.lanes.suspend(active, lane, || self.hire(), || self.rest(active, lane, had_left))?;
        self.say_blocked(active, had_left, (task, on));
        Ok(())
    }

    /// The task of the thread that has `lane`, a future, waits: the same, but the thread keeps its lane.
    pub(super) fn set_aside(
        self: &Arc<Self>,
        active: &Arc<ActiveLoad>,
        lane: u32,
        had_left: bool,
        (task, on): (Begun, Vec<Awaited>),
    ) -> io::Result<()> {
        self.read_apart()?;
        self.rest(active, lane, had_left);
        self.lanes.close(active);
        self.say_blocked(active, had_left, (task, on));
        Ok(())
    }

    /// Nothing runs in `lane` while its task waits, and nothing more of the load is begun.
    fn rest(&self, active: &ActiveLoad, lane: u32, had_left: bool) {
        self.cell.rest(lane);
        if !had_left {
            self.cell.lower(active.load.sequence, |next, _| next);
        }
    }

    fn say_blocked(&self, active: &ActiveLoad, had_left: bool, (task, on): (Begun, Vec<Awaited>)) {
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
    /// The next message. A worker that has closed the socket without a word is gone.
    fn next(&mut self) -> io::Result<ToExecutor> {
        match self.reader.next()? {
            Some(message) => Ok(message),
            None => watch::end_group(),
        }
    }
}
