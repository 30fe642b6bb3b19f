//! Tracks which workers hold data of a batch: its description (`Order::Batch`), or large results. A
//! worker stays listed until it is told to forget the batch, or until it registers again.

use allhands_common::id::{BatchId, WorkerId};
use allhands_common::limit::WORKER_RESULT_BATCHES_MAX;
use allhands_common::range::TaskRange;
use allhands_common::wire::worker::{InventoryEntry, Order};

use super::Workers;
use crate::State;

impl Workers {
    /// Records that a batch's description is being sent to a worker. Returns `false` if the worker
    /// has it already.
    pub(in crate::dispatch) fn note_batch_sent(&mut self, id: WorkerId, batch: BatchId) -> bool {
        self.add_holder(id, batch).is_some_and(|is_sent| !core::mem::replace(is_sent, true))
    }

    /// Records that a worker may lack a batch's description, so that it is sent again with the next
    /// range.
    pub(in crate::dispatch) fn forget_batch_sent(&mut self, id: WorkerId, batch: BatchId) {
        if let Some(is_sent) =
            self.by_id.get_mut(&id).and_then(|it| it.held_batches.get_mut(&batch))
        {
            *is_sent = false;
        }
    }

    /// Lists a worker as a holder of the batches whose results or tasks it reports. Tells it to
    /// drop the batches that no longer exist.
    pub(super) fn note_held_batches(
        &mut self,
        state: &State,
        id: WorkerId,
        results: &[BatchId],
        held: &[InventoryEntry],
    ) {
        let all =
            results.iter().take(WORKER_RESULT_BATCHES_MAX).chain(held.iter().map(|it| &it.batch));
        for &batch in all {
            match state.batches.contains_key(&batch) {
                true => _ = self.add_holder(id, batch),
                false => self.queue_order(id, Order::Forget { batch }),
            }
        }
    }

    /// Lists a worker as a holder of a batch. Returns the flag that says whether the worker has the
    /// batch's description.
    fn add_holder(&mut self, id: WorkerId, batch: BatchId) -> Option<&mut bool> {
        Some(self.by_id.get_mut(&id)?.held_batches.entry(batch).or_insert_with(|| {
            self.batch_holders.entry(batch).or_default().push(id);
            false
        }))
    }

    /// Removes a worker from the holders of all batches, because its registration has ended.
    pub(super) fn remove_holder(&mut self, id: WorkerId) {
        let Some(worker) = self.by_id.get_mut(&id) else { return };
        for batch in core::mem::take(&mut worker.held_batches).keys() {
            let Some(holders) = self.batch_holders.get_mut(batch) else { continue };
            holders.retain(|holder| *holder != id);
            if holders.is_empty() {
                self.batch_holders.remove(batch);
            }
        }
    }

    /// Tells workers that the client has fetched the results of `tasks`.
    pub(in crate::dispatch) fn notify_fetched(&mut self, batch: BatchId, tasks: &[TaskRange]) {
        for id in self.batch_holders.get(&batch).cloned().unwrap_or_default() {
            self.queue_order(id, Order::Fetched { batch, tasks: tasks.to_vec() });
        }
    }

    /// Tells workers to drop all that they hold of a batch.
    pub(in crate::dispatch) fn forget_batch(&mut self, batch: BatchId) {
        for id in self.batch_holders.remove(&batch).unwrap_or_default() {
            if let Some(worker) = self.by_id.get_mut(&id) {
                worker.held_batches.remove(&batch);
            }
            self.queue_order(id, Order::Forget { batch });
        }
    }
}
