//! Prefetching of outcomes. A task that has made many calls usually reads their results one by one,
//! in call order. Without prefetching, each result would cost a round trip to the leader.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use allhands_calls::promise::Promise;
use allhands_common::execution::Awaited;
use allhands_common::wire::executor::StartedTaskRef;

use crate::tasks;

/// The most outcomes that are prefetched.
const PREFETCH_MAX: usize = 32;

/// The most calls that are remembered: a task may make a million, and wait for none.
const TRACKED_CALLS_MAX: usize = 1 << 12;

/// The calls of this thread's task.
#[derive(Default)]
struct TrackedCalls {
    task: Option<StartedTaskRef>,
    /// The promises in call order, from the first one that is neither settled nor dropped.
    unfinished: VecDeque<Weak<Promise>>,
}

thread_local! {
    static TRACKED_CALLS: RefCell<TrackedCalls> = RefCell::default();
}

/// Runs `action` on the list of the current task's calls that may be unfinished.
fn with_unfinished_calls<R>(action: impl FnOnce(&mut VecDeque<Weak<Promise>>) -> R) -> R {
    let is_over = |promise: &mut Weak<Promise>| {
        promise.upgrade().is_none_or(|promise| promise.settled().is_some())
    };
    TRACKED_CALLS.with_borrow_mut(|calls| {
        let task = tasks::current_id();
        if calls.task != task {
            *calls = TrackedCalls { task, unfinished: VecDeque::new() };
        }
        while calls.unfinished.pop_front_if(is_over).is_some() {}
        action(&mut calls.unfinished)
    })
}

/// Records a call of this thread's task.
pub(super) fn record(promise: &Arc<Promise>) {
    with_unfinished_calls(|open| {
        if open.len() == TRACKED_CALLS_MAX {
            open.pop_front();
        }
        open.push_back(Arc::downgrade(promise));
    });
}

/// Called before this thread's task waits for `on`. If that is one of its oldest open calls,
/// requests the next outcomes too.
pub(super) fn before_wait(on: &[Awaited]) {
    let [on] = on else { return };
    let next = with_unfinished_calls(|open| {
        let is_it = |promise: &Weak<Promise>| {
            promise.upgrade().is_some_and(|promise| promise.awaited() == *on)
        };
        let Some(at) = open.iter().take(PREFETCH_MAX).position(is_it) else { return Vec::new() };
        // The task has skipped the earlier calls, so stop tracking them.
        open.drain(..at);
        let near = open.iter().take(PREFETCH_MAX).filter_map(Weak::upgrade);
        let unasked: Vec<Arc<Promise>> =
            near.filter(|promise| !promise.is_outcome_expected()).collect();
        // Wait until many outcomes can be requested at once, unless only a few calls remain.
        let due = unasked.len() >= PREFETCH_MAX / 2 || open.len() <= PREFETCH_MAX;
        if due { unasked } else { Vec::new() }
    });
    if !next.is_empty() {
        for promise in &next {
            promise.request();
        }
        // If watching fails, the outcomes arrive when the task waits for them.
        _ = tasks::watch_all(next.iter().map(|promise| promise.awaited()).collect());
    }
}
