//! The commands of the replicated log. New variants are appended; existing ones never change.

use allhands_common::wire::cache_transfer::ResultPage;
use allhands_common::wire::history::Error;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use allhands_common::blob::BlobRef;
use allhands_common::bulk::{Bulk, HasBulk};
use allhands_common::caching::{CacheLimits, CacheSelection};
use allhands_common::execution::Dependency;
use allhands_common::failure::Failed;
use allhands_common::id::{
    AttemptId, BatchId, BootId, JobId, RequestId, SessionId, TaskId, WorkerId,
};
use allhands_common::policy::BatchSpec;
use allhands_common::program::Program;
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::teams::TeamChange;
use allhands_common::time::ClusterTime;
use allhands_common::trust::TrustChange;
use allhands_common::wire::client::PersistRequest;
use allhands_common::wire::driver::{DriverReport, Scope};
use allhands_common::wire::recovery::UsageQuery;
use allhands_common::wire::resident::Value;
use allhands_common::wire::worker::ChildCall;
use serde::{Deserialize, Serialize};

/// One entry of the log: all commands that arrived while the previous entry was being replicated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's cluster time when it proposed this entry.
    pub at: ClusterTime,
    /// Applied in order.
    pub commands: Vec<Command>,
}

/// One change of the state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a client's session.
    OpenSession {
        session: SessionId,
        /// The name in the client's certificate.
        owner: String,
    },
    /// Closes the session of a client that has left, or whose lease ran out. Its batches are
    /// cancelled and forgotten.
    CloseSession { session: SessionId },
    /// A client opens a job.
    OpenJob {
        session: SessionId,
        /// Deduplicates the request within the session.
        request: RequestId,
        /// The client has received the responses to all requests with a lower id.
        low_water_mark: RequestId,
        program: Program,
        /// Shown to users.
        name: String,
        /// For a detached job: how long its outcomes stay, in milliseconds.
        detached_retention_ms: Option<u64>,
    },
    /// A client opens a batch.
    OpenBatch {
        session: SessionId,
        batch: BatchId,
        /// The batch's number within the session. Deduplicates the command.
        sequence: u32,
        /// The `sequence` of the first batch of the same `Parallel` call, which is usually this
        /// batch. The batches of one call share its `n_jobs` limit.
        call_number: u32,
        job: JobId,
        spec: Arc<BatchSpec>,
        /// The context that all tasks share. Empty if there is none.
        context: Bulk,
        /// The initial number of tasks.
        tasks: u32,
        /// The encoded arguments of the initial tasks.
        segment: Bulk,
        /// Whether no more tasks follow.
        sealed: bool,
        /// Whether outcomes stay stored until the batch is removed, even after the client has read
        /// them.
        keeps_outcomes: bool,
        /// Other tasks that the initial tasks depend on or hold handles to.
        dependencies: Vec<Dependency>,
    },
    /// Adds tasks to an open batch.
    Append {
        batch: BatchId,
        /// Index of the first new task. Deduplicates the command.
        first: u32,
        tasks: u32,
        /// The encoded arguments of the new tasks.
        segment: Bulk,
        /// The tasks that the new tasks refer to.
        dependencies: Vec<Dependency>,
    },
    /// Marks a batch as complete: no more tasks will be appended.
    Seal { batch: BatchId, tasks: u32 },
    /// For each batch: how many outcome segments its client has consumed.
    Acknowledge(Vec<(BatchId, u32)>),
    /// Stops a batch: no more of its tasks run.
    Stop {
        batch: BatchId,
        /// The error with which the batch's unfinished tasks end.
        remaining_failure: Failed,
    },
    /// Stops every batch of a job.
    StopJob {
        job: JobId,
        /// The error with which the job's unfinished tasks end.
        remaining_failure: Failed,
    },
    /// Records the outcomes that a worker has reported.
    Finish {
        batch: BatchId,
        attempt: AttemptId,
        worker: WorkerId,
        range: TaskRange,
        /// The encoded outcomes of the tasks in `range`.
        segment: Bulk,
        /// The tasks that these outcomes refer to.
        dependencies: Vec<Dependency>,
        /// Approximate run time per task, in microseconds.
        task_us: u32,
        /// Wall-clock time in milliseconds, set by the shell. The age of cached results counts from
        /// it.
        at_ms: u64,
        /// Whether the leader knew that the worker held this attempt. If not, the outcomes count
        /// for these tasks but are not cached.
        is_known_attempt: bool,
    },
    /// The leader ends tasks without a value.
    Fail { batch: BatchId, range: TaskRange, failed: Failed },
    /// Counts a try of a task that will run again, so that a new leader knows the count.
    CountTry {
        batch: BatchId,
        index: u32,
        /// An attempt is counted once, however often it is reported.
        attempt: AttemptId,
        reason: RerunReason,
        /// The earliest time of the next try.
        not_before: ClusterTime,
    },
    /// Records that non-idempotent tasks are assigned to a worker, so that no leader runs them
    /// again.
    Start { batch: BatchId, attempt: AttemptId, worker: WorkerId, range: TaskRange },
    /// A worker has come, or has been restarted.
    JoinWorker {
        worker: WorkerId,
        /// Distinguishes this run of the worker's daemon from earlier runs.
        boot: BootId,
        /// The host name.
        name: String,
        resources: Resources,
    },
    /// A worker is gone.
    LeaveWorker { worker: WorkerId },
    /// Cancels the unfinished tasks in `range`.
    CancelTasks {
        batch: BatchId,
        range: TaskRange,
        /// The error with which the cancelled tasks end.
        failed: Failed,
    },
    /// Creates a child batch for calls that a running task has made.
    Call { worker: WorkerId, child: ChildCall },
    /// A client attaches to a detached job.
    AttachJob {
        session: SessionId,
        /// Deduplicates the request within the session.
        request: RequestId,
        job: JobId,
    },
    /// Replaces a deferred call that has not started: it gets the outcome of a newer, equal call.
    Forward { task: TaskId },
    /// Cancels a job's tasks in one group, unless other callers want them.
    CancelGroup {
        job: JobId,
        group: String,
        /// The error with which the cancelled tasks end.
        failed: Failed,
    },
    /// Removes a detached job whose retention has passed, if no client is attached.
    ExpireJob { job: JobId },
    /// Removes results from the cache. If the selection is cleared entirely, matching results that
    /// are still being computed will not be cached either.
    ReduceCache {
        /// The user whose results are removed. `None` means all users, which an operator may ask
        /// for.
        owner: Option<String>,
        /// The results to remove.
        selection: CacheSelection,
        /// How much of the selection may stay.
        limits: CacheLimits,
        /// Identifies the request to the leader that proposed it.
        request_id: u64,
    },
    /// Ends tasks without running them, with outcomes from the cache or from a task with the same
    /// key.
    CacheHit {
        batch: BatchId,
        range: TaskRange,
        /// The encoded outcomes of the tasks in `range`.
        segment: Bulk,
    },
    /// Asks workers to keep the blobs that a detached job's calls refer to.
    Persist {
        /// The job's client.
        session: SessionId,
        job: JobId,
        blobs: Vec<PersistRequest>,
    },
    /// Sets how long a client may be disconnected.
    Lease {
        session: SessionId,
        /// In milliseconds.
        ms: u32,
    },
    /// Changes who may join the cluster.
    Trust(TrustChange),
    /// All coordinators now speak this protocol version.
    RaiseProtocol { protocol: u16 },
    /// Sets the offset from cluster time to the leader's wall clock, in milliseconds since 1970.
    /// For display only.
    Clock { clock_ms: u64 },
    /// Moves a resident value (a result in workers' memory) into the log, because it has lost a
    /// replica or a reader cannot reach it.
    StoreValue(Value),
    /// The program has no handle on these tasks any more.
    DropValues { batch: BatchId, tasks: Vec<TaskRange> },
    /// Changes the lineage of executions.
    Lineage(LineageChange),
    /// Closes the session of a silent client, but keeps its executions in case it returns.
    ParkSession { session: SessionId },
    /// The client of a parked session has returned.
    ResumeSession { session: SessionId },
    /// The coordinators store a blob that no worker can keep, or stop doing so.
    Rescue { blob: BlobRef, is_kept: bool },
    /// Adds results that were exported from a cache.
    ImportResults {
        page: ResultPage,
        /// Identifies the request to the leader that proposed it.
        request_id: u64,
    },
    /// Changes the driver of a job, if `scope` is that of its running attempt or starts one.
    Driver { scope: Scope, change: DriverChange },
    /// Like [`Self::StopJob`], but the job's program first gets the time to end and to be saved.
    StopProgram { job: JobId, remaining_failure: Failed, grace_ms: u64 },
    /// For batches of a detached job, how many of their first tasks have reached its owner.
    CollectJob { job: JobId, arrived: Vec<(BatchId, u32)> },
    /// Removes a finished detached job, whether or not it is collected.
    DiscardJob { job: JobId },
    /// Like [`Self::LeaveWorker`], for a worker that was not told to leave.
    LoseWorker {
        worker: WorkerId,
        /// Whether its connection was still open.
        was_connected: bool,
    },
    /// Counts a task of `job` that has returned a value as failed, since its program has rejected
    /// that. The error's call is the task's function. For display only.
    Reject { job: JobId, error: Box<Error> },
    /// Opens or closes a namespace of the cache.
    ChangeTeam(TeamChange),
    /// Like [`Self::ReduceCache`] for `member`, and for all other members if the selection's
    /// namespace is still open to that identity.
    ReduceTeamCache {
        member: String,
        selection: CacheSelection,
        limits: CacheLimits,
        request_id: u64,
    },
}

