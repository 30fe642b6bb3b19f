//! The inbox collects the outcomes of one parallel call. A call has one or more *parts*, each a
//! batch of tasks. The inbox also records how each part ended.
//!
//! The session's thread writes, and one calling thread reads. The reader states a condition to wait
//! for, so that it is not woken for every segment. It waits on a condition variable or, in async
//! code, registers a waker.

mod arguments;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, FAILED, is_value};
use allhands_portable::sync::{Condvar, Mutex, MutexGuard};
use bytes::Bytes;

use super::caller_span::CallerSpan;
use super::outcomes::Outcomes;
pub use arguments::{PendingArguments, PendingSegment};

/// Receives the outcomes of one call.
#[derive(Debug)]
pub struct Inbox {
    state: Mutex<InboxState>,
    condvar: Condvar,
    rules: OutcomeRules,
    call_number: CallNumber,
    /// Whether outcomes have arrived since the caller last checked. The caller checks once for each
    /// task, so this flag is outside the lock.
    has_new_outcomes: AtomicBool,
    defers_large_results: AtomicBool,
    /// Whether the caller has read the error of any task. It outlives the inbox, for the report at
    /// the end of the session.
    pub has_read_failure: Arc<AtomicBool>,
    /// The caller holds it, so that the span closes when the call ends.
    pub caller_span: OnceLock<Weak<CallerSpan>>,
}

/// Identifies a call by the sequence number of its first batch. All batches with the same call
/// number share one `n_jobs` limit.
pub type CallNumber = Arc<OnceLock<u32>>;

/// How a call treats its outcomes.
#[derive(Debug, Clone, Copy)]
pub struct OutcomeRules {
    /// The caller keeps all outcomes until the end, so they count as consumed on arrival.
    pub holds_all_outcomes: bool,
    /// The call is over after this many failures.
    pub failure_limit: Option<u64>,
    /// Whether an `Err` that the user's function returns counts as a failure.
    pub err_is_failure: bool,
}

/// The contents of an inbox.
#[derive(Debug, Default)]
pub struct InboxState {
    /// Outcome segments that the caller has not read yet.
    pub unread_segments: VecDeque<ArrivedSegment>,
    /// The parts that have ended, each with the reason.
    pub ended_parts: Vec<(u32, BatchEnd)>,
    /// Arguments of unfinished tasks, by part.
    pub pending_arguments: Vec<PendingArguments>,
    /// The number of tasks that have ended, in all parts.
    pub finished_tasks: u64,
    /// The number of failed tasks. An `Err` that the user's function returns counts only with
    /// `err_is_failure`.
    pub failures: u64,
    /// The total size of `unread_segments`.
    pub unread_bytes: usize,
    /// The number of parts of the call.
    pub part_count: u32,
    /// Whether the call is complete, so that no more parts or tasks will be added.
    pub sealed: bool,
    /// How many task slots the call must keep busy. More slots allow more argument bytes in flight.
    pub slots_to_fill: u32,
    blocked_on: Option<WaitCondition>,
    waker: Option<(WaitCondition, Waker)>,
}

/// The outcomes of a range of tasks in one batch of the call.
#[derive(Debug)]
pub struct ArrivedSegment {
    pub part: u32,
    pub range: TaskRange,
    pub outcomes: Outcomes,
    /// The arguments of these tasks, for error messages. Empty if every task succeeded.
    pub arguments: Vec<PendingSegment>,
}

/// The condition that a caller waits for. The caller is also woken when the call is over or reaches
/// its failure limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// At least one unread outcome has arrived.
    Outcome,
    /// The arguments of unfinished tasks take at most this many bytes.
    PendingBelow(usize),
    /// At most this many bytes of arguments are not yet committed to the cluster's log.
    UncommittedBelow(usize),
    /// At least this many finished tasks.
    Finished(u64),
    /// The end of the call.
    End,
}

impl Inbox {
    pub fn new(rules: OutcomeRules, call_number: CallNumber) -> Self {
        let (has_new_outcomes, defers_large_results) = Default::default();
        Self {
            state: Mutex::default(),
            condvar: Condvar::new(),
            rules,
            call_number,
            has_new_outcomes,
            defers_large_results,
            has_read_failure: Arc::default(),
            caller_span: OnceLock::new(),
        }
    }

