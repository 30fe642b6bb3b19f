//! Carries out the actions of the `Client`.

use std::sync::atomic::Ordering;

use allhands_common::batch_end::BatchEnd;
use allhands_common::id::{BatchId, SessionId};
use allhands_common::lineage::DataId;
use allhands_common::resident::ValueId;
use allhands_common::wire::client::FromClient;
use allhands_protocol::{Action, Peer};
use bytes::Bytes;

use super::calls::ParallelBatch;
use super::lineage::Requester;
use super::{ActiveBatch, Shell};
use crate::data_plane::DialRequest;
use crate::direct::LinkRequest;
use crate::fetching::FetchOrder;
use crate::notice::notice;
use crate::outputs::Arrival;

impl Shell {
    pub(super) fn run_actions(&mut self) {
        self.warn_of_missed_output();

        for action in std::mem::take(&mut self.actions) {
            if answers_calls(&action) {
                self.holdups.on_calls_answered();
            }
            self.run_action(action);
        }
    }

    fn run_action(&mut self, action: Action) {
        match action {
            // The network.
            Action::Send { peer, message } => self.send_for_client(peer, message),
            Action::SendProgram { peer, piece, .. } => {
                if let Some(link) = self.coordinator_senders.get(&peer) {
                    self.upload.send_piece(peer, piece, link.clone());
                }
            }
            Action::Dial { job, worker: node } => {
                let worker = node.node.name.clone();
                self.dial(node, LinkRequest { job, worker, is_relayed: false });
            }
            Action::DialRelay { job, relay, worker } => {
                self.dial(relay, LinkRequest { job, worker, is_relayed: true });
            }
            Action::SendToWorker { link, message } => self.direct_links.send(link, message),

            // The session and the cluster.
            Action::SlotCount(slots) => self.on_slot_count(slots),
            Action::WorkerNames(names) => self.session.worker_names().update(names),
            Action::SessionReplaced(session) => self.on_session_replaced(session),
            Action::WarnNoWorkers => notice(
                "no worker is connected, so calls are waiting: start `allhands worker` on some \
                 machine, unless `allhands scale` does that (`allhands status` lists the workers)",
            ),

            // Batches and their outcomes.
            Action::Committed { batch, tasks } => self.on_tasks_committed(batch, tasks),
            Action::Deliver { batch, range, segment } => {
                self.on_outcomes(batch, range, segment);
            }
            Action::EndBatch { batch, end } => self.route_batch_end(batch, end),
            Action::AwaitedOutcomes(replies) => self.deliver_awaited(replies),
            Action::Notes(notes) => self.on_notes(notes),
            Action::CacheHits { batch, range, segment } => {
                self.session.settle_cache_hits(batch, range, segment);
            }
            Action::CacheResponse { request_id, response } => {
                self.session.cache_requests.deliver(request_id, response);
            }

            // Values and blobs.
            Action::ValueFetched(id, value) => self.finish_value_fetch(id, value),
            Action::Recovery(message) => self.on_recovery_message(message),
            Action::RetainArguments { task, arguments } => {
                self.recovery.arguments.add_row(task, arguments);
            }
            Action::BlobWanted { by: node, .. } => {
                self.session.request_dial(DialRequest { node, link: None });
            }
            Action::BlobHolders { blob, holders } => {
                // If the fetcher has ended, it has already notified the loop.
                _ = self.session.send_to_fetcher(FetchOrder::Holders { blob, holders });
            }
            Action::BlobRequestsResent => {
                _ = self.session.send_to_fetcher(FetchOrder::RequestsResent);
            }
            Action::BlobLost(blob) => self.recompute(blob, Requester::Task),
            Action::HoldBlobs { blobs, held } => self.set_blobs_held(blobs, held),

            // A detached job.
            Action::JobOpen(attached) => self.session.detached_job.set_job(Ok(attached)),
            Action::JobRefused(reason) => self.session.detached_job.set_job(Err(reason)),
            Action::ProgramStored(copies) => self.session.detached_job.set_program_copies(copies),
            Action::JobSummary(summary) => self.session.detached_job.set_summary(summary),
            Action::PlacementsChanged(placements) => self.session.record_placements(placements),
        }
    }

    /// Sends a coordinator a message of the `Client`.
    fn send_for_client(&mut self, peer: Peer, message: FromClient) {
        // The response gives the time of a round trip.
        if let FromClient::Attach { .. } = message {
            self.attach_sent_at = self.now();
        }
        // Sending to an embedded cluster, which has no data plane, holds nothing up.
        if self.blobs.data_plane().is_some() {
            self.holdups.on_send(&message);
        }

        self.send(peer, message);
    }

    fn on_slot_count(&self, slots: u32) {
        self.session.slots.store(slots, Ordering::Relaxed);

        // The first count comes when a leader accepts the session, which callers may wait for.
        let mut state = self.session.state();
        if !state.has_attached {
            state.has_attached = true;
            self.session.attach_changed.notify_all();
        }
    }

    /// Carries the unfinished work of an expired session over to its successor.
    fn on_session_replaced(&mut self, session: SessionId) {
        // This comes first, because the ids of the new batches derive from it.
        self.session.replace_session_id(session);
        self.session.reset_plans();

        self.events.extend(self.session.repersist_event());
        self.resubmit();
        self.resubmit_reruns();
    }

    fn on_tasks_committed(&mut self, batch: BatchId, tasks: u32) {
        match self.batches.get(&batch) {
            Some(ActiveBatch::Parallel(ParallelBatch { outbox, first_task, .. })) => {
                outbox.inbox.mark_committed(outbox.part_index, tasks.saturating_add(*first_task));
            }
            // Commits only matter for backpressure, which a call of one task does not need.
            Some(ActiveBatch::SingleCalls(_)) => {}
            None => self.session.on_submits_committed(batch, tasks),
        }
    }

    fn route_batch_end(&mut self, batch: BatchId, end: BatchEnd) {
        match end {
            // The end must not overtake outcomes whose files are still being written.
            end @ BatchEnd::Complete { .. } => {
                self.session.close_batch(batch);
                self.route_arrival(Arrival::End(batch, end));
            }
            // The `Client` does not know why the links have failed.
            BatchEnd::Leaderless { waited, coordinator_reached, .. } => {
                let fatal_error = self.session.fatal_error();
                let end = BatchEnd::Leaderless { waited, coordinator_reached, fatal_error };
                self.end_after_deliveries(batch, end);
            }
            // `SessionReplaced` follows, and its handler resubmits or ends the batch.
            BatchEnd::Expired if self.batches.contains_key(&batch) => {
                self.session.close_batch(batch);
            }
            end => self.end_after_deliveries(batch, end),
        }
    }

    fn finish_value_fetch(&mut self, id: ValueId, value: Result<Bytes, String>) {
        // With a leader, the failure means that the value is lost. Without one, it says nothing
        // about the value.
        if value.is_err() && self.client.has_leader() {
            self.session.value_usage.revoke(&[DataId::Resident(id)]);
        }
        self.session.on_value_fetched(id, value);
    }
}

/// Whether `action` shows that the program's calls are no longer on their way to the cluster.
const fn answers_calls(action: &Action) -> bool {
    matches!(
        action,
        Action::Committed { tasks: 1.., .. }
            | Action::Deliver { .. }
            | Action::CacheHits { .. }
            | Action::EndBatch { .. }
    )
}
