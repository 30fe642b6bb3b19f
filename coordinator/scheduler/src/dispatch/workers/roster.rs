//! Keeps the roster, the replicated list of workers, up to date. Handles registrations, timeouts,
//! and a new leader's wait for the workers to register.

use alloc::vec::Vec;

use allhands_common::id::{BootId, WorkerId};
use allhands_common::time::Instant;
use allhands_common::wire::worker::Registration;

use super::losses::LostWorker;
use crate::dispatch::Dispatcher;
use crate::dispatch::timers::{SilenceCheck, Timer};
use crate::{Action, Command, State};

impl Dispatcher {
    /// Whether the worker has since registered with a newer boot id than `boot`. Messages from
    /// `boot` must then be ignored: they are late, or two daemons share an identity.
    pub fn is_stale_boot(&self, worker: WorkerId, boot: BootId) -> bool {
        self.workers
            .get(&worker)
            .is_some_and(|worker_state| worker_state.earlier_boots.contains(&boot))
    }

    /// Handles a worker's first or repeated registration.
    pub(super) fn register(
        &mut self,
        now: Instant,
        state: &State,
        mut new: Registration,
        out: &mut Vec<Action>,
    ) {
        let id = new.worker;
        let (earlier, has_restarted) = self.workers.boot_history(id, new.boot);
        if has_restarted {
            self.declare_worker_lost(now, state, id, out);
        }
        let record = state.workers.get(&id);
        if record.is_none_or(|record| record.boot != new.boot || record.resources != new.resources)
        {
            out.push(Action::Propose(Command::JoinWorker {
                worker: id,
                boot: new.boot,
                name: new.name.clone(),
                resources: new.resources.clone(),
            }));
        }
        self.workers.register(now, &new, earlier);
        self.timers.set(now + self.config.worker_timeout, Timer::WorkerTimeout(id));
        out.push(Action::Welcome { worker: id });
        let results = core::mem::take(&mut new.store_info.result_batches);
        // Orders to keep blobs come before those that release results.
        self.blob_handler().register_store(id, *new.store_info, out);
        self.workers.note_held_batches(state, id, &results, &new.inventory);
        if let Some(worker) = self.workers.get(&id) {
            self.attempts.on_worker_registered(worker);
        }
        self.attempt_handler(now, state).adopt_reported_attempts(id, &new.inventory);
        self.attempt_handler(now, state).reconcile(id, None, &new.inventory, out);
        if let Some(awaited) = &mut self.workers.awaiting_registration {
            awaited.remove(&id);
            if awaited.is_empty() {
                self.finish_resume(now, state, out);
            }
        }
    }

    /// Declares a worker lost if it has been silent too long. `at` is when this check was due.
    pub(in crate::dispatch) fn check_worker_timeout(
        &mut self,
        at: Instant,
        now: Instant,
        state: &State,
        id: WorkerId,
        out: &mut Vec<Action>,
    ) {
        if self.workers.get(&id).is_some_and(|worker| worker.is_declared_lost) {
            return;
        }
        let allowed = self.config.worker_timeout;
        let worker = self.workers.get(&id);
        // A worker of the roster may not have registered with this leader yet.
        let last_seen = worker.map_or_else(|| self.timers.started_at(), |worker| worker.last_seen);
        match SilenceCheck::evaluate(last_seen + allowed, at, now, allowed) {
            SilenceCheck::RecheckAt(then) => self.timers.set(then, Timer::WorkerTimeout(id)),
            SilenceCheck::TimedOut if worker.is_some() => {
                self.declare_worker_lost(now, state, id, out);
            }
            SilenceCheck::TimedOut => {
                let Some(record) = state.workers.get(&id) else { return };
                let name = record.name.clone();
                let resources = record.resources.clone();
                self.workers.expect_replacement_with(now, resources.clone());
                self.workers.note_loss(
                    id,
                    LostWorker { name, resources, lost_at: now, was_connected: false },
                );
                out.push(Action::Propose(state.loss_command(id, false)));
                self.end_unreported_drivers(now, state, out);
            }
        }
    }

    /// Ends a new leader's wait for the workers to register. Tasks that no worker has reported are
    /// assigned again.
    pub(in crate::dispatch) fn finish_resume(
        &mut self,
        now: Instant,
        state: &State,
        out: &mut Vec<Action>,
    ) {
        if self.workers.awaiting_registration.take().is_none() {
            return;
        }
        self.blob_handler().plan_under_replicated();
        self.attempt_handler(now, state).fail_abandoned(out);
        self.attempt_handler(now, state).supersede_all(out);
        self.single_flight.queue_lookups_for_running(&self.attempts, state);
    }

    /// Handles a worker's addition to the roster, or its removal.
    pub(in crate::dispatch) fn on_roster_changed(
        &mut self,
        now: Instant,
        worker: WorkerId,
        present: bool,
        out: &mut Vec<Action>,
    ) {
        match self.workers.get(&worker) {
            None if present => {
                self.timers.set(now + self.config.worker_timeout, Timer::WorkerTimeout(worker));
            }
            // The worker came back while its `LeaveWorker` entry was being committed.
            Some(worker_state) if !present && !worker_state.is_declared_lost => {
                out.push(Action::Propose(Command::JoinWorker {
                    worker,
                    boot: worker_state.boot_id,
                    name: worker_state.name.clone(),
                    resources: worker_state.capacity.clone(),
                }));
            }
            Some(_) | None => {}
        }
    }
}
