//! The events and actions of the [`Client`](crate::Client): closed enums of plain data.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheRequest, CacheResponse};
use allhands_common::execution::{Awaited, Dependency, OutcomeReply};
use allhands_common::id::{BatchId, BlobId, CoordinatorId, JobId, SessionId, TaskId, WorkerId};
use allhands_common::policy::BatchSpec;
use allhands_common::program::{Piece, ProgramId};
use allhands_common::range::TaskRange;
use allhands_common::resident::{ResidentRef, ValueId};
use allhands_common::wire::admin::JobSummary;
use allhands_common::wire::client::{
    FromClient, KeepRequest, Offer, PersistRequest, Placement, ToClient,
};
use allhands_common::wire::data::Holder;
use allhands_common::wire::direct::ClientToWorker;
use allhands_common::wire::needs::SegmentNeeds;
use allhands_common::wire::note::Note;
use bytes::Bytes;

use super::attachment::AttachedJob;
use super::direct::{WorkerEvent, WorkerLinkId};

/// The link to one coordinator, by its index in the list of addresses. Stable for the life of the
/// session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer(pub usize);

/// What happens to a session.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A link is connected, for the first time or again.
    LinkUp {
        peer: Peer,
        /// The coordinator's id, if the peer's certificate has it.
        coordinator: Option<CoordinatorId>,
    },
    /// A link is gone.
    LinkDown { peer: Peer },
    /// A message from a coordinator.
    Received { peer: Peer, message: ToClient },
    /// The caller opens a batch.
    OpenBatch {
        /// Derived from `sequence`.
        batch: BatchId,
        /// The batch's number within the session.
        sequence: u32,
        /// The `sequence` of the call's first batch.
        first_sequence: u32,
        spec: Arc<BatchSpec>,
        /// The data that all tasks share, which `map_with` sends only once.
        context: Bytes,
        /// Whether its tasks are executions, whose outcomes stay in the cluster until the batch is
        /// released. Segments of kept batches are sent in the order in which they were given.
        keeps_outcomes: bool,
    },
    /// The caller adds tasks to a batch, after those of the last `Append`.
    Append {
        batch: BatchId,
        tasks: u32,
        /// The encoded arguments of the tasks.
        segment: Bytes,
        /// The other tasks that these tasks depend on.
        dependencies: Vec<Dependency>,
        /// The blobs that the tasks map.
        needs: Option<Box<SegmentNeeds>>,
    },
    /// The caller will add no more tasks to the batch.
    Seal { batch: BatchId },
    /// The caller has taken the first `segments` outcome segments.
    Consumed {
        batch: BatchId,
        /// The total number of segments consumed so far.
        segments: u32,
    },
    /// The caller cancels a batch.
    Cancel {
        batch: BatchId,
        /// Shown to the user.
        reason: String,
    },
    /// The caller cancels some tasks of a batch. The others go on.
    CancelTasks { batch: BatchId, range: TaskRange },
    /// The caller cancels all calls of a group, including those made by tasks.
    CancelGroup { group: String },
    /// Nobody in this process has an execution of a kept batch any more.
    ReleaseBatch { batch: BatchId },
    /// The process has dropped its last handle on this task, whose value takes `bytes` on workers.
    DropValue { task: TaskId, bytes: u64 },
    /// Fetch a resident value. It is urgent if a caller waits for it.
    FetchValue { value: ResidentRef, is_urgent: bool },
    /// The value need not be fetched after all.
    CancelValueFetch(ValueId),
    /// The process waits for these outcomes, which the leader sends only on request.
    AwaitOutcomes(Vec<Awaited>),
    /// The process no longer waits for these outcomes.
    StopAwaiting(Vec<Awaited>),
    /// The process serves these blobs to others, or reports that their files have changed.
    OfferBlobs { blobs: Vec<Offer> },
    /// The process no longer serves these blobs.
    WithdrawBlobs { blobs: Vec<BlobId> },
    /// Calls of a detached job refer to these blobs.
    PersistBlobs { blobs: Vec<PersistRequest> },
    /// The process needs a result that a worker stores, and asks for its holders. May be repeated.
    WantBlob {
        blob: BlobRef,
        /// Asks for a relay, because the named holders cannot be reached.
        via_relay: bool,
    },
    /// A request to the result cache.
    CacheRequest {
        /// Matches the response to this request.
        request_id: u64,
        request: CacheRequest,
    },
    /// The process has the blob, or no longer needs it.
    UnwantBlob { blob: BlobId },
    /// The process has one more handle on each of these results.
    Pin { blobs: Vec<KeepRequest> },
    /// A lost result that the process has handles on was recomputed by this worker. `None` if it
    /// cannot be recomputed.
    Recomputed { blob: BlobId, by: Option<WorkerId> },
    /// The process has one handle fewer on each of these results.
    Unpin { blobs: Vec<BlobId> },
    /// The blobs that these tasks' outcomes refer to are fetched or kept.
    BlobsFetched { batch: BatchId, tasks: TaskRange },
    /// Read the outcomes of these batches of the attached job.
    ReadBatches { batches: Vec<BatchId> },
    /// Stop reading the attached job.
    StopReading,
    /// Ask for the job's summary.
    RequestJobSummary,
    /// Cancel the job.
    CancelJob {
        /// Shown to the user.
        reason: String,
    },
    /// An event on a direct link.
    Worker(WorkerLinkId, WorkerEvent),
    /// The worker of an [`Action::Dial`] cannot be reached.
    WorkerUnreachable { worker: String },
    /// Time has passed.
    Tick,
    /// The last handle is gone.
    Detach,
}

