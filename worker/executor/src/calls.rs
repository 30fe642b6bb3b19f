//! Calls that a task makes, and their outcomes, as bytes. The worker forwards the calls and
//! delivers the outcomes.
//!
//! * [`caller`] accepts the calls; `children` handles the calls of a `Parallel`.
//! * `outcomes` delivers an outcome to a waiting task; `prefetch` requests the outcomes that the
//!   task will probably want next.

mod children;
mod outcomes;
mod prefetch;

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use allhands_calls::arrays::handles;
use allhands_calls::caller::{Caller, Carrier};
use allhands_calls::inbox::Inbox;
use allhands_calls::promise::signal::Signal;
use allhands_calls::promise::{Function, Promise, PromiseParams};
use allhands_calls::reads;
use allhands_calls::submission::Submission;
use allhands_common::batch_end::BatchEnd;
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, ClusterId, TaskId};
use allhands_common::policy::BatchSpec;
use bytes::Bytes;

use crate::tasks::{self, CallBatch, TaskCallError};
use children::ChildCalls;
pub use outcomes::{park, poll_outcome, when_done};

/// How long a task gives up its slot at a time, while it polls for an outcome or has too many
/// unfinished calls.
const YIELD_TIME: Duration = Duration::from_millis(50);

/// Submits the calls of tasks through this executor's worker.
#[derive(Debug)]
struct WorkerCaller;

/// Returns the `Caller` through which this executor's tasks make calls. Each call belongs to the
/// task that runs on the calling thread.
pub fn caller() -> Arc<dyn Caller> {
    static WORKER: LazyLock<Arc<dyn Caller>> = LazyLock::new(|| Arc::new(WorkerCaller));
    Arc::clone(&WORKER)
}

impl Caller for WorkerCaller {
    fn open(self: Arc<Self>, inbox: &Arc<Inbox>) -> Arc<dyn Carrier> {
        Arc::new(ChildCalls::new(inbox))
    }

    /// Each call gets its own batch, so that a retried task can find its earlier call by the
    /// batch's id.
    fn submit(
        self: Arc<Self>,
        call: Submission<'_>,
        spec: &dyn Fn() -> BatchSpec,
    ) -> Result<Arc<Promise>, BatchEnd> {
        let called = CallBatch {
            call_number: call.batching_key.call_number().and_then(OnceLock::get).copied(),
            spec: spec(),
            context: Bytes::new(),
            arguments: call.to_segment(),
            arrays: handles::blob_refs(call.arrays.iter().map(|named| &named.mapping)),
        };
        throttle_calls()?;
        let (batch, number) = tasks::submit(called)?;
        if let Some(shared) = call.batching_key.call_number() {
            shared.get_or_init(|| number);
        }
        let promise = promise_of(batch, call.function);
        prefetch::record(&promise);

        if reads::is_recording() && call.function.is_some_and(Function::may_forward) {
            tasks::watch_forwarder(&promise)?;
        }
        Ok(promise)
    }
}

/// Blocks this thread's task while too many of its calls are unfinished. Some calls may never
/// finish, so the task checks them in groups and waits only briefly for each group. The calls are
/// not reported as its dependencies.
fn throttle_calls() -> Result<(), TaskCallError> {
    loop {
        let promises =
            tasks::take_calls_to_check().into_iter().map(|batch| promise_of(batch, None));
        let promises: Vec<Arc<Promise>> = promises.collect();
        if promises.is_empty() {
            return Ok(());
        }
        for promise in &promises {
            promise.request();
        }
        tasks::watch_all(promises.iter().map(|promise| promise.awaited()).collect())?;
        let deadline = Some(Instant::now() + YIELD_TIME);
        Signal::with_current(|signal, waker| {
            let is_open = |promise: &Arc<Promise>| promise.poll(waker).is_none();
            // Calls usually run in order: when the last has ended, so have the others.
            while promises.iter().rev().any(is_open) {
                let wakes = Arc::clone(signal);
                let wake = Box::new(move || wakes.notify());
                if !tasks::block(Vec::new(), wake, || signal.wait(deadline))? {
                    break;
                }
            }
            Ok(())
        })?;
        tasks::unwatch(promises.iter().map(|promise| promise.awaited()));
        let open: Vec<_> = promises.iter().filter(|promise| promise.settled().is_none()).collect();
        tasks::requeue_unfinished(open.iter().map(|promise| promise.awaited().task.batch));
        if open.len() < promises.len() {
            return Ok(());
        }
    }
}

/// Creates the promise for the outcome of a single call.
fn promise_of(batch: BatchId, function: Option<&'static dyn Function>) -> Arc<Promise> {
    Promise::new(PromiseParams {
        awaited: Awaited { task: TaskId { batch, index: 0 }, follow: false },
        cluster: ClusterId::default(),
        source: caller(),
        return_type: None,
        function,
        parent: None,
        flattens_parent_result: false,
        is_ref_counted: false,
        is_outcome_expected: false,
    })
}
