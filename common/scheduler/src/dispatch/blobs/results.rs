//! Workers that keep long results of a batch and must be told when it is over.
//!
//! Workers that got ranges from this leader are told anyway (`batch_sent_to`). This module covers those that got them from
//! an earlier leader, or in an earlier registration.

use alloc::vec::Vec;

use allhands_common::id::{BatchId, WorkerId};
use allhands_common::limit::WORKER_RESULTS_MAX;
use allhands_common::range::TaskRange;
use allhands_common::wire::worker::Order;

use super::Blobs;
use crate::State;
use crate::dispatch::handlers::BlobHandler;

impl Blobs {
    pub(super) fn remove_results(&mut self, worker: WorkerId, batch: BatchId) {
        if let Some(keepers) = self.results.get_mut(&batch) {
            keepers.remove(&worker);
            if keepers.is_empty() {
                self.results.remove(&batch);
            }
        }
    }
}

impl BlobHandler<'_> {
    /// Notes the batches whose results a registering worker keeps.
    pub(super) fn take_results(
        &mut self,
        state: &State,
        worker: WorkerId,
        mut batches: Vec<BatchId>,
    ) {
        batches.truncate(WORKER_RESULTS_MAX);
        let (there, gone): (Vec<BatchId>, Vec<BatchId>) =
            batches.into_iter().partition(|batch| state.batches.contains_key(batch));
        for batch in gone {
            self.workers.order(worker, Order::Forget { batch });
        }
        let Some(store) = self.blobs.stores.get_mut(&worker) else { return };
        store.results.extend(there.iter().copied());
        for batch in there {
            self.blobs.results.entry(batch).or_default().insert(worker);
        }
    }

    /// Tells workers to drop the results of a forgotten batch.
    pub(in crate::dispatch) fn forget_results(&mut self, batch: BatchId) {
        for worker in self.blobs.results.remove(&batch).unwrap_or_default() {
            if let Some(store) = self.blobs.stores.get_mut(&worker) {
                store.results.remove(&batch);
            }
            if !self.workers.batch_sent_to(batch).contains(&worker) {
                self.workers.order(worker, Order::Forget { batch });
            }
        }
    }

    /// Tells workers that the client has fetched the results of `tasks`.
    pub(in crate::dispatch) fn tell_fetched(&mut self, batch: BatchId, tasks: &[TaskRange]) {
        let mut workers = self.blobs.results.get(&batch).cloned().unwrap_or_default();
        workers.extend(self.workers.batch_sent_to(batch).iter().copied());
        for worker in workers {
            self.workers.order(worker, Order::Fetched { batch, tasks: tasks.to_vec() });
        }
    }
}
