//! The session as the [`Home`] of promises.

use std::sync::Arc;

use allhands_calls::promise::{Home, Promise};
use allhands_common::blob::BlobRef;
use allhands_common::execution::Awaited;
use allhands_common::id::BatchId;

use super::Session;
use super::thread::session_with;

impl Home for Session {
    fn ask(&self, promise: &Arc<Promise>) {
        self.await_outcome(promise);
    }

    fn find(&self, of: Awaited) -> Result<Arc<Promise>, bool> {
        Self::find(self, of)
    }

    fn forget(&self, promise: &Promise) {
        self.unawait(promise.of());
    }

    fn let_go(&self, batch: BatchId) {
        self.let_go_promise(batch);
    }

    fn cancel(&self, promise: &Promise) -> bool {
        self.cancel_task(promise.of().task);
        true
    }

    fn fetch(&self, promise: &Arc<Promise>, reference: BlobRef) {
        fetch(promise, reference);
    }
}

/// Fetches the long result of `promise` through the session with its cluster.
pub fn fetch(promise: &Arc<Promise>, reference: BlobRef) {
    match session_with(promise.cluster()) {
        Some(running) => running.session.fetch_long(&running.data, promise, reference),
        None => promise.put_long(Err(
            "the program has disconnected from the cluster that ran this execution".into(),
        )),
    }
}
