//! Commands: what the log says. Shapes are only appended, never edited.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::bulk::{Bulk, Carries};
use allhands_common::caching::{CacheLimits, CacheSelection};
use allhands_common::execution::Mention;
use allhands_common::failure::Failed;
use allhands_common::id::{
    AttemptId, BatchId, BootId, JobId, RequestId, SessionId, TaskId, WorkerId,
};
use allhands_common::policy::BatchSpec;
use allhands_common::program::Program;
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::time::ClusterTime;
use allhands_common::trust::Change;
use allhands_common::wire::client::Entrusted;
use allhands_common::wire::worker::ChildCall;
use serde::{Deserialize, Serialize};

/// One entry of the log: everything that arrived while the last one was in flight.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's cluster time when it was made.
    pub at: ClusterTime,
    /// In order.
    pub commands: Vec<Command>,
}

/// One change of the state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// A client has come.
    OpenSession {
        /// Its stay.
        session: SessionId,
        /// The name in its certificate.
        owner: String,
    },
    /// A client has gone, or its lease ran out: its batches are cancelled and forgotten.
    CloseSession {
        /// Its stay.
        session: SessionId,
    },
    /// A client opens a job.
    OpenJob {
        session: SessionId,
        /// Its dedup within the session.
        request: RequestId,
        /// Requests below are known to be answered.
        low: RequestId,
        /// What runs.
        program: Program,
        /// For people.
        name: String,
        /// Whether it goes on without its client, and how long its outcomes stay then, in milliseconds.
        detached: Option<u64>,
    },
    /// A client opens a batch.
    OpenBatch {
        session: SessionId,
        /// Its id.
        batch: BatchId,
        /// Its dedup within the session.
        sequence: u32,
        /// The session's how-manieth batch is the first of the call that it is part of, itself as a rule:
        /// `n_jobs` is the call's.
        call: u32,
        job: JobId,
        /// What its tasks share.
        spec: Arc<BatchSpec>,
        /// The context of `map_with`, or nothing.
        context: Bulk,
        /// How many tasks it begins with.
        tasks: u32,
        /// Their arguments.
        segment: Bulk,
        /// Whether that is all.
        sealed: bool,
        /// Whether its outcomes stay until it is forgotten.
        kept: bool,
        /// Which of these tasks name which others.
        mentions: Vec<Mention>,
    },
    /// A batch grows.
    Append {
        batch: BatchId,
        /// Index of the first of the new tasks: their dedup.
        first: u32,
        tasks: u32,
        /// Their arguments.
        segment: Bulk,
        /// Which of them name which others.
        mentions: Vec<Mention>,
    },
    /// A batch has all its tasks.
    Seal { batch: BatchId, tasks: u32 },
    /// A client has consumed, of each of these batches, the first so many outcome segments.
    Acknowledge(Vec<(BatchId, u32)>),
    /// A batch ends here: nothing more of it runs.
    Stop {
        batch: BatchId,
        /// What its unfinished tasks ended of.
        rest: Failed,
    },
    /// Every batch of a job ends here.
    StopJob {
        job: JobId,
        /// What its unfinished tasks ended of.
        rest: Failed,
    },
    /// Tasks ended, as a worker reported.
    Finish {
        batch: BatchId,
        /// As which attempt.
        attempt: AttemptId,
        worker: WorkerId,
        range: TaskRange,
        /// Their outcomes.
        segment: Bulk,
        /// Which of these name which tasks.
        mentions: Vec<Mention>,
        /// How long each of them ran, about, in microseconds.
        task_us: u32,
        /// When that was, by the machine's clock, in milliseconds: the age of cached results counts from there. The shell
        /// puts it in.
        at_ms: u64,
        /// Whether the leader knew that the worker has this attempt. Else what it says counts for these tasks, and is no
        /// result for the cache.
        is_held: bool,
    },
    /// Tasks ended without a value, as the leader found.
    Fail {
        batch: BatchId,
        range: TaskRange,
        /// What of.
        failed: Failed,
    },
    /// An attempt at a task ended and the task goes on: counted, so that a new leader knows.
    Charge {
        batch: BatchId,
        index: u32,
        /// At which attempt: one is counted once, however often it is reported.
        attempt: AttemptId,
        /// What for.
        charge: Charge,
        /// Not to be tried before.
        not_before: ClusterTime,
    },
    /// Tasks that must not run twice are given to a worker.
    Start {
        batch: BatchId,
        /// As which attempt.
        attempt: AttemptId,
        worker: WorkerId,
        range: TaskRange,
    },
    /// A worker has come, or has been restarted.
    JoinWorker {
        worker: WorkerId,
        /// Which start of its daemon.
        boot: BootId,
        /// Its host's name.
        name: String,
        /// What it has.
        resources: Resources,
    },
    /// A worker is gone.
    LeaveWorker { worker: WorkerId },
    /// Nobody wants these tasks: what of them has not ended ends here.
    CancelTasks {
        batch: BatchId,
        range: TaskRange,
        /// What they end of.
        failed: Failed,
    },
    /// A task has called others.
    Call { worker: WorkerId, child: ChildCall },
    /// A client attaches to a job that went on without one.
    AttachJob {
        session: SessionId,
        /// Its dedup within the session.
        request: RequestId,
        job: JobId,
    },
    /// A deferred call was not begun, and a newer one that is equal was made: it is the same as that.
    Forward { task: TaskId },
    /// The tasks of a job that are of a group end here, unless others want them.
    CancelGroup {
        job: JobId,
        group: String,
        /// What they end of.
        failed: Failed,
    },
    /// A job that is over, and that nobody is attached to, has been kept long enough.
    ExpireJob { job: JobId },
    /// Results leave the cache, and what is being computed of them does not enter it.
    ReduceCache {
        /// Whose; of everybody, if an operator wants it.
        owner: Option<String>,
        /// Results that leave it.
        which: CacheSelection,
        /// How much of them may stay.
        room: CacheLimits,
        /// By what the leader that proposed it knows who has asked.
        asked: u64,
    },
    /// Tasks end without having run: the cache has their results, or others with the same key have ended.
    Recall {
        batch: BatchId,
        range: TaskRange,
        /// Their outcomes.
        segment: Bulk,
    },
    /// Workers are to keep what the calls of a job name that goes on without its client.
    Entrust {
        /// Its client.
        session: SessionId,
        job: JobId,
        blobs: Vec<Entrusted>,
    },
    /// A client may be away for so long.
    Lease {
        /// Its stay.
        session: SessionId,
        /// In milliseconds.
        ms: u32,
    },
    /// Somebody may come in, or may not any more.
    Trust(Change),
    /// All coordinators speak this protocol by now.
    Raise { protocol: u16 },
    /// From here on the cluster's time and this make the leader's clock, in milliseconds since 1970. For people alone.
    Clock { clock_ms: u64 },
}