    /// Returns whether new outcomes have arrived, and clears that flag.
    #[inline]
    pub fn take_arrival_flag(&self) -> bool {
        self.has_new_outcomes.load(Ordering::Relaxed)
            && self.has_new_outcomes.swap(false, Ordering::Relaxed)
    }

    /// Sets whether large results stay on their workers instead of being fetched on arrival. This
    /// suits a caller that only passes them to other tasks.
    pub fn set_defer_large_results(&self, leaves: bool) {
        self.defers_large_results.store(leaves, Ordering::Relaxed);
    }

    pub fn defers_large_results(&self) -> bool {
        self.defers_large_results.load(Ordering::Relaxed)
    }

    /// The number that identifies this call. Other calls that are given the same number share this
    /// call's `n_jobs` limit.
    pub fn call_number(&self) -> CallNumber {
        self.call_number.clone()
    }

    /// The call's number: the `sequence` of the first batch that was opened for it.
    pub fn get_or_init_call_number(&self, sequence: u32) -> u32 {
        *self.call_number.get_or_init(|| sequence)
    }

    #[inline]
    pub const fn rules(&self) -> OutcomeRules {
        self.rules
    }

    #[inline]
    pub fn lock_state(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock()
    }

    /// Waits until the condition `wanted` is met, or `timeout` has passed. May return early.
    pub fn wait(
        &self,
        wanted: WaitCondition,
        timeout: Option<Duration>,
    ) -> MutexGuard<'_, InboxState> {
        let mut state = self.lock_state();
        if state.can_stop_waiting(wanted, self.rules) {
            return state;
        }
        state.blocked_on = Some(wanted);
        let mut state = match timeout {
            None => self.condvar.wait(state),
            Some(timeout) => self.condvar.wait_timeout(state, timeout).0,
        };
        state.blocked_on = None;
        state
    }

    /// Registers `waker` to be woken when `wanted` is met. Returns `false` if there is no need to
    /// wait.
    pub fn register_waker(&self, wanted: WaitCondition, waker: &Waker) -> bool {
        let mut state = self.lock_state();
        if state.can_stop_waiting(wanted, self.rules) {
            return false;
        }
        state.waker = Some((wanted, waker.clone()));
        true
    }

    /// Whether the call has one part, and no other will come.
    pub fn has_single_part(&self) -> bool {
        let state = self.lock_state();
        state.sealed && state.part_count == 1
    }

    /// Keeps a finished argument segment until its tasks have ended. `stored` is the number of
    /// bytes charged for its arguments in the blob store.
    pub fn add_pending(&self, part: u32, tasks: u32, arguments: Bytes, stored: usize) {
        self.lock_state().pending_arguments_mut(part).push(tasks, arguments, stored);
    }

    /// Records that the cluster's log has committed a part's tasks below the index `tasks`.
    pub fn mark_committed(&self, part: u32, tasks: u32) {
        let mut state = self.lock_state();
        let scale = state.window_scale();
        state.pending_arguments_mut(part).mark_committed(tasks, scale);
        self.wake_if_met(state);
    }

    /// Adds outcomes. Returns whether the call has reached its failure limit.
    pub fn deliver(&self, part: u32, range: TaskRange, outcomes: Outcomes) -> bool {
        let state = self.add_outcomes(part, range, outcomes);
        let stopped = state.has_reached_failure_limit(self.rules);
        self.wake_if_met(state);
        stopped
    }

    /// Adds the outcome of a one-task part, and ends the part.
    pub fn finish_single_task_part(&self, part: u32, outcome: Outcomes) {
        let mut state = self.add_outcomes(part, TaskRange::new(0, 1), outcome);
        state.ended_parts.push((part, BatchEnd::Complete { remaining_tasks_error: None }));
        self.wake_if_met(state);
    }

    fn add_outcomes(
        &self,
        part: u32,
        range: TaskRange,
        outcomes: Outcomes,
    ) -> MutexGuard<'_, InboxState> {
        let mut failures = 0;
        let mut valueless = false;
        for (tag, tasks) in outcomes.tag_ranges() {
            valueless |= !is_value(tag);
            if tag == ERROR || (tag == FAILED && self.rules.err_is_failure) {
                failures += u64::from(tasks.len());
            }
        }
        let mut state = self.lock_state();
        let pending = state.pending_arguments_mut(part);
        let arguments = if valueless { pending.segments_covering(range) } else { Vec::new() };
        pending.mark_finished(range);
        state.finished_tasks += u64::from(range.len());
        state.failures += failures;
        state.unread_bytes += outcomes.weighted_bytes();
        state.unread_segments.push_back(ArrivedSegment { part, range, outcomes, arguments });
        self.has_new_outcomes.store(true, Ordering::Relaxed);
        state
    }

    /// Records why a part has ended, and wakes the caller if necessary.
    pub fn end_part(&self, part: u32, end: BatchEnd) {
        let mut state = self.lock_state();
        state.ended_parts.push((part, end));
        self.wake_if_met(state);
    }

    /// Wakes the caller if its condition is met.
    fn wake_if_met(&self, mut state: MutexGuard<'_, InboxState>) {
        let is_due = |wanted: WaitCondition| state.can_stop_waiting(wanted, self.rules);
        let parked = state.blocked_on.is_some_and(is_due);
        let awaited = state.waker.as_ref().is_some_and(|(wanted, _)| is_due(*wanted));
        if parked {
            state.blocked_on = None;
        }
        let waker = if awaited { state.waker.take() } else { None };
        drop(state);
        if parked {
            self.condvar.notify_one();
        }
        if let Some((_, waker)) = waker {
            waker.wake();
        }
    }
}

