//! Events: everything that can happen to a leader.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::caching::CacheKey;
use allhands_common::id::{BatchId, BlobId, SessionId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::wire::admin::AdminRequest;
use allhands_common::wire::client::FromClient;
use allhands_common::wire::worker::FromWorker;

use crate::Effect;

/// One thing that happened.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A deadline passed; see `Dispatcher::next_deadline`.
    Tick,
    /// An entry was applied to the state, with these consequences.
    Applied(Vec<Effect>),
    /// A message from a client. It is an `Attach`, or its connection has sent one to this leader
    /// before.
    Client {
        session: SessionId,
        /// The name in the client's certificate.
        owner: String,
        message: FromClient,
    },
    /// The cache has answered an `Action::LookUp`, or the first part of it.
    CacheResponse {
        batch: BatchId,
        /// The tasks answered: a prefix of those asked about. The shell looks up the rest without
        /// another action.
        range: TaskRange,
        /// Their keys, for those that have one.
        keys: Vec<Option<CacheKey>>,
        /// The tasks whose results are in the cache. A command that ends them has been proposed.
        hits: RangeSet,
    },
    /// The blobs that cached results need have changed.
    CacheBlobsChanged {
        /// Blobs that workers must keep from now on.
        blobs: Vec<BlobRef>,
        /// Blobs that are no longer needed.
        released: Vec<BlobId>,
    },
    /// These tasks cannot take the outcome that an `Action::ShareOutcome` offered them.
    OutcomeSharingFailed {
        tasks: Vec<TaskId>,
        /// Whether the outcome concerned only that task, as a cancellation does. Otherwise its
        /// result is not shareable.
        is_task_specific: bool,
    },
    /// A client's connection broke. Its lease runs on.
    ClientDisconnected { session: SessionId },
    /// A message from a worker. It is a `Register`, or its connection has sent one to this leader
    /// before.
    Worker { worker: WorkerId, message: FromWorker },
    /// A worker's connection broke. It counts as lost when it does not come back in time.
    WorkerDisconnected { worker: WorkerId },
    /// An operator's command. Read-only requests do not come here.
    Operator {
        /// The name in the certificate.
        name: String,
        request: AdminRequest,
    },
}
