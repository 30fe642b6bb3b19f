//! Worker ↔ executor, over a Unix socket of one machine.
//!
//! The executor connects and sends [`FromExecutor::Hello`]. The worker answers
//! [`ToExecutor::Welcome`] and passes the cell's descriptor with it. The worker has started the
//! executor, so it recognises it by its process id.
//!
//! A *load* is a range of tasks for one executor. The data shared by a batch's tasks is sent once,
//! before its first load. Outcomes come back many to a frame. The cell tracks which task runs and
//! which are retracted, so there is no message per task.
//!
//! The executor maps blobs and files itself. The welcome also passes the *blob socket*, a
//! message-oriented socket on which any of the executor's threads can request descriptors to map,
//! or hand over large results. Each request is one [`BlobRequest`], sent with a socket on which the
//! [`BlobReply`] and its descriptor come back. Both are encoded by the codec.
//!
//! ```text
//! frame     head bytes u32 | bulk bytes u32 | head | bulk
//! ```
//! Integers are little-endian. The head is one encoded message, and the bulk holds its [`Bulk`]
//! fields. Each side names its version in its first message. The lower version is used, and a side
//! that does not support it refuses. So a program keeps working when its worker is upgraded. For
//! what may change, see [`frame`](crate::frame).

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::blob::{BlobRef, Content, FileRef};
use crate::bulk::{self, Bulk, BulkMismatch, HasBulk};
use crate::codec::{self, DecodeError, EncodeError};
use crate::execution::{Awaited, Dependency, EarlierTries, OutcomeReply};
use crate::failure::Cause;
use crate::function::FunctionName;
use crate::id::{AttemptId, BatchId, JobId, WorkerId};
use crate::options::BatchOptions;
use crate::policy::{BatchSpec, Function};
use crate::range::TaskRange;
use crate::wire::log_filter::{FilterAnswer, FilterQuestion};
use crate::wire::note::TaskMessage;

/// Exit code of a program that cannot run on this machine and has said why: `EX_CONFIG` of
/// sysexits.h.
pub const EXIT_CANNOT_RUN: i32 = 78;

/// Exit code of an executor that could not reach its worker, or hit a protocol error.
pub const EXIT_LINK_FAILED: i32 = 71;

/// The version of these messages and of the layout of the cell, the memory that worker and executor
/// share.
pub const VERSION: u16 = 14;

/// The oldest supported version of a worker: that of the last release.
pub const OLDEST_WORKER_VERSION: u16 = 14;

/// The oldest supported version of an executor. Detached jobs store their executables, so this does
/// not follow the releases.
pub const OLDEST_EXECUTOR_VERSION: u16 = 10;

/// Length of a frame's header.
pub const HEADER_BYTES: usize = 8;

/// The maximum size of a frame's head. It must fit the function table and environment variables of
/// a batch.
pub const HEAD_BYTES_MAX: usize = 4 << 20;

/// The maximum size of a frame's bulk, which holds a load's argument segments or the outcomes of
/// one flush. Memory is allocated as the bytes arrive, so a header that overstates the size costs
/// nothing.
pub const BULK_BYTES_MAX: usize = 1 << 30;

/// A message from a worker to an executor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToExecutor {
    /// The first message. The descriptors of the cell and of the blob socket are passed with it, in
    /// this order.
    Welcome {
        /// [`VERSION`] of the worker.
        version: u16,
        /// The worker's id, which the executor includes in the failures that it reports.
        worker: WorkerId,
        /// Number of threads that run tasks.
        lanes: u32,
    },
    /// The shared data of a batch. Precedes the batch's first load.
    Batch(Box<BatchData>),
    /// Run these tasks.
    Load(Load),
    /// No load of this batch will follow.
    Forget { batch: BatchId },
    /// Exit. Sent only when no load is outstanding.
    Stop,
    /// An outcome that tasks of this process wait for.
    AwaitedOutcome(OutcomeReply),
    /// Reports that `batches` more batches, submitted by this executor's tasks, are committed.
    BatchesCommitted { batches: u32 },
    /// A started task was cancelled. The executor notifies the task.
    Cancel { task: StartedTaskRef },
    /// The response to [`FromExecutor::Poll`] if the outcome does not exist yet.
    NotReady { awaited: Awaited },
    /// The response to [`FromExecutor::FilterQuestion`].
    FilterAnswer(FilterAnswer),
}

/// Identifies a task that an executor has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StartedTaskRef {
    /// The [`Load::sequence`] of its load. Valid until the task ends, even if the load is over.
    pub load_sequence: u32,
    /// Its index in the load, from 0.
    pub position: u32,
}