impl InboxState {
    /// Whether the call has reached its failure limit.
    #[inline]
    pub fn has_reached_failure_limit(&self, rules: OutcomeRules) -> bool {
        rules.failure_limit.is_some_and(|most| self.failures >= most)
    }

    /// Whether the call is over: every part has ended, or one has ended early.
    #[inline]
    pub fn is_over(&self) -> bool {
        if self.sealed && self.ended_parts.len() >= self.part_count as usize {
            return true;
        }
        let is_normal = |end: &BatchEnd| match end {
            // One part may complete while other parts of the call still run.
            BatchEnd::Complete { remaining_tasks_error: None } => true,
            BatchEnd::Complete { remaining_tasks_error: Some(_) } => self.sealed,
            _ => false,
        };
        self.ended_parts.iter().any(|(_, end)| !is_normal(end))
    }

    #[inline]
    pub fn is_met(&self, wanted: WaitCondition) -> bool {
        match wanted {
            WaitCondition::Outcome => !self.unread_segments.is_empty(),
            WaitCondition::PendingBelow(bytes) => self.pending_bytes() <= bytes,
            WaitCondition::UncommittedBelow(bytes) => self.uncommitted_bytes() <= bytes,
            WaitCondition::Finished(tasks) => self.finished_tasks >= tasks,
            WaitCondition::End => false,
        }
    }

    /// Whether waiting can stop: `wanted` is met, or never will be.
    #[inline]
    pub fn can_stop_waiting(&self, wanted: WaitCondition, rules: OutcomeRules) -> bool {
        self.is_over() || self.has_reached_failure_limit(rules) || self.is_met(wanted)
    }

    /// The factor by which the flow-control window (the argument bytes in flight) grows on a large
    /// cluster. The window holds 1 MiB for each slot, up to 256 slots.
    fn window_scale(&self) -> usize {
        (self.slots_to_fill as usize / 16).clamp(1, 16)
    }

    /// The size of the unfinished tasks' arguments, scaled for comparison with the flow-control
    /// window.
    pub fn pending_bytes(&self) -> usize {
        self.pending_arguments.iter().map(|pending| pending.scaled_bytes(self.window_scale())).sum()
    }

    /// The size of the arguments that the cluster's log has not committed yet.
    pub fn uncommitted_bytes(&self) -> usize {
        self.pending_arguments.iter().map(PendingArguments::uncommitted_bytes).sum()
    }

    /// The pending arguments of a part.
    pub fn pending_arguments_mut(&mut self, part: u32) -> &mut PendingArguments {
        let part = part as usize;
        if self.pending_arguments.len() <= part {
            self.pending_arguments.resize_with(part + 1, PendingArguments::default);
        }
        &mut self.pending_arguments[part]
    }
}

#[cfg(test)]
mod tests;
