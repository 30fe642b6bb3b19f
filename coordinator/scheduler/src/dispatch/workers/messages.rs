//! Routes each message of a worker to the part that it concerns.

use alloc::vec::Vec;

use allhands_common::failure::{Cause, Failed};
use allhands_common::id::WorkerId;
use allhands_common::time::Instant;
use allhands_common::wire::measurement::Measurement;
use allhands_common::wire::resident::FromReader;
use allhands_common::wire::worker::{FromWorker, InventoryEntry};

use crate::dispatch::attempts::cancel;
use crate::dispatch::clients::refusal;
use crate::dispatch::{Dispatcher, cancelled};
use crate::{Action, Requester, Command, State};

impl Dispatcher {
    pub(in crate::dispatch) fn handle_worker(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        message: FromWorker,
        out: &mut Vec<Action>,
    ) {
        if let FromWorker::Register(registration) = message {
            self.values.registered(id);
            return self.register(now, state, registration, out);
        }
        let Some(worker) = self.workers.by_id.get_mut(&id) else { return };
        worker.last_heard = now;
        match message {
            // The shell joins the parts of inventories, serves programs, and arranges direct links.
            FromWorker::Register(_)
            | FromWorker::InventoryPart(_)
            | FromWorker::WantProgram { .. }
            | FromWorker::Tree(..)
            | FromWorker::WantLink { .. }
            | FromWorker::WantPartner(_)
            | FromWorker::Reader(FromReader::WantAddress(_))
            | FromWorker::WantArguments(_) => {}
            FromWorker::Reader(FromReader::Want(ids)) => {
                self.values.want(state, (Requester::Worker(id), None), ids, out)
            }
            FromWorker::Value(value) => self.values.received(id, value, out),
            FromWorker::HoldsResults(batches) => self.workers.note_brought(state, id, &batches, &[]),
            FromWorker::WantBlob { blob, use_relay } => {
                if !self.blobs.tell_source_changed(&self.workers, id, blob.id, out)
                    && !self.blob_handler().try_relay(now, Requester::Worker(id), blob, use_relay, out)
                {
                    self.blob_handler().want_blob(id, blob, out);
                }
            }
            FromWorker::CorruptData { node, blob } => self.blobs.distrust(id, node, blob),
            FromWorker::HaveBlobs { added, removed } => {
                self.blob_handler().blobs_changed(id, &added, &removed, out)
            }
            FromWorker::Heartbeat { number, processed, inventory } => {
                if self.take_beat(now, id, number, processed) {
                    self.take_inventory(now, state, id, processed, &inventory, out);
                }
            }
            FromWorker::ShortHeartbeat { .. } if worker.given_up => {
                out.push(Action::WantInventory { worker: id })
            }
            FromWorker::ShortHeartbeat { number, processed, running } => {
                if self.take_beat(now, id, number, processed) {
                    running
                        .into_iter()
                        .for_each(|it| self.attempt_handler(now, state).pulse(id, it));
                }
            }
            FromWorker::Measured(measurements) => {
                for measurement in measurements.known() {
                    match measurement {
                        Measurement::Starting(all) => {
                            self.workers.note_starting(&self.attempts, id, &all)
                        }
                        Measurement::Leaving(wish) => self.note_leaving(id, wish),
                        Measurement::Disk(fault) => self.note_disk(now, state, id, fault),
                        Measurement::Paths(paths) => {
                            self.workers.change(id, |worker| worker.paths = Some(paths));
                        }
                        Measurement::Slots(slots) => {
                            self.workers.change_ability(id, |it| it.total.cpus = slots.max(1));
                            self.clients.announce_slots(self.workers.slots(), out);
                        }
                        Measurement::MemoryNeeds(needs) => self.note_needs(now, id, &needs),
                        Measurement::Used(used) => self.usages.note_used(state, &used),
                        Measurement::Running(load, tasks) => {
                            self.usages.note_running(now, id, load, tasks);
                            self.handle_stragglers(now, state, id);
                        }
                    }
                }
            }
            FromWorker::Report { processed, ended } => {
                self.workers.forget_given(id, processed);
                for one in ended {
                    self.attempt_handler(now, state).report(id, one, out);
                    self.blobs.tell_missed(&mut self.clients, out);
                }
            }
            FromWorker::Watch { owner, awaited } => {
                self.graph.watch_for(&mut self.workers, state, id, &owner, awaited)
            }
            FromWorker::Poll { owner, awaited } => {
                self.graph.poll_outcome(&mut self.workers, state, id, &owner, awaited)
            }
            FromWorker::Cancel { owner, batch, tasks } => {
                cancel::cancel_tasks(state, &owner, batch, tasks, out);
            }
            FromWorker::CancelJob { job, group, reason } => {
                let failed = cancelled(reason);
                out.push(Action::Propose(match group {
                    Some(group) => Command::CancelGroup { job, group, failed },
                    None => Command::StopJob { job, rest: failed },
                }));
            }
            FromWorker::Submit(children) => {
                for child in children {
                    let (batch, refusal) = (child.batch, refusal(&child.spec));
                    out.push(Action::Propose(Command::Call { worker: id, child }));
                    // The caller learns of a refusal as an outcome, so the batch is opened and then stopped.
                    if let Some(message) = refusal {
                        let cause = Cause::Unplaceable { message };
                        let rest = Failed { cause, worker: None, attempt: None, tries: 0 };
                        out.push(Action::Propose(Command::Stop { batch, rest }));
                    }
                }
            }
            FromWorker::CannotKeep { blob, reason } => self.blob_handler().cannot_keep(id, blob, reason),
            FromWorker::Notes(notes) => self.handle_notes(now, state, id, notes, out),
            FromWorker::Observed(attempt, what) => {
                self.records.note_observation(&self.attempts, id, attempt, what)
            }
            FromWorker::Draining => {
                self.workers.change(id, |worker| worker.draining = true);
                // Any worker may be needed for its blobs. The next heartbeats decide anew who can leave.
                self.workers.leaving.clear();
                self.blob_handler().replan_worker_blobs(id);
            }
        }
    }

    /// Does what every heartbeat needs. Returns `false` for one that was overtaken.
    fn take_beat(&mut self, now: Instant, id: WorkerId, number: u64, processed: u64) -> bool {
        let Some(worker) = self.workers.by_id.get_mut(&id).filter(|it| number > it.heartbeat)
        else {
            return false;
        };
        worker.heartbeat = number;
        if processed < core::mem::replace(&mut worker.sent_before, worker.sent) {
            // The last message may have been lost. An empty one reveals the gap.
            self.workers.mark_for_flush(id);
        }
        self.workers.forget_starting(id);
        // This precedes the inventory, so that tasks that still wait for a sent outcome are answered again.
        self.workers.forget_given(id, processed);
        self.workers.forget_refusals(now, id);
        self.forget_disk(id);
        true
    }

    fn take_inventory(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        processed: u64,
        held: &[InventoryEntry],
        out: &mut Vec<Action>,
    ) {
        if self.workers.get(&id).is_some_and(|worker| worker.given_up) {
            self.take_back(now, state, id, held, out);
        }
        self.attempt_handler(now, state).reconcile(id, Some(processed), held, out);
        self.attempt_handler(now, state).stop_all_cancelled(id);
        let has_drained = held.is_empty() && self.workers.is_draining(id);
        if has_drained && state.allows_residents() && !self.values.holds_unstored_value(&self.workers, id) {
            out.push(Action::MayLeave { worker: id });
        }
    }
}
