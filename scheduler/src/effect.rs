//! Effects: what applying an entry changed. Every replica computes them; `Keep` and `Drop` are
//! carried out by all, the rest is news for the leader's dispatcher.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheLimits, CacheSelection};
use allhands_common::id::{
    AttemptId, BatchId, BlobId, JobId, RequestId, SegmentId, SessionId, TaskId, WorkerId,
};
use allhands_common::range::TaskRange;
use allhands_common::trust::{Change, TrustError};
use allhands_common::wire::history::Summary;
use bytes::Bytes;

/// One consequence of an applied command.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// These bytes are named by the state from now on.
    Keep {
        /// Their name.
        segment: SegmentId,
        /// They.
        bytes: Bytes,
    },
    /// These bytes are named no more.
    Drop {
        /// Their name.
        segment: SegmentId,
    },
    /// Tasks whose results are cached have ended: those that have a value are the cache's from now on.
    Publish {
        batch: BatchId,
        tasks: TaskRange,
        /// Where their keys are, and the task that its first row is of.
        arguments: (SegmentId, u32),
        /// What they ended with, and the task that the first row is of.
        outcomes: (Bytes, u32),
        /// How long each of them ran, about, in microseconds, and when that was, by the machine's clock.
        task_us: u32,
        /// In milliseconds.
        at_ms: u64,
    },
    /// Results leave the cache.
    ReduceCache {
        owner: Option<String>,
        /// Results that leave it.
        which: CacheSelection,
        /// How much of them may stay.
        room: CacheLimits,
        /// By what the leader that proposed it knows who has asked.
        asked: u64,
        /// Calls that were made since have their arguments in this segment and later ones.
        since: SegmentId,
    },
    /// A session is known.
    SessionOpened { session: SessionId },
    /// A session is forgotten, with its batches.
    SessionClosed { session: SessionId },
    /// A request is answered (again).
    JobOpened {
        session: SessionId,
        request: RequestId,
        /// The job.
        job: JobId,
    },
    /// A client is attached to a job that went on without one (again).
    JobAttached {
        session: SessionId,
        request: RequestId,
        /// The job.
        job: JobId,
    },
    /// A job has left the state: every coordinator writes this to its history.
    JobOver(Box<Summary>),
    /// Something that a client asked for cannot be.
    Refused {
        session: SessionId,
        /// The batch, if it was one.
        batch: Option<BatchId>,
        /// The request, if it was one.
        request: Option<RequestId>,
        reason: String,
    },
    /// A batch is known, with the tasks that it begins with.
    BatchOpened { batch: BatchId, tasks: u32 },
    /// A batch has grown by `range`.
    Appended { batch: BatchId, range: TaskRange },
    /// A batch has all its tasks.
    Sealed { batch: BatchId },
    /// What `Append` or `Seal` asked for was there already: the client can go on.
    Repeated { batch: BatchId },
    /// These tasks have ended for good, in any way. What of `range` was accepted of this very outcome
    /// is in the batch's outcome segments.
    Ended { batch: BatchId, range: TaskRange },
    /// Tasks that attempts may hold were cancelled.
    CalledOff { batch: BatchId, range: TaskRange },
    /// What an attempt reported of `range` is decided, accepted or not.
    Settled { worker: WorkerId, attempt: AttemptId, batch: BatchId, range: TaskRange },
    /// A task was charged and waits to be tried again.
    Charged { batch: BatchId, index: u32 },
    /// A deferred call has not ended, and a newer one that is equal was made.
    Superseded {
        /// The older one.
        task: TaskId,
    },
    /// A deferred call is the same as no other after all: it waits again.
    NotForwarded { task: TaskId },
    /// A range that must not run twice may be sent to its worker now.
    Started {
        batch: BatchId,
        /// As which attempt.
        attempt: AttemptId,
        worker: WorkerId,
        range: TaskRange,
    },
    /// What a task has called is a batch now, or was one before, or can be none.
    Called {
        /// The batch, which is to be given out if it is there.
        batch: BatchId,
        /// The attempt that has called it.
        attempt: AttemptId,
        /// Where that runs.
        worker: WorkerId,
        /// Whether it is new.
        new: bool,
    },
    /// What a task has called holds handles on arrays: whoever has them keeps them until [`Effect::CallsEnded`].
    CalledWith {
        /// The program that holds what it has put.
        holder: Option<SessionId>,
        /// Where the caller runs, ...
        worker: WorkerId,
        /// ... and whether all of each is there.
        arrays: Vec<(BlobRef, bool)>,
        /// Whether it was not called before.
        new: bool,
    },
    /// A call is over that held handles on these.
    CallsEnded {
        /// The program that holds what it has put.
        holder: Option<SessionId>,
        arrays: Vec<BlobId>,
    },
    /// All tasks of a batch have ended, or it was stopped.
    BatchOver { batch: BatchId },
    /// A call of a task that has ended is no batch any more: of it stays where its value is.
    Shrunk {
        batch: BatchId,
        job: JobId,
        /// By what it is in order.
        sequence: u32,
        /// And with which it shares its cap.
        call: u32,
    },
    /// The client has consumed outcomes.
    Acknowledged { batch: BatchId },
    /// What workers are to keep for a job that goes on without its client has changed.
    JobBlobs {
        job: JobId,
        /// What: the state says how it is now.
        blobs: Vec<BlobId>,
    },
    /// The same, by the word of its client, who wants to know when they do.
    Entrusted { session: SessionId, job: JobId, blobs: Vec<BlobId> },
    /// A batch is forgotten: over, and everything of it consumed.
    BatchForgotten {
        batch: BatchId,
        job: JobId,
        /// The session's how-manieth batch it was.
        sequence: u32,
        /// And which one was the first of its call.
        call: u32,
    },
    /// Who may come in has changed, or could not be.
    Trust {
        /// As it was asked for.
        change: Change,
        /// Why nothing has changed.
        refused: Option<TrustError>,
    },
    /// The roster has changed.
    Roster {
        worker: WorkerId,
        /// Whether it is there.
        present: bool,
    },
}
