//! When a heartbeat is due, and what it says.
//!
//! A heartbeat normally carries the inventory, a list of all that the worker holds, which lets the
//! leader recover from lost messages. Listing thousands of blocked tasks is costly for both sides,
//! so a worker with many of them sends the inventory only when the leader may be out of date.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::limit::HEARTBEAT_MS;
use allhands_common::time::Instant;
use allhands_common::wire::worker::FromWorker;

use crate::{Agent, AgentAction};

/// With no more blocked tasks than this, every heartbeat has the inventory.
const BLOCKED_LISTED_MAX: usize = 8;

/// How many heartbeats in a row carry the inventory once it is required. One is not enough: other
/// messages may overtake it, or it may arrive before the leader can use it.
const INVENTORY_HEARTBEATS: u64 = 8;

/// The heartbeats of the current registration. Their count is the clock for resending messages.
#[derive(Debug)]
pub(crate) struct Heartbeats {
    count: u64,
    /// The last heartbeat that must have the inventory.
    inventory_until: u64,
    deadline: Instant,
}

impl Heartbeats {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { count: 0, inventory_until: 0, deadline: now }
    }

    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// When the next heartbeat is due.
    pub(crate) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Starts counting for a new registration.
    pub(crate) fn restart(&mut self, now: Instant) {
        self.count = 0;
        self.deadline = now + Duration::from_millis(HEARTBEAT_MS);
        self.require_inventory();
    }

    /// Counts a heartbeat, and schedules the next one.
    pub(crate) fn advance(&mut self, now: Instant) {
        self.count += 1;
        self.deadline = now + Duration::from_millis(HEARTBEAT_MS);
    }

    /// Makes the next heartbeats carry the inventory, because the leader's view of this worker may
    /// be out of date.
    pub(crate) const fn require_inventory(&mut self) {
        self.inventory_until = self.count + INVENTORY_HEARTBEATS;
    }

    const fn is_inventory_required(&self) -> bool {
        self.count <= self.inventory_until
    }
}

impl Agent {
    pub(crate) fn send_heartbeat(&self, now: Instant, out: &mut Vec<AgentAction>) {
        let number = self.heartbeats.count();
        let last_processed_orders = self.registration.last_processed();
        let blocked: usize = self.executors.values().map(|it| it.suspended.len()).sum();
        let is_in_sync =
            !self.heartbeats.is_inventory_required() && self.leader_supports_residents();
        let heartbeat = if is_in_sync && blocked > BLOCKED_LISTED_MAX {
            let loads = self.executors.values().filter_map(|executor| executor.pieces().front());
            let running =
                loads.map(|it| it.piece.attempt).filter(|id| self.attempts.contains_key(id));
            FromWorker::ShortHeartbeat { number, last_processed_orders, running: running.collect() }
        } else {
            FromWorker::Heartbeat {
                number,
                last_processed_orders,
                inventory: self.send_inventory(now, out),
            }
        };
        out.push(AgentAction::SendToLeader(heartbeat));
    }
}
