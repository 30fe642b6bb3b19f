//! Worker ↔ coordinator.
//!
//! Both sides number their messages within a registration. A heartbeat says up to which number the
//! worker has processed and lists everything that it holds; of what the leader sent at or below that
//! number, only what is in no list is lost.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::bulk::{Bulk, Carries};
use crate::execution::{Awaited, Earlier, Given, Mention};
use crate::failure::Cause;
use crate::id::{AttemptId, BatchId, BlobId, BootId, CoordinatorId, JobId, TaskId, Term, WorkerId};
use crate::policy::BatchSpec;
use crate::program::{Piece, Platform, Program, ProgramId};
use crate::range::TaskRange;
use crate::resources::Resources;
use crate::trust::Revoked;
use crate::wire::data::{Holder, Node};
use crate::wire::history::Observation;
use crate::wire::members::Members;
use crate::wire::note::Note;

/// What a worker says.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromWorker {
    /// First to each leader: who it is, what it has, what it holds.
    Register(Registration),
    /// Part of an inventory, where that is longer than a message should be: the next [`FromWorker::Register`] or
    /// [`FromWorker::Heartbeat`] has the last part.
    Held(Vec<Held>),
    /// What it holds, every [`crate::limit::HEARTBEAT_MS`].
    Heartbeat {
        /// Counts up within a registration: one that arrives late is dropped.
        number: u64,
        /// Last number from the leader that is processed.
        processed: u64,
        /// Everything it holds.
        held: Vec<Held>,
    },
    /// What happened.
    Report {
        /// Last number from the leader that is processed.
        processed: u64,
        /// Outcomes, and ends without one.
        ended: Vec<Ended>,
    },
    /// It lacks this piece of a program.
    WantProgram { program: ProgramId, piece: Piece },
    /// It takes nothing new: its daemon was told to stop.
    Draining,
    /// It lacks chunks of a blob and asks who has some: answered by [`ToWorker::Holders`], more than once if
    /// nobody has it yet. Said again to each new leader while it waits.
    WantBlob {
        blob: BlobRef,
        /// Whether those who were named cannot be reached: then a coordinator passes its chunks on.
        pass_on: bool,
    },
    /// What its store holds has changed; at most [`crate::limit::BLOB_NEWS_MAX`] blobs in all.
    HaveBlobs {
        /// Blobs that are there now, and whether all of each is: new ones, and those that have become whole.
        come: Vec<(BlobRef, bool)>,
        /// Blobs that are not there any more, or that it has given up to want.
        gone: Vec<BlobId>,
    },
    /// Tasks that run here call others: answered by [`Order::Opened`]. Said again until that comes, and to
    /// each new leader. The outcome of a task is not reported before all that it has submitted is known.
    Submit(Vec<ChildCall>),
    /// A task that runs here wants others ended that it has called, or has a handle on.
    Cancel {
        /// Whose executor it is.
        owner: String,
        batch: BatchId,
        tasks: TaskRange,
    },
    /// A task that runs here wants its job ended, or what of it is of a group.
    CancelJob {
        job: JobId,
        /// Only this group.
        group: Option<String>,
        /// For people.
        reason: String,
    },
    /// It was told to keep a blob ([`Order::Keep`]), has not all of it, and cannot get it; or had it for the result cache,
    /// and has let go of it.
    CannotKeep {
        blob: BlobId,
        /// For people; at most [`crate::limit::REFUSAL_BYTES_MAX`] long.
        why: String,
    },
    /// Somebody has sent other bytes than those of this blob. Said once for each fetch that notices.
    SentWrong { node: Node, blob: BlobId },
    /// What tasks that run here say to people; at most [`crate::wire::note::NOTES_MAX`]. Not said again.
    Said(Vec<Note>),
    /// Tasks that run here want to be told of these outcomes when they are there, whatever they do meanwhile: answered by an
    /// [`Order::Give`] each. At most [`crate::limit::WATCHED_MAX`]; said again until the answer has come.
    Watch {
        /// Whose executor it is.
        owner: String,
        of: Vec<Awaited>,
    },
    /// A task that runs here looks whether an outcome is there, and goes on: answered by [`Order::Give`] or
    /// [`Order::NotYet`]. Not said again.
    Look {
        /// Whose executor it is.
        owner: String,
        of: Awaited,
    },
    /// For the history. Not said again.
    Observed(AttemptId, Observation),
}