/// A change of a [driver](allhands_common::wire::driver).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DriverChange {
    /// An attempt gets its credential, which ends the previous one.
    Start(AttemptId),
    /// The program is about to open this session.
    Bind(SessionId),
    Report(DriverReport),
    /// Drops the oldest output beyond this many bytes, because a coordinator's disk is filling up.
    LimitOutput(u64),
}

/// A change of the [lineage](allhands_common::lineage) of executions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LineageChange {
    /// The coordinators keep the lineage of this job from now on.
    Keep(JobId),
    /// Resolves a loss by running the task again.
    Recompute {
        loss: UsageQuery,
        /// Whether a program may have read the value.
        is_read: bool,
        /// The task's arguments, if the log has only a stub. Else empty.
        arguments: Bulk,
    },
    /// Resolves a loss without a rerun, because a worker or the program has the value after all.
    Found(UsageQuery),
    /// A program of another job has been sent this task's outcome.
    MarkUsed(TaskId),
    /// The copies of this checkpoint exist.
    SecureCheckpoint(TaskId),
    /// The program has dropped the arguments of these tasks.
    DropRecipes(Vec<TaskId>),
}

/// Why a task has to be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RerunReason {
    /// The function panicked, timed out or returned `Err`, and the user allows another try.
    Failure,
    /// The task crashed its executor process.
    KilledExecutor,
    /// The task was running on a worker that was lost.
    WorkerLost,
    /// The task was one of several that were running when their executor died.
    SuspectedOfCrash,
    /// The worker returned the task without running it. Either the task is non-idempotent, so its
    /// assignment was logged, or some of its data is being recomputed.
    ReturnedUnstarted,
    /// A recurring task has finished one round and has no result yet.
    NextRound,
}

