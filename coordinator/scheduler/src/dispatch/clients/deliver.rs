//! Sends outcome segments to their client in commit order. A cursor per batch prevents duplicates,
//! and flow control limits the bytes that the client has not consumed yet.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use allhands_common::id::{BatchId, SessionId};
use allhands_common::limit::UNACKED_OUTCOME_BYTES_MAX;
use allhands_common::wire::client::ToClient;

use super::Clients;
use crate::{Action, State};

/// The cursor of a batch: how far its outcomes have been sent to the client.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    reader: Option<SessionId>,
    /// Number of outcome segments sent, including those of earlier connections.
    sent_segments: u32,
    /// Sequence number and size of each sent but unconsumed segment, oldest first.
    in_flight: VecDeque<(u32, u32)>,
    in_flight_bytes: usize,
    /// Whether the client was told that the batch is over.
    end_sent: bool,
}

impl Delivery {
    /// Whether the client was told that the batch is over.
    pub(super) const fn is_end_sent(&self) -> bool {
        self.end_sent
    }
}

impl Clients {
    /// Forgets the cursor of a batch.
    pub(in crate::dispatch) fn end_delivery(&mut self, id: BatchId) {
        self.deliveries.remove(&id);
    }

    /// Sends as many outcome segments as the limit on unconsumed bytes allows.
    pub(in crate::dispatch) fn deliver(
        &mut self,
        state: &State,
        id: BatchId,
        out: &mut Vec<Action>,
    ) {
        let Some(batch) = state.batches.get(&id) else { return };
        // The outcomes of a child batch, which a task has created, are sent only on request.
        let Some(job) = state.job_of(batch).filter(|_| batch.depth() == 0) else { return };
        let session = job.session;
        // A client that has attached to a detached job gets only the batches that it has asked to
        // read.
        let reader = self.deliveries.get(&id).and_then(|delivery| delivery.reader);
        let unread = job.was_attached() && reader != Some(session);
        if unread && !crate::planted("delivered_without_read") {
            return;
        }
        if !self.is_attached(&session) {
            return;
        }
        let over = batch.is_over();
        let total = batch.outcome_segment_count();
        // A batch without a reader remains only because other tasks depend on it. Its client has
        // received everything, perhaps from an earlier leader.
        let done = batch.progress().is_some_and(|progress| progress.has_no_reader);
        if done || total == 0 && !over {
            return;
        }
        let delivery = self.deliveries.entry(id).or_default();
        delivery.reader = Some(session);
        if let Some(progress) = batch.progress() {
            // Skip the segments that were deleted. A client that attaches to the job can reread
            // only the rest.
            delivery.sent_segments = delivery.sent_segments.max(progress.dropped_segments);
            while delivery.in_flight_bytes < UNACKED_OUTCOME_BYTES_MAX {
                let at = (delivery.sent_segments - progress.dropped_segments) as usize;
                let Some(outcome) = progress.outcomes.get(at).copied() else { break };
                let sequence = delivery.sent_segments;
                delivery.sent_segments += 1;
                delivery.in_flight.push_back((sequence, outcome.size_bytes));
                delivery.in_flight_bytes += outcome.size_bytes as usize;
                // If the batch ended normally, a flag on its last segment replaces a separate
                // `Ended` message.
                let is_last =
                    over && delivery.sent_segments == total && batch.stop_reason().is_none();
                delivery.end_sent |= is_last;
                out.push(Action::DeliverOutcomes {
                    session,
                    batch: id,
                    sequence,
                    outcome,
                    is_last,
                });
                self.messaged_this_step.insert(session);
            }
        }
        if over && delivery.sent_segments == total && !delivery.end_sent {
            delivery.end_sent = true;
            let remaining_failure = batch.stop_reason().map(|stop| stop.failure.clone());
            let message = ToClient::Ended { batch: id, segments: total, remaining_failure };
            self.send(session, message, out);
        }
    }

    /// Notes that the client has consumed the first `segments` outcome segments.
    pub(super) fn on_consumed(
        &mut self,
        state: &State,
        id: BatchId,
        segments: u32,
        out: &mut Vec<Action>,
    ) {
        // Without a cursor, the client got everything from an earlier leader.
        let Some(delivery) = self.deliveries.get_mut(&id) else { return };
        while let Some((_, bytes)) = delivery.in_flight.front().filter(|sent| sent.0 < segments) {
            delivery.in_flight_bytes -= *bytes as usize;
            delivery.in_flight.pop_front();
        }
        self.deliver(state, id, out);
    }

    /// Restarts delivery after the first `received` outcome segments.
    pub(super) fn redeliver(
        &mut self,
        state: &State,
        id: BatchId,
        received: u32,
        out: &mut Vec<Action>,
    ) {
        let sent_segments = if crate::planted("no_cursor") { 0 } else { received };
        let job = state.batches.get(&id).and_then(|batch| state.job_of(batch));
        let reader = job.map(|job| job.session);
        self.deliveries.insert(id, Delivery { reader, sent_segments, ..Delivery::default() });
        self.deliver(state, id, out);
    }

    /// Like [`Self::deliver`], but does nothing if the batch has no cursor: the client then got
    /// everything from an earlier leader.
    pub(in crate::dispatch) fn continue_delivery(
        &mut self,
        state: &State,
        id: BatchId,
        out: &mut Vec<Action>,
    ) {
        if self.deliveries.contains_key(&id) {
            self.deliver(state, id, out);
        }
    }
}
