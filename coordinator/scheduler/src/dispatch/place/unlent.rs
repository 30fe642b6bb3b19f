//! Ranks by past failure: a task does not return to a worker that could not provide its data, if another has room.

use allhands_common::id::WorkerId;
use allhands_common::range::TaskRange;

use super::Candidate;
use super::locality::HOLDERS_LOOKED_AT_MAX;
use crate::dispatch::handlers::Placer;
use crate::dispatch::workers::Worker;

impl Placer<'_> {
    /// Redirects a choice whose first task's data `worker` could not provide before, if another worker has room.
    pub(super) fn avoid_unlent(
        &self,
        candidate: Candidate,
        worker: WorkerId,
        within: TaskRange,
    ) -> (WorkerId, TaskRange) {
        let Candidate { class, batch: id, job, short, .. } = candidate;
        let same = (worker, within);
        if !self.blobs.needs.has_unlent() {
            return same;
        }
        let pending = self.backlog.get(&id).map(|active| &active.pending);
        let Some(first) = pending.and_then(|pending| pending.intersection(within).next()) else {
            return same;
        };
        let Some(index) = self.blobs.needs.first_unlent(id, first, worker) else { return same };
        if index > first.start {
            // End the range before that task.
            return (worker, TaskRange::new(first.start, index));
        }
        let other = self.workers.class(class).and_then(|class| {
            let others = class.below(Worker::full_load(short)).filter(|id| *id != worker);
            let has_room = |id: &WorkerId| self.workers.has_room(*id, &class.need, job, short);
            others.take(HOLDERS_LOOKED_AT_MAX).find(has_room)
        });
        (other.unwrap_or(worker), TaskRange::new(index, index + 1))
    }
}