/// The data shared by all loads of a batch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BatchData {
    pub batch: BatchId,
    pub job: JobId,
    /// How long each task may run, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// The function table. The tags of argument segments index it.
    pub functions: Vec<Function>,
    /// See [`Policy::retry_when`](crate::policy::Policy::retry_when).
    pub retry_when: Option<FunctionName>,
    /// See [`Policy::repeat_until`](crate::policy::Policy::repeat_until).
    pub recurs: Option<FunctionName>,
    /// Whether a task may run again. If so, outcomes may be buffered and sent together.
    pub idempotent: bool,
    /// The context that all tasks share; empty when there is none.
    pub context: Bulk,
    /// Whether other tasks may depend on these. If so, an outcome without a value includes the text
    /// of its call.
    pub keeps_outcomes: bool,
    /// Calls made by its tasks inherit these.
    pub options: BatchOptions,
    /// Whether the history records the text of its calls and errors.
    pub is_recorded: bool,
}

/// A range of tasks for one executor to run. The cell (shared memory) tracks which of the tasks
/// have not been taken yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Increases with each load of an executor. Outstanding loads use different slots of the cell.
    pub sequence: u32,
    /// The attempt's id, which the executor includes in the failures that it reports.
    pub attempt: AttemptId,
    pub batch: BatchId,
    pub range: TaskRange,
    /// Argument segments that together hold exactly these tasks, in order.
    pub segments: Vec<Bulk>,
    /// Whether the executor writes each task's start time into the cell.
    pub records_start_times: bool,
    /// Whether each task after the first takes the previous task's value. If one has no value, the
    /// rest are not started.
    pub chained: bool,
    /// The outcomes that the tasks take as arguments.
    pub input_outcomes: Vec<OutcomeReply>,
    /// What the tasks need to know of their earlier tries, sorted by task.
    pub previous_tries: Vec<EarlierTries>,
    /// Deadlines, sorted by task: the first task that each applies to, and the milliseconds left.
    pub deadlines: Vec<(u32, u64)>,
}

/// A message from an executor to its worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromExecutor {
    /// The first message.
    Hello {
        /// [`VERSION`] of the program.
        version: u16,
        /// The release of its library, for messages.
        release: String,
    },
    /// Tasks have ended.
    Outcomes(Vec<Outcomes>),
    /// A task waits for the outcomes of other tasks. All earlier outcomes of its load have been
    /// sent. The load's unstarted tasks will not start here, so the load is over except for this
    /// task.
    Blocked {
        task: StartedTaskRef,
        /// The awaited outcomes, at most [`crate::limit::BLOCKED_ON_OUTCOMES_MAX`]. Further ones go
        /// in a `Watch`.
        awaited: Vec<Awaited>,
        /// How long it ran before it blocked, if known.
        run_us: Option<u64>,
    },
    /// A blocked task continues. Its outcome comes in a [`FromExecutor::LateOutcome`].
    Resumed { task: StartedTaskRef },
    /// A task that had blocked has ended.
    LateOutcome {
        task: StartedTaskRef,
        /// Its outcome. The range counts tasks of the batch, not of the load.
        part: OutcomePart,
    },
    /// A task submits a batch.
    Submit(Box<SubmittedBatch>),
    /// A task cancels other tasks.
    Cancel { batch: BatchId, tasks: TaskRange },
    /// A task cancels its job, or one group of it.
    CancelJob {
        requester: StartedTaskRef,
        /// Only this group.
        group: Option<String>,
        /// Shown to users.
        reason: String,
    },
    /// Log lines and progress of tasks. Those of a task that has ended meanwhile are dropped.
    Notes(Vec<(StartedTaskRef, TaskMessage)>),
    /// Subscribes a task to outcomes without blocking it, until the task ends. Each comes in a
    /// [`ToExecutor::AwaitedOutcome`] once it exists.
    Watch {
        task: StartedTaskRef,
        /// At most [`crate::limit::WATCHED_OUTCOMES_MAX`].
        awaited: Vec<Awaited>,
    },
    /// From now on the executor reads its socket while tasks run, so they can be notified of
    /// cancellation.
    Listening,
    /// A task polls for an outcome without blocking. Answered by [`ToExecutor::AwaitedOutcome`] or
    /// [`ToExecutor::NotReady`], if at all.
    Poll { awaited: Awaited },
    /// A task of a [recorded](BatchData::is_recorded) batch starts. `text` is its function and
    /// arguments.
    TaskStarted { task: StartedTaskRef, text: String },
    /// Reserves this executor for a task that is about to block and may have threads of its own: no
    /// other task should start here until it ends. `is_needed` is set if such threads have made
    /// calls.
    Reserve { task: StartedTaskRef, is_needed: bool },
    /// A task asks what its program would log.
    FilterQuestion(FilterQuestion),
}