/// What a task has called at once: a batch of one task, or of many that it alone reads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChildCall {
    /// The calling task.
    pub parent: TaskId,
    pub attempt: AttemptId,
    /// The id of the call's batch, which follows from its parent and itself.
    pub batch: BatchId,
    /// `n_jobs` is that of all batches of its parent that have the same number here.
    pub call: u32,
    /// Function, policy, environment.
    pub spec: Arc<BatchSpec>,
    /// The context of `map_with`, or nothing.
    pub context: Bulk,
    /// How many tasks it has.
    pub tasks: u32,
    /// The argument segment.
    pub segment: Bulk,
    /// Which tasks it names.
    pub mentions: Vec<Mention>,
    /// Arrays on which its arguments and its context hold handles, and whether the caller's worker has all of each.
    pub arrays: Vec<(BlobRef, bool)>,
}

impl ChildCall {
    /// What its head takes in a message for each thing that it names, besides what all have.
    pub const fn named_bytes(&self) -> usize {
        Mention::BYTES * self.mentions.len() + (BlobRef::LEN + 2) * self.arrays.len()
    }
}

impl Carries for ChildCall {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        visit(&mut self.context);
        visit(&mut self.segment);
    }
}

/// A worker's introduction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Registration {
    pub worker: WorkerId,
    /// This start of its daemon.
    pub boot: BootId,
    /// For people: the host's name.
    pub name: String,
    /// What it has.
    pub resources: Resources,
    /// What it can run.
    pub platform: Platform,
    /// Whether it is draining.
    pub draining: bool,
    /// Everything it holds.
    pub held: Vec<Held>,
    /// Its chunk store.
    pub depot: Box<Depot>,
}

/// A worker's chunk store, as others need to know it. Empty: it has none that others could use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Depot {
    /// The name in the worker's certificate. The coordinator that takes the registration writes it in,
    /// whatever stood there.
    pub node: String,
    /// Where its bulk endpoint may be dialled: at most [`crate::wire::data::ADDRESSES_MAX`].
    pub addresses: Vec<SocketAddr>,
    /// Which blobs it holds, and whether all of each: those last used first, at most
    /// [`crate::limit::WORKER_BLOBS_MAX`].
    pub blobs: Vec<(BlobRef, bool)>,
    /// Batches of whose tasks it keeps results: it is told of each when it is over ([`Order::Forget`]). At
    /// most [`crate::limit::WORKER_RESULTS_MAX`].
    pub results: Vec<BatchId>,
}

/// A range that a worker holds, or part of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub attempt: AttemptId,
    pub batch: BatchId,
    /// Tasks that are waiting or running.
    pub open: Vec<TaskRange>,
    /// Whether any of them is with an executor.
    pub running: bool,
    /// Tasks whose outcome was reported and is not known to be committed.
    pub owed: Vec<TaskRange>,
    /// Of the open tasks, those that wait for the outcomes of others.
    pub blocked: Vec<Blocked>,
    /// For how long it has held it, in microseconds; 0 where it only owes.
    pub since_us: u64,
}

/// A task that has begun and waits for the outcomes of others: it occupies no slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocked {
    /// Its place in the batch.
    pub index: u32,
    /// For what it waits, at most [`crate::limit::BLOCKED_ON_MAX`]: each is answered by an [`Order::Give`], also if one
    /// would do.
    pub on: Vec<Awaited>,
    /// For how long it has waited, in microseconds.
    pub since_us: u64,
}

/// Part of an attempt is over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Ended {
    pub attempt: AttemptId,
    pub batch: BatchId,
    pub range: TaskRange,
    pub how: How,
}

/// How tasks of an attempt ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum How {
    /// They ran.
    Ran {
        /// Their outcome segment.
        segment: Bulk,
        /// How long they ran, together, in microseconds.
        run_us: u64,
        /// Which of their results name which tasks.
        mentions: Vec<Mention>,
    },
    /// Not an end: the one task in `range` waits for the outcomes of others, and occupies nothing until it
    /// says that it goes on. What was not started of its range comes back apart.
    Blocked {
        on: Vec<Awaited>,
        /// How long it ran before that, if it is known, in microseconds.
        run_us: Option<u64>,
    },
    /// Not an end: the one task in `range` goes on.
    Resumed,
    /// They were not started and are given back.
    Returned,
    /// They were cancelled, as the leader had asked.
    Cancelled,
    /// The one task in `range` killed its executor.
    Killed {
        /// How the executor died.
        cause: Cause,
    },
    /// They were with an executor that died, and did not kill it or nobody knows.
    Bystander,
    /// They had begun in an executor that died of another task, and may run twice.
    Interrupted,
    /// They cannot run on this worker.
    Refused { cause: Cause },
}

