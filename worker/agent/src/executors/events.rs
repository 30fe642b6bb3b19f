//! Routes each event of an executor to the part of the agent that handles it.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::execution::Dependency;
use allhands_common::id::{AttemptId, ExecutorId};
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::history::Observation;
use allhands_common::wire::worker::{FromWorker, RangeEnd};
use bytes::Bytes;

use super::{Executor, LoadedPiece, TaskKey};
use crate::balance::STEAL_DELAY;
use crate::holdings::Piece;
use crate::memory::KillReason;
use crate::{Agent, AgentAction, ExecutorEvent};

/// The most executors that blocked tasks may reserve for themselves. A task needs a process of its
/// own if its threads make calls. Each executor takes a few MiB and six file descriptors.
const RESERVED_EXECUTORS_MAX: usize = 256;

impl Agent {
    pub(crate) fn handle_executor_event(
        &mut self,
        now: Instant,
        id: ExecutorId,
        event: ExecutorEvent,
        out: &mut Vec<AgentAction>,
    ) {
        match event {
            // The shell passes this on.
            ExecutorEvent::FilterQuestion(..) => {}

            // The process.
            ExecutorEvent::Ready => self.handle_executor_started(now, id, out),
            ExecutorEvent::Outdated => {
                self.update_executor(id, |executor| executor.is_outdated = true);
            }
            ExecutorEvent::OutOfMemory => self.update_executor(id, |executor| {
                // If other executors held memory too, a death during the start does not count
                // against the program.
                executor.is_stopping |= executor.footprint.others_hold_memory;
                executor.footprint.kill_reason.get_or_insert(KillReason::OutOfMemory);
            }),
            ExecutorEvent::Died { running, culprit, cause } => {
                self.handle_executor_death(id, &running, culprit, &cause, out);
            }

            // Tasks that end, block or come back.
            ExecutorEvent::Outcomes { attempt, range, segment, run_us, dependencies } => {
                self.note_tasks_ended(now, id, attempt, range, run_us);
                self.accept_outcomes(attempt, range, segment, run_us, dependencies);
            }
            ExecutorEvent::Finished { attempt } => self.handle_piece_finished(now, id, attempt),
            ExecutorEvent::TakenBack { attempt, range } => {
                self.handle_tasks_taken_back(now, id, attempt, range);
            }
            ExecutorEvent::ReservesProcess { attempt, index, has_calling_threads } => {
                self.reserve_process(id, (attempt, index), has_calling_threads);
            }
            ExecutorEvent::Blocked { attempt, index, awaited, returned, run_us } => {
                self.update_executor(id, |executor| executor.gets_cancel_notices = true);
                self.suspend_task(id, (attempt, index), awaited, run_us, returned, now);
            }
            ExecutorEvent::Resumed { attempt, index } => self.resume_task(id, attempt, index),

            // What running tasks ask for.
            ExecutorEvent::Called(child) => self.queue_call(id, child),
            ExecutorEvent::Watches { attempt, index, awaited } => {
                self.watch(id, (attempt, index), awaited, now, out);
            }
            ExecutorEvent::Polls { awaited } => self.forward_poll(id, awaited, out),
            ExecutorEvent::SubscribedToCancel => {
                self.update_executor(id, |executor| executor.gets_cancel_notices = true);
            }
            ExecutorEvent::Cancels { batch, tasks } => {
                self.cancel_tasks(id, batch, tasks, out);
            }
            ExecutorEvent::CancelsJob { attempt, group, reason } => {
                self.cancel_job_of(attempt, group, reason, out);
            }

            // What is known about running tasks.
            ExecutorEvent::Notes(notes) => self.report_notes(notes, out),
            ExecutorEvent::Stack { attempt, index, text } => {
                self.record_stack(now, id, (attempt, index), text);
            }
            ExecutorEvent::Observed(attempt, observation) => {
                if let Observation::Call { task, text } = &observation
                    && let Some(executor) = self.executors.get_mut(&id)
                {
                    executor.task_samples.record_call_text((attempt, task.index), text);
                }
                self.report_observation(attempt, observation, out);
            }
            ExecutorEvent::FetchIsSlow => {
                self.update_executor(id, |executor| executor.slow_fetches += 1);
            }
            ExecutorEvent::SlowFetchEnded => self.update_executor(id, |executor| {
                executor.slow_fetches = executor.slow_fetches.saturating_sub(1);
            }),
        }
    }

