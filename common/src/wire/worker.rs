//! The messages between a worker and a coordinator.
//!
//! Within a registration, the leader numbers its [`ToWorker::Orders`] and the worker numbers its
//! heartbeats. A heartbeat carries the last processed number and the worker's *inventory*: all
//! ranges that it holds. The leader takes a range for lost only if it was sent at or below that
//! number and is missing from the inventory.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::bulk::{Bulk, HasBulk};
use crate::credential::Credential;
use crate::execution::{Awaited, Dependency, EarlierTries, OutcomeReply};
use crate::failure::Cause;
use crate::id::{AttemptId, BatchId, BlobId, BootId, CoordinatorId, JobId, TaskId, Term, WorkerId};
use crate::policy::BatchSpec;
use crate::program::{Piece, Platform, Program, ProgramId};
use crate::range::TaskRange;
use crate::resident::ValueId;
use crate::resources::Resources;
use crate::role::Role;
use crate::trust::RevokedName;
use crate::wire::data::{ADDRESSES_MAX, Holder, Node};
use crate::wire::direct::{Arguments, WantArguments};
use crate::wire::driver::Grant;
use crate::wire::history::Observation;
use crate::wire::log_filter::{FilterAnswer, FilterQuestion};
use crate::wire::measurement::Measurements;
use crate::wire::members::Members;
use crate::wire::note::Note;
use crate::wire::resident::{FromReader, ToReader, Value};
use crate::wire::tree::{FromProgram, ToProgram};

