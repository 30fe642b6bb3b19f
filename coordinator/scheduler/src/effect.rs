//! Effects describe what applying a log entry has changed. Every coordinator performs the storage
//! effects, such as `StoreSegment` and `DeleteSegment`. The other effects inform the leader's
//! dispatcher.

use crate::state::ValueLocation;

use allhands_common::wire::cache_transfer::ResultPage;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheLimits, CacheSelection};
use allhands_common::id::{
    AttemptId, BatchId, BlobId, JobId, RequestId, SegmentId, SessionId, TaskId, WorkerId,
};
use allhands_common::range::TaskRange;
use allhands_common::resident::ResidentRef;
use allhands_common::teams::Members;
use allhands_common::trust::{TrustChange, TrustError};
use allhands_common::wire::history::Summary;
use bytes::Bytes;

/// One consequence of an applied command.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Store this segment: the state refers to it from now on.
    StoreSegment { segment: SegmentId, bytes: Bytes },
    /// Delete this segment: the state no longer refers to it.
    DeleteSegment { segment: SegmentId },
    /// Tasks with caching have ended: add their values to the cache.
    PublishToCache {
        batch: BatchId,
        tasks: TaskRange,
        /// The argument segment that holds the tasks' cache keys, and the index of the task in its
        /// first row.
        arguments: (SegmentId, u32),
        /// The tasks' outcome segment, and the index of the task in its first row.
        outcomes: (Bytes, u32),
        /// Approximate run time per task, in microseconds.
        task_us: u32,
        /// The wall-clock time at which the tasks ended, in milliseconds.
        at_ms: u64,
    },
    /// Add these results to the cache.
    ImportResults { page: ResultPage, request_id: u64 },
    /// Remove results from the cache.
    ReduceCache {
        owner: Option<String>,
        /// The team whose results are removed along with the owner's. It may be empty.
        team: Members,
        /// The results to remove.
        selection: CacheSelection,
        /// How much of the selection may stay.
        limits: CacheLimits,
        /// Identifies the request to the leader that proposed it.
        request_id: u64,
        /// Calls made after this command have their arguments in this segment or later ones.
        first_later_segment: SegmentId,
    },
    /// A session was opened. Also emitted for a duplicate command.
    SessionOpened { session: SessionId },
    /// A session was removed, together with its batches.
    SessionClosed { session: SessionId },
    /// A job was opened. Also emitted for a duplicate request.
    JobOpened { session: SessionId, request: RequestId, job: JobId },
    /// A client was attached to a detached job. Also emitted for a duplicate request.
    JobAttached { session: SessionId, request: RequestId, job: JobId },
    /// A job was removed from the state. Every coordinator writes this summary to its history.
    JobEnded(Box<Summary>),
    /// A client's request or batch was refused.
    Refused {
        session: SessionId,
        /// The refused batch, if any.
        batch: Option<BatchId>,
        /// The refused request, if any.
        request: Option<RequestId>,
        reason: String,
    },
    /// A batch was opened with its first `tasks` tasks.
    BatchOpened { batch: BatchId, tasks: u32 },
    /// A batch has grown by `range`.
    TasksAppended { batch: BatchId, range: TaskRange },
    /// No more tasks will be appended to a batch.
    BatchSealed { batch: BatchId },
    /// An `OpenBatch`, `Append` or `Seal` changed nothing, usually because it was a duplicate. The
    /// client still gets a confirmation.
    DuplicateSubmission { batch: BatchId },
    /// The tasks in `range` have their final outcomes, successful or not. The accepted outcomes are
    /// in the batch's outcome segments.
    TasksEnded { batch: BatchId, range: TaskRange },
    /// Tasks were cancelled, and may still be queued or running on workers.
    TasksCancelled { batch: BatchId, range: TaskRange },
    /// A worker's outcomes for `range` have passed through the log, whether they were accepted or
    /// not.
    ReportCommitted { worker: WorkerId, attempt: AttemptId, batch: BatchId, range: TaskRange },
    /// A try of a task was counted, and the task may now be retried.
    TryCounted { batch: BatchId, index: u32 },
    /// A newer equal call was made while this deferred call was unfinished.
    Superseded {
        /// The older call.
        task: TaskId,
    },
    /// A deferred call could not be merged into a newer equal call, and must be scheduled again.
    ForwardFailed { task: TaskId },
    /// A range that must not run twice may be sent to its worker now.
    StartCommitted { batch: BatchId, attempt: AttemptId, worker: WorkerId, range: TaskRange },
    /// A call that a task made has been applied. It created a child batch, matched an existing one,
    /// or was dropped.
    ChildCallCommitted {
        /// The batch to schedule, if it exists.
        batch: BatchId,
        /// The calling attempt.
        attempt: AttemptId,
        /// The caller's worker.
        worker: WorkerId,
        /// Whether this command created the batch.
        is_new: bool,
    },
    /// The arguments of a child call refer to shared arrays. The nodes that hold the arrays must
    /// keep them until [`Effect::CallArraysReleased`].
    CalledWithArrays {
        /// The session that holds the arrays which the job's program has shared. `None` for a
        /// detached job.
        holder: Option<SessionId>,
        /// The caller's worker.
        worker: WorkerId,
        /// Each array, and whether that worker has all of it.
        arrays: Vec<(BlobRef, bool)>,
        /// Whether this is the first time that the call was made.
        is_new: bool,
    },
    /// A call that held handles on these arrays is over.
    CallArraysReleased {
        /// The session that holds the arrays which the job's program has shared. `None` for a
        /// detached job.
        holder: Option<SessionId>,
        arrays: Vec<BlobId>,
    },
    /// All tasks of a batch have ended, or it was stopped.
    BatchEnded { batch: BatchId },
    /// The batch of a finished child call was replaced by a compact record, which holds only the
    /// location of its value.
    CallShrunk {
        batch: BatchId,
        job: JobId,
        /// Identifies the `Parallel` call that created the batch. All batches of one call count
        /// towards the same `n_jobs` limit.
        call_number: u32,
    },
    /// The client has consumed outcomes.
    OutcomesAcknowledged { batch: BatchId },
    /// The blobs that workers must keep for a detached job have changed.
    JobBlobsChanged {
        job: JobId,
        /// The affected blobs. The state has their current status.
        blobs: Vec<BlobId>,
    },
    /// Like `JobBlobsChanged`, but requested by the job's client, which must be told once workers
    /// have stored the blobs.
    PersistRequested { session: SessionId, job: JobId, blobs: Vec<BlobId> },
    /// A batch was removed from the replicated state.
    BatchForgotten {
        batch: BatchId,
        job: JobId,
        /// The `sequence` of the first batch of the same `Parallel` call.
        call_number: u32,
    },
    /// A job's driver has started, reported or ended, or a command about it was ignored.
    DriverChanged { job: JobId },
    /// A change of who may join was applied or refused.
    TrustChangeDecided {
        /// The requested change.
        change: TrustChange,
        /// The reason, if it was refused.
        refused: Option<TrustError>,
    },
    /// These identities have joined or left the team of a namespace.
    TeamChanged { namespace: String, identities: Members },
    /// A worker has joined or left the cluster.
    RosterChanged {
        worker: WorkerId,
        /// `true` if the worker has joined, and `false` if it has left.
        present: bool,
    },
    /// A task has ended with a large result that stays in the memory of two workers.
    ResidentValueAdded(ResidentRef),
    /// The copy of a large value at `place` is no longer needed: nothing refers to the value any
    /// more, or the coordinators have stored it.
    ValueRemoved { task: TaskId, place: ValueLocation },
    /// A tracked value needs other copies than before, or its loss was resolved.
    LineageChanged { task: TaskId },
    /// `task` is a new rerun, which computes a lost value again.
    RerunOpened { task: TaskId },
    /// The lineage has begun to count on the arguments of a task that has passed an array to a
    /// call.
    CallerTracked { caller: TaskId },
    /// Every coordinator must store this blob from now on, or may delete it.
    RescueChanged { blob: BlobRef, is_kept: bool },
    /// A parked session is back in the state. A `BatchResumed` follows for each of its batches.
    SessionResumed { session: SessionId },
    /// A batch of `tasks` tasks is back in the state, with the arrays that its caller has passed.
    BatchResumed { batch: BatchId, session: SessionId, tasks: u32, arrays: Vec<BlobRef> },
    /// Results of a detached job have reached its owner, so it may now expire.
    JobCollected { job: JobId },
}
