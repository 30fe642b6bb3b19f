//! What a heartbeat says.
//!
//! The inventory lets the leader repair whatever a lost order has caused. With thousands of blocked tasks it would keep both
//! sides busy, so such a worker sends it only while there is a reason.

use alloc::vec::Vec;

use allhands_common::time::Instant;
use allhands_common::wire::worker::FromWorker;

use crate::{Agent, AgentAction};

/// With no more blocked tasks than this, every heartbeat has the inventory.
const BLOCKED_LISTED_MAX: usize = 8;

/// For how many heartbeats a doubt lasts. The first may be overtaken, or come before the leader can use it.
const DOUBT_HEARTBEATS: u64 = 8;

impl Agent {
    /// Notes that the leader may be wrong about what this worker holds, or has received.
    pub(crate) const fn doubt(&mut self) {
        self.doubts_until = self.heartbeats + DOUBT_HEARTBEATS;
    }

    pub(crate) fn send_heartbeat(&self, now: Instant, out: &mut Vec<AgentAction>) {
        let (number, processed) = (self.heartbeats, self.processed);
        let blocked: usize = self.executors.values().map(|it| it.suspended.len()).sum();
        let is_sure = number > self.doubts_until && self.may_ask_leader();
        let heartbeat = if is_sure && blocked > BLOCKED_LISTED_MAX {
            let loads = self.executors.values().filter_map(|executor| executor.loads().front());
            let running =
                loads.map(|it| it.piece.attempt).filter(|id| self.attempts.contains_key(id));
            FromWorker::Pulse { number, processed, running: running.collect() }
        } else {
            FromWorker::Heartbeat { number, processed, held: self.send_inventory(now, out) }
        };
        out.push(AgentAction::Send(heartbeat));
    }
}
