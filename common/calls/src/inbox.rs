//! The inbox of a call: the outcome segments of its parts (one part per outbox), and their ends.
//!
//! The session writes and one caller reads. The caller states what it waits for, so that it is
//! woken once, not for every segment. It parks on its own condition variable or leaves a waker, and
//! never blocks in a runtime.

mod arguments;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Waker;
use std::time::Duration;

use allhands_common::batch_end::BatchEnd;
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, FAILED, is_value};
use bytes::Bytes;

use super::outcomes::Outcomes;
pub use arguments::{PendingArguments, PendingSegment};

/// Receives the outcomes of one call.
#[derive(Debug)]
pub struct Inbox {
    state: Mutex<InboxState>,
    condvar: Condvar,
    rules: OutcomeRules,
    call_number: CallNumber,
    /// Whether outcomes have arrived since the caller last checked. It checks for each task, so
    /// this is outside the lock.
    has_new_outcomes: AtomicBool,
    defers_large_results: AtomicBool,
}

/// The number of the first batch that was opened for a call. All batches with this number share one
/// `n_jobs`.
pub type CallNumber = Arc<OnceLock<u32>>;

/// How a call treats its outcomes.
#[derive(Debug, Clone, Copy)]
pub struct OutcomeRules {
    /// The caller keeps all outcomes until the end, so they count as consumed on arrival.
    pub holds_all_outcomes: bool,
    /// The call is over after this many failures.
    pub failure_limit: Option<u64>,
    /// Whether a function's own `Err` is a failure.
    pub err_is_failure: bool,
    /// How many workers keep the arrays that its tasks leave, if the caller chose a number.
    pub replicas: Option<u8>,
}

/// The contents of an inbox.
#[derive(Debug, Default)]
pub struct InboxState {
    /// Segments that the caller has not taken.
    pub unread_segments: VecDeque<ArrivedSegment>,
    /// The parts that have ended, each with the reason.
    pub ended_parts: Vec<(u32, BatchEnd)>,
    /// Arguments of unfinished tasks, by part.
    pub pending_arguments: Vec<PendingArguments>,
    /// The number of tasks that have ended, in all parts.
    pub finished_tasks: u64,
    /// Failed tasks. A function's own `Err` counts only with `errors_count`.
    pub failures: u64,
    /// Bytes of `arrived`.
    pub unread_bytes: usize,
    /// The number of parts of the call.
    pub part_count: u32,
    /// Whether the call is complete, so that no more parts or tasks will be added.
    pub sealed: bool,
    /// The slots that the call's window must keep busy.
    pub slots_to_fill: u32,
    blocked_on: Option<WaitCondition>,
    waker: Option<(WaitCondition, Waker)>,
}

/// Outcomes of some tasks of a part.
#[derive(Debug)]
pub struct ArrivedSegment {
    pub part: u32,
    pub range: TaskRange,
    pub outcomes: Outcomes,
    /// The argument segments of these tasks, if any task has no value.
    pub arguments: Vec<PendingSegment>,
}

/// The condition that a caller waits for. It is also woken when the call is over or reaches its
/// failure limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// Any outcome.
    Outcome,
    /// At most this many bytes of arguments of unfinished tasks.
    PendingBelow(usize),
    /// At most this many bytes of uncommitted arguments.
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
        }
    }

    /// Whether outcomes have arrived since the last call.
    #[inline]
    pub fn take_arrival_flag(&self) -> bool {
        self.has_new_outcomes.load(Ordering::Relaxed)
            && self.has_new_outcomes.swap(false, Ordering::Relaxed)
    }

    /// Sets whether large results stay on their workers, like arrays, for a caller that only passes
    /// them on.
    pub fn set_defer_large_results(&self, leaves: bool) {
        self.defers_large_results.store(leaves, Ordering::Relaxed);
    }

    pub fn defers_large_results(&self) -> bool {
        self.defers_large_results.load(Ordering::Relaxed)
    }

    /// The call's shared number. Other calls that use it count towards the same `n_jobs`.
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
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
            None => self.condvar.wait(state).unwrap_or_else(PoisonError::into_inner),
            Some(timeout) => {
                self.condvar.wait_timeout(state, timeout).unwrap_or_else(PoisonError::into_inner).0
            }
        };
        state.blocked_on = None;
        state
    }

    /// Registers `waker` for when `wanted` is met. Returns `false` if it already is.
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

    /// Records a closed argument segment as pending. `stored` is the extra weight of its stored
    /// arguments, in bytes.
    pub fn add_pending(&self, part: u32, tasks: u32, arguments: Bytes, stored: usize) {
        self.lock_state().pending_arguments_mut(part).push(tasks, arguments, stored);
    }

    /// Records that the first `tasks` tasks of a part are committed.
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

    /// Ends a part.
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
            // A part that takes no more tasks may end while others go on.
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

    /// The factor by which the window grows on a large cluster: it holds 1 MiB for each slot, up to
    /// 256 slots.
    fn window_scale(&self) -> usize {
        (self.slots_to_fill as usize / 16).clamp(1, 16)
    }

    /// Bytes of arguments of unfinished tasks, as they count for the window.
    pub fn pending_bytes(&self) -> usize {
        self.pending_arguments.iter().map(|pending| pending.scaled_bytes(self.window_scale())).sum()
    }

    /// Bytes of arguments that are not committed.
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