impl FromWorker {
    /// Joins the parts of an inventory, in order, of which `parts` has those before; `None`: more will come.
    pub fn joined(mut self, parts: &mut Vec<Held>) -> Option<Self> {
        match &mut self {
            Self::Held(part) => {
                parts.append(part);
                return None;
            }
            Self::Register(Registration { held, .. }) | Self::Heartbeat { held, .. } => {
                parts.append(held);
                *held = core::mem::take(parts);
            }
            _ => {}
        }
        Some(self)
    }
}

impl Held {
    /// The most that it takes in a message.
    pub fn bytes(&self) -> usize {
        let on: usize = self.blocked.iter().map(|blocked| blocked.on.len()).sum();
        let ranges = self.open.len() + self.owed.len() + 2 * self.blocked.len();
        64 + 10 * ranges + Awaited::BYTES * on
    }
}

impl Carries for FromWorker {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Report { ended, .. } => ended.iter_mut().for_each(|ended| ended.each_bulk(visit)),
            Self::Register(_)
            | Self::Heartbeat { .. }
            | Self::Held(_)
            | Self::WantProgram { .. }
            | Self::Draining
            | Self::WantBlob { .. }
            | Self::Cancel { .. }
            | Self::CancelJob { .. }
            | Self::CannotKeep { .. }
            | Self::SentWrong { .. }
            | Self::Said(_)
            | Self::Observed(..)
            | Self::Look { .. }
            | Self::Watch { .. }
            | Self::HaveBlobs { .. } => {}
            Self::Submit(children) => {
                children.iter_mut().for_each(|child| child.each_bulk(visit));
            }
        }
    }
}

impl Ended {
    /// What it counts in a message: the bytes of outcomes, and four times those of the tasks that it names, because a
    /// bundle's head may be a fourth of its bulk.
    pub fn bytes(&self) -> usize {
        match &self.how {
            How::Ran { segment, mentions, .. } => {
                segment.bytes.len() + 4 * Mention::BYTES * mentions.len()
            }
            How::Blocked { on, .. } => 4 * Awaited::BYTES * on.len(),
            How::Returned
            | How::Resumed
            | How::Cancelled
            | How::Killed { .. }
            | How::Bystander
            | How::Interrupted
            | How::Refused { .. } => 0,
        }
    }
}

impl Carries for Ended {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match &mut self.how {
            How::Ran { segment, .. } => visit(segment),
            How::Returned
            | How::Blocked { .. }
            | How::Resumed
            | How::Cancelled
            | How::Killed { .. }
            | How::Bystander
            | How::Interrupted
            | How::Refused { .. } => {}
        }
    }
}

/// What a coordinator says to a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToWorker {
    /// The leader of `term` has taken the registration.
    Registered {
        /// Its term; a message of a lower one than the highest seen is refused.
        term: Term,
    },
    /// Who leads now. Sent by every coordinator, whenever it learns of a change.
    Leader {
        /// Since which term.
        term: Term,
        leader: CoordinatorId,
    },
    /// The leader's numbered orders.
    Orders {
        /// The leader's term.
        term: Term,
        /// Number of this message in the registration.
        number: u64,
        /// In order.
        orders: Vec<Order>,
    },
    /// A piece of a program.
    ProgramPiece { program: ProgramId, piece: Piece, bytes: Bulk },
    /// No coordinator has this program's bytes any more.
    ProgramUnknown { program: ProgramId },
    /// Somebody who cannot dial this worker wants what it has: dial it, it will ask on that connection.
    Wanted {
        /// Who, and where it is.
        by: Holder,
    },
    /// Who has chunks of a blob, or will soon: the answer to [`FromWorker::WantBlob`].
    Holders {
        blob: BlobId,
        /// Who, and whether they have all of it, as far as is known; at most
        /// [`crate::limit::HOLDERS_NAMED_MAX`]. None: nobody has it.
        holders: Vec<(Holder, bool)>,
    },
    /// Nobody has all of this blob: it was a file in place, which was changed. Whoever lacks chunks of it waits in vain.
    SourceChanged {
        blob: BlobId,
        /// Where the file is, with its program.
        path: String,
    },
    /// Whose certificates are not believed any more: all when it has registered, then each that is new.
    Revoked(Vec<Revoked>),
    /// Who the coordinators are. Sent by every coordinator, first and whenever that changes.
    Members(Members),
}

/// In [`Order::Retract`]: everything that is not started, be the range of fixed length or not.
pub const ALL_TASKS: u32 = u32::MAX;

