//! Finds the outcome of a single call by its id, as a decoded handle must.
//!
//! Each call has one promise, which lives as long as the call is open, or a handle, a dependent
//! call or a result refers to it. The table is that of all pools, since a thread of a task may not
//! know its task's pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use allhands_calls::promise::wait_cell::Waiter;
use allhands_calls::promise::{Promise, PromiseParams, Settled, parse_single_outcome};
use allhands_common::execution::Awaited;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::TaskId;
use allhands_common::segment::{FORWARDED, Segment};
use allhands_portable::sync::Mutex;
use bytes::Bytes;

static PROMISES: Mutex<BTreeMap<TaskId, Weak<Promise>>> = Mutex::new(BTreeMap::new());

/// The descriptions of those that have failed, for the errors of the calls that need them.
static FAILED_CALLS: Mutex<BTreeMap<TaskId, String>> = Mutex::new(BTreeMap::new());

pub(crate) fn register(promise: &Arc<Promise>) {
    PROMISES.lock().insert(promise.awaited().task, Arc::downgrade(promise));
}

pub(crate) fn forget(task: TaskId) {
    PROMISES.lock().remove(&task);
    FAILED_CALLS.lock().remove(&task);
}

pub(crate) fn note_failed_call(task: TaskId, outcome: &Bytes) {
    let segment = Segment::parse(outcome.clone()).ok();
    if let Some(description) = segment.as_ref().and_then(|it| it.failure_description(0)) {
        FAILED_CALLS.lock().insert(task, description.to_owned());
    }
}

/// Describes the call whose failure is the outcome of `task`.
pub(crate) fn failed_call(task: TaskId) -> Option<String> {
    let last = last_of_chain(task);
    FAILED_CALLS.lock().get(&last).cloned()
}

fn own_promise(task: TaskId) -> Option<Arc<Promise>> {
    PROMISES.lock().get(&task)?.upgrade()
}

/// A promise of `awaited`, unless nothing has kept the call's outcome.
pub(crate) fn find(awaited: Awaited) -> Option<Arc<Promise>> {
    let own = own_promise(awaited.task)?;
    if !awaited.follow {
        return Some(own);
    }

    Some(Promise::new(PromiseParams {
        awaited,
        cluster: own.cluster(),
        source: Arc::clone(own.source()),
        function: None,
        return_type: None,
        parent: Some(own),
        flattens_parent_result: false,
        is_ref_counted: false,
        is_outcome_expected: false,
    }))
}

/// Settles `promise` with the outcome of `task`, once that exists. If the promise follows returned
/// executions, so does this.
pub(crate) fn settle_from(promise: &Arc<Promise>, mut task: TaskId) {
    loop {
        let Some(own) = own_promise(task) else { return promise.settle(expired(task)) };
        let Some(settled) = own.settled() else {
            let promise = Arc::downgrade(promise);
            let go_on = move || promise.upgrade().iter().for_each(|it| settle_from(it, task));
            return own.add_waiter(Waiter::Run(Box::new(go_on)));
        };

        match returned_task(settled).filter(|_| promise.awaited().follow) {
            Some(next) => task = next,
            None => return promise.settle(settled.clone()),
        }
    }
}

/// The task that the outcome of `task` now depends on: the last in its chain of returned
/// executions.
pub(crate) fn last_of_chain(mut task: TaskId) -> TaskId {
    while let Some(next) = own_promise(task).and_then(|own| returned_task(own.settled()?)) {
        task = next;
    }
    task
}

fn returned_task(settled: &Settled) -> Option<TaskId> {
    match settled {
        Settled::Outcome(outcome) if outcome.tag == FORWARDED => {
            Some(TaskId::from_bytes(*outcome.bytes.first_chunk()?))
        }
        Settled::Outcome(_) | Settled::Ended(_) | Settled::NoSession => None,
    }
}

fn expired(task: TaskId) -> Settled {
    let message = format!(
        "this process does not know execution {task}, or has dropped its last handle: keep a \
         handle for as long as the result is needed"
    );
    let failed =
        Failed { cause: Cause::Expired { message }, worker: None, attempt: None, tries: 0 };
    Settled::Outcome(parse_single_outcome(&failed.to_outcome()).expect("it has one task"))
}
