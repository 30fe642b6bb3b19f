//! Calls that a task makes, and their outcomes, as bytes. The worker forwards the calls and delivers the outcomes.
//!
//! * [`children`] are the calls of a `Parallel`; [`submit`] makes a single one.
//! * `outcomes` delivers an outcome while the task waits for it; `prefetch` requests those that it will probably want next.

pub mod children;
mod outcomes;
mod prefetch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::promise::signal::Signal;
use allhands_calls::promise::{Beginning, Function, Promise};
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId, TaskId};

use crate::tasks::{self, Called, TaskCallError};
pub use outcomes::{glance, home, park, when_done};

/// How long a polling task yields its slot, and how long a task with too many open calls waits for one group of them.
const TURN: Duration = Duration::from_millis(50);

/// Submits `called`, a single call of `function`, from this thread's task. Returns the promise that receives its outcome.
///
/// # Errors
/// No task runs on this thread, it was cancelled, or it has made too many calls.
pub fn submit(
    called: Called,
    function: &'static dyn Function,
) -> Result<(Arc<Promise>, u32), TaskCallError> {
    wait_for_calls()?;
    let (batch, call) = tasks::submit(called)?;
    let promise = promise_of(batch, Some(function));
    prefetch::record(&promise);
    Ok((promise, call))
}

/// Blocks this thread's task while too many of its calls are unfinished. Some may never finish, so each group is waited for
/// only briefly, and no call is reported as a dependency of the task.
fn wait_for_calls() -> Result<(), TaskCallError> {
    loop {
        let promises = tasks::crowding().into_iter().map(|batch| promise_of(batch, None));
        let promises: Vec<Arc<Promise>> = promises.collect();
        if promises.is_empty() {
            return Ok(());
        }
        promises.iter().for_each(Promise::ask);
        tasks::watch_all(promises.iter().map(|promise| promise.of()).collect())?;
        let deadline = Some(Instant::now() + TURN);
        Signal::with_own(|signal, waker| {
            let is_open = |promise: &Arc<Promise>| promise.poll(waker).is_none();
            // Calls usually run in order: when the last has ended, so have the others.
            while promises.iter().rev().any(is_open) {
                let wakes = Arc::clone(signal);
                let wake = Box::new(move || wakes.give());
                if !tasks::block(Vec::new(), wake, || signal.wait(deadline))? {
                    break;
                }
            }
            Ok(())
        })?;
        tasks::unwatch(promises.iter().map(|promise| promise.of()));
        let open: Vec<_> = promises.iter().filter(|promise| promise.settled().is_none()).collect();
        tasks::still_open(open.iter().map(|promise| promise.of().task.batch));
        if open.len() < promises.len() {
            return Ok(());
        }
    }
}

/// Creates the promise for the outcome of a single call.
fn promise_of(batch: BatchId, function: Option<&'static dyn Function>) -> Arc<Promise> {
    Promise::new(Beginning {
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