/// A message from a worker to a coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromWorker {
    /// The first message to each leader: the worker's identity, resources and inventory.
    Register(Registration),
    /// Part of an inventory that is too long for one message. The next [`FromWorker::Register`] or
    /// [`FromWorker::Heartbeat`] carries the last part.
    InventoryPart(Vec<InventoryEntry>),
    /// Sent every [`crate::limit::HEARTBEAT_MS`].
    Heartbeat {
        /// Increases within a registration. A heartbeat that arrives out of order is dropped.
        number: u64,
        /// The number of the last `Orders` processed.
        last_processed_orders: u64,
        /// All ranges of tasks that the worker holds.
        inventory: Vec<InventoryEntry>,
    },
    /// Reports tasks that have ended, blocked or resumed.
    Report {
        /// The number of the last `Orders` processed.
        last_processed_orders: u64,
        ranges: Vec<RangeReport>,
    },
    /// Asks for a [`ToWorker::ProgramPiece`].
    WantProgram { program: ProgramId, piece: Piece },
    /// The worker was told to stop, and accepts no new tasks.
    Draining,
    /// Asks who has chunks of a blob. Answered by [`ToWorker::Holders`], more than once if nobody
    /// has it yet. Resent to each new leader while the worker waits.
    WantBlob {
        blob: BlobRef,
        /// Set if the named holders are unreachable. A coordinator then relays the chunks.
        use_relay: bool,
    },
    /// Changes in the worker's store. At most [`crate::limit::BLOB_UPDATES_MAX`] blobs in both
    /// lists together.
    HaveBlobs {
        /// Blobs that are new or have become complete, and whether each is complete.
        added: Vec<(BlobRef, bool)>,
        /// Blobs that the worker no longer has, or no longer wants.
        removed: Vec<BlobId>,
    },
    /// Batches submitted by tasks on this worker. Each is answered by
    /// [`Order::SubmitAcknowledged`], and resent until then, also to a new leader. A task's outcome
    /// is not reported before all its submissions are answered.
    Submit(Vec<ChildCall>),
    /// A task cancels tasks that it has called or has handles on.
    Cancel {
        /// The name of the user whose tasks the executor runs.
        owner: String,
        batch: BatchId,
        tasks: TaskRange,
    },
    /// A task cancels its job, or one group of it.
    CancelJob {
        job: JobId,
        /// If set, only the tasks of this group are cancelled.
        group: Option<String>,
        /// Shown to users.
        reason: String,
    },
    /// The worker cannot complete a blob that it was told to keep ([`Order::Keep`]), or has evicted
    /// one that it kept for the result cache.
    CannotKeep {
        blob: BlobId,
        /// Shown to users; at most [`crate::limit::REFUSAL_BYTES_MAX`] long.
        reason: String,
    },
    /// A node has sent wrong bytes for this blob. Reported once by each fetch that notices.
    CorruptData { node: Node, blob: BlobId },
    /// Log lines and progress of tasks; at most [`crate::wire::note::NOTES_MAX`]. Never resent.
    Notes(Vec<Note>),
    /// Subscribes tasks to outcomes without blocking them. Each comes in an
    /// [`Order::AwaitedOutcome`] once it exists. Resent until answered. At most
    /// [`crate::limit::WATCHED_OUTCOMES_MAX`].
    Watch {
        /// The name of the user whose tasks the executor runs.
        owner: String,
        awaited: Vec<Awaited>,
    },
    /// A task polls for an outcome without blocking. Answered by [`Order::AwaitedOutcome`] or
    /// [`Order::NotReady`]. Never resent.
    Poll {
        /// The name of the user whose tasks the executor runs.
        owner: String,
        awaited: Awaited,
    },
    /// An observation for the history. Never resent.
    Observed(AttemptId, Observation),
    /// Asks the job's client to open a [direct link](super::direct), after
    /// [`ToWorker::AllowDirect`]. Answered by the link, by [`ToWorker::NoLink`], or not at all.
    WantLink { job: JobId },
    /// Asks the client for arguments by way of the leader, because there is no direct link. Resent
    /// until [`ToWorker::Arguments`] arrives.
    WantArguments(WantArguments),
    /// Follows a heartbeat if there are measurements. Sent only to a leader that has sent
    /// [`ToWorker::Jobs`], since older leaders do not know this message. Never resent.
    Measured(Measurements),
    /// A message about a file tree, for the program of this job.
    Tree(JobId, ToProgram),
    /// A request about resident values (results that stay in workers' memory). This message and the
    /// following ones may only be sent to a leader that has sent [`ToReader::Allow`].
    Reader(FromReader),
    /// Asks which worker is to keep copies of this job's values. Answered by [`ToWorker::Partner`].
    WantPartner(JobId),
    /// The response to [`ToWorker::WantValues`].
    Value(Value),
    /// Adds batches to the [`StoreInfo::result_batches`] of the worker's registration. That list's
    /// limit also applies here.
    HoldsResults(Vec<BatchId>),
    /// A short form of [`Self::Heartbeat`] that lists only the running attempts. A worker sends it
    /// if it has many blocked tasks and has missed no order.
    ShortHeartbeat { number: u64, last_processed_orders: u64, running: Vec<AttemptId> },
    /// The worker is about to start the [driver](super::driver) of this job. Resent with the same
    /// random `request` until [`ToWorker::Credential`] arrives.
    WantCredential { job: JobId, request: u64 },
    /// For the program of this job. Never resent.
    FilterQuestion(JobId, FilterQuestion),
    /// The worker serves only one identity: this one, or the first that it gets a task of. It
    /// precedes each [`Register`](Self::Register), so that no task is assigned before it is known.
    Serves(Option<String>),
}

/// A batch submitted by a task: a single call, or many calls whose outcomes only that task reads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChildCall {
    /// The calling task.
    pub parent: TaskId,
    pub attempt: AttemptId,
    /// Derived from the parent and the call ([`BatchId::of_task`]).
    pub batch: BatchId,
    /// Batches of one parent with the same number share one `n_jobs` limit.
    pub call_number: u32,
    /// The batch's functions, policy and environment.
    pub spec: Arc<BatchSpec>,
    /// The context that all tasks share; empty if there is none.
    pub context: Bulk,
    pub tasks: u32,
    /// The argument segment.
    pub segment: Bulk,
    /// References from its tasks to other tasks.
    pub dependencies: Vec<Dependency>,
    /// The arrays that its arguments and context have handles on, and whether this worker has a
    /// complete copy of each.
    pub arrays: Vec<(BlobRef, bool)>,
}

