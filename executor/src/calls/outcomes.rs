//! Delivers the outcome of a task's call into its [`Slot`].
//!
//! An outcome arrives while the task waits for it. As long as a handle exists, other tasks of the process need not request it
//! again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::Instant;

use allhands_common::blob::BlobRef;
use allhands_common::execution::{Awaited, Given};
use allhands_common::id::BatchId;
use allhands_common::range::TaskRange;
use allhands_session::arrays::whole;
use allhands_session::slot::once::Waiter;
use allhands_session::slot::signal::Signal;
use allhands_session::slot::{Home, Long, Settled, Slot, outcome_of};

use super::{TURN, prefetch};
use crate::tasks::{self, NotHere};

/// The [`Home`] of slots in an executor: its worker.
#[derive(Debug)]
struct WorkerHome;

impl Home for WorkerHome {
    fn ask(&self, slot: &Arc<Slot>) {
        ask(slot);
    }

    fn find(&self, _: Awaited) -> Result<Arc<Slot>, bool> {
        Err(false)
    }

    fn forget(&self, slot: &Slot) {
        unask(slot);
    }

    fn let_go(&self, _: BatchId) {}

    fn cancel(&self, slot: &Slot) -> bool {
        let task = slot.of().task;
        tasks::cancel(task.batch, TaskRange::new(task.index, task.index + 1));
        true
    }

    fn fetch(&self, slot: &Arc<Slot>, reference: BlobRef) {
        let lent = whole::lend(reference).map(Long::Lent);
        slot.put_long(lent.map_err(|cause| cause.to_string()));
    }
}

/// The source of outcomes for calls that this executor's tasks make.
pub fn home() -> Arc<dyn Home> {
    static HOME: LazyLock<Arc<dyn Home>> = LazyLock::new(|| Arc::new(WorkerHome));
    Arc::clone(&HOME)
}

/// Arranges for `slot` to be settled when its outcome arrives.
fn ask(slot: &Arc<Slot>) {
    let (by, of) = (Arc::as_ptr(slot).addr(), slot.of());
    let slot: Weak<Slot> = Arc::downgrade(slot);
    let told = move |given: &Given| {
        let outcome = outcome_of(&given.outcome.bytes);
        if let (Some(slot), Some(outcome)) = (slot.upgrade(), outcome) {
            slot.settle(Settled::Outcome(outcome));
        }
    };
    tasks::ask(by, of, Box::new(told));
}

/// Withdraws the request of `slot`, which is being dropped.
fn unask(slot: &Slot) {
    tasks::unask(std::ptr::from_ref(slot).addr(), slot.of());
}

/// Blocks this thread's task on the outcomes `on`, until `signal` is given or `deadline` passes. The task gives up its slot
/// meanwhile.
///
/// # Errors
/// The task cannot wait, or was cancelled meanwhile.
pub fn park(
    signal: &Arc<Signal>,
    on: Vec<Awaited>,
    deadline: Option<Instant>,
) -> Result<bool, NotHere> {
    prefetch::before_wait(&on);
    let wakes = Arc::clone(signal);
    tasks::block(on, Box::new(move || wakes.give()), || signal.wait(deadline))
}

/// Calls `run` when the outcome of `slot` arrives or this thread's task ends, whichever comes first.
pub fn when_done(slot: &Arc<Slot>, run: Box<dyn FnOnce() + Send>) {
    let due = Arc::new(Mutex::new(Some(run)));
    let call = || {
        let due = Arc::clone(&due);
        Box::new(move || {
            let run = due.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(run) = run {
                run();
            }
        })
    };
    slot.tell(Waiter::Run(call()));
    if slot.settled().is_none() {
        // If watching fails, the outcome arrives when a task waits for it.
        _ = tasks::watch(slot.of(), call());
    }
}

/// Asks whether the outcome of `slot` exists, and waits for the answer. The task keeps its slot. A task that only polls could
/// starve the call that it polls, so it yields now and then.
pub fn glance(slot: &Arc<Slot>) {
    Signal::with_own(|signal, waker| {
        if slot.poll(waker).is_some() {
            return;
        }
        let (not_yet, wakes) = (Arc::new(AtomicBool::new(false)), Arc::clone(signal));
        let says = Arc::clone(&not_yet);
        let says = move || {
            says.store(true, Ordering::Relaxed);
            wakes.give();
        };
        // If the task cannot ask, the outcome stays unknown.
        if tasks::look(slot.of(), Box::new(says)).is_err() {
            return;
        }
        let is_open = || slot.settled().is_none();
        // The leader answers, or the next leader does.
        while is_open() && !not_yet.load(Ordering::Relaxed) {
            signal.wait(None);
        }
        if is_open() && tasks::looked_in_vain() {
            _ = park(signal, vec![slot.of()], Some(Instant::now() + TURN));
        }
    });
}
