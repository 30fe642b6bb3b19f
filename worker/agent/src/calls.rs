//! Tasks that call other tasks, and tasks that wait for those calls.
//!
//! A call is resent until the leader confirms its commit. A task's outcome is held back until all
//! its calls are committed. Otherwise a worker's death could leave a finished task whose calls were
//! never recorded.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::execution::{Awaited, Dependency, OutcomeReply};
use allhands_common::id::{AttemptId, BatchId, ExecutorId, TaskId};
use allhands_common::limit::BUNDLE_BYTES_MAX;
use allhands_common::range::TaskRange;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{Blocked, ChildCall, FromWorker, RangeEnd, RangeReport};
use bytes::Bytes;

use super::executors::{Executor, TaskKey};
use super::holdings::UnacknowledgedOutcomes;
use super::suspended::Wait;
use super::{Agent, AgentAction};

/// A call is resent after this many heartbeats without a response.
const RESEND_HEARTBEATS: u64 = 4;

/// A leader is assumed to have committed a cancel request after this many heartbeats. If the leader
/// changes earlier, the request is resent.
const CANCEL_HEARTBEATS: u64 = 8;

/// The most calls in one message. Each call adds about 200 bytes to the message's head, plus its
/// batch specification.
const CALLS_PER_MESSAGE_MAX: usize = 256;

/// Calls that are not known to be committed.
#[derive(Debug, Default)]
pub(crate) struct UncommittedCalls {
    by_id: SortedMap<CallId, Call>,
    /// The number of these calls per calling task.
    count_by_task: SortedMap<(AttemptId, u32), u32>,
    /// Calls to send, in the order in which they were made.
    unsent: Vec<CallId>,
    /// The number of calls made so far.
    next_sequence_number: u64,
}

type CallId = (BatchId, AttemptId);

/// A cancel request from one of this worker's tasks, kept so that it can be resent to a new leader.
#[derive(Debug)]
pub(crate) struct PendingCancel {
    /// The number of calls made before the cancel.
    calls_before: u64,
    /// The heartbeat count when it was sent. `None` if there was no leader.
    sent_at_heartbeat: Option<u64>,
    message: FromWorker,
}

#[derive(Debug)]
struct Call {
    /// Position in the order in which calls were made.
    sequence_number: u64,
    child: ChildCall,
    executor: ExecutorId,
    /// The heartbeat count when the call was sent to the current leader. `None` if it is unsent.
    sent_at_heartbeat: Option<u64>,
    /// If a task has cancelled this call, the user who owns that task. The cancel request is sent
    /// once the call is committed.
    cancelled_by: Option<String>,
    /// Whether a response about the call's outcome was dropped while the call was uncommitted.
    has_dropped_response: bool,
}

impl UncommittedCalls {
    fn insert(&mut self, executor: ExecutorId, child: ChildCall) {
        let id = (child.batch, child.attempt);
        let by = (child.attempt, child.parent.index);
        self.unsent.push(id);
        let sequence_number = self.next_sequence_number;
        self.next_sequence_number += 1;
        let call = Call {
            sequence_number,
            child,
            executor,
            sent_at_heartbeat: None,
            cancelled_by: None,
            has_dropped_response: false,
        };
        if self.by_id.insert(id, call).is_none() {
            *self.count_by_task.entry(by).or_insert(0) += 1;
        }
    }

    /// The uncommitted call that opens `batch`, if there is one.
    fn find(&mut self, batch: BatchId) -> Option<&mut Call> {
        let (&id, _) = self.by_id.range((batch, AttemptId::default())..).next()?;
        self.by_id.get_mut(&id).filter(|_| id.0 == batch)
    }

    fn remove(&mut self, id: CallId) -> Option<Call> {
        let call = self.by_id.remove(&id)?;
        let by = (call.child.attempt, call.child.parent.index);
        if let Some(count) = self.count_by_task.get_mut(&by) {
            *count -= 1;
            if *count == 0 {
                self.count_by_task.remove(&by);
            }
        }
        Some(call)
    }

    /// Whether any task in `range` of an attempt has an uncommitted call.
    pub(crate) fn has_calls_from(&self, attempt: AttemptId, range: TaskRange) -> bool {
        self.count_by_task.range((attempt, range.start)..(attempt, range.end)).next().is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether the counts in `count_by_task` add up to the number of calls.
    pub(crate) fn is_consistent(&self) -> bool {
        self.count_by_task.values().sum::<u32>() as usize == self.by_id.len()
    }
}

impl Agent {
    /// Queues a call that a task has made.
    pub(crate) fn queue_call(&mut self, executor: ExecutorId, child: ChildCall) {
        if self.attempts.contains_key(&child.attempt) {
            self.uncommitted_calls.insert(executor, child);
        }
    }