impl ChildCall {
    /// The bytes that its dependencies and arrays add to a message's head.
    pub const fn reference_bytes(&self) -> usize {
        Dependency::ENCODED_BYTES_MAX * self.dependencies.len()
            + (BlobRef::ENCODED_LEN + 2) * self.arrays.len()
    }
}

impl HasBulk for ChildCall {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        visit(&mut self.context);
        visit(&mut self.segment);
    }
}

/// The contents of [`FromWorker::Register`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Registration {
    pub worker: WorkerId,
    /// Changes with each start of the daemon.
    pub boot: BootId,
    /// The host name, for display.
    pub name: String,
    pub resources: Resources,
    pub platform: Platform,
    pub draining: bool,
    /// All ranges of tasks that the worker holds.
    pub inventory: Vec<InventoryEntry>,
    pub store_info: Box<StoreInfo>,
}

/// A description of a worker's blob store. Empty if the worker has no store that others can use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreInfo {
    /// The name in the worker's certificate. The receiving coordinator overwrites it.
    pub node_name: String,
    /// Addresses of its bulk endpoint; at most [`ADDRESSES_MAX`].
    pub addresses: Vec<SocketAddr>,
    /// Its blobs, and whether each is complete. Pinned ones first, then the most recently used. At
    /// most [`crate::limit::WORKER_BLOBS_MAX`].
    pub blobs: Vec<(BlobRef, bool)>,
    /// The batches whose results the worker stores, or whose shared data its executors hold. The
    /// leader sends [`Order::Forget`] when such a batch is over. At most
    /// [`crate::limit::WORKER_RESULT_BATCHES_MAX`].
    pub result_batches: Vec<BatchId>,
}

impl StoreInfo {
    /// The worker as a holder of chunks; `None` if it cannot be dialled.
    pub fn holder(&self) -> Option<Holder> {
        let node = Node { role: Role::Worker, name: self.node_name.clone() };
        let addresses: Vec<_> = self.addresses.iter().copied().take(ADDRESSES_MAX).collect();
        (!addresses.is_empty()).then_some(Holder { node, addresses })
    }
}

/// An inventory entry: the tasks of one attempt that the worker still holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryEntry {
    pub attempt: AttemptId,
    pub batch: BatchId,
    /// Tasks that are waiting or running.
    pub unfinished: Vec<TaskRange>,
    /// Whether any of the unfinished tasks has been given to an executor.
    pub running: bool,
    /// Tasks whose outcomes were reported but are not yet known to be committed.
    pub unacknowledged: Vec<TaskRange>,
    /// The unfinished tasks that wait for other tasks' outcomes.
    pub blocked: Vec<Blocked>,
    /// How long the worker has held the attempt; 0 if only `unacknowledged` tasks are left.
    pub age_us: u64,
}

/// A started task that waits for other tasks' outcomes. It occupies no slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocked {
    /// Its index in the batch.
    pub index: u32,
    /// The awaited outcomes, at most [`crate::limit::BLOCKED_ON_OUTCOMES_MAX`]. Each is answered by
    /// an [`Order::AwaitedOutcome`], even if the task needs only one of them.
    pub awaited: Vec<Awaited>,
    /// How long it has waited.
    pub waited_us: u64,
}

/// An entry of a report: what happened to a range of an attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RangeReport {
    pub attempt: AttemptId,
    pub batch: BatchId,
    pub range: TaskRange,
    pub end: RangeEnd,
}

