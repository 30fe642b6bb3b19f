//! The dispatcher's reactions to applied log entries.

use alloc::vec::Vec;

use allhands_common::caching::CacheLimits;
use allhands_common::id::{BatchId, JobId, RequestId, SessionId};
use allhands_common::range::TaskRange;
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::history::QueueReason;
use allhands_common::wire::record::EndReason;
use allhands_common::wire::worker::Order;

use super::Dispatcher;
use super::attempts::report::ReportOrigin;
use super::named_runs::named_run_of;
use super::place::FULL_RANGE;
use crate::{Action, Effect, State};

impl Dispatcher {
    pub(super) fn handle_effect(
        &mut self,
        now: Instant,
        state: &State,
        effect: Effect,
        out: &mut Vec<Action>,
    ) {
        match effect {
            // These concern only the shell.
            Effect::StoreSegment { .. }
            | Effect::DeleteSegment { .. }
            | Effect::PublishToCache { .. }
            | Effect::ImportResults { .. }
            | Effect::DriverChanged { .. }
            | Effect::TrustChangeDecided { .. } => {}

            // Workers, sessions and jobs.
            Effect::RosterChanged { worker, present } => {
                self.on_roster_changed(now, worker, present, out);
                self.clients.announce_worker(state, worker, out);
            }
            Effect::SessionOpened { session } => {
                self.clients.on_session_opened(self.workers.slots(), state, session, out);
            }
            Effect::SessionResumed { session } => {
                self.clients.on_session_resumed(&mut self.timers, now, state, session, out);
                self.task_handler(state).wake_waiters_of_session(session);
            }
            Effect::SessionClosed { session } => self.on_session_closed(state, session, out),
            Effect::JobOpened { session, request, job } => {
                self.on_job_opened(now, state, session, request, job, out);
            }
            Effect::JobCollected { job } => self.timers.schedule_job_expiry(state, job),
            Effect::JobAttached { session, request, job } => {
                self.clients.on_job_attached(state, session, request, job, out);
                self.resend_findings(state, session, out);
            }
            Effect::JobEnded(summary) => self.on_job_ended(now, state, summary.job),
            Effect::Refused { session, batch, request, reason } => {
                // A batch that was never opened has no end at which its needs would be removed.
                if let Some(batch) = batch
                    && !state.batches.contains_key(&batch)
                {
                    self.blobs.chunk_needs.forget(batch);
                }
                self.clients.send(session, ToClient::Refused { batch, request, reason }, out);
            }

            // Batches.
            Effect::BatchOpened { batch, tasks } => {
                self.on_batch_opened(state, batch, TaskRange::new(0, tasks), out);
            }
            Effect::ChildCallCommitted { batch, attempt, worker, is_new } => {
                if is_new {
                    self.task_handler(state).track_batch(batch, FULL_RANGE);
                }
                self.workers.queue_order(worker, Order::SubmitAcknowledged { batch, attempt });
            }
            Effect::BatchResumed { batch, session, tasks, arrays } => {
                let claims = arrays.iter().map(|blob| (Some(session), blob));
                self.blob_handler().restore_call_claims(claims);
                self.inherit_batch(state, batch, TaskRange::new(0, tasks));
            }
            Effect::TasksAppended { batch, range } => self.on_tasks_appended(state, batch, range),
            Effect::BatchSealed { batch } => self.on_batch_sealed(state, batch, out),
            // The client keeps what it has resent until it learns that the log has it.
            Effect::DuplicateSubmission { batch } => {
                self.clients.queue_commit_notice(state, batch, 0);
            }
            // The batch may have been paused for its unread results.
            Effect::OutcomesAcknowledged { batch } => {
                self.task_handler(state).requeue(batch);
                self.clients.continue_delivery(state, batch, out);
            }
            Effect::BatchEnded { batch } => self.on_batch_ended(now, state, batch, out),
            Effect::CallShrunk { batch, job, call_number } => {
                // The same log entry may also have ended the job.
                self.timers.schedule_job_expiry(state, job);
                self.untrack_batch(now, state, batch, job, call_number);
            }
            Effect::BatchForgotten { batch, job, call_number } => {
                self.on_batch_forgotten(now, state, batch, job, call_number);
            }

            // Tasks and their attempts.
            Effect::StartCommitted { batch, attempt, worker, range } => {
                let origin = ReportOrigin { batch, attempt, worker };
                self.attempt_handler(now, state).on_start_committed(origin, range, out);
            }
            Effect::ReportCommitted { worker, attempt, batch, range } => {
                let origin = ReportOrigin { batch, attempt, worker };
                self.attempt_handler(now, state).on_outcomes_committed(origin, range);
            }
            Effect::TryCounted { batch, index } => {
                self.attempt_handler(now, state).on_retry_applied(batch, index);
            }
            Effect::TasksEnded { batch, range } => {
                // A copy that has lost the race would keep its slot for nothing.
                if self.backlog.get(&batch).is_some_and(|active| active.has_speculative_copies) {
                    self.attempt_handler(now, state).on_tasks_cancelled(batch, range);
                }
                self.on_tasks_ended(state, batch, range, out);
            }
            Effect::TasksCancelled { batch, range } => {
                self.attempt_handler(now, state).on_tasks_cancelled(batch, range);
            }
            Effect::Superseded { task } => self.attempt_handler(now, state).supersede(task, out),
            Effect::ForwardFailed { task } => self.task_handler(state).on_forward_failed(task),

            // Values, and how lost ones are computed again.
            Effect::ResidentValueAdded(resident) => self.values.add(&resident),
            Effect::ValueRemoved { task, place } => {
                let sole_holder = self.values.sole_holder(task, place);
                self.values.on_value_removed(&mut self.workers, state, task, place);
                self.blob_handler().discard_removed_value(state, task, sole_holder);
            }
            Effect::LineageChanged { task } => self.on_lineage_changed(state, task),
            Effect::RerunOpened { task } => self.on_rerun_opened(now, state, task),
            Effect::CallerTracked { caller } => self.request_arguments(state, caller, out),
            Effect::ReduceCache { team, selection, limits, .. } => {
                // After a clearing, no call may share a computation that has begun before it.
                if limits == CacheLimits::NONE {
                    self.single_flight.close_computations(state, &selection, !team.is_empty());
                }
            }
            Effect::TeamChanged { namespace, identities } => {
                self.single_flight.on_team_changed(state, &self.backlog, &namespace, &identities);
            }

            // Blobs.
            Effect::CalledWithArrays { holder, worker, arrays, is_new } => {
                self.blob_handler().on_call_with_arrays(holder, worker, &arrays, is_new, out);
            }
            Effect::CallArraysReleased { holder, arrays } => {
                self.blob_handler().release_call_claims(holder, &arrays, out);
            }
            Effect::JobBlobsChanged { job, blobs } => {
                self.blob_handler().update_job_claims(state, job, &blobs);
            }
            Effect::PersistRequested { session, job, blobs } => {
                self.blob_handler().on_persist_committed(state, session, job, &blobs, out);
            }
            Effect::RescueChanged { blob, is_kept } => {
                self.blob_handler().on_rescue_changed(blob, is_kept);
            }
        }
    }

