//! Routes each message from a worker to the part of the dispatcher that handles it.

use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::WorkerId;
use allhands_common::time::Instant;
use allhands_common::wire::measurement::Measurement;
use allhands_common::wire::resident::FromReader;
use allhands_common::wire::worker::{ChildCall, FromWorker, InventoryEntry};

use crate::dispatch::attempts::cancel;
use crate::dispatch::clients::messages::refusal_reason;
use crate::dispatch::{Dispatcher, cancellation_error};
use crate::{Action, Command, Requester, State};

impl Dispatcher {
    pub(in crate::dispatch) fn handle_worker_message(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        message: FromWorker,
        out: &mut Vec<Action>,
    ) {
        if let FromWorker::Register(registration) = message {
            self.values.on_worker_registered(id);
            return self.register(now, state, registration, out);
        }

        if let FromWorker::Serves(owner) = message {
            return self.workers.note_served(id, owner);
        }

        let Some(worker) = self.workers.by_id.get_mut(&id) else { return };
        worker.last_seen = now;

        match message {
            // The server's event loop handles these messages: it reassembles inventories, serves
            // programs, and arranges direct links.
            FromWorker::Register(_)
            | FromWorker::Serves(_)
            | FromWorker::InventoryPart(_)
            | FromWorker::WantProgram { .. }
            | FromWorker::Tree(..)
            | FromWorker::FilterQuestion(..)
            | FromWorker::WantLink { .. }
            | FromWorker::WantPartner(_)
            | FromWorker::WantCredential { .. }
            | FromWorker::Reader(FromReader::WantAddress(_))
            | FromWorker::WantArguments(_) => {}

            // The worker itself.
            FromWorker::Heartbeat { number, last_processed_orders, inventory } => {
                if self.accept_heartbeat(now, id, number, last_processed_orders) {
                    self.handle_inventory(now, state, id, last_processed_orders, &inventory, out);
                    self.shorten_ranges_for_saving(now, state, id);
                }
            }
            // The leader has given up a lost worker's attempts, and needs the whole inventory to
            // adopt them again.
            FromWorker::ShortHeartbeat { .. } if worker.is_declared_lost => {
                out.push(Action::WantInventory { worker: id });
            }
            FromWorker::ShortHeartbeat { number, last_processed_orders, running } => {
                if self.accept_heartbeat(now, id, number, last_processed_orders) {
                    for attempt in running {
                        self.attempt_handler(now, state).on_heartbeat(id, attempt);
                    }
                    self.shorten_ranges_for_saving(now, state, id);
                }
            }
            FromWorker::Measured(measurements) => {
                for measurement in measurements.decode_known() {
                    self.handle_measurement(now, state, id, measurement);
                }
            }
            FromWorker::Draining => self.on_worker_draining(now, state, id),

            // Its tasks, and what they ask for.
            FromWorker::Report { last_processed_orders, ranges } => {
                worker.note_reports_if_lost(&ranges);
                self.workers.forget_processed_outcomes(id, last_processed_orders);
                for report in ranges {
                    self.attempt_handler(now, state).handle_report(id, report, out);
                    self.blobs.request_recomputation(&mut self.clients, out);
                }
            }
            FromWorker::Submit(children) => {
                for child in children {
                    propose_child_call(id, child, out);
                }
            }
            FromWorker::Watch { owner, awaited } => {
                self.graph.add_worker_waits(&mut self.workers, state, id, &owner, awaited);
            }
            FromWorker::Poll { owner, awaited } => {
                self.graph.poll_outcome(&mut self.workers, state, id, &owner, awaited);
            }
            FromWorker::Cancel { owner, batch, tasks } => {
                cancel::cancel_tasks(state, &owner, batch, tasks, out);
            }
            FromWorker::CancelJob { job, group, reason } => {
                let failed = cancellation_error(reason);
                out.push(Action::Propose(match group {
                    Some(group) => Command::CancelGroup { job, group, failed },
                    None => Command::StopJob { job, remaining_failure: failed },
                }));
            }
            FromWorker::Notes(notes) => self.handle_notes(now, state, id, notes, out),
            FromWorker::Observed(attempt, observation) => {
                self.records.note_observation(&self.attempts, id, attempt, observation);
            }

            // Values and blobs.
            FromWorker::Reader(FromReader::Want(ids)) => {
                self.values.on_values_requested(state, (Requester::Worker(id), None), ids, out);
            }
            FromWorker::Value(value) => self.values.on_value_received(id, value, out),
            FromWorker::HoldsResults(batches) => {
                self.workers.note_held_batches(state, id, &batches, &[]);
            }
            FromWorker::WantBlob { blob, use_relay } => {
                self.find_blob_for_worker(now, state, id, blob, use_relay, out);
            }
            FromWorker::HaveBlobs { added, removed } => {
                self.blob_handler().on_blobs_changed(id, &added, &removed, out);
            }
            FromWorker::CannotKeep { blob, reason } => {
                self.blob_handler().on_keep_refused(id, blob, reason);
            }
            FromWorker::CorruptData { node, blob } => self.blobs.distrust(id, node, blob),
        }
    }

