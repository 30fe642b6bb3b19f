//! Workers that are lost, and what becomes of the work that they held.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, WorkerId};
use allhands_common::limit::WORKER_LOSSES_MAX;
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::admin::WorkerLoss;
use allhands_common::wire::worker::{InventoryEntry, RangeEnd, RangeReport};

use super::{Worker, Workers};
use crate::dispatch::attempts::NOT_YET_SENT;
use crate::dispatch::attempts::report::ReportOrigin;
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::place::FULL_RANGE;
use crate::dispatch::{Dispatcher, Timer};
use crate::state::LOST_WORKERS_MAX;
use crate::{Action, Command, RerunReason, State};

/// A worker that this leader has lost, and that has not come back.
#[derive(Debug)]
pub(in crate::dispatch) struct LostWorker {
    pub(in crate::dispatch) name: String,
    pub(in crate::dispatch) resources: Resources,
    pub(in crate::dispatch) lost_at: Instant,
    /// Whether the worker timed out while its connection was still open.
    pub(in crate::dispatch) was_connected: bool,
}

impl LostWorker {
    pub(in crate::dispatch) fn view(&self, now: Instant) -> WorkerLoss {
        let ago_ms = u64::try_from(now.since(self.lost_at).as_millis()).unwrap_or(u64::MAX);
        WorkerLoss { ago_ms, silent: self.was_connected }
    }
}

impl Worker {
    /// The heartbeat that restores a lost worker may be older than its last reports.
    pub(super) fn note_reports_if_lost(&mut self, reports: &[RangeReport]) {
        if !self.is_declared_lost {
            return;
        }
        for report in reports.iter().filter(|it| matches!(it.end, RangeEnd::Ran { .. })) {
            self.reported_while_lost.entry(report.attempt).or_default().insert(report.range);
        }
    }
}

impl Workers {
    pub(super) fn note_loss(&mut self, id: WorkerId, lost: LostWorker) {
        self.lost.insert(id, lost);
        if self.lost.len() > LOST_WORKERS_MAX {
            let oldest = self.lost.iter().min_by_key(|(_, lost)| lost.lost_at).map(|(id, _)| *id);
            oldest.and_then(|id| self.lost.remove(&id));
        }
    }

    /// Workers that were lost and have not come back.
    pub(in crate::dispatch) const fn lost(&self) -> &SortedMap<WorkerId, LostWorker> {
        &self.lost
    }
}

impl Dispatcher {
    /// When and how a worker was lost. `None` if it was not lost, or has come back.
    pub fn loss_of(&self, now: Instant, id: WorkerId) -> Option<WorkerLoss> {
        Some(self.workers.lost().get(&id)?.view(now))
    }

    /// Gives up a worker that is gone or has restarted. Its tasks go to other workers.
    pub(super) fn declare_worker_lost(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        out: &mut Vec<Action>,
    ) {
        self.blobs.note_peer_lost(now);
        self.recovery.note_worker_gone();
        self.workers.expect_replacement(now, id);
        let connected = self.workers.is_present(id);
        // A draining worker was told to leave, so it is not shown as lost.
        if let Some(worker) = self.workers.get(&id).filter(|worker| !worker.draining) {
            let name = worker.name.clone();
            let resources = worker.capacity.clone();
            self.workers.note_loss(
                id,
                LostWorker { name, resources, lost_at: now, was_connected: connected },
            );
        }
        self.workers.update(id, |worker| worker.is_present = false);
        let Some(worker) = self.workers.by_id.get_mut(&id) else { return };
        worker.is_declared_lost = true;
        worker.drop_orders();
        worker.outcomes_in_flight.clear();
        for is_sent in worker.held_batches.values_mut() {
            *is_sent = false;
        }
        out.push(Action::Propose(match worker.draining {
            true => Command::LeaveWorker { worker: id },
            false => state.loss_command(id, connected),
        }));
        let attempts: Vec<AttemptId> = worker.attempts.iter().copied().collect();
        self.records.note_worker_lost(&self.attempts, id, &attempts);
        for attempt in attempts {
            self.attempt_handler(now, state).abandon_attempt(attempt, out);
        }
        self.graph.clear_worker_waits(id);
        self.workers.forget_starting(id);
        self.blob_handler().replan_worker_blobs(id);
        if self.workers.lost.contains_key(&id) {
            self.start_spare_copies(now, state);
        }
        if !connected {
            self.forget_worker(id);
        }
    }

    fn forget_worker(&mut self, id: WorkerId) {
        self.workers.forget_starting(id);
        self.workers.remove_holder(id);
        self.workers.by_id.remove(&id);
        self.blobs.forget_worker(id);
    }

