//! Calls that a task makes, and what comes of them, in bytes: the worker takes them, and brings the outcomes.
//!
//! * [`children`] are the calls of a `Parallel`; [`submit`] makes a single one.
//! * `outcomes` come while the task waits for them; `ahead` has those come along that it will want next.

mod ahead;
pub mod children;
mod outcomes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId, TaskId};
use allhands_session::slot::signal::Signal;
use allhands_session::slot::{Beginning, Function, Slot};

use crate::tasks::{self, Called, NotHere};
pub use outcomes::{glance, home, park, when_done};

/// For how long a task that has looked in vain for a while lets others in, or waits for the same calls.
const TURN: Duration = Duration::from_millis(50);

/// Calls `function` from the task of this thread: `called` is that one call. Its outcome comes into the slot.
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
    ahead::note(&slot);
    Ok((slot, call))
}

/// Waits in the task of this thread, which lets go of its slot, while very many of its calls have not ended. Some may take for
/// ever: none is waited for longer than a moment before others are looked at, and none is named as one that it needs.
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
            // They are run in their order, as a rule: when the last has ended, so have the others.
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

/// Where the outcome of a call comes in.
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