    /// Handles the part that all heartbeats have in common. Returns `false` if a newer heartbeat
    /// has already arrived.
    fn accept_heartbeat(
        &mut self,
        now: Instant,
        id: WorkerId,
        number: u64,
        processed: u64,
    ) -> bool {
        let Some(worker) =
            self.workers.by_id.get_mut(&id).filter(|worker| number > worker.last_heartbeat_number)
        else {
            return false;
        };
        worker.last_heartbeat_number = number;
        if processed
            < core::mem::replace(&mut worker.sent_number_at_heartbeat, worker.last_sent_number)
        {
            // The last message to the worker may have been lost. Sending an empty message lets the
            // worker notice the gap in the numbers.
            self.workers.mark_for_flush(id);
        }
        self.workers.forget_starting(id);
        // Do this before handling the inventory, so that an outcome is sent again if a task still
        // waits for it.
        self.workers.forget_processed_outcomes(id, processed);
        self.workers.expire_refusals(now, id);
        self.expire_disk_fault(id);
        true
    }

    fn handle_inventory(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        processed: u64,
        held: &[InventoryEntry],
        out: &mut Vec<Action>,
    ) {
        if self.workers.get(&id).is_some_and(|worker| worker.is_declared_lost) {
            self.restore_lost_worker(now, state, id, held, out);
        }
        self.attempt_handler(now, state).reconcile(id, Some(processed), held, out);
        self.attempt_handler(now, state).stop_all_cancelled(id);
        let has_drained = held.is_empty() && self.workers.is_draining(id);
        if has_drained
            && state.features().resident_values
            && !self.values.holds_unstored_value(&self.workers, id)
        {
            out.push(Action::MayLeave { worker: id });
        }
    }

    fn handle_measurement(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        measurement: Measurement,
    ) {
        match measurement {
            Measurement::Starting(attempts) => {
                self.workers.note_starting(&self.attempts, id, &attempts);
            }
            Measurement::Preparing(attempts) => self.workers.note_preparing(id, attempts),
            Measurement::Leaving(wants_to_leave) => self.note_leaving(id, wants_to_leave),
            Measurement::Disk(fault) => self.note_disk_fault(now, state, id, fault),
            Measurement::Paths(paths) => {
                self.workers.update(id, |worker| worker.path_mode = Some(paths));
            }
            Measurement::Files(files) => {
                self.workers.update(id, |worker| worker.file_mode = Some(files));
            }
            Measurement::MakesSaves => {}
            Measurement::StoreBytes(bytes) => {
                self.workers.update(id, |worker| worker.store_bytes = Some(bytes));
            }
            Measurement::Notice => self.workers.update(id, |worker| worker.has_notice = true),
            Measurement::Slots(slots) => {
                self.workers.update_capabilities(id, |worker| worker.capacity.cpus = slots.max(1));
            }
            Measurement::MemoryNeeds(needs) => {
                self.record_memory_needs(now, id, &needs);
            }
            Measurement::ResourcesUsed(used) => self.usages.add_function_usage(state, &used),
            Measurement::Running(load, tasks) => {
                self.usages.record_worker_report(now, id, load, tasks);
                self.handle_stragglers(now, state, id);
            }
        }
    }

    /// Gives a worker no further tasks, and has what it keeps moved to others.
    fn on_worker_draining(&mut self, now: Instant, state: &State, id: WorkerId) {
        self.workers.update(id, |worker| worker.draining = true);
        self.workers.expect_replacement(now, id);

        // Idle workers that wanted to leave may now be needed to take over the draining worker's
        // blobs. Their next heartbeats decide again which can leave.
        self.workers.leaving.clear();
        self.workers.refuges.retain(|refuge| *refuge != id);

        self.hand_over_values(state, id);
        self.blob_handler().replan_worker_blobs(id);
    }

    /// Tells a worker where it can get a blob, or that the blob will not come.
    fn find_blob_for_worker(
        &mut self,
        now: Instant,
        state: &State,
        id: WorkerId,
        blob: BlobRef,
        use_relay: bool,
        out: &mut Vec<Action>,
    ) {
        // A task would hold its slot while it waits for a blob that nobody can send.
        let requester = Requester::Worker(id);
        if self.blobs.notify_source_changed(&self.workers, id, blob.id, out)
            || self.refuse_lost_blob(now, state, requester, blob.id, out)
        {
            return;
        }

        if !self.blob_handler().try_relay(now, requester, blob, use_relay, out) {
            self.blob_handler().on_blob_wanted(id, blob, out);
        }
    }
}

/// Proposes to open the batch that a task on `worker` has submitted.
fn propose_child_call(worker: WorkerId, child: ChildCall, out: &mut Vec<Action>) {
    let batch = child.batch;
    let refusal = refusal_reason(&child.spec);
    out.push(Action::Propose(Command::Call { worker, child }));

    // A refusal can reach the calling task only as an outcome, so the batch is opened and then
    // stopped.
    if let Some(message) = refusal {
        let cause = Cause::Unplaceable { message };
        let remaining_failure = Failed { cause, worker: None, attempt: None, tries: 0 };
        out.push(Action::Propose(Command::Stop { batch, remaining_failure }));
    }
}
