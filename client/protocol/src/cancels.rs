//! Cancellations of groups, and of batches that the session does not track, such as calls made by
//! tasks. The leader does not acknowledge these cancellations, so recent ones are resent whenever
//! the leader changes.

use alloc::vec::Vec;

use allhands_common::time::Instant;
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer, RESEND_WINDOW};

/// The maximum number of cancellations that are kept for resending. Each takes about 60 bytes.
const PENDING_CANCELS_MAX: usize = 1 << 12;

/// A cancellation that is kept for resending, in case the leader fails before committing it.
#[derive(Debug)]
pub(crate) struct PendingCancel {
    message: FromClient,
    /// The number of segments that callers had appended before the cancellation.
    segments_before: u64,
    /// When the cancellation was sent to the current leader.
    sent_at: Option<Instant>,
}

impl Client {
    /// Sends a cancel, and keeps it for the next leader.
    pub(crate) fn send_cancel(&mut self, message: FromClient, out: &mut Vec<Action>) {
        if self.pending_cancels.len() >= PENDING_CANCELS_MAX {
            self.pending_cancels.pop_front();
        }
        let sent_at = self.leader.map(|peer| {
            self.send(peer, message.clone(), out);
            self.now
        });
        self.pending_cancels.push_back(PendingCancel {
            message,
            segments_before: self.send_queue.appended_segments,
            sent_at,
        });
    }

    /// Resends the cancellations to a new leader. A group's cancellation must not affect calls that
    /// were submitted after it. So it is not resent once a later call is committed, which proves
    /// that the cancellation is committed too.
    pub(crate) fn resend_cancels(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let committed = self.batches.values().map(|batch| batch.outbox.committed_order_end).max();
        let committed = committed.unwrap_or(0);
        let is_group = |message: &FromClient| matches!(message, FromClient::CancelGroup { .. });
        self.pending_cancels
            .retain(|one| !is_group(&one.message) || one.segments_before >= committed);
        let mut cancels = core::mem::take(&mut self.pending_cancels);
        for one in &mut cancels {
            self.send(peer, one.message.clone(), out);
            one.sent_at = Some(self.now);
        }
        self.pending_cancels = cancels;
    }

    /// Drops the cancels that the leader must have committed by now.
    pub(crate) fn prune_old_cancels(&mut self) {
        let now = self.now;
        let is_old =
            |one: &mut PendingCancel| one.sent_at.is_some_and(|sent| now - sent >= RESEND_WINDOW);
        while self.pending_cancels.pop_front_if(is_old).is_some() {}
    }
}