/// A batch submitted by a task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SubmittedBatch {
    /// The calling task.
    pub parent: StartedTaskRef,
    pub batch: BatchId,
    /// Batches of one parent with the same number share one `n_jobs` limit.
    pub call_number: u32,
    /// The batch's functions, policy and environment.
    pub spec: BatchSpec,
    /// The context that all tasks share; empty if there is none.
    pub context: Bulk,
    pub tasks: u32,
    /// The argument segment.
    pub segment: Bulk,
    /// References from its tasks to other tasks.
    pub dependencies: Vec<Dependency>,
    /// The arrays that the arguments and context refer to, without duplicates. A file that is used
    /// in place is listed as its [pseudo blob](FileRef::pseudo_blob).
    pub arrays: Vec<BlobRef>,
}

/// Finished tasks of one load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Outcomes {
    /// The [`Load::sequence`] of the load.
    pub load_sequence: u32,
    /// Their outcomes, in order.
    pub parts: Vec<OutcomePart>,
    /// Whether the load is over.
    pub finished: bool,
}

/// The outcomes of contiguous tasks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OutcomePart {
    pub range: TaskRange,
    /// Their outcome segment.
    pub segment: Bulk,
    /// Their total run time.
    pub run_us: u64,
    /// References from their results to other tasks.
    pub dependencies: Vec<Dependency>,
}

/// Longest message on the blob socket.
pub const BLOB_REQUEST_BYTES_MAX: usize = 8 << 10;

/// Asks the executor to unmap the blobs that it keeps for later tasks, because the worker's store
/// needs the space. This is the only unsolicited message on the blob socket.
pub const RELEASE_MAPPED_BLOBS: &[u8] = b"crowded";

/// Most arrays that the tasks of one executor may write at a time ([`BlobRequest::Stream`]).
pub const WRITERS_MAX: usize = 16;

/// An executor's request on the blob socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequest {
    /// Asks for a descriptor from which bytes `start..end` of `content` can be mapped.
    Borrow { content: Content, start: u64, end: u64 },
    /// Hands over an array or a large result in a sealed memory file, or in a file of the
    /// [store](crate::options::Placement::store). Its descriptor follows that of the
    /// reply socket.
    Deposit {
        /// The task that returned it.
        task: StartedTaskRef,
        bytes: u64,
    },
    /// Streams an array of unknown length through a pipe, whose descriptor follows that of the
    /// reply socket. For the framing, see `allhands_store::pieces`.
    Stream {
        /// The task that writes it.
        task: StartedTaskRef,
    },
    /// Like [`BlobRequest::Deposit`], for a large result. Unlike an array, a result has no handle
    /// by which others could request it.
    Result { task: StartedTaskRef, bytes: u64 },
    /// Lets go of an array that `task` has stored. Only a driver, which has its worker's release,
    /// sends this request and the next.
    Release { task: StartedTaskRef, blob: BlobRef },
    /// Asks how much the store can take without evicting a cached result.
    Room,
}

/// The response to a [`BlobRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobReply {
    /// Comes with a descriptor from which bytes `start..end` of the content may be mapped. They
    /// include the requested bytes.
    Lent {
        start: u64,
        end: u64,
        /// The position of byte `start` in the descriptor's file.
        offset: u64,
        /// Set if the descriptor is a file used in place. The executor checks it for changes before
        /// and after each use.
        in_place: Option<FileRef>,
    },
    /// The result is stored.
    Stored(BlobRef),
    /// The request failed.
    Refused(Cause),
    /// The store has room for this many bytes. This also answers [`BlobRequest::Release`].
    Room(u64),
}

impl HasBulk for ToExecutor {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Batch(common) => visit(&mut common.context),
            Self::Load(load) => {
                for segment in &mut load.segments {
                    visit(segment);
                }
                for reply in &mut load.input_outcomes {
                    visit(&mut reply.outcome);
                }
            }
            Self::AwaitedOutcome(reply) => visit(&mut reply.outcome),
            Self::Welcome { .. }
            | Self::Forget { .. }
            | Self::FilterAnswer(_)
            | Self::Stop
            | Self::BatchesCommitted { .. }
            | Self::NotReady { .. }
            | Self::Cancel { .. } => {}
        }
    }
}

impl HasBulk for FromExecutor {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Outcomes(loads) => {
                let parts = loads.iter_mut().flat_map(|load| &mut load.parts);
                for part in parts {
                    visit(&mut part.segment);
                }
            }
            Self::LateOutcome { part, .. } => visit(&mut part.segment),
            Self::Submit(submitted) => {
                visit(&mut submitted.context);
                visit(&mut submitted.segment);
            }
            Self::Hello { .. }
            | Self::Blocked { .. }
            | Self::Resumed { .. }
            | Self::Notes(_)
            | Self::FilterQuestion(_)
            | Self::Listening
            | Self::TaskStarted { .. }
            | Self::Reserve { .. }
            | Self::Poll { .. }
            | Self::Watch { .. }
            | Self::CancelJob { .. }
            | Self::Cancel { .. } => {}
        }
    }
}