/// Why a task has to be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Charge {
    /// The function panicked, timed out or returned `Err`, and the user allows another try.
    Failure,
    /// It killed its executor.
    Death,
    /// It was running on a worker that was lost.
    Loss,
    /// It was one of several that were running when their executor died.
    Suspicion,
    /// It came back unstarted: it had been given out as one that must not run twice, or some of its data is being made
    /// again.
    Return,
    /// It ran, and has no result yet.
    Round,
}

impl Carries for Entry {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        self.commands.iter_mut().for_each(|command| command.each_bulk(visit));
    }
}

impl Carries for Command {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::OpenBatch { context, segment, .. } => {
                visit(context);
                visit(segment);
            }
            Self::Append { segment: bulk, .. }
            | Self::Finish { segment: bulk, .. }
            | Self::Recall { segment: bulk, .. } => visit(bulk),
            Self::Call { child, .. } => child.each_bulk(visit),
            Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::OpenJob { .. }
            | Self::Seal { .. }
            | Self::Acknowledge(_)
            | Self::Stop { .. }
            | Self::StopJob { .. }
            | Self::Fail { .. }
            | Self::Charge { .. }
            | Self::Start { .. }
            | Self::JoinWorker { .. }
            | Self::LeaveWorker { .. }
            | Self::AttachJob { .. }
            | Self::Forward { .. }
            | Self::CancelGroup { .. }
            | Self::ExpireJob { .. }
            | Self::ReduceCache { .. }
            | Self::Entrust { .. }
            | Self::Lease { .. }
            | Self::Trust(_)
            | Self::Raise { .. }
            | Self::Clock { .. }
            | Self::CancelTasks { .. } => {}
        }
    }
}
