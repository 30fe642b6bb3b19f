//! Messages and orders from the leader.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, BatchId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::Segment;
use allhands_common::sorted::SortedSet;
use allhands_common::time::Instant;
use allhands_common::wire::worker::{
    ALL_TASKS, FromWorker, Order, RangeEnd, RangeReport, Run, ToWorker,
};

use super::calls::UncommittedCalls;
use super::executors::{Executor, LoadedPiece};
use super::holdings::{Attempt, Batch, Piece};
use super::{Agent, AgentAction, TakeBackAmount};

/// The grace period of a cancelled task that is not told of its cancellation. Short tasks end in
/// this time, so their executor need not be killed.
const UNNOTIFIED_GRACE: Duration = Duration::from_millis(50);

/// How long a task may run on after it is told of its cancellation, before its executor is killed.
const CANCEL_GRACE: Duration = Duration::from_secs(1);

/// Grace period if the kill would also end other started tasks in the same process.
const SHARED_PROCESS_GRACE: Duration = Duration::from_secs(30);

impl Agent {
    pub(crate) fn handle_leader_message(
        &mut self,
        now: Instant,
        message: ToWorker,
        out: &mut Vec<AgentAction>,
    ) {
        match message {
            ToWorker::Registered { term } if term == self.registration.term() => {
                self.registration.accept();
                // The drain may have begun after the registration was sent.
                if self.draining.is_active() {
                    out.push(AgentAction::SendToLeader(FromWorker::Draining));
                }
                self.heartbeats.restart(now);
                self.reports.restart(out);
                self.requeue_calls(true);
                self.resend_cancels(out);
                self.resend_watches(true, out);
                self.resend_polls(true, out);
                if !crate::planted("unacknowledged_not_resent") {
                    self.reports.resend_unacknowledged();
                }
                // The leader resends every batch that it uses in this registration.
                let batch_ids: SortedSet<BatchId> = self.batches.keys().copied().collect();
                for batch in batch_ids {
                    self.close_batch(batch);
                }
            }
            // Messages that arrive out of order or twice are ignored. The inventory in the next
            // heartbeat tells the leader which orders arrived.
            ToWorker::Orders { term, number, orders }
                if self.registration.is_new_message(term, number) =>
            {
                if number > self.registration.last_processed() + 1 {
                    self.heartbeats.require_inventory();
                }
                self.registration.mark_processed(number);
                for order in orders {
                    self.execute_order(now, order, out);
                }
            }
            ToWorker::Jobs(jobs) => {
                self.registration.allow_measurements();
                self.mark_ended_jobs(&jobs);
                self.memory.retain_jobs(&jobs);
                self.direct_links.retain_jobs(&jobs);
                self.reports.retain_jobs(&jobs);
                self.residents.copies.retain_jobs(&jobs);
            }
            ToWorker::CaptureStacks(job) => self.request_stacks(job, out),
            ToWorker::Arguments(arguments) => self.receive_arguments(arguments),
            ToWorker::AllowDirect => self.direct_links.is_allowed = true,
            ToWorker::NoLink { job } => self.direct_links.handle_dial_refused(job),
            ToWorker::Reader(message) => self.handle_reader_message(now, message, out),
            ToWorker::Partner(job, worker) => self.residents.copies.set_partner(now, job, worker),
            ToWorker::WantValues(ids) => self.serve_leader(ids, out),
            ToWorker::WantInventory => self.heartbeats.require_inventory(),
            ToWorker::MayLeave => self.residents.may_leave = true,
            ToWorker::Registered { .. }
            | ToWorker::Orders { .. }
            | ToWorker::Leader { .. }
            | ToWorker::BlobWanted { .. }
            | ToWorker::ProgramPiece { .. }
            | ToWorker::ProgramUnknown { .. }
            | ToWorker::ProgramHolders { .. }
            | ToWorker::Tree(..)
            | ToWorker::FilterAnswer(_)
            | ToWorker::SourceChanged { .. }
            | ToWorker::BlobLost(_)
            | ToWorker::Credential { .. }
            | ToWorker::Grants(_)
            | ToWorker::ServeOnly(_)
            | ToWorker::Revoked(_)
            | ToWorker::Dismiss
            | ToWorker::Drain { .. }
            | ToWorker::Members(_)
            | ToWorker::Holders { .. } => {}
        }
    }

