//! Warns the user when calls are waiting in a cluster that has no workers.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::time::Instant;

use super::{Action, Batch, Client};

/// How long calls wait for a first worker before the user is warned. A cluster that is just
/// starting gets its workers sooner.
pub(crate) const NO_WORKERS_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct NoWorkersWarning {
    /// Since when the cluster has had no slots.
    no_slots_since: Option<Instant>,
    /// Whether the user was told. That happens only once.
    has_warned: bool,
}

impl Client {
    pub(crate) fn update_slots(&mut self, slots: u32, out: &mut Vec<Action>) {
        self.no_workers_warning.no_slots_since = match slots {
            0 => self.no_workers_warning.no_slots_since.or(Some(self.now)),
            _ => None,
        };
        out.push(Action::SlotCount(slots));
    }

    /// Tells the user, once, that calls are waiting for a worker.
    pub(crate) fn report_no_workers(&mut self, out: &mut Vec<Action>) {
        let Some(since) =
            self.no_workers_warning.no_slots_since.filter(|_| !self.no_workers_warning.has_warned)
        else {
            return;
        };
        let waits = |batch: &Batch| {
            batch.is_awaited() && self.now - batch.opened_at.max(since) >= NO_WORKERS_DELAY
        };
        if self.batches.values().any(waits) {
            self.no_workers_warning.has_warned = true;
            out.push(Action::WarnNoWorkers);
        }
    }
}