    /// Sends all unsent calls.
    pub(crate) fn flush_calls(&mut self, out: &mut Vec<AgentAction>) {
        self.flush_calls_before(u64::MAX, out);
    }

    /// Sends the unsent calls whose sequence number is below `limit`.
    fn flush_calls_before(&mut self, limit: u64, out: &mut Vec<AgentAction>) {
        if !self.registration.is_accepted() {
            return;
        }
        let UncommittedCalls { by_id, unsent, .. } = &mut self.uncommitted_calls;
        let later = |id: &CallId| by_id.get(id).is_some_and(|call| call.sequence_number >= limit);
        let due = unsent.iter().position(later).unwrap_or(unsent.len());
        let rest = unsent.split_off(due);
        let mut children = Vec::new();
        let mut bytes = 0;
        for id in core::mem::replace(unsent, rest) {
            let call = self
                .uncommitted_calls
                .by_id
                .get_mut(&id)
                .filter(|call| call.sent_at_heartbeat.is_none());
            let Some(call) = call else { continue };
            call.sent_at_heartbeat = Some(self.heartbeats.count());
            let reference_bytes = 4 * call.child.reference_bytes();
            let ChildCall { spec, context, segment, .. } = &call.child;
            let more = context.bytes.len()
                + segment.bytes.len()
                + reference_bytes
                + spec.encoded_bytes_max();
            if bytes + more > BUNDLE_BYTES_MAX && bytes > 0
                || children.len() >= CALLS_PER_MESSAGE_MAX
            {
                let children = core::mem::take(&mut children);
                out.push(AgentAction::SendToLeader(FromWorker::Submit(children)));
                bytes = 0;
            }
            bytes += more;
            children.push(call.child.clone());
        }
        if !children.is_empty() {
            out.push(AgentAction::SendToLeader(FromWorker::Submit(children)));
        }
    }

    /// Queues overdue calls to be sent again, or `all` of them for a new leader.
    pub(crate) fn requeue_calls(&mut self, all: bool) {
        let now = self.heartbeats.count();
        let late = |sent: u64| all || sent + RESEND_HEARTBEATS <= now;
        let UncommittedCalls { by_id, unsent, .. } = &mut self.uncommitted_calls;
        for (id, call) in
            by_id.iter_mut().filter(|(_, call)| call.sent_at_heartbeat.is_some_and(late))
        {
            call.sent_at_heartbeat = None;
            unsent.push(*id);
        }
        unsent.sort_unstable_by_key(|id| by_id.get(id).map(|call| call.sequence_number));
    }

    /// Handles a task's request to cancel other tasks.
    pub(crate) fn cancel_tasks(
        &mut self,
        executor: ExecutorId,
        batch: BatchId,
        tasks: TaskRange,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(owner) =
            self.executors.get(&executor).map(|executor_state| executor_state.kind.owner.clone())
        else {
            return;
        };
        match self.uncommitted_calls.find(batch) {
            Some(call) => call.cancelled_by = Some(owner),
            None => self.send_cancel(FromWorker::Cancel { owner, batch, tasks }, out),
        }
    }

    /// Sends a task's cancel request, and keeps it in case the leader changes. A request to cancel
    /// a group is never sent twice.
    pub(crate) fn send_cancel(&mut self, cancel: FromWorker, out: &mut Vec<AgentAction>) {
        if self.registration.is_accepted() {
            // Earlier calls go first, so that the cancel covers them.
            self.flush_calls(out);
            out.push(AgentAction::SendToLeader(cancel.clone()));
            if is_group_cancel(&cancel) {
                return;
            }
        }
        let sent_at_heartbeat = self.registration.is_accepted().then_some(self.heartbeats.count());
        self.pending_cancels.push_back(PendingCancel {
            calls_before: self.uncommitted_calls.next_sequence_number,
            sent_at_heartbeat,
            message: cancel,
        });
    }

    /// Drops the cancels that the leader must have committed by now.
    pub(crate) fn expire_cancels(&mut self) {
        let now = self.heartbeats.count();
        let is_old = |cancel: &mut PendingCancel| {
            cancel.sent_at_heartbeat.is_some_and(|sent| sent + CANCEL_HEARTBEATS <= now)
        };
        while self.pending_cancels.pop_front_if(is_old).is_some() {}
    }