    fn on_session_closed(&mut self, state: &State, session: SessionId, out: &mut Vec<Action>) {
        self.clients.close(state, session, out);
        self.graph.clear_client_waits(session);

        // Detached jobs outlive their session. Without a client they can expire, and a later run of
        // the same name replaces them.
        self.timers.schedule_job_expiries(state, session);
        if state.jobs.values().any(|job| job.session == session) {
            self.cancel_replaced_runs(state, out);
        }

        self.blobs.remove_session(session);
        self.blob_handler().release_all_session_claims(session);
        self.blobs.chunk_needs.forget_session(session);

        // What is known of programs would otherwise grow with each build that ever ran.
        let is_used = |program: &_| state.jobs.values().any(|job| job.program.id == *program);
        self.workers.retain_programs(is_used);
        self.backlog.retain_programs(is_used);
    }

    fn on_job_opened(
        &mut self,
        now: Instant,
        state: &State,
        session: SessionId,
        request: RequestId,
        job: JobId,
        out: &mut Vec<Action>,
    ) {
        self.records.list_parts(state);
        if let Some(opened) = state.jobs.get(&job) {
            self.workers.forget_refusals_of(opened.program.id);
            self.watch_first_start(now, job, true);
        }

        self.clients.send(session, ToClient::JobOpened { request, job }, out);
    }

    fn on_job_ended(&mut self, now: Instant, state: &State, job: JobId) {
        self.affinities.forget_job(job);
        self.health.forget_job(job);
        self.workers.forget_job(job);
        self.usages.forget_job(now, job);
        self.records.list_parts(state);
    }

    fn on_batch_opened(
        &mut self,
        state: &State,
        id: BatchId,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        self.task_handler(state).track_batch(id, range);
        if state.batches.get(&id).and_then(|batch| named_run_of(state, batch)).is_some() {
            self.cancel_replaced_runs(state, out);
        }
        self.clients.queue_commit_notice(state, id, argument_bytes(state, id, range));
    }

    fn on_tasks_appended(&mut self, state: &State, id: BatchId, range: TaskRange) {
        self.task_handler(state).add_tasks(id, range);
        self.clients.queue_commit_notice(state, id, argument_bytes(state, id, range));
    }