/// One thing that a session's shell must do.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Send a message to a coordinator.
    Send { peer: Peer, message: FromClient },
    /// Deliver outcomes to the caller. Each task is delivered once, and segments come in commit
    /// order.
    Deliver {
        batch: BatchId,
        range: TaskRange,
        /// The encoded outcomes of the tasks in `range`.
        segment: Bytes,
    },
    /// Open a direct link to a worker, unless there is one.
    Dial { job: JobId, worker: Holder },
    /// Open a direct link to a worker through the relay, unless there is one.
    DialRelay { job: JobId, relay: Holder, worker: String },
    /// Send a message on a direct link.
    SendToWorker { link: WorkerLinkId, message: ClientToWorker },
    /// This many tasks of a batch are committed.
    Committed { batch: BatchId, tasks: u32 },
    /// A batch has ended, and delivers no more outcomes.
    EndBatch { batch: BatchId, end: BatchEnd },
    /// The cluster's number of slots. Reported at each attach and each change.
    SlotCount(u32),
    /// The names of workers.
    WorkerNames(Vec<(WorkerId, String)>),
    /// Log lines and progress from tasks.
    Notes(Vec<Note>),
    /// A worker wants a blob that is offered: dial it.
    BlobWanted { blob: BlobId, by: Holder },
    /// The holders of a wanted result, and whether each has all of it. Empty if there are none.
    BlobHolders { blob: BlobId, holders: Vec<(Holder, bool)> },
    /// Cache hits of a kept batch. They are delivered again once they are committed.
    CacheHits {
        batch: BatchId,
        range: TaskRange,
        /// The encoded outcomes of the tasks in `range`.
        segment: Bytes,
    },
    /// A response from the result cache.
    CacheResponse { request_id: u64, response: CacheResponse },
    /// A task needs a result that was kept for this process and has no holder left: recompute it.
    BlobLost(BlobId),
    /// Awaited outcomes have arrived.
    AwaitedOutcomes(Vec<OutcomeReply>),
    /// A resident value has arrived, or never will.
    ValueFetched(ValueId, Result<Bytes, String>),
    /// The session has opened its detached job, or attached to another's.
    JobOpen(AttachedJob),
    /// This many coordinators have the detached job's program.
    ProgramStored(usize),
    /// The job cannot be opened or attached to, or is lost, for this reason.
    JobRefused(String),
    /// The job's summary.
    JobSummary(JobSummary),
    /// The placement of persisted blobs has changed.
    PlacementsChanged(Vec<(BlobId, Placement)>),
    /// Calls made by tasks start or stop needing these offered blobs. Needed blobs must stay even
    /// without a handle.
    HoldBlobs {
        blobs: Vec<BlobId>,
        /// Whether they are needed.
        held: bool,
    },
    /// A new session id replaces the expired one. Batch ids derive from it from now on.
    SessionReplaced(SessionId),
    /// A new leader was asked for all wanted blobs, and has not answered yet.
    BlobRequestsResent,
    /// Tell the user that calls wait for a first worker.
    WarnNoWorkers,
    /// Send this piece of the program.
    SendProgram { peer: Peer, program: ProgramId, piece: Piece },
}