    fn execute_order(&mut self, now: Instant, order: Order, out: &mut Vec<AgentAction>) {
        match order {
            Order::Batch(shared) => {
                let batch = shared.batch;
                let data = Arc::from(shared);
                let batch_state = self.batches.remove(&batch);
                let attempt_count =
                    batch_state.as_ref().map_or(0, |batch_state| batch_state.attempt_count);
                let (ns_per_task, memory_grants) =
                    batch_state.map(|it| (it.ns_per_task, it.memory_grants)).unwrap_or_default();
                let batch_state =
                    Batch { data, attempt_count, is_closed: false, ns_per_task, memory_grants };
                self.batches.insert(batch, batch_state);
            }
            Order::Run(run) => self.accept_attempt(now, run, out),
            Order::Retract { attempt, tasks } => self.return_unstarted_tasks(attempt, tasks, out),
            Order::Spread { attempt, slots } => self.spread_over_slots(attempt, slots),
            Order::Cancel { attempt } => self.cancel(now, attempt, out),
            Order::Committed { attempt, range } => self.acknowledge(attempt, range),
            Order::AwaitedOutcome { owner, reply } => self.supply_requesters(owner, reply, out),
            Order::NotReady { awaited } => {
                let polls = self.polls.remove(&awaited).unwrap_or_default();

                out.extend(
                    polls
                        .keys()
                        .map(|&executor| AgentAction::OutcomeNotReady { executor, awaited }),
                );
            }
            Order::SubmitAcknowledged { batch, attempt } => {
                self.handle_call_opened((batch, attempt), out);
            }
            Order::Forget { batch } => {
                self.residents.store.remove(batch, TaskRange::new(0, u32::MAX));
                self.close_batch(batch);
            }
            Order::Fetched { batch, tasks } => {
                for tasks in tasks {
                    self.residents.store.remove(batch, tasks);
                }
            }
            // The shell handles blobs.
            Order::Keep { .. } | Order::Release { .. } | Order::Discard { .. } => {}
        }
    }

    /// Notes that no more ranges of a batch will come. The batch is dropped with its last attempt.
    pub(crate) fn close_batch(&mut self, batch: BatchId) {
        if let Some(batch_state) = self.batches.get_mut(&batch) {
            batch_state.is_closed = true;
            if batch_state.can_be_dropped() {
                self.batches.remove(&batch);
            }
        }
    }

    fn accept_attempt(&mut self, now: Instant, run: Run, out: &mut Vec<AgentAction>) {
        let Run {
            attempt: id,
            batch,
            range,
            segments,
            threads,
            is_isolated,
            chained,
            estimated_task_ns,
            input_outcomes,
            previous_tries,
            deadlines,
        } = run;
        if self.attempts.contains_key(&id) {
            return;
        }
        let refuse = |agent: &mut Self, end| {
            agent.reports.push(RangeReport { attempt: id, batch, range, end });
        };
        if self.draining.is_active() || !self.batches.contains_key(&batch) {
            // If the batch is unknown, its order was lost, and the leader will send it again.
            return refuse(self, RangeEnd::Returned);
        }
        let mut arguments = Vec::with_capacity(segments.len());
        let mut first = range.start;
        for bytes in segments {
            let Ok(segment) = Segment::parse(bytes.bytes) else {
                let message =
                    "the task's arguments reached the worker damaged or missing: see the leading \
                     coordinator's log"
                        .into();
                return refuse(self, RangeEnd::Refused { cause: Cause::Program { message } });
            };
            let tasks = segment.task_count();
            arguments.push((first, segment));
            first = first.saturating_add(tasks);
        }
        if first != range.end {
            // Some tasks were cancelled while the order was built, and their arguments are gone.
            // The others are placed again.
            return refuse(self, RangeEnd::Returned);
        }
        if let Some(batch_state) = self.batches.get_mut(&batch) {
            batch_state.attempt_count += 1;
        }
        let unfinished = RangeSet::from_range(range);
        self.attempts.insert(
            id,
            Attempt {
                batch,
                range,
                unfinished,
                arguments,
                awaiting_arguments: Vec::new(),
                slots: 1,
                threads,
                runs_alone: is_isolated,
                chained,
                cancelled: false,
                had_cancel_grace: false,
                had_shared_process_grace: false,
                tasks_to_return: 0,
                estimated_ns_per_task: estimated_task_ns,
                inputs: Vec::new(),
                earlier_tries: previous_tries,
                deadlines,
                arrived_at: now,
            },
        );
        self.waiting_pieces.push_back(Piece { attempt: id, range });
        self.fetch_arguments(id);
        self.supply_attempt_inputs(id, input_outcomes, out);
    }