/// How tasks of an attempt ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RangeEnd {
    /// The tasks ran and have outcomes.
    Ran {
        /// Their outcome segment.
        segment: Bulk,
        /// Their total run time.
        run_us: u64,
        /// References from their results to other tasks.
        dependencies: Vec<Dependency>,
    },
    /// The single task in `range` has not ended: it waits for other tasks' outcomes, and occupies
    /// no slot until `Resumed`. Unstarted tasks of its attempt are given back separately.
    Blocked {
        awaited: Vec<Awaited>,
        /// How long it ran before it blocked, if known.
        run_us: Option<u64>,
    },
    /// The single task in `range` was blocked and is running again.
    Resumed,
    /// The tasks were not started and are given back to the leader.
    Returned,
    /// They were cancelled, as the leader had asked.
    Cancelled,
    /// The single task in `range` killed its executor.
    Killed {
        /// How the executor died.
        cause: Cause,
    },
    /// The tasks' executor died, either because of another task or for an unknown reason.
    Bystander,
    /// The tasks are idempotent, and had started in an executor that another task killed.
    Interrupted,
    /// They cannot run on this worker.
    Refused { cause: Cause },
    /// The tasks ran, and their outcomes are being sent over a direct link. The tasks occupy no
    /// slot any more, and a `Ran` report follows.
    Delivering,
}

impl FromWorker {
    /// Reassembles a split inventory. `parts` holds the entries received so far. Returns `None` for
    /// a [`FromWorker::InventoryPart`], and any other message with its inventory complete.
    pub fn reassemble_inventory(mut self, parts: &mut Vec<InventoryEntry>) -> Option<Self> {
        match &mut self {
            Self::InventoryPart(part) => {
                parts.append(part);
                return None;
            }
            Self::Register(Registration { inventory, .. }) | Self::Heartbeat { inventory, .. } => {
                parts.append(inventory);
                *inventory = core::mem::take(parts);
            }
            _ => {}
        }
        Some(self)
    }
}

impl InventoryEntry {
    /// An upper bound of its encoded size.
    pub fn max_encoded_bytes(&self) -> usize {
        let awaited_count: usize = self.blocked.iter().map(|blocked| blocked.awaited.len()).sum();
        let ranges = self.unfinished.len() + self.unacknowledged.len() + 2 * self.blocked.len();
        64 + 10 * ranges + Awaited::ENCODED_BYTES_MAX * awaited_count
    }
}

impl HasBulk for FromWorker {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Report { ranges, .. } => {
                for ended in ranges.iter_mut() {
                    ended.each_bulk(visit);
                }
            }
            Self::Value(value) => value.each_bulk(visit),
            Self::Register(_)
            | Self::Reader(_)
            | Self::WantPartner(_)
            | Self::WantCredential { .. }
            | Self::Serves(_)
            | Self::HoldsResults(_)
            | Self::ShortHeartbeat { .. }
            | Self::Heartbeat { .. }
            | Self::InventoryPart(_)
            | Self::WantProgram { .. }
            | Self::Draining
            | Self::WantBlob { .. }
            | Self::Cancel { .. }
            | Self::CancelJob { .. }
            | Self::CannotKeep { .. }
            | Self::CorruptData { .. }
            | Self::Notes(_)
            | Self::Observed(..)
            | Self::WantLink { .. }
            | Self::WantArguments(_)
            | Self::Measured(_)
            | Self::FilterQuestion(..)
            | Self::Tree(..)
            | Self::Poll { .. }
            | Self::Watch { .. }
            | Self::HaveBlobs { .. } => {}
            Self::Submit(children) => {
                for child in children.iter_mut() {
                    child.each_bulk(visit);
                }
            }
        }
    }
}

impl RangeReport {
    /// How much this report counts towards a message's size limit: the bytes of its outcomes, plus
    /// four times the bytes of its task references. References go into the message's head, and the
    /// factor keeps the head within a quarter of the limit.
    pub fn weighted_bytes(&self) -> usize {
        match &self.end {
            RangeEnd::Ran { segment, dependencies, .. } => {
                segment.bytes.len() + 4 * Dependency::ENCODED_BYTES_MAX * dependencies.len()
            }
            RangeEnd::Blocked { awaited, .. } => 4 * Awaited::ENCODED_BYTES_MAX * awaited.len(),
            RangeEnd::Returned
            | RangeEnd::Resumed
            | RangeEnd::Delivering
            | RangeEnd::Cancelled
            | RangeEnd::Killed { .. }
            | RangeEnd::Bystander
            | RangeEnd::Interrupted
            | RangeEnd::Refused { .. } => 0,
        }
    }
}