/// An unreadable frame. The sender is broken and must be terminated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Its header announces more than a frame may have.
    #[error(
        "oversized message: {head} header bytes (limit {HEAD_BYTES_MAX}), {bulk} payload bytes \
         (limit {BULK_BYTES_MAX})"
    )]
    TooLarge {
        /// Bytes of the head.
        head: usize,
        /// Bytes of the bulk.
        bulk: usize,
    },
    /// Its head is not a message.
    #[error("malformed message header")]
    MalformedHead(#[from] DecodeError),
    /// Its bulk is not what its head announces.
    #[error("wrong message length")]
    WrongBulkLength(#[from] BulkMismatch),
}

/// Returns the lengths of a frame's head and bulk.
///
/// # Errors
/// A length exceeds its limit.
pub fn read_header(header: [u8; HEADER_BYTES]) -> Result<(usize, usize), FrameError> {
    let [a, b, c, d, e, f, g, h] = header;
    let head = u32::from_le_bytes([a, b, c, d]) as usize;
    let bulk = u32::from_le_bytes([e, f, g, h]) as usize;
    if head > HEAD_BYTES_MAX || bulk > BULK_BYTES_MAX {
        return Err(FrameError::TooLarge { head, bulk });
    }
    Ok((head, bulk))
}

/// Appends the header and head of `message`'s frame to `head`, and its bulk pieces, in wire order,
/// to `bulk`.
///
/// # Errors
/// When the message cannot be encoded.
pub fn write_frame<T: Serialize + HasBulk>(
    message: &mut T,
    head: &mut Vec<u8>,
    bulk: &mut Vec<Bytes>,
) -> Result<(), EncodeError> {
    let start = head.len();
    head.extend_from_slice(&[0; HEADER_BYTES]);
    codec::encode(message, head)?;
    let mut bulk_bytes = 0;
    message.each_bulk(&mut |piece| {
        bulk_bytes += piece.bytes.len();
        if !piece.bytes.is_empty() {
            bulk.push(piece.bytes.clone());
        }
    });
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes();
    let announced = length(head.len() - start - HEADER_BYTES);
    head[start..start + 4].copy_from_slice(&announced);
    head[start + 4..start + HEADER_BYTES].copy_from_slice(&length(bulk_bytes));
    Ok(())
}

/// Decodes a message from a frame's head and bulk.
///
/// # Errors
/// The head does not decode, or the bulk does not match it.
pub fn read_frame<T: DeserializeOwned + HasBulk>(
    head: &[u8],
    bulk: Bytes,
) -> Result<T, FrameError> {
    let mut message = codec::decode(head)?;
    bulk::attach(&mut message, bulk)?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes() -> FromExecutor {
        let part = |start, bytes: &'static [u8]| OutcomePart {
            range: TaskRange::new(start, start + 1),
            segment: Bytes::from_static(bytes).into(),
            run_us: 300,
            dependencies: Vec::new(),
        };
        let parts = [part(4, b"ab"), part(9, b"c")].into();
        FromExecutor::Outcomes([Outcomes { load_sequence: 3, parts, finished: true }].into())
    }

    #[test]
    fn encoding_of_an_executor_message_matches_golden_bytes() {
        let mut head = Vec::new();
        let mut bulk = Vec::new();
        write_frame(&mut outcomes(), &mut head, &mut bulk).unwrap();
        let expected = [
            19, 0, 0, 0, 3, 0, 0, 0, 1, 1, 3, 2, 4, 5, 2, 251, 44, 1, 0, 9, 10, 1, 251, 44, 1, 0, 1,
        ];
        assert_eq!(head, expected);
        assert_eq!(bulk.concat(), b"abc");
    }

    #[test]
    fn frame_round_trips() {
        let mut head = Vec::new();
        let mut bulk = Vec::new();
        write_frame(&mut outcomes(), &mut head, &mut bulk).unwrap();
        let lengths = read_header(*head.first_chunk().unwrap()).unwrap();
        assert_eq!(lengths, (head.len() - HEADER_BYTES, 3));
        let got: FromExecutor = read_frame(&head[HEADER_BYTES..], bulk.concat().into()).unwrap();
        let FromExecutor::Outcomes(loads) = got else { panic!("{got:?}") };
        let [Outcomes { parts, finished: true, .. }] = &loads[..] else { panic!("{loads:?}") };
        assert_eq!(
            (parts[0].segment.bytes.as_ref(), parts[1].segment.bytes.as_ref()),
            (&b"ab"[..], &b"c"[..])
        );
    }

    #[test]
    fn a_header_beyond_the_limits_is_refused() {
        assert!(read_header([0xff; HEADER_BYTES]).is_err());
    }
}
