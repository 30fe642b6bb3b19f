//! The dispatcher's reactions to applied log entries.

use alloc::vec::Vec;

use allhands_common::caching::CacheLimits;
use allhands_common::id::{BatchId, JobId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::time::Instant;
use allhands_common::wire::client::ToClient;
use allhands_common::wire::history::QueuedFor;
use allhands_common::wire::record::End;
use allhands_common::wire::worker::Order;

use super::attempt::UNSENT;
use super::place::limits::{could_start, passed};
use super::workers::report::Origin;
use super::{Dispatcher, Timer};
use crate::{Action, Effect, State};

impl Dispatcher {
    pub(super) fn learn(
        &mut self,
        now: Instant,
        state: &State,
        effect: Effect,
        out: &mut Vec<Action>,
    ) {
        match effect {
            Effect::Keep { .. }
            | Effect::Drop { .. }
            | Effect::Publish { .. }
            | Effect::JobOver(_)
            | Effect::Trust { .. } => {}
            Effect::ReduceCache { which, room, .. } => {
                if room == CacheLimits::NONE {
                    self.close_computations(state, &which);
                }
            }
            Effect::SessionOpened { session } => {
                self.clients.session_opened(self.workers.slots(), state, session, out)
            }
            Effect::SessionClosed { session } => {
                self.clients.close(session, out);
                self.forget_awaited(session);
                self.timers.watch_jobs_of(state, session);
                self.blobs.remove_session(session);
                self.blob_handler().end_all_keeps(session);
                self.blobs.needs.forget_session(session);
                let used = |id: &_| state.jobs.values().any(|job| job.program.id == *id);
                self.workers.retain_programs(used);
                self.costs.retain(|(program, _), _| used(program));
            }
            Effect::JobOpened { session, request, job } => {
                self.clients.tell(session, ToClient::JobOpened { request, job }, out);
            }
            Effect::JobAttached { session, request, job } => {
                self.clients.job_attached(state, session, request, job, out);
            }
            Effect::Refused { session, batch, request, reason } => {
                if let Some(batch) = batch.filter(|batch| !state.batches.contains_key(batch)) {
                    self.blobs.needs.forget(batch);
                }
                self.clients.tell(session, ToClient::Refused { batch, request, reason }, out);
            }
            Effect::BatchOpened { batch, .. } => self.batch_opened(state, batch),
            Effect::Appended { batch, range } => self.appended(state, batch, range),
            Effect::Sealed { batch } => {
                // Tasks beyond the sealed length will never exist, so their waiters are answered.
                let tasks = state.batches.get(&batch).map_or(0, |known| known.tasks);
                self.release(state, batch, TaskRange::new(tasks, u32::MAX));
                self.clients.tell_appended(state, batch, 0);
                self.requeue(state, batch);
                self.clients.deliver(state, batch, out);
            }
            Effect::Repeated { batch } => self.clients.tell_appended(state, batch, 0),
            Effect::Ended { batch, range } => self.ended(state, batch, range, out),
            Effect::CalledOff { batch, range } => self.call_off(now, state, batch, range),
            Effect::Settled { worker, attempt, batch, range } => {
                self.settled(state, Origin { batch, attempt, worker }, range);
            }
            Effect::Superseded { task } => self.supersede(now, state, task, out),
            Effect::NotForwarded { task } => self.not_forwarded(state, task),
            Effect::Charged { batch, index } => self.charge_applied(now, state, batch, index),
            Effect::Started { batch, attempt, worker, range } => {
                self.started(now, state, Origin { batch, attempt, worker }, range, out);
            }
            Effect::Called { batch, attempt, worker, new } => {
                if new {
                    self.watch_batch(state, batch);
                }
                self.workers.order(worker, Order::Opened { batch, attempt });
            }
            Effect::CalledWith { holder, worker, arrays, new } => {
                self.blob_handler().called_with(holder, worker, &arrays, new, out);
            }
            Effect::CallsEnded { holder, arrays } => {
                self.blob_handler().calls_ended(holder, &arrays, out)
            }
            Effect::BatchOver { batch } => self.batch_over(state, batch, out),
            Effect::Shrunk { batch, job, sequence, call } => {
                // The job may have ended with the same entry.
                self.timers.watch_job(state, job);
                self.unwatch_batch(state, batch, job, sequence, call);
            }
            Effect::Acknowledged { batch } => {
                self.requeue(state, batch);
                self.clients.consumed(state, batch, 0, out);
            }
            Effect::BatchForgotten { batch, job, sequence, call } => {
                self.batch_forgotten(state, batch, job, sequence, call);
            }
            Effect::JobBlobs { job, blobs } => {
                self.blob_handler().claim_for_job(state, job, &blobs)
            }
            Effect::Entrusted { session, job, blobs } => {
                self.blob_handler().entrusted(state, session, job, &blobs, out);
            }
            Effect::Roster { worker, present } => {
                self.roster_changed(now, worker, present, out);
                self.clients.name_worker(state, worker, out);
            }
        }
    }

    fn batch_opened(&mut self, state: &State, id: BatchId) {
        self.watch_batch(state, id);
        let argument = state.batches.get(&id).and_then(|batch| batch.arguments.first());
        self.clients.tell_appended(state, id, argument.map_or(0, |argument| argument.bytes.into()));
    }

    fn appended(&mut self, state: &State, id: BatchId, range: TaskRange) {
        if let Some(active) = self.active.get_mut(&id) {
            active.pending.insert(range);
        }
        if !self.ask_first(state, id, range) {
            self.depend(state, id, range);
            self.apply_delay(state, id, range);
        }
        if let Some(batch) = state.batches.get(&id)
            && let Some(argument) = batch.arguments.last()
        {
            let policy = &batch.spec.policy;
            let late =
                policy.queue_timeout_ms.map(|limit| could_start(batch, argument).after(limit));
            let after_ms = u64::from(argument.after_ms);
            let deadline = policy.task_deadline_ms.map(|limit| after_ms.saturating_add(limit));
            let deadline = deadline.map(|limit| passed(batch.opened, limit));
            for moment in late.into_iter().chain(deadline) {
                self.timers.set_at(moment, Timer::Batch(id));
            }
        }
        self.requeue(state, id);
        let bytes = state.batches.get(&id).and_then(|batch| batch.arguments.last());
        self.clients.tell_appended(state, id, bytes.map_or(0, |argument| argument.bytes.into()));
    }

    /// Handles tasks that now have an outcome: stops tracking them, and answers their waiters.
    fn ended(&mut self, state: &State, id: BatchId, range: TaskRange, out: &mut Vec<Action>) {
        if let Some(active) = self.active.get_mut(&id) {
            if let Some(batch) = state.batches.get(&id) {
                active.idle(range).for_each(|idle| {
                    let is_asked = active.awaiting_cache.contains(idle.start);
                    let queued_for = if is_asked { QueuedFor::Cache } else { QueuedFor::Slot };
                    self.records.not_run(id, batch, idle, End::NotRun, queued_for);
                });
            }
            active.pending.remove(range);
            active.deciding.remove(range);
            active.awaiting_cache.remove(range);
            active.wait_no_more(range);
            for times in [&mut active.delayed, &mut active.ready] {
                let gone = times.range(range.start..range.end).map(|(index, _)| *index);
                let gone: Vec<u32> = gone.collect();
                gone.iter().for_each(|index| _ = times.remove(index));
            }
        }
        self.diagnostics.failures.note(state, id, range);
        self.share_outcomes(id, range, out);
        self.release(state, id, range);
        self.blobs.needs.ended(id, range);
        self.requeue(state, id);
        self.clients.deliver(state, id, out);
    }

    /// Handles the commit of an attempt's outcomes. Its worker may drop them.
    fn settled(&mut self, state: &State, origin: Origin, range: TaskRange) {
        let Origin { batch, attempt, worker } = origin;
        if let Some(known) = self.attempts.get_mut(&attempt) {
            let decided: Vec<TaskRange> = known.settling.intersection(range).collect();
            known.settling.remove(range);
            self.records.committed(attempt, range);
            self.forget_if_over(attempt);
            // Tasks whose outcome was not accepted have ended otherwise, or become pending again.
            decided.into_iter().for_each(|part| self.put_back(state, batch, part));
            self.deactivate(state, batch);
        }
        self.workers.order(worker, Order::Committed { attempt, range });
    }

    /// Sends a non-idempotent range, now that its start is committed.
    fn started(
        &mut self,
        now: Instant,
        state: &State,
        origin: Origin,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        let Origin { attempt, worker, .. } = origin;
        let Some(known) = self.attempts.get(&attempt).filter(|known| known.sent == UNSENT) else {
            return;
        };
        // The arguments of a task that was cancelled may be gone.
        let whole = !known.called_off;
        if whole && self.workers.is_present(worker) {
            self.send_run(state, attempt, range);
        } else {
            self.withdraw(state, attempt, range, false);
            self.put_back_unstarted(now, state, origin, range, out);
        }
    }

    /// Handles the end of a batch: cancels its attempts if it was stopped, and tells its client.
    fn batch_over(&mut self, state: &State, id: BatchId, out: &mut Vec<Action>) {
        if state.batches.get(&id).is_some_and(|batch| batch.stopped().is_some()) {
            self.call_back(state, id);
            self.note_not_run(state, id);
            if let Some(active) = self.active.get_mut(&id) {
                active.pending = RangeSet::new();
                active.awaiting_cache = RangeSet::new();
                active.delayed.clear();
                active.ready.clear();
                active.wait_no_more(TaskRange::new(0, u32::MAX));
            }
            self.abandon_computations(id, TaskRange::new(0, u32::MAX));
            self.release(state, id, TaskRange::new(0, u32::MAX));
            self.blobs.needs.forget(id);
        }
        if let Some(job) = state.batches.get(&id).map(|batch| batch.job) {
            self.timers.watch_job(state, job);
        }
        self.requeue(state, id);
        self.deactivate(state, id);
        self.clients.deliver(state, id, out);
    }

    /// Records the unassigned tasks of a stopped batch as not run.
    fn note_not_run(&mut self, state: &State, id: BatchId) {
        let Some(batch) = state.batches.get(&id) else { return };
        let whole = TaskRange::new(0, batch.tasks);
        let idle: Vec<TaskRange> = match self.active.get(&id) {
            Some(active) => active.idle(whole).collect(),
            None => batch.unfinished(whole).iter().collect(),
        };
        for range in idle {
            self.records.not_run(id, batch, range, End::NotRun, QueuedFor::Slot);
        }
    }

    /// Cancels all attempts of a batch.
    fn call_back(&mut self, state: &State, id: BatchId) {
        let attempts = self.active.get(&id).map(|active| active.attempts.clone());
        for attempt in attempts.unwrap_or_default() {
            let Some(known) = self.attempts.get(&attempt) else { continue };
            let (worker, open) = (known.worker, known.open.clone());
            if known.sent == UNSENT {
                open.iter().for_each(|range| self.withdraw(state, attempt, range, false));
            } else if !open.is_empty() {
                self.workers.order(worker, Order::Cancel { attempt });
            }
        }
    }

    fn batch_forgotten(
        &mut self,
        state: &State,
        id: BatchId,
        job: JobId,
        sequence: u32,
        call: u32,
    ) {
        // A batch called by a task may be the job's last to end, and is forgotten at once.
        if !crate::planted("last_call_not_watched") {
            self.timers.watch_job(state, job);
        }
        if !state.jobs.contains_key(&job) {
            self.queues.forget_job(job);
        }
        self.release(state, id, TaskRange::new(0, u32::MAX));
        self.graph.forget(id);
        self.records.forget_batch(id);
        self.blob_handler().forget_results(id);
        self.unwatch_batch(state, id, job, sequence, call);
    }

    /// Stops tracking a batch: cancels its attempts, and tells workers to drop its shared part.
    fn unwatch_batch(&mut self, state: &State, id: BatchId, job: JobId, sequence: u32, call: u32) {
        self.call_back(state, id);
        self.clients.end_delivery(id);
        self.abandon_computations(id, TaskRange::new(0, u32::MAX));
        self.blobs.needs.forget(id);
        self.workers.forget_batch(id);
        let Some(active) = self.active.remove(&id) else {
            self.uncap(state, id, (job, call), 0);
            return self.queues.forget_untouched(job, sequence, id);
        };
        if let Some(place) = active.position {
            self.queues.remove(place, id);
        }
        self.uncap(state, id, (job, call), active.ranges);
    }
}
