//! Reconciles a worker's inventory with the leader's attempts.
//!
//! A range counts as lost only if the worker has processed its message and does not list it. It
//! then becomes pending again. A new leader adopts unknown attempts. If a task turns up in two, the
//! first attempt stays.

use alloc::vec::Vec;

use allhands_common::failure::Cause;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{AttemptId, TaskId, WorkerId};
use allhands_common::policy::{Policy, Prefer};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::wire::history::QueueReason;
use allhands_common::wire::worker::{ALL_TASKS, Blocked, InventoryEntry, Order};

use super::assign::occupied_resources;
use super::report::ReportOrigin;
use super::{Attempt, ResourceHold};
use crate::Action;
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::place::spread;
use crate::dispatch::view::history_buffer::SpanPlacement;

impl AttemptHandler<'_> {
    /// Compares an inventory with the worker's attempts. `processed` is `None` for the inventory of
    /// a registration.
    pub(in crate::dispatch) fn reconcile(
        &mut self,
        id: WorkerId,
        processed: Option<u64>,
        inventory: &[InventoryEntry],
        out: &mut Vec<Action>,
    ) {
        self.reconcile_original_runs(id, inventory);
        let Some(worker) = self.workers.get(&id) else { return };
        let listed: HashMap<AttemptId, RangeSet> = tasks_by_attempt(inventory);
        let mut missing: Vec<(AttemptId, TaskRange)> = Vec::new();
        for attempt in &worker.attempts {
            let Some(attempt_state) = self
                .attempts
                .get(attempt)
                .filter(|attempt_state| attempt_state.sent_in_message <= processed.unwrap_or(0))
            else {
                continue;
            };
            let there = listed.get(attempt);
            for range in attempt_state.open.iter().chain(attempt_state.unreported.iter()) {
                match there {
                    None => missing.push((*attempt, range)),
                    Some(there) => missing.extend(there.gaps(range).map(|gap| (*attempt, gap))),
                }
            }
        }
        for (attempt, range) in missing.into_iter().filter(|_| !crate::planted("no_reconciliation"))
        {
            self.on_lost_in_transit(id, attempt, range, out);
        }
        for held in inventory {
            let batch = self.state.batches.get(&held.batch);
            let unwanted = batch.is_none_or(|batch| batch.stop_reason().is_some());
            match self.attempts.by_id.get_mut(&held.attempt).filter(|attempt| attempt.worker == id)
            {
                Some(attempt) if !unwanted => {
                    if held.running && !attempt.is_running {
                        attempt.is_running = true;
                        self.records.note_running(held.attempt);
                    }
                    self.sync_blocked_tasks(id, held);
                }
                Some(_) | None => self.drop_unwanted_attempt(id, held, processed.is_none()),
            }
        }
    }

    /// Handles a short heartbeat, which has no inventory, that lists attempt `id` as running.
    pub(in crate::dispatch) fn on_heartbeat(&mut self, worker: WorkerId, id: AttemptId) {
        match self.attempts.by_id.get_mut(&id).filter(|attempt| attempt.worker == worker) {
            Some(attempt) => {
                if !core::mem::replace(&mut attempt.is_running, true) {
                    self.records.note_running(id);
                }
                self.widen_if_slow(id);
                self.stop_cancelled(id);
            }
            None => self.workers.queue_order(worker, Order::Cancel { attempt: id }),
        }
    }

    /// Takes an attempt's set of blocked tasks from the inventory.
    fn sync_blocked_tasks(&mut self, worker: WorkerId, held: &InventoryEntry) {
        let Some(attempt) = self.attempts.by_id.get_mut(&held.attempt) else { return };
        let mut blocked = RangeSet::new();
        for Blocked { index, .. } in held.blocked.iter().filter(|b| attempt.open.contains(b.index))
        {
            blocked.insert(TaskRange::new(*index, *index + 1));
        }
        if blocked.is_empty() && attempt.blocked.is_empty() {
            return;
        }
        let gone: Vec<TaskRange> =
            attempt.blocked.iter().flat_map(|was| blocked.gaps(was).collect::<Vec<_>>()).collect();
        attempt.blocked = blocked;
        for range in gone {
            self.graph.unblock(held.batch, range);
        }
        self.update_hold(held.attempt);
        for Blocked { index, awaited, .. } in &held.blocked {
            let there =
                self.attempts.get(&held.attempt).is_some_and(|a| a.blocked.contains(*index));
            if there && !crate::planted("give_not_repeated") {
                let task = TaskId { batch: held.batch, index: *index };
                self.task_handler().record_blocked_task(worker, task, awaited.clone());
            }
        }
    }

    /// Handles a sent range that the worker does not have. The order or the report was lost.
    fn on_lost_in_transit(
        &mut self,
        worker: WorkerId,
        attempt: AttemptId,
        range: TaskRange,
        out: &mut Vec<Action>,
    ) {
        let Some(batch) = self.attempts.get(&attempt).map(|attempt| attempt.batch) else { return };
        self.remove_from_attempt(attempt, range, false);
        self.workers.forget_batch_sent(worker, batch);
        if self
            .state
            .batches
            .get(&batch)
            .is_some_and(|batch_state| !batch_state.spec.policy.idempotent)
        {
            // The non-idempotent range may have started, so it must fail instead of running again.
            self.propose_failure(
                ReportOrigin { batch, attempt, worker },
                range,
                Cause::Abandoned,
                out,
            );
        } else {
            self.task_handler().return_to_pending(batch, range);
        }
    }

    /// Tells a worker to drop an unwanted attempt and its unacknowledged outcomes. A worker that
    /// has `just_registered` has yet to report its outcomes, so it keeps those that are still
    /// needed.
    fn drop_unwanted_attempt(
        &mut self,
        worker: WorkerId,
        held: &InventoryEntry,
        just_registered: bool,
    ) {
        if !held.unfinished.is_empty() {
            self.workers.queue_order(worker, Order::Cancel { attempt: held.attempt });
        }
        for range in &held.unacknowledged {
            let batch = self.state.batches.get(&held.batch).filter(|_| just_registered);
            let wanted = batch.is_some_and(|batch| {
                batch.stop_reason().is_none() && !batch.unfinished(*range).is_empty()
            });
            if !wanted {
                let order = Order::Committed { attempt: held.attempt, range: *range };
                self.workers.queue_order(worker, order);
            }
        }
    }

    /// Starts tracking the attempts that a worker got from an earlier leader, or before the worker
    /// was declared lost.
    pub(in crate::dispatch) fn adopt_reported_attempts(
        &mut self,
        worker: WorkerId,
        inventory: &[InventoryEntry],
    ) {
        let Some(total) =
            self.workers.get(&worker).map(|worker_state| worker_state.capacity.clone())
        else {
            return;
        };
        let roster = u32::try_from(self.state.workers.len()).unwrap_or(u32::MAX).max(1);
        let roster_slots = self.state.workers.values().map(|it| it.resources.cpus).sum();
        // A worker that was declared lost may hold both a range that the leader has forgotten and a
        // later one that needs the same GPU. The running one stays, unless the other is not
        // idempotent.
        let mut inventory: Vec<&InventoryEntry> = inventory.iter().collect();
        inventory.sort_by_key(|held| {
            let batch = self.state.batches.get(&held.batch);
            (batch.is_none_or(|batch| batch.spec.policy.idempotent), !held.running)
        });
        for held in inventory {
            if self.attempts.all().contains_key(&held.attempt) {
                continue;
            }
            let Some(batch) =
                self.state.batches.get(&held.batch).filter(|b| b.stop_reason().is_none())
            else {
                continue;
            };
            let Some(job) = self.state.job_of(batch) else { continue };
            let policy = &batch.spec.policy;
            let required_resources = occupied_resources(policy, &total);
            let class = self.workers.intern_class(job, policy);
            let has_room = self
                .workers
                .get(&worker)
                .is_some_and(|worker_state| worker_state.has_custom_resources(&required_resources));
            if !held.unfinished.is_empty() && !has_room {
                continue;
            }
            let Some(active) = self.backlog.activate(self.state, held.batch) else {
                continue;
            };
            // A task that must not run twice belongs to the attempt that the log names. Any other
            // attempt that lists it is from an earlier round.
            let started =
                batch.progress().into_iter().flat_map(|progress| &progress.started_ranges);
            let others = started.filter(|started| started.attempt != held.attempt);
            let others: Vec<TaskRange> = others.map(|started| started.range).collect();
            let mut take = |ranges: &[TaskRange]| -> RangeSet {
                let mut free = RangeSet::new();
                for range in ranges {
                    for part in batch.unfinished(*range).iter() {
                        for part in active.assigned.gaps(part) {
                            free.insert(part);
                        }
                    }
                }
                for range in &others {
                    free.remove(*range);
                }
                for part in free.iter() {
                    active.mark_assigned(part);
                }
                free
            };
            let open = take(&held.unfinished);
            let unreported = take(&held.unacknowledged);
            if open.is_empty() && unreported.is_empty() {
                continue;
            }
            let listed: u32 = held.unfinished.iter().map(|range| range.len()).sum();
            let must_retract = !open.is_empty() && open.len() < listed;
            active.attempts.insert(held.attempt);
            let mut blocked = RangeSet::new();
            for index in held.blocked.iter().map(|blocked| blocked.index) {
                blocked.insert(TaskRange::new(index, index + 1));
            }
            let blocked: RangeSet =
                open.iter().flat_map(|o| blocked.intersection(o).collect::<Vec<_>>()).collect();
            self.workers.add_attempt(worker, held.attempt);
            // The last leader may have spread the range, and guessing too few slots would exceed
            // `n_jobs`.
            let spread_slots = spread::slots_max(batch, roster_slots, self.config)
                .min(total.cpus)
                .min(open.len())
                .max(1);
            let attempt = Attempt {
                batch: held.batch,
                job: batch.job,
                class,
                worker,
                open,
                blocked,
                superseded: RangeSet::new(),
                resource_hold: ResourceHold::Nothing,
                unreported,
                committing: RangeSet::new(),
                sent_in_message: 0,
                is_running: held.running,
                retract_sent_at: must_retract.then_some(self.now),
                move_deferred_since: None,
                has_cancelled_tasks: false,
                assigned_at: self.now,
                is_short: false,
                // The leader need not know this: the worker knows its chains, and returns a chain
                // only as a whole.
                is_chain: false,
                threads: estimate_threads(policy, roster),
                spread_slots,
                required_resources,
            };
            let placement = SpanPlacement {
                queued_for: QueueReason::Slot,
                slots: attempt.required_resources.cpus,
            };
            let parts = attempt.open.iter().chain(attempt.unreported.iter());
            for range in parts {
                let origin = ReportOrigin { batch: held.batch, attempt: held.attempt, worker };
                self.records.note_assigned(origin, batch, range, placement, held.age_us);
            }
            for Blocked { index, awaited, waited_us } in &held.blocked {
                self.records.note_blocked(held.attempt, *index, awaited, *waited_us, None);
            }
            self.attempts.by_id.insert(held.attempt, attempt.into());
            if must_retract {
                // Some of its tasks have ended otherwise, perhaps by cancellation, and may run for
                // ever. Retract the tasks queued behind them. An attempt with nothing open is
                // cancelled by `reconcile`.
                let attempt = held.attempt;
                let tasks = ALL_TASKS;
                self.workers.queue_order(worker, Order::Retract { attempt, tasks });
            }
            self.update_hold(held.attempt);
            self.task_handler().requeue(held.batch);
        }
    }

    /// Fails the non-idempotent tasks that may have started, and that no worker has reported to the
    /// new leader.
    pub(in crate::dispatch) fn fail_abandoned(&mut self, out: &mut Vec<Action>) {
        for (id, batch) in &self.state.batches {
            let Some(progress) = batch.progress() else { continue };
            for started in &progress.started_ranges {
                let held =
                    self.backlog.get(id).map(|active| active.assigned.clone()).unwrap_or_default();
                let unfinished = batch.unfinished(started.range);
                let gone: Vec<TaskRange> = unfinished
                    .iter()
                    .flat_map(|part| held.gaps(part).collect::<Vec<_>>())
                    .collect();
                for part in gone {
                    let origin = ReportOrigin {
                        batch: *id,
                        attempt: started.attempt,
                        worker: started.worker,
                    };
                    self.propose_failure(origin, part, Cause::Abandoned, out);
                }
            }
        }
    }
}

/// Upper estimate of the threads that an earlier leader gave each of `workers` workers. Inventories
/// do not report them.
fn estimate_threads(policy: &Policy, workers: u32) -> u16 {
    match (policy.prefer, u32::try_from(policy.n_jobs)) {
        (Prefer::Threads, Ok(wanted)) => {
            u16::try_from(wanted.div_ceil(workers)).unwrap_or(u16::MAX)
        }
        (Prefer::Threads, Err(_)) | (Prefer::Processes, _) => 1,
    }
}

/// Everything that an inventory lists, by attempt.
fn tasks_by_attempt(inventory: &[InventoryEntry]) -> HashMap<AttemptId, RangeSet> {
    let mut listed: HashMap<AttemptId, RangeSet> = HashMap::default();
    listed.reserve(inventory.len());
    for held in inventory {
        let set = listed.entry(held.attempt).or_default();
        for range in held.unfinished.iter().chain(&held.unacknowledged) {
            set.insert(*range);
        }
    }
    listed
}
