//! Calls that a task makes, and their outcomes, as bytes. The worker forwards the calls and delivers the outcomes.
//!
//! * [`children`] are the calls of a `Parallel`; [`submit`] makes a single one.
//! * `outcomes` delivers an outcome while the task waits for it; `prefetch` requests those that it will probably want next.

pub mod children;
mod outcomes;
mod prefetch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId, TaskId};
use allhands_session::slot::signal::Signal;
use allhands_session::slot::{Beginning, Function, Slot};

use crate::tasks::{self, Called, NotHere};
pub use outcomes::{glance, home, park, when_done};

/// How long a polling task yields its slot, and how long a task with too many open calls waits for one group of them.
const TURN: Duration = Duration::from_millis(50);

/// Submits `called`, a single call of `function`, from this thread's task. Returns the slot that receives its outcome.
///
/// # Errors
/// No task runs on this thread, it was cancelled, or it has made too many calls.
pub fn submit(
    called: Called,
    function: &'static dyn Function,
) -> Result<(Arc<Slot>, u32), NotHere> {
    wait_for_calls()?;
    let (batch, call) = tasks::submit(called)?;
    let slot = slot_of(batch, Some(function));
    prefetch::record(&slot);
    Ok((slot, call))
}

/// Blocks this thread's task while too many of its calls are unfinished. Some may never finish, so each group is waited for
/// only briefly, and no call is reported as a dependency of the task.
fn wait_for_calls() -> Result<(), NotHere> {
    loop {
        let slots = tasks::crowding().into_iter().map(|batch| slot_of(batch, None));
        let slots: Vec<Arc<Slot>> = slots.collect();
        if slots.is_empty() {
            return Ok(());
        }
        slots.iter().for_each(Slot::ask);
        tasks::watch_all(slots.iter().map(|slot| slot.of()).collect())?;
        let deadline = Some(Instant::now() + TURN);
        Signal::with_own(|signal, waker| {
            let is_open = |slot: &Arc<Slot>| slot.poll(waker).is_none();
            // Calls usually run in order: when the last has ended, so have the others.
            while slots.iter().rev().any(is_open) {
                let wakes = Arc::clone(signal);
                let wake = Box::new(move || wakes.give());
                if !tasks::block(Vec::new(), wake, || signal.wait(deadline))? {
                    break;
                }
            }
            Ok(())
        })?;
        tasks::unwatch(slots.iter().map(|slot| slot.of()));
        let open: Vec<_> = slots.iter().filter(|slot| slot.settled().is_none()).collect();
        tasks::still_open(open.iter().map(|slot| slot.of().task.batch));
        if open.len() < slots.len() {
            return Ok(());
        }
    }
}

/// Creates the slot for the outcome of a single call.
fn slot_of(batch: BatchId, function: Option<&'static dyn Function>) -> Arc<Slot> {
    Slot::new(Beginning {
        of: Awaited { task: TaskId { batch, index: 0 }, follow: false },
        cluster: ClusterId::default(),
        home: home(),
        returns: None,
        function,
        origin: None,
        flattens: false,
        counted: false,
        comes: false,
    })
}
