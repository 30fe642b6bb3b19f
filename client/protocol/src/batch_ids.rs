//! Batch ids. The thread that opens a batch assigns its id, before anything is sent.

use allhands_common::id::{BatchId, ClusterId, SessionId};

/// Generates the unique ids of one session's batches.
#[derive(Debug, Clone, Copy)]
pub struct BatchIdGenerator {
    cluster: ClusterId,
    session: SessionId,
    /// The number of ids generated so far.
    next_sequence: u32,
}

impl BatchIdGenerator {
    pub const fn new(cluster: ClusterId, session: SessionId) -> Self {
        Self { cluster, session, next_sequence: 0 }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The next batch's id and sequence number.
    pub fn next_batch(&mut self) -> (BatchId, u32) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        (BatchId::of_session(self.cluster, self.session, sequence.into()), sequence)
    }

    /// Switches to a new session id. Sequence numbers continue.
    pub const fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }
}