impl HasBulk for RangeReport {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match &mut self.end {
            RangeEnd::Ran { segment, .. } => visit(segment),
            RangeEnd::Returned
            | RangeEnd::Blocked { .. }
            | RangeEnd::Resumed
            | RangeEnd::Delivering
            | RangeEnd::Cancelled
            | RangeEnd::Killed { .. }
            | RangeEnd::Bystander
            | RangeEnd::Interrupted
            | RangeEnd::Refused { .. } => {}
        }
    }
}

/// A message from a coordinator to a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToWorker {
    /// The leader has accepted the registration.
    Registered {
        /// The leader's term. The worker refuses messages with a term below the highest that it has
        /// seen.
        term: Term,
    },
    /// Names the current leader. Every coordinator sends it when it learns of a change.
    Leader {
        /// The leader's term.
        term: Term,
        leader: CoordinatorId,
    },
    /// The leader's numbered orders.
    Orders {
        /// The leader's term.
        term: Term,
        /// The number of this message within the registration.
        number: u64,
        /// To be processed in order.
        orders: Vec<Order>,
    },
    /// The response to [`FromWorker::WantProgram`].
    ProgramPiece {
        program: ProgramId,
        piece: Piece,
        bytes: Bulk,
    },
    /// No coordinator has this program's bytes any more.
    ProgramUnknown {
        program: ProgramId,
    },
    /// A node that may be unable to dial this worker wants its chunks. The worker dials the node,
    /// which then requests chunks over that connection.
    BlobWanted {
        /// The node and its addresses.
        requester: Holder,
    },
    /// The response to [`FromWorker::WantBlob`].
    Holders {
        blob: BlobId,
        /// Nodes that have chunks of the blob or soon will, and whether each is known to have all
        /// of it. Empty if nobody has it. At most [`crate::limit::HOLDERS_LISTED_MAX`].
        holders: Vec<(Holder, bool)>,
    },
    /// The blob was a file used in place, the file has changed, and no complete copy exists.
    /// Missing chunks will never come.
    SourceChanged {
        blob: BlobId,
        /// The file's path on the program's machine.
        path: String,
    },
    /// Revoked identities: all of them after registration, then each new one.
    Revoked(Vec<RevokedName>),
    /// The list of coordinators. Every coordinator sends it first, and whenever it changes.
    Members(Members),
    /// The list of all existing jobs. Sent after registration, and whenever a job ends.
    Jobs(Vec<JobId>),
    /// The log now accepts stubs (placeholders for segments that bypass it), so the worker may use
    /// [direct links](super::direct).
    AllowDirect,
    /// The job's client will open no direct link: the client is away, or the worker has no address.
    NoLink {
        job: JobId,
    },
    /// The client's response to [`FromWorker::WantArguments`].
    Arguments(Arguments),
    /// Says where a program's chunks can be fetched, and precedes its manifest. A worker that does
    /// not get this message, or reaches neither holder, requests the chunks with
    /// [`FromWorker::WantProgram`].
    ProgramHolders {
        program: ProgramId,
        /// A worker that has the program, or is fetching it from front to back.
        worker: Option<Holder>,
        /// The leader's relay, for use if that worker is missing or unreachable.
        relay: Option<Holder>,
    },
    /// The [`FromClient::Tree`](super::client::FromClient::Tree) of this job's program.
    Tree(JobId, FromProgram),
    /// Tells the worker to capture stack traces of this job's running tasks, and to send them with
    /// its next measurements.
    CaptureStacks(JobId),
    /// The cluster is shutting down, so a worker with an idle timeout exits at once.
    Dismiss,
    /// An operator takes the worker out: it drains, as after SIGTERM.
    Drain {
        /// Whether the worker exits at once, without waiting for its running tasks.
        immediately: bool,
    },
    Reader(ToReader),
    /// Names the worker that keeps the second copies of this job's values. With `None`, the values
    /// go through the log.
    Partner(JobId, Option<WorkerId>),
    /// Requests these resident values, to store them in the log. Answered by a
    /// [`FromWorker::Value`] for each.
    WantValues(Vec<ValueId>),
    /// Tells a draining worker without tasks that it may exit, because its resident values are not
    /// needed. Sent in response to its heartbeat.
    MayLeave,
    /// Requests the full inventory. Sent in response to a [`FromWorker::ShortHeartbeat`] from a
    /// worker that the leader had declared lost.
    WantInventory,
    /// No node has this blob, so tasks must stop waiting for it, and free their slots for its
    /// recomputation.
    BlobLost(BlobId),
    /// The response to [`FromWorker::WantCredential`].
    Credential {
        request: u64,
        credential: Box<Credential>,
    },
    /// All valid credentials of drivers. Sent after registration, and whenever they change.
    Grants(Vec<Grant>),
    /// The response to [`FromWorker::FilterQuestion`].
    FilterAnswer(FilterAnswer),
    /// From now on, the worker serves only this identity. It precedes that identity's first order.
    ServeOnly(String),
}

