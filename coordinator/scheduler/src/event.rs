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

/// One input to the leader's dispatcher.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A deadline passed; see `Dispatcher::next_deadline`.
    Tick,
    /// An entry was applied to the state, with these consequences.
    Applied(Vec<Effect>),
    /// A message from a client. The first message of each connection to this leader is always
    /// `Attach`.
    Client {
        session: SessionId,
        /// The name in the client's certificate.
        owner: String,
        message: FromClient,
    },
    /// The cache's response to an `Action::LookUpInCache`. It may cover only the first of the
    /// requested tasks.
    CacheResponse {
        batch: BatchId,
        /// The tasks that this response covers: a prefix of the requested range. Responses for the
        /// rest follow without another action.
        range: TaskRange,
        /// The cache key of each task in `range`, if it has one.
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
    /// The leader has tried to get a blob for an `Action::Rescue` or an `Action::ServeRescued`.
    RescueCopyEnded { blob: BlobRef, is_stored: bool },
    /// A second coordinator has a blob that the log lists as rescued, or none can be expected to.
    RescueReplicated { blob: BlobRef },
    /// These tasks cannot take the outcome that an `Action::ShareOutcome` offered them.
    OutcomeSharingFailed {
        tasks: Vec<TaskId>,
        /// Whether the outcome applies only to the source task, as a cancellation does. If `false`,
        /// this kind of result can never be shared.
        is_task_specific: bool,
    },
    /// A client's connection broke. Its session stays open until its lease expires.
    ClientDisconnected { session: SessionId },
    /// A message from a worker. The first message of each connection to this leader is always
    /// `Register`.
    Worker { worker: WorkerId, message: FromWorker },
    /// A worker's connection broke. The worker is declared lost unless it reconnects in time.
    WorkerDisconnected { worker: WorkerId },
    /// An operator's command. Read-only requests do not come here.
    Operator {
        /// The name in the operator's certificate.
        name: String,
        request: AdminRequest,
    },
}