impl HasBulk for Entry {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        for command in &mut self.commands {
            command.each_bulk(visit);
        }
    }
}

impl HasBulk for Command {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::OpenBatch { context, segment, .. } => {
                visit(context);
                visit(segment);
            }
            Self::Append { segment: bulk, .. }
            | Self::Finish { segment: bulk, .. }
            | Self::Lineage(LineageChange::Recompute { arguments: bulk, .. })
            | Self::CacheHit { segment: bulk, .. } => visit(bulk),
            Self::Call { child, .. } => child.each_bulk(visit),
            Self::StoreValue(value) => value.each_bulk(visit),
            Self::ImportResults { page, .. } => page.each_bulk(visit),
            Self::Driver {
                change: DriverChange::Report(DriverReport::Printed { printout, .. }),
                ..
            } => visit(printout),
            Self::OpenSession { .. }
            | Self::Driver { .. }
            | Self::DropValues { .. }
            | Self::Lineage(_)
            | Self::ParkSession { .. }
            | Self::ResumeSession { .. }
            | Self::Rescue { .. }
            | Self::CloseSession { .. }
            | Self::OpenJob { .. }
            | Self::Seal { .. }
            | Self::Acknowledge(_)
            | Self::Stop { .. }
            | Self::StopJob { .. }
            | Self::StopProgram { .. }
            | Self::Fail { .. }
            | Self::CountTry { .. }
            | Self::Start { .. }
            | Self::JoinWorker { .. }
            | Self::LeaveWorker { .. }
            | Self::LoseWorker { .. }
            | Self::Reject { .. }
            | Self::AttachJob { .. }
            | Self::Forward { .. }
            | Self::CancelGroup { .. }
            | Self::ExpireJob { .. }
            | Self::CollectJob { .. }
            | Self::DiscardJob { .. }
            | Self::ReduceCache { .. }
            | Self::ReduceTeamCache { .. }
            | Self::ChangeTeam(_)
            | Self::Persist { .. }
            | Self::Lease { .. }
            | Self::Trust(_)
            | Self::RaiseProtocol { .. }
            | Self::Clock { .. }
            | Self::CancelTasks { .. } => {}
        }
    }
}