/// A special count in [`Order::Retract`] that takes back all unstarted tasks, even from a
/// fixed-length range, which is otherwise never split.
pub const ALL_TASKS: u32 = u32::MAX;

/// An instruction from the leader to a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// The shared data of a batch. Precedes the batch's first range.
    Batch(Box<WorkerBatch>),
    /// Run these tasks.
    Run(Run),
    /// Give back unstarted tasks from the end of an attempt.
    Retract {
        attempt: AttemptId,
        /// At most this many. A range of fixed length is not split, unless this is [`ALL_TASKS`].
        tasks: u32,
    },
    /// Stop an attempt, including its running task.
    Cancel { attempt: AttemptId },
    /// Outcomes of these tasks are committed, from this attempt or another. The worker can drop its
    /// copies.
    Committed { attempt: AttemptId, range: TaskRange },
    /// No range of this batch will follow.
    Forget { batch: BatchId },
    /// An outcome that tasks on this worker have asked for.
    AwaitedOutcome {
        /// The owner whose executors may receive it. `None` if the response is that the task is
        /// unknown.
        owner: Option<String>,
        reply: OutcomeReply,
    },
    /// The response to [`FromWorker::Submit`]: the batch is committed, or never can be.
    SubmitAcknowledged {
        batch: BatchId,
        /// The submitting attempt. Another attempt that submits the same batch gets its own
        /// response.
        attempt: AttemptId,
    },
    /// Keep complete copies of these blobs until [`Order::Release`], fetching them if necessary.
    /// Resent by each leader and after each registration. A blob that is not confirmed within
    /// [`crate::limit::PIN_GRACE_MS`] may be evicted. At most [`crate::limit::BLOB_UPDATES_MAX`]
    /// per order.
    Keep {
        blobs: Vec<BlobRef>,
        /// Replaces the value of an earlier `Keep`.
        needed_by: NeededBy,
    },
    /// Undoes `Keep`.
    Release { blobs: Vec<BlobId> },
    /// The stored results and resident values of these tasks are no longer needed.
    Fetched { batch: BatchId, tasks: Vec<TaskRange> },
    /// The response to [`FromWorker::Poll`] if the outcome does not exist yet.
    NotReady { awaited: Awaited },
    /// Follows a `Run`, and says over how many slots to spread its range. Without this order, idle
    /// slots steal parts of the range.
    Spread { attempt: AttemptId, slots: u32 },
    /// The leader knows of nobody who can ask for this blob. Delete it now, unless something on
    /// this worker holds or maps it. Since [`DISCARD_VERSION`](crate::frame::DISCARD_VERSION).
    Discard { blob: BlobId },
}

