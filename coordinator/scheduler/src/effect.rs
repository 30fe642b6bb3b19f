//! Effects: what applying an entry changed. Every replica computes them and carries out those on
//! storage, such as `StoreSegment` and `DeleteSegment`. The others inform the leader's dispatcher.

use crate::state::ValueLocation;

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
        /// The segment that holds their keys, and the task of its first row.
        arguments: (SegmentId, u32),
        /// Their outcome segment, and the task of its first row.
        outcomes: (Bytes, u32),
        /// Approximate run time per task, in microseconds.
        task_us: u32,
        /// When they ended, by the wall clock, in milliseconds.
        at_ms: u64,
    },
    /// Remove results from the cache.
    ReduceCache {
        owner: Option<String>,
        /// The results to remove.
        selection: CacheSelection,
        /// How much of the selection may stay.
        limits: CacheLimits,
        /// Identifies the request to the leader that proposed it.
        request_id: u64,
        /// Calls made after this command have their arguments in this segment or later ones.
        first_later_segment: SegmentId,
    },
    /// A session is open. Repeated if the command is.
    SessionOpened { session: SessionId },
    /// A session is forgotten, with its batches.
    SessionClosed { session: SessionId },
    /// A job is open. Repeated if the request is.
    JobOpened { session: SessionId, request: RequestId, job: JobId },
    /// A client is attached to a detached job. Repeated if the request is.
    JobAttached { session: SessionId, request: RequestId, job: JobId },
    /// A job has left the state: every coordinator writes this to its history.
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
    /// A batch has all its tasks.
    BatchSealed { batch: BatchId },
    /// An `OpenBatch`, `Append` or `Seal` changed nothing, usually because it was a duplicate. The
    /// client can go on.
    DuplicateSubmission { batch: BatchId },
    /// These tasks have ended for good, in any way. The accepted part of `range` is in the batch's
    /// outcome segments.
    TasksEnded { batch: BatchId, range: TaskRange },
    /// Tasks that attempts may hold were cancelled.
    TasksCancelled { batch: BatchId, range: TaskRange },
    /// An attempt's report on `range` is decided, whether it was accepted or not.
    ReportCommitted { worker: WorkerId, attempt: AttemptId, batch: BatchId, range: TaskRange },
    /// A task was charged and waits to be tried again.
    TryCounted { batch: BatchId, index: u32 },
    /// A newer equal call was made while this deferred call was unfinished.
    Superseded {
        /// The older call.
        task: TaskId,
    },
    /// A deferred call was not forwarded after all, and waits again.
    ForwardFailed { task: TaskId },
    /// A range that must not run twice may be sent to its worker now.
    StartCommitted { batch: BatchId, attempt: AttemptId, worker: WorkerId, range: TaskRange },
    /// A task's call is decided: it became a batch, was one already, or was dropped.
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
    /// A task's call holds handles on arrays. Their holders must keep them until
    /// [`Effect::CallsEnded`].
    CalledWithArrays {
        /// The session that holds the arrays put by the job's program. `None` for a detached job.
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
        /// As in [`Effect::CalledWithArrays`].
        holder: Option<SessionId>,
        arrays: Vec<BlobId>,
    },
    /// All tasks of a batch have ended, or it was stopped.
    BatchEnded { batch: BatchId },
    /// A finished call of a task was shrunk: the state keeps only where its value is.
    CallShrunk {
        batch: BatchId,
        job: JobId,
        /// The batch's sequence number.
        sequence: u32,
        /// The call whose `n_jobs` it shared.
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
    /// Like `JobBlobs`, but requested by the job's client, which wants to know when workers keep
    /// the blobs.
    PersistRequested { session: SessionId, job: JobId, blobs: Vec<BlobId> },
    /// A batch has left the state.
    BatchForgotten {
        batch: BatchId,
        job: JobId,
        /// The batch's number within the session.
        sequence: u32,
        /// The `sequence` of its call's first batch.
        call_number: u32,
    },
    /// A change of who may join was applied or refused.
    TrustChangeDecided {
        /// The requested change.
        change: TrustChange,
        /// The reason, if it was refused.
        refused: Option<TrustError>,
    },
    /// The roster has changed.
    RosterChanged {
        worker: WorkerId,
        /// Whether the worker joined or left.
        present: bool,
    },
    /// A task has ended with a resident value.
    ResidentValueAdded(ResidentRef),
    /// A large value is no longer needed at this place: it has no user left, or the coordinators
    /// have stored it.
    ValueRemoved { task: TaskId, place: ValueLocation },
}
