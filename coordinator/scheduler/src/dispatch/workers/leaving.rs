//! Idle workers that want to shut down. Unlike draining workers, they still accept tasks, and keep
//! each blob until another worker has it.
//!
//! If all workers want to leave, one is treated as staying. The blobs are moved to that worker, so
//! that the others can go.

use allhands_common::id::WorkerId;

use super::Workers;
use crate::dispatch::Dispatcher;

impl Workers {
    /// Whether a worker may be given blobs to keep.
    pub(in crate::dispatch) fn is_staying(&self, id: WorkerId) -> bool {
        self.is_usable(id)
            && !self.leaving.contains(&id)
            && (self.refuges.is_empty() || self.refuges.contains(&id))
    }

    pub(in crate::dispatch) fn leaving(&self) -> impl Iterator<Item = WorkerId> {
        self.leaving.iter().copied()
    }
}

impl Dispatcher {
    /// Whether a connected worker has said that it drains.
    pub fn is_draining(&self, worker: WorkerId) -> bool {
        self.workers.is_draining(worker)
    }

    /// Records whether a worker wants to leave, which it repeats with each heartbeat.
    pub(super) fn note_leaving(&mut self, id: WorkerId, wants_to_leave: bool) {
        let workers = &mut self.workers;
        let may_leave = wants_to_leave
            && workers.iter().any(|(other, _)| *other != id && workers.is_staying(*other));
        let has_changed = match may_leave {
            true => workers.leaving.insert(id),
            false => workers.leaving.remove(&id),
        };
        if has_changed {
            self.blob_handler().replan_worker_blobs(id);
            self.blob_handler().plan_under_replicated();
        }
    }
}