/// Why a worker keeps a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NeededBy {
    /// For a connected program, or for calls made by tasks.
    Session,
    /// For a detached job, and possibly others. The blob is synced to disk and kept across a
    /// restart of the worker.
    Job(JobId),
    /// Only for the result cache. The blob is evicted if the store has no other room
    /// ([`FromWorker::CannotKeep`]), and never displaces other cached blobs.
    Cache,
}

/// The data shared by a batch's tasks, as a worker needs it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerBatch {
    pub batch: BatchId,
    pub job: JobId,
    /// The job's owner. Executors are never shared between owners.
    pub owner: String,
    pub program: Program,
    /// The batch's functions, policy and environment.
    pub spec: Arc<BatchSpec>,
    /// The context that all tasks share; empty when there is none.
    pub context: Bulk,
    /// Whether other tasks may depend on these. If so, an outcome without a value includes the text
    /// of its call.
    pub keeps_outcomes: bool,
}

/// A range of tasks to run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub attempt: AttemptId,
    pub batch: BatchId,
    pub range: TaskRange,
    /// Argument segments that together hold exactly these tasks, in order.
    pub segments: Vec<Bulk>,
    /// Number of threads that share these tasks. 1 unless the batch prefers threads.
    pub threads: u16,
    /// Whether to run them one at a time in an executor of their own. Set if one of them is
    /// suspected of killing an executor that ran several tasks at once.
    pub is_isolated: bool,
    /// Whether each task after the first takes the previous task's value. They run in order in one
    /// executor, until one has no value.
    pub chained: bool,
    /// The expected run time of one task, if there is an estimate.
    pub estimated_task_ns: Option<u64>,
    /// The outcomes that the tasks take as arguments, and the outcomes of other tasks that had to
    /// end before these could start.
    pub input_outcomes: Vec<OutcomeReply>,
    /// What the tasks need to know of their earlier tries, sorted by task.
    pub previous_tries: Vec<EarlierTries>,
    /// Deadlines, sorted by task: the first task that each applies to, and the milliseconds left.
    pub deadlines: Vec<(u32, u64)>,
}

impl HasBulk for ToWorker {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Orders { orders, .. } => {
                for order in orders.iter_mut() {
                    match order {
                        Order::Batch(shared) => visit(&mut shared.context),
                        Order::Run(run) => {
                            for segment in &mut run.segments {
                                visit(segment);
                            }
                            for reply in &mut run.input_outcomes {
                                visit(&mut reply.outcome);
                            }
                        }
                        Order::AwaitedOutcome { reply, .. } => visit(&mut reply.outcome),
                        Order::Retract { .. }
                        | Order::Cancel { .. }
                        | Order::Committed { .. }
                        | Order::Forget { .. }
                        | Order::SubmitAcknowledged { .. }
                        | Order::Keep { .. }
                        | Order::Release { .. }
                        | Order::NotReady { .. }
                        | Order::Spread { .. }
                        | Order::Discard { .. }
                        | Order::Fetched { .. } => {}
                    }
                }
            }
            Self::ProgramPiece { bytes, .. } => visit(bytes),
            Self::Arguments(arguments) => visit(&mut arguments.segment),
            Self::Reader(ToReader::Value(value)) => value.each_bulk(visit),
            Self::Registered { .. }
            | Self::Reader(ToReader::Allow | ToReader::Address(..))
            | Self::Partner(..)
            | Self::WantValues(_)
            | Self::MayLeave
            | Self::WantInventory
            | Self::BlobWanted { .. }
            | Self::Leader { .. }
            | Self::ProgramUnknown { .. }
            | Self::ProgramHolders { .. }
            | Self::SourceChanged { .. }
            | Self::BlobLost(_)
            | Self::Credential { .. }
            | Self::Revoked(_)
            | Self::Members(_)
            | Self::Jobs(_)
            | Self::CaptureStacks(_)
            | Self::Dismiss
            | Self::Drain { .. }
            | Self::AllowDirect
            | Self::NoLink { .. }
            | Self::FilterAnswer(_)
            | Self::Tree(..)
            | Self::Grants(_)
            | Self::ServeOnly(_)
            | Self::Holders { .. } => {}
        }
    }
}