    /// Cuts a new attempt into a piece for each of its slots.
    fn spread_over_slots(&mut self, id: AttemptId, slots: u32) {
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        attempt.slots = slots.max(1);
        let Some(Piece { mut range, .. }) = self.waiting_pieces.pop_back_if(|it| it.attempt == id)
        else {
            return;
        };
        let batch = self.batches.get(&attempt.batch);
        let batch_size = batch.and_then(|batch| batch.data.spec.policy.batch_size);
        for left in (1..=attempt.slots.min(range.len())).rev() {
            let tasks = match batch_size {
                Some(size) if left > 1 => (size - range.start % size).min(range.len()),
                Some(_) | None => range.len() / left,
            };
            let piece = TaskRange::new(range.start, range.start + tasks);
            self.waiting_pieces.push_back(Piece { attempt: id, range: piece });
            range.start = piece.end;
        }
    }

    /// Returns up to `tasks` unstarted tasks of an attempt to the leader.
    pub(crate) fn return_unstarted_tasks(
        &mut self,
        id: AttemptId,
        tasks: u32,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        attempt.tasks_to_return = tasks;
        self.requeue_from_unready_executors(id);
        self.return_waiting_pieces(id);
        let wanted = self.attempts.get(&id).map_or(0, |attempt| attempt.tasks_to_return);
        let all = tasks == ALL_TASKS;
        let fixed = self.must_move_whole(id);
        let mut asked = false;
        for (executor, executor_state) in self.executors.iter().filter(|_| wanted > 0) {
            for (place, LoadedPiece { piece, .. }) in executor_state.pieces().iter().enumerate() {
                let is_queued = place > 0;
                if piece.attempt != id || fixed && !is_queued && !all {
                    continue;
                }
                let whole = all || is_queued && wanted >= piece.range.len();
                let amount = if whole { TakeBackAmount::All } else { TakeBackAmount::Half };
                out.push(AgentAction::TakeBack { executor: *executor, attempt: id, amount });
                asked = true;
            }
        }
        if !asked {
            self.end_retraction(id);
        }
    }

    /// Returns waiting pieces of an attempt, last first, until `tasks_to_return` is met.
    pub(crate) fn return_waiting_pieces(&mut self, id: AttemptId) {
        let fixed = self.must_move_whole(id);
        while let Some(attempt) = self.attempts.get_mut(&id).filter(|a| a.tasks_to_return > 0) {
            let Some(at) = self.waiting_pieces.iter().rposition(|piece| piece.attempt == id) else {
                return;
            };
            let piece = &mut self.waiting_pieces[at];
            let all = attempt.tasks_to_return == ALL_TASKS;
            let tasks = attempt.tasks_to_return.min(piece.range.len());
            // A range of fixed length returns whole: otherwise the leader would cut the rest
            // differently.
            let is_whole = piece.range == attempt.range || attempt.slots > 1;
            if fixed && !all && (tasks < piece.range.len() || !is_whole) {
                return;
            }
            let back = TaskRange::new(piece.range.end - tasks, piece.range.end);
            if !all {
                attempt.tasks_to_return -= tasks;
            }
            piece.range.end = back.start;
            if piece.range.is_empty() {
                self.waiting_pieces.remove(at);
            }
            self.end_without_outcome(id, back, RangeEnd::Returned);
        }
    }

    /// Stops returning tasks to the leader, after an executor has responded. If the leader wants
    /// all tasks back, returning continues, because other executors may still respond.
    pub(crate) fn end_retraction(&mut self, id: AttemptId) {
        if let Some(attempt) = self.attempts.get_mut(&id).filter(|a| a.tasks_to_return != ALL_TASKS)
        {
            attempt.tasks_to_return = 0;
        }
    }