    /// Resends the cancels to a new leader; cancelling an ended task has no effect. Calls and
    /// cancels keep their order, so that a cancel covers earlier calls and no later ones.
    pub(crate) fn resend_cancels(&mut self, out: &mut Vec<AgentAction>) {
        for PendingCancel { calls_before, message, .. } in
            core::mem::take(&mut self.pending_cancels)
        {
            self.flush_calls_before(calls_before, out);
            out.push(AgentAction::SendToLeader(message.clone()));
            if !is_group_cancel(&message) {
                let sent_at_heartbeat = Some(self.heartbeats.count());
                self.pending_cancels.push_back(PendingCancel {
                    calls_before,
                    sent_at_heartbeat,
                    message,
                });
            }
        }
    }

    /// Handles the leader's response that a call is committed, or never can be.
    pub(crate) fn handle_call_opened(&mut self, call: CallId, out: &mut Vec<AgentAction>) {
        let Some(Call { child, executor, cancelled_by, has_dropped_response, .. }) =
            self.uncommitted_calls.remove(call)
        else {
            return;
        };
        if has_dropped_response {
            self.heartbeats.require_inventory();
        }
        if let Some(owner) = cancelled_by {
            let batch = child.batch;
            let tasks = TaskRange::new(0, child.tasks);
            self.send_cancel(FromWorker::Cancel { owner, batch, tasks }, out);
        }
        if self.executors.contains_key(&executor) {
            out.push(AgentAction::CallsCommitted { executor, batches: 1 });
        }
        let ChildCall { attempt, parent: TaskId { index, .. }, .. } = child;
        let one = TaskRange::new(index, index + 1);
        let is_parent_open = self
            .attempts
            .get(&attempt)
            .is_some_and(|attempt_state| attempt_state.unfinished.contains(index));
        if !is_parent_open && !self.uncommitted_calls.has_calls_from(attempt, one) {
            self.abandoned_ranges.push((attempt, one));
        }
        let waits = self.deferred_outcomes.range(..=(attempt, index)).next_back();
        let of_it = |(id, outcomes): (AttemptId, &UnacknowledgedOutcomes)| {
            id == attempt && outcomes.range.contains(index)
        };
        let Some((key, _)) = waits.filter(|(key, outcomes)| of_it((key.0, outcomes))) else {
            return;
        };
        let mut next = Some(*key);
        while let Some(key) = next
            && let Some(outcomes) = self.deferred_outcomes.remove(&key)
        {
            self.complete_or_defer(
                key.0,
                outcomes.range,
                outcomes.segment,
                outcomes.run_us,
                outcomes.dependencies,
            );
            // In a chain, where each task depends on the previous one, later outcomes may have
            // waited only for this outcome. Release them too.
            let behind = !self.deferred_outcomes.contains_key(&key) && self.is_chained(attempt);
            let rest = self.deferred_outcomes.range(key..=(attempt, u32::MAX)).next();
            next = rest.filter(|_| behind).map(|(key, _)| *key);
        }
    }

    fn is_chained(&self, attempt: AttemptId) -> bool {
        self.attempts.get(&attempt).is_some_and(|attempt| attempt.chained)
    }

    /// Whether the outcomes of `range` cannot be reported yet. They wait until their tasks' calls
    /// are committed. In a chain they also wait for earlier outcomes, since the leader accepts
    /// those only in order.
    pub(crate) fn is_held_back(&self, id: AttemptId, range: TaskRange) -> bool {
        let mut before = self.deferred_outcomes.range((id, 0)..(id, range.start));
        self.uncommitted_calls.has_calls_from(id, range)
            || self.is_chained(id) && before.next().is_some()
    }

    /// Reports the outcomes of `range`, or defers them while they are [held
    /// back](Self::is_held_back).
    pub(crate) fn complete_or_defer(
        &mut self,
        id: AttemptId,
        range: TaskRange,
        segment: Bytes,
        run_us: u64,
        dependencies: Vec<Dependency>,
    ) {
        let Some(attempt) = self.attempts.get(&id) else { return };
        let outcomes =
            UnacknowledgedOutcomes { batch: attempt.batch, range, segment, run_us, dependencies };
        if self.is_held_back(id, range) {
            self.deferred_outcomes.insert((id, range.start), outcomes);
        } else {
            self.complete_range(id, outcomes);
        }
    }