    /// Changes the record of an executor, unless the executor is gone.
    fn update_executor(&mut self, id: ExecutorId, change: impl FnOnce(&mut Executor)) {
        if let Some(executor) = self.executors.get_mut(&id) {
            change(executor);
        }
    }

    /// Frees what ended tasks have held, and learns from their run time and their memory.
    fn note_tasks_ended(
        &mut self,
        now: Instant,
        id: ExecutorId,
        attempt: AttemptId,
        range: TaskRange,
        run_us: u64,
    ) {
        if let Some(executor) = self.executors.get_mut(&id) {
            executor.remove_ended(attempt, range);
            executor.work_changed_at = now;
        }
        // A resumed task belongs to no piece, so no `Finished` follows that would free its slot.
        self.release_if_idle(id);

        self.record_task_time(attempt, range.len(), run_us);
        self.decay_memory_need(id, attempt);
    }

    /// Passes outcomes on towards the leader, unless their attempt is cancelled.
    fn accept_outcomes(
        &mut self,
        attempt: AttemptId,
        range: TaskRange,
        segment: Bytes,
        run_us: u64,
        mut dependencies: Vec<Dependency>,
    ) {
        if let Some(attempt_state) = self.attempts.get(&attempt) {
            // A task that has noticed its cancellation may return a partial value. That would count
            // if the attempt was cancelled only because another one runs the same task.
            if attempt_state.cancelled {
                return self.end_without_outcome(attempt, range, RangeEnd::Cancelled);
            }
            dependencies.extend(attempt_state.chain_dependencies(range));
        }

        self.complete_or_defer(attempt, range, segment, run_us, dependencies);
    }

    /// Removes a finished piece from its executor.
    fn handle_piece_finished(&mut self, now: Instant, id: ExecutorId, attempt: AttemptId) {
        let Some(executor) = self.executors.get_mut(&id) else { return };
        if executor.remove_piece(attempt).is_none() {
            return;
        }
        executor.work_changed_at = now;
        self.release_if_idle(id);
    }

    /// Handles unstarted tasks that were taken back from an executor.
    fn handle_tasks_taken_back(
        &mut self,
        now: Instant,
        id: ExecutorId,
        attempt: AttemptId,
        range: TaskRange,
    ) {
        if range.is_empty() {
            // The executor had already started all the tasks, and its report is on the way.
            if let Some(executor) = self.executors.get_mut(&id) {
                executor.no_steal_until = now + STEAL_DELAY;
            }
            return self.end_retraction(attempt);
        }
        if let Some(executor) = self.executors.get_mut(&id) {
            for LoadedPiece { piece, unfinished, .. } in &mut executor.pieces {
                if piece.attempt == attempt && piece.range.covers(range) {
                    piece.range.end = range.start;
                    unfinished.remove(range);
                }
            }
        }
        match self.attempts.get(&attempt) {
            Some(attempt_state) if attempt_state.cancelled => {
                self.end_without_outcome(attempt, range, RangeEnd::Cancelled);
            }
            Some(attempt_state) => {
                let wanted = attempt_state.tasks_to_return > 0;
                self.waiting_pieces.push_front(Piece { attempt, range });
                if wanted {
                    self.return_waiting_pieces(attempt);
                    self.end_retraction(attempt);
                }
            }
            None => {}
        }
    }

    /// Gives a task that is about to block its process to itself, unless too many are reserved.
    fn reserve_process(&mut self, id: ExecutorId, task: TaskKey, has_calling_threads: bool) {
        // Reserved executors do not count towards `executors_max`, so they need a limit of their
        // own.
        let limit = if has_calling_threads { RESERVED_EXECUTORS_MAX } else { self.executors_max() };
        let others = self.executors.iter().filter(|(other, _)| **other != id);
        let reserved = others.filter(|(_, executor)| executor.is_reserved()).count();

        if reserved < limit {
            self.update_executor(id, |executor| executor.reserved_by = Some(task));
        }
    }

    /// Asks the leader to cancel the job that `attempt` belongs to, or one group of it.
    fn cancel_job_of(
        &mut self,
        attempt: AttemptId,
        group: Option<String>,
        reason: String,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(attempt) = self.attempts.get(&attempt) else { return };
        let Some(batch) = self.batches.get(&attempt.batch) else { return };

        let job = batch.data.job;
        self.send_cancel(FromWorker::CancelJob { job, group, reason }, out);
    }
}