    /// Whether an attempt may only be moved as a whole: it is a chain, or has a fixed `batch_size`.
    pub(crate) fn must_move_whole(&self, id: AttemptId) -> bool {
        let Some(attempt) = self.attempts.get(&id) else { return false };
        let batch = self.batches.get(&attempt.batch);
        attempt.chained
            || batch.is_some_and(|batch_state| batch_state.data.spec.policy.batch_size.is_some())
    }

    /// Cancels an attempt: drops its unstarted tasks, and starts the grace period of its running
    /// tasks.
    fn cancel(&mut self, now: Instant, id: AttemptId, out: &mut Vec<AgentAction>) {
        let Some(attempt) = self.attempts.get_mut(&id).filter(|attempt| !attempt.cancelled) else {
            return;
        };
        attempt.cancelled = true;
        self.kill_deadlines.insert(id, now + UNNOTIFIED_GRACE);
        self.requeue_from_unready_executors(id);
        for range in self.take_waiting_pieces(id) {
            self.end_without_outcome(id, range, RangeEnd::Cancelled);
        }
        for (executor, executor_state) in &self.executors {
            let executor = *executor;
            if executor_state.has_piece_of(id) {
                out.push(AgentAction::TakeBack {
                    executor,
                    attempt: id,
                    amount: TakeBackAmount::All,
                });
            }
            if executor_state.has_tasks_of(id) {
                out.push(AgentAction::Cancel { executor, attempt: id });
            }
        }
    }

    /// Removes an attempt's pieces from the waiting queue, and returns their ranges.
    pub(crate) fn take_waiting_pieces(&mut self, id: AttemptId) -> Vec<TaskRange> {
        let theirs = self.waiting_pieces.iter().filter(|piece| piece.attempt == id);
        let ranges = theirs.map(|piece| piece.range).collect();
        self.waiting_pieces.retain(|piece| piece.attempt != id);
        ranges
    }

    /// Kills executors whose cancelled tasks have outlived their grace period.
    pub(crate) fn kill_overdue(&mut self, now: Instant, out: &mut Vec<AgentAction>) {
        let due = self.kill_deadlines.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id);
        let due: Vec<AttemptId> = due.collect();
        for id in due {
            self.kill_deadlines.remove(&id);
            let Some(attempt) = self.attempts.get_mut(&id) else { continue };
            let is_notified = |executor_state: &Executor| {
                executor_state.gets_cancel_notices && executor_state.has_tasks_of(id)
            };
            if !attempt.had_cancel_grace && self.executors.values().any(is_notified) {
                attempt.had_cancel_grace = true;
                self.kill_deadlines.insert(id, now + (CANCEL_GRACE - UNNOTIFIED_GRACE));
                continue;
            }
            let had_long_grace = core::mem::replace(&mut attempt.had_shared_process_grace, true);
            let beside_others = |executor_state: &Executor| {
                executor_state.has_tasks_of(id) && self.has_uncancelled_tasks(executor_state)
            };
            if !had_long_grace && self.executors.values().any(beside_others) {
                self.kill_deadlines.insert(id, now + (SHARED_PROCESS_GRACE - CANCEL_GRACE));
                continue;
            }
            let working =
                self.executors.iter().filter(|(_, executor_state)| executor_state.has_tasks_of(id));
            out.extend(working.map(|(executor, _)| AgentAction::Kill { executor: *executor }));
        }
    }

    /// Whether `executor` has started tasks that are not cancelled.
    fn has_uncancelled_tasks(&self, executor: &Executor) -> bool {
        let run = executor.pieces().iter().take(executor.kind.threads.into());
        let waited = executor.suspended.tasks().chain(&executor.resumed).map(|(id, _)| *id);
        let mut begun = run.map(|loaded| loaded.piece.attempt).chain(waited);
        begun.any(|id| self.attempts.get(&id).is_some_and(|attempt| !attempt.cancelled))
    }

    /// Drops all work and kills all executors, after too long without a leader.
    pub(crate) fn abandon_all_work(&mut self, out: &mut Vec<AgentAction>) {
        self.waiting_pieces.clear();
        self.attempts.clear();
        self.batches.clear();
        self.kill_deadlines.clear();
        self.reports.drop_outcomes();
        self.direct_links.discard_all_outcomes();
        self.residents.copies.clear();
        self.uncommitted_calls = UncommittedCalls::default();
        self.deferred_outcomes.clear();
        out.extend(self.executors.keys().map(|executor| AgentAction::Kill { executor: *executor }));
    }
}