    /// Handles a worker's disconnection.
    pub(in crate::dispatch) fn on_worker_disconnected(&mut self, id: WorkerId) {
        self.blobs.forget_wants(id);
        self.recovery.note_worker_gone();
        if self.workers.get(&id).is_some_and(|worker| worker.is_declared_lost) {
            self.forget_worker(id);
        }
        self.workers.update(id, |worker| worker.is_present = false);
        self.blob_handler().on_replica_disconnected(id);
    }

    /// Restores a worker that was declared lost and has reappeared on its old connection.
    pub(super) fn restore_lost_worker(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        held: &[InventoryEntry],
        out: &mut Vec<Action>,
    ) {
        let Some(worker) = self.workers.by_id.get_mut(&id) else { return };
        self.workers.lost.remove(&id);
        worker.is_declared_lost = false;
        let mut reported = core::mem::take(&mut worker.reported_while_lost);
        out.push(Action::Propose(Command::JoinWorker {
            worker: id,
            boot: worker.boot_id,
            name: worker.name.clone(),
            resources: worker.capacity.clone(),
        }));
        self.workers.update(id, |worker| worker.is_present = true);
        self.workers.flush_delayed_orders(id);
        self.timers.set(now + self.config.worker_timeout, Timer::WorkerTimeout(id));

        // The worker will not repeat the outcomes that it has reported, so none is waited for.
        let without_reported = |held: &InventoryEntry| {
            let reported = reported.remove(&held.attempt).unwrap_or_default();
            let unfinished = held.unfinished.iter().flat_map(|it| reported.gaps(*it)).collect();
            InventoryEntry { unfinished, unacknowledged: Vec::new(), ..held.clone() }
        };
        let open: Vec<InventoryEntry> = held.iter().map(without_reported).collect();
        self.attempt_handler(now, state).adopt_reported_attempts(id, &open);
        self.blob_handler().reinstate_store(id, out);
    }
}

impl AttemptHandler<'_> {
    /// Gives up an attempt. Outcomes that it has already reported are still committed.
    fn abandon_attempt(&mut self, id: AttemptId, out: &mut Vec<Action>) {
        self.forget_original_runs(id, FULL_RANGE);
        let Some(attempt) = self.attempts.get(&id) else { return };
        let origin = ReportOrigin { batch: attempt.batch, attempt: id, worker: attempt.worker };
        let unsent = attempt.sent_in_message == NOT_YET_SENT;
        let blocked = attempt.blocked.clone();
        let mut open: Vec<TaskRange> = blocked.iter().collect();
        for range in attempt.open.iter() {
            open.extend(blocked.gaps(range));
        }
        let unreported: Vec<TaskRange> = attempt.unreported.iter().collect();
        for range in open.iter().chain(&unreported) {
            self.remove_from_attempt(id, *range, false);
        }
        self.workers.remove_attempt(origin.worker, id);
        let Some(batch) =
            self.state.batches.get(&origin.batch).filter(|b| b.stop_reason().is_none())
        else {
            return;
        };
        if unsent {
            for range in &open {
                self.requeue_unstarted(origin, *range, out);
            }
            return;
        }
        if !batch.spec.policy.idempotent {
            for range in open.iter().chain(&unreported) {
                self.propose_failure(origin, *range, Cause::Abandoned, out);
            }
            return;
        }
        if crate::planted("lost_worker_not_requeued") {
            return;
        }
        // Blocked tasks were not running, so the loss does not count as one of their tries.
        let (blocked, open): (Vec<TaskRange>, Vec<TaskRange>) =
            open.iter().partition(|range| blocked.covers(**range));
        for range in &blocked {
            self.task_handler().return_to_pending(origin.batch, *range);
        }
        let mut rest = open.iter();
        // Only a running task can have caused the loss. It is unknown how far the range had got, so
        // the loss counts against its first task.
        if let Some(first) = rest.next() {
            self.count_loss_against_task(origin, first.start, out);
            self.task_handler()
                .return_to_pending(origin.batch, TaskRange::new(first.start + 1, first.end));
        }
        for range in rest.chain(&unreported) {
            self.task_handler().return_to_pending(origin.batch, *range);
        }
    }

    fn count_loss_against_task(&mut self, origin: ReportOrigin, index: u32, out: &mut Vec<Action>) {
        let batch_state = self.state.batches.get(&origin.batch);
        let losses = batch_state.map_or(0, |batch| batch.try_counts(index).worker_losses);
        if self.workers.get(&origin.worker).is_some_and(|worker| worker.draining) {
            // The worker had notice, so the task has not caused its end.
            self.propose_retry(origin, index, RerunReason::ReturnedUnstarted, 0, out);
        } else if losses + 1 > WORKER_LOSSES_MAX {
            let range = TaskRange::new(index, index + 1);
            self.propose_failure(origin, range, Cause::Lost { workers: losses + 1 }, out);
        } else {
            self.propose_retry(origin, index, RerunReason::WorkerLost, 0, out);
        }
    }
}