    fn on_batch_sealed(&mut self, state: &State, id: BatchId, out: &mut Vec<Action>) {
        // Tasks beyond the sealed length will never exist, so their waiters are answered.
        let tasks = state.batches.get(&id).map_or(0, |batch| batch.task_count);
        self.task_handler(state).wake_waiters(id, TaskRange::new(tasks, u32::MAX));

        self.clients.queue_commit_notice(state, id, 0);
        self.task_handler(state).requeue(id);
        self.clients.deliver(state, id, out);
    }

    /// Handles tasks that now have an outcome: stops tracking them, and notifies their waiters.
    fn on_tasks_ended(
        &mut self,
        state: &State,
        id: BatchId,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        if let Some(active) = self.backlog.get_mut(&id) {
            if let Some(batch) = state.batches.get(&id) {
                for idle in active.unassigned(range) {
                    let awaits_cache = active.awaiting_cache.contains(idle.start);
                    let queued_for =
                        if awaits_cache { QueueReason::Cache } else { QueueReason::Slot };
                    self.records.note_not_run(id, batch, idle, EndReason::NotRun, queued_for);
                }
            }
            active.remove_ended(range);
            active.awaiting_commit.remove(range);
        }
        if let Some(job) = state.job_id_by_batch(&id) {
            self.stop_watching_first_start(job);
        }
        self.failures.record(state, id, range);
        self.single_flight.share_outcomes(state, &self.backlog, id, range, out);
        self.task_handler(state).wake_waiters(id, range);
        self.blobs.chunk_needs.remove_tasks(id, range);
        self.task_handler(state).requeue(id);
        self.clients.deliver(state, id, out);
    }

    /// Handles the end of a batch: cancels its attempts if it was stopped, and tells its client.
    fn on_batch_ended(&mut self, now: Instant, state: &State, id: BatchId, out: &mut Vec<Action>) {
        if state.batches.get(&id).is_some_and(|batch| batch.stop_reason().is_some()) {
            self.attempt_handler(now, state).cancel_batch_attempts(id);
            self.record_not_run(state, id);
            if let Some(active) = self.backlog.get_mut(&id) {
                active.remove_ended(FULL_RANGE);
            }
            self.single_flight.abandon_computations(&self.backlog, id, FULL_RANGE);
            self.task_handler(state).wake_waiters(id, FULL_RANGE);
            self.blobs.chunk_needs.forget(id);
        }
        if let Some(job) = state.batches.get(&id).map(|batch| batch.job) {
            self.timers.schedule_job_expiry(state, job);
        }
        self.task_handler(state).requeue(id);
        self.backlog.deactivate_if_finished(state, id);
        self.clients.deliver(state, id, out);
    }

    /// Records the unassigned tasks of a stopped batch as not run.
    fn record_not_run(&mut self, state: &State, id: BatchId) {
        let Some(batch) = state.batches.get(&id) else { return };
        let whole = TaskRange::new(0, batch.task_count);
        let idle: Vec<TaskRange> = match self.backlog.get(&id) {
            Some(active) => active.unassigned(whole).collect(),
            None => batch.unfinished(whole).iter().collect(),
        };
        for range in idle {
            self.records.note_not_run(id, batch, range, EndReason::NotRun, QueueReason::Slot);
        }
    }

    fn on_batch_forgotten(
        &mut self,
        now: Instant,
        state: &State,
        id: BatchId,
        job: JobId,
        call_number: u32,
    ) {
        // The job's last batch to end may be a child batch, which is removed at once. So the job's
        // expiry must be scheduled here too.
        if !crate::planted("last_call_not_watched") {
            self.timers.schedule_job_expiry(state, job);
        }
        if !state.jobs.contains_key(&job) {
            self.backlog.forget_job(job);
            self.health.forget_job(job);
            self.workers.forget_job(job);
        }
        self.task_handler(state).wake_waiters(id, FULL_RANGE);
        self.graph.forget_forwards(id);
        self.records.forget_batch(id);
        self.untrack_batch(now, state, id, job, call_number);
    }

    /// Stops tracking a batch: cancels its attempts, and tells workers to drop what they hold of
    /// it.
    fn untrack_batch(
        &mut self,
        now: Instant,
        state: &State,
        id: BatchId,
        job: JobId,
        call_number: u32,
    ) {
        self.attempt_handler(now, state).cancel_batch_attempts(id);
        self.clients.end_delivery(id);
        self.single_flight.abandon_computations(&self.backlog, id, FULL_RANGE);
        self.blobs.chunk_needs.forget(id);
        self.workers.forget_batch(id);
        self.task_handler(state).remove_from_backlog(id, job, call_number);
    }
}

fn argument_bytes(state: &State, id: BatchId, range: TaskRange) -> u64 {
    let segments = state.batches.get(&id).into_iter().flat_map(|batch| batch.arguments_of(range));
    segments.map(|segment| u64::from(segment.size_bytes)).sum()
}
