//! Tells the leader which outcomes are consumed, so that the cluster can drop them.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use allhands_common::id::BatchId;
use allhands_common::limit::UNACKED_OUTCOME_BYTES_MAX;
use allhands_common::time::Instant;
use allhands_common::wire::client::{DONE_WITH_BATCH, FromClient};

use super::{Action, Client, Peer, RESEND_WINDOW};

/// Acknowledgements are delayed so that they can be sent with another message, but only until this
/// many batches have one pending. This many acknowledgements fit in one frame.
const UNSENT_BATCHES_MAX: usize = 64;

/// Acknowledgements are sent at once when they cover this many bytes of outcomes. This is an eighth
/// of what the leader sends without acknowledgement, so delivery does not stall.
const UNACKNOWLEDGED_BYTES_MAX: usize = UNACKED_OUTCOME_BYTES_MAX / 8;

/// The maximum number of batches in one `Acknowledge` message. Each batch adds its 16-byte id and a
/// segment count to the log entry.
const BATCHES_PER_MESSAGE_MAX: usize = 1024;

/// Acknowledgements that are not sent yet, or that may not be committed yet.
#[derive(Debug, Default)]
pub(crate) struct Acknowledgements {
    /// Batches whose acknowledgement is not sent.
    pub(crate) unsent_batches: Vec<BatchId>,
    /// The total size of the outcomes that the unsent acknowledgements cover.
    pub(crate) unacknowledged_bytes: usize,
    /// The final acknowledgements of finished batches, with the time at which each was sent.
    pub(crate) recent_final_acks: VecDeque<(Instant, BatchId, u32)>,
}

impl Acknowledgements {
    /// Whether enough acknowledgements are waiting to justify a message of their own.
    pub(crate) const fn are_due(&self) -> bool {
        self.unsent_batches.len() >= UNSENT_BATCHES_MAX
            || self.unacknowledged_bytes >= UNACKNOWLEDGED_BYTES_MAX
    }

    /// Forgets the final acknowledgements that the leader is assumed to have committed.
    pub(crate) fn prune_final_acks(&mut self, now: Instant) {
        while self.recent_final_acks.front().is_some_and(|(at, ..)| now - *at >= RESEND_WINDOW) {
            self.recent_final_acks.pop_front();
        }
    }

    /// Resends the recent final acknowledgements to a new leader.
    pub(crate) fn resend(&mut self, now: Instant, peer: Peer, out: &mut Vec<Action>) {
        let mut again = Vec::with_capacity(self.recent_final_acks.len());
        for (sent, batch, segments) in &mut self.recent_final_acks {
            *sent = now;
            again.push((*batch, *segments));
        }
        for chunk in again.chunks(BATCHES_PER_MESSAGE_MAX) {
            out.push(Action::Send { peer, message: FromClient::Acknowledge(chunk.to_vec()) });
        }
    }
}

impl Client {
    /// Acknowledges consumed outcomes. Returns whether anything was sent.
    pub(crate) fn send_acknowledgements(&mut self, peer: Peer, out: &mut Vec<Action>) -> bool {
        let due = core::mem::take(&mut self.acknowledgements.unsent_batches);
        self.acknowledgements.unacknowledged_bytes = 0;
        self.report_dropped_values(peer, out);
        let mut acknowledged = Vec::with_capacity(due.len());
        for id in due {
            let Some(batch) = self.batches.get_mut(&id) else {
                acknowledged.extend(self.take_attached_ack(id).map(|segments| (id, segments)));
                continue;
            };
            batch.inbox.is_ack_queued = false;
            let segments = match batch.is_done() {
                true => DONE_WITH_BATCH,
                false => batch.inbox.consumed_segments,
            };
            acknowledged.push((id, segments));
            if batch.is_done() {
                self.batches.remove(&id);
                self.acknowledgements.recent_final_acks.push_back((self.now, id, segments));
            }
        }
        for chunk in acknowledged.chunks(BATCHES_PER_MESSAGE_MAX) {
            self.send(peer, FromClient::Acknowledge(chunk.to_vec()), out);
        }
        !acknowledged.is_empty()
    }
}
