//! Cancels of groups, and of batches that the session does not track, such as calls made by tasks. They get no answer, so they
//! are resent if the leader changes before it can have committed them.

use alloc::vec::Vec;

use allhands_common::time::Instant;
use allhands_common::wire::client::FromClient;

use super::{Action, Client, Peer, REMEMBER};

/// Cancels that are remembered, at most: some 60 bytes each.
const REVOKED_MAX: usize = 1 << 12;

/// A cancel that may have been lost with a leader.
#[derive(Debug)]
pub(super) struct Revoked {
    message: FromClient,
    /// The number of segments that callers had given before the cancel.
    given: u64,
    /// When it was sent to the current leader.
    said: Option<Instant>,
}

impl Client {
    /// Sends a cancel, and keeps it for the next leader.
    pub(super) fn revoke(&mut self, message: FromClient, out: &mut Vec<Action>) {
        if self.revoked.len() >= REVOKED_MAX {
            self.revoked.pop_front();
        }
        let said = self.leader.map(|peer| {
            self.say(peer, message.clone(), out);
            self.now
        });
        self.revoked.push_back(Revoked { message, given: self.given, said });
    }

    /// Resends the cancels to a new leader. A group cancel must spare later submissions, so it is dropped if one of those is
    /// committed: the cancel is then committed too.
    pub(super) fn revoke_again(&mut self, peer: Peer, out: &mut Vec<Action>) {
        let committed = self.batches.values().map(|batch| batch.outbox.committed_to).max();
        let committed = committed.unwrap_or(0);
        let is_group = |message: &FromClient| matches!(message, FromClient::CancelGroup { .. });
        self.revoked.retain(|one| !is_group(&one.message) || one.given >= committed);
        let mut revoked = core::mem::take(&mut self.revoked);
        for one in &mut revoked {
            self.say(peer, one.message.clone(), out);
            one.said = Some(self.now);
        }
        self.revoked = revoked;
    }

    /// Drops the cancels that the leader must have committed by now.
    pub(super) fn forget_revoked(&mut self) {
        let now = self.now;
        let is_old = |one: &mut Revoked| one.said.is_some_and(|said| now - said >= REMEMBER);
        while self.revoked.pop_front_if(is_old).is_some() {}
    }
}