    /// Suspends a task that waits for others, which frees its slot. The unstarted rest of its range
    /// returns to the leader, to run after the awaited tasks.
    pub(crate) fn suspend_task(
        &mut self,
        executor: ExecutorId,
        task: TaskKey,
        awaited: Vec<Awaited>,
        run_us: Option<u64>,
        returned: TaskRange,
        now: Instant,
    ) {
        let (attempt, index) = task;
        let one = TaskRange::new(index, index + 1);
        let batch = self
            .attempts
            .get(&attempt)
            .and_then(|attempt_state| self.batches.get(&attempt_state.batch));
        let runs_once = batch.is_some_and(|batch| !batch.data.spec.policy.idempotent);
        let Some(executor_state) = self.executors.get_mut(&executor) else { return };
        executor_state.remove_range(attempt, one);
        executor_state.remove_range(attempt, returned);
        executor_state.resumed.remove(&task);
        executor_state.suspended.insert(task, &awaited, now);
        if runs_once {
            executor_state.suspended.mark_non_idempotent(task);
        }
        self.release_if_idle(executor);
        let Some(batch) = self.attempts.get(&attempt).map(|attempt| attempt.batch) else { return };
        self.reports.push(RangeReport {
            attempt,
            batch,
            range: one,
            end: RangeEnd::Blocked { awaited, run_us },
        });
        // The blocked task keeps the range's resources, so unstarted pieces would run without any.
        let parts = if self.is_limited_to_its_slots(attempt) {
            self.take_waiting_pieces(attempt)
        } else {
            Vec::new()
        };
        let cancelled = self.attempts.get(&attempt).is_some_and(|attempt| attempt.cancelled);
        for range in parts.into_iter().chain([returned]).filter(|range| !range.is_empty()) {
            let how = if cancelled { RangeEnd::Cancelled } else { RangeEnd::Returned };
            self.end_without_outcome(attempt, range, how);
        }
    }

    /// Resumes a blocked task, even if no resources are free.
    pub(crate) fn resume_task(&mut self, executor: ExecutorId, attempt: AttemptId, index: u32) {
        let Some(executor_state) = self.executors.get_mut(&executor) else { return };
        if !executor_state.suspended.remove((attempt, index)) {
            return;
        }
        if !executor_state.is_busy() {
            self.free.add(&executor_state.allocated);
            if executor_state.required.fits(&self.free) {
                executor_state.allocated = executor_state.required.clone();
            }
            self.free.subtract(&executor_state.allocated);
        }
        executor_state.resumed.insert((attempt, index));
        let Some(batch) = self.attempts.get(&attempt).map(|attempt| attempt.batch) else { return };
        let range = TaskRange::new(index, index + 1);
        self.reports.push(RangeReport { attempt, batch, range, end: RangeEnd::Resumed });
    }

    /// Passes an outcome to the executors whose tasks wait for, watch or poll it. If `owner` is
    /// set, only that user's executors get the outcome.
    pub(crate) fn deliver_outcome(
        &mut self,
        owner: Option<&str>,
        given: &OutcomeReply,
        out: &mut Vec<AgentAction>,
    ) {
        if let Some(call) = self.uncommitted_calls.find(given.awaited.task.batch) {
            // The call is not committed yet, so this response can only say "unknown task" about an
            // earlier try. The leader responds again when a heartbeat next lists the waiting tasks.
            call.has_dropped_response = true;
            return;
        }
        let mut polls = self.polls.remove(&given.awaited).unwrap_or_default();
        let may_have = |executor_state: &Executor| {
            owner.is_none_or(|owner| owner == executor_state.kind.owner)
        };
        for (executor, executor_state) in
            self.executors.iter_mut().filter(|(_, executor_state)| may_have(executor_state))
        {
            let is_awaited = executor_state.suspended.mark_arrived(given.awaited);
            let is_watched = executor_state.watches.mark_arrived(given.awaited);
            if polls.remove(executor).is_some() || is_awaited || is_watched {
                out.push(AgentAction::DeliverOutcome { executor: *executor, reply: given.clone() });
            }
        }
        if !polls.is_empty() {
            self.polls.insert(given.awaited, polls);
        }
    }

    /// The blocked tasks of an attempt, with the outcomes that they wait for.
    pub(crate) fn blocked_tasks(&self, now: Instant, id: AttemptId) -> Vec<Blocked> {
        let suspended =
            self.executors.values().flat_map(|executor| executor.suspended.tasks_of_attempt(id));
        let blocked = suspended.map(|(index, Wait { awaited, since })| Blocked {
            index,
            awaited: awaited.iter().copied().collect(),
            waited_us: now.since(*since).as_micros() as u64,
        });
        blocked.collect()
    }
}

/// Whether this cancels a group. Resending it would also cancel calls made since.
const fn is_group_cancel(cancel: &FromWorker) -> bool {
    matches!(cancel, FromWorker::CancelJob { group: Some(_), .. })
}