/// One thing that a worker is to do.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Ranges of this batch will follow: what they share.
    Batch(Box<Shared>),
    /// Run these tasks.
    Run(Run),
    /// Give back up to `tasks` tasks from the end of an attempt, of those not started.
    Retract {
        attempt: AttemptId,
        /// At most how many, and never part of a range of fixed length; [`ALL_TASKS`]: whatever is not
        /// started.
        tasks: u32,
    },
    /// Stop an attempt, the running task too.
    Cancel { attempt: AttemptId },
    /// The outcome of these tasks is committed, or another attempt's was: they are owed no more.
    Committed { attempt: AttemptId, range: TaskRange },
    /// No range of this batch will follow.
    Forget { batch: BatchId },
    /// An outcome that blocked tasks wait for.
    Give {
        /// Whose executors may have it; `None`: it says that nobody knows that task.
        owner: Option<String>,
        /// The answer.
        given: Given,
    },
    /// This batch, which a task here has submitted, is committed, or never can be.
    Opened {
        batch: BatchId,
        /// In which attempt: another one that submits the same is answered for itself.
        attempt: AttemptId,
    },
    /// Have all of these blobs, from others if need be, and keep them until [`Order::LetGo`]. Said again by each
    /// leader and after each registration: what is not said again for [`crate::limit::KEEP_GRACE_MS`] may go. At
    /// most [`crate::limit::BLOB_NEWS_MAX`] at a time.
    Keep {
        blobs: Vec<BlobRef>,
        /// The last that is said counts.
        needed_by: NeededBy,
    },
    /// These need not be kept any more.
    LetGo { blobs: Vec<BlobId> },
    /// Nobody will ask for the results of these tasks.
    Fetched { batch: BatchId, tasks: Vec<TaskRange> },
    /// An outcome that a task looks for is not there: [`FromWorker::Look`].
    NotYet { of: Awaited },
}

/// For whom a worker keeps a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NeededBy {
    /// A program that is there, or calls of tasks.
    Session,
    /// A job that goes on without its program, perhaps among others: it is written through to the disk, and is kept
    /// when the worker starts again.
    Job(JobId),
    /// The result cache alone: it goes where the store has no other room ([`FromWorker::CannotKeep`]), and takes none
    /// from others that do.
    Cache,
}

/// What the tasks of a batch share, as a worker needs it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Shared {
    pub batch: BatchId,
    pub job: JobId,
    /// Whose it is: executors are never shared between owners.
    pub owner: String,
    pub program: Program,
    /// Functions, policy, environment.
    pub spec: Arc<BatchSpec>,
    /// The context of `map_with`; empty when there is none.
    pub context: Bulk,
    /// Whether others may depend on its tasks: those without a value say of which call they are.
    pub kept: bool,
}

/// Tasks to run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// As which attempt.
    pub attempt: AttemptId,
    pub batch: BatchId,
    pub range: TaskRange,
    /// Argument segments that together hold just these tasks, in order.
    pub segments: Vec<Bulk>,
    /// Threads that take these tasks from one another: 1, or more where the batch prefers threads.
    pub threads: u16,
    /// Whether to run them in an executor of their own, one at a time: one of them is suspected of
    /// having killed an executor that ran others at the same time.
    pub alone: bool,
    /// Whether each of its tasks but the first takes the value of the one before it: they run one after the other in
    /// one executor, as long as there are values.
    pub chained: bool,
    /// Nanoseconds that one of these tasks is expected to take, if anything is known.
    pub task_ns: Option<u64>,
    /// The outcomes of which their arguments are made.
    pub given: Vec<Given>,
    /// Of its tasks, in order, what they have to know of their earlier tries.
    pub earlier: Vec<Earlier>,
    /// Where a deadline ends these tasks: from which task on in how many milliseconds, in order.
    pub ends: Vec<(u32, u64)>,
}

impl Carries for ToWorker {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Orders { orders, .. } => orders.iter_mut().for_each(|order| match order {
                Order::Batch(shared) => visit(&mut shared.context),
                Order::Run(run) => {
                    run.segments.iter_mut().for_each(&mut *visit);
                    run.given.iter_mut().for_each(|given| visit(&mut given.outcome));
                }
                Order::Give { given, .. } => visit(&mut given.outcome),
                Order::Retract { .. }
                | Order::Cancel { .. }
                | Order::Committed { .. }
                | Order::Forget { .. }
                | Order::Opened { .. }
                | Order::Keep { .. }
                | Order::LetGo { .. }
                | Order::NotYet { .. }
                | Order::Fetched { .. } => {}
            }),
            Self::ProgramPiece { bytes, .. } => visit(bytes),
            Self::Registered { .. }
            | Self::Wanted { .. }
            | Self::Leader { .. }
            | Self::ProgramUnknown { .. }
            | Self::SourceChanged { .. }
            | Self::Revoked(_)
            | Self::Members(_)
            | Self::Holders { .. } => {}
        }
    }
}
