//! Command line ↔ coordinator: questions, and the few orders of an operator. One request, one reply.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::bulk::{Bulk, Carries};
use crate::caching::{CacheAnswer, CacheQuestion};
use crate::id::{BatchId, BlobId, CoordinatorId, JobId, TaskId, Term, TokenId, WorkerId};
use crate::resources::Resources;
use crate::role::Role;
use crate::trust::{Change, Issued, Token};
use crate::wire::history::{Excerpt, Live, Summaries};
use crate::wire::members::Members;
use crate::wire::note::Note;
use crate::wire::record::{Moment, Page};

/// What an operator asks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Question {
    /// Coordinators, workers, totals.
    Status,
    /// All jobs.
    Jobs,
    /// One job with its batches.
    Job(JobId),
    /// Why a task is not running, or what became of it.
    Explain(TaskId),
    /// End a job.
    CancelJob(JobId),
    /// End a batch.
    CancelBatch(BatchId),
    /// End one task.
    CancelTask(TaskId),
    /// End all tasks of a job that are of a group.
    CancelGroup(JobId, String),
    /// Blobs of which the leader knows a holder.
    Blobs,
    /// What has happened to the tasks of a job.
    Record {
        job: JobId,
        /// Where the page begins: 0, or what the page before says.
        from: u64,
    },
    /// What the tasks of a job say: their last lines, and how far they are.
    Said(JobId),
    /// Of the result cache.
    Cache(CacheQuestion),
    /// How the coordinator that is asked takes part, whoever leads.
    Own,
    /// Change who may come in.
    Trust(Change),
    /// Tokens for joining.
    Tokens,
    /// Who is connected, has joined with a token, or is revoked.
    Identities,
    /// Who the coordinators are, as the one that is asked knows it, whoever leads.
    Members,
    /// Take the next step of a change of the coordinators. To be asked again until it is done.
    ChangeMembers(MemberChange),
    /// The jobs that the leader has, with all that they have done so far.
    Running,
    /// One of them. The leader hands what it has observed to the history first.
    Live(JobId),
    /// The jobs that are over.
    Over,
    /// What the history has of a job.
    History {
        job: JobId,
        /// Where the excerpt begins: 0, or what the one before says.
        from: u64,
    },
    /// Where the coordinator that is asked serves its pages, whoever leads.
    Dashboard {
        /// Whether the link is to log in whoever asks, once.
        login: bool,
    },
}

/// A change of who the coordinators are: one comes, one goes, or one takes the place of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChange {
    /// Who comes, and where it is reached.
    pub add: Option<(CoordinatorId, String)>,
    /// Who goes.
    pub remove: Option<CoordinatorId>,
}

/// The answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// To [`Question::Status`].
    Status(Status),
    /// To [`Question::Jobs`].
    Jobs(Jobs),
    /// To [`Question::Job`].
    Job(JobView),
    /// To [`Question::Explain`]: lines for people, from the general to the particular.
    Explanation(Vec<String>),
    /// Done, or already so.
    Done(String),
    /// Not to be had: what and why.
    Unknown(String),
    /// This coordinator does not lead; ask there.
    NotLeader {
        /// The leader, where one is known.
        leader: Option<CoordinatorId>,
    },
    /// To [`Question::Blobs`].
    Blobs(Blobs),
    /// To [`Question::Record`].
    Record(Box<Page>),
    /// To [`Question::Said`].
    Said(SaidView),
    /// To [`Question::Cache`].
    Cache(CacheAnswer),
    /// To [`Question::Own`].
    Own(OwnView),
    /// It was understood, and is not done: why.
    Refused(String),
    /// To [`Question::Tokens`].
    Tokens(Vec<(TokenId, Token)>),
    /// To [`Question::Identities`].
    Identities(Identities),
    /// To [`Question::Members`].
    Members(Members),
    /// A step of what was asked for is taken, and more are to come: what is being done.
    Underway(String),
    /// The next step needs somebody who does not answer: who, and what to do. He may be there in a moment.
    Awaits(String),
    /// To [`Question::Running`] and [`Question::Over`].
    Summaries(Summaries),
    /// To [`Question::Live`].
    Live(Box<Live>),
    /// To [`Question::History`].
    History(Box<Excerpt>),
    /// To [`Question::Dashboard`]: no link if it serves no pages.
    Dashboard { coordinator: CoordinatorId, link: Option<String> },
}

impl Answer {
    /// The job, if this is the answer to [`Question::Live`] and the leader has it.
    pub fn into_live(self) -> Option<Live> {
        match self {
            Self::Live(live) => Some(*live),
            _ => None,
        }
    }
}

/// Everybody of whom the leader knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identities {
    /// By their names; at most [`crate::trust::IDENTITIES_SHOWN_MAX`].
    pub identities: Vec<IdentityView>,
    /// How many more there are.
    pub more: u64,
}

/// A name at a glance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityView {
    /// That in the certificates.
    pub name: String,
    /// What its holder is, if he is connected or has joined with a token.
    pub role: Option<Role>,
    /// What he has got for a token; `allhands init` tells nobody what it issues.
    pub issued: Option<Issued>,
    /// Whether he is there.
    pub is_connected: bool,
    /// Whether he is not let in any more.
    pub is_revoked: bool,
}

/// What a coordinator says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnView {
    pub coordinator: CoordinatorId,
    /// Whom it hears as the leader, or that it leads itself.
    pub leader: Option<CoordinatorId>,
    /// Whether its log has all that it has promised: one that lost its directory copies what the others have.
    pub whole: bool,
}

/// How many tasks' progress is shown.
pub const PROGRESS_SHOWN_MAX: usize = 1000;

/// What the tasks of a job say.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaidView {
    /// When this was asked.
    pub now: Moment,
    /// The last lines, oldest first, with when the leader heard each. Never progress.
    pub lines: Vec<(Moment, Note)>,
    /// How many older lines there were that are not known any more.
    pub forgotten: u64,
    /// Tasks that run and have said how far they are: how much is done of how much. At most
    /// [`PROGRESS_SHOWN_MAX`].
    pub progress: Vec<(TaskId, u64, u64)>,
}

/// Blobs of which the leader knows a holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blobs {
    /// In the order of their ids; at most [`BLOBS_SHOWN_MAX`].
    pub blobs: Vec<BlobView>,
    /// How many more there are.
    pub more: u64,
}

/// Blobs in one [`Answer::Blobs`]: with 8 names of 32 bytes each, half of what a message may have.
pub const BLOBS_SHOWN_MAX: usize = 1024;

/// Names of workers, and of clients, in one [`BlobView`].
pub const BLOB_NAMES_SHOWN_MAX: usize = 8;

/// Bytes of such a name that are shown.
pub const BLOB_NAME_BYTES_MAX: usize = 48;

/// A blob at a glance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobView {
    pub blob: BlobId,
    /// Workers that hold it, by the names in their certificates, and whether all of it; a few of them.
    pub workers: Vec<(String, bool)>,
    /// How many workers hold it.
    pub workers_count: u32,
    /// Owners of the sessions that offer it; a few of them.
    pub clients: Vec<String>,
    /// How many sessions offer it.
    pub clients_count: u32,
    /// How many workers want it.
    pub wanted_by: u32,
    /// How long it is.
    pub bytes: u64,
    /// How many sessions have handles on it: they offer it, or workers keep it for them.
    pub handles: u32,
    /// How many workers were told to keep it: for them, for a cached result, or for a job that goes on without its client.
    pub kept_by: u32,
}

/// The cluster at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The leader's term.
    pub term: Term,
    pub leader: CoordinatorId,
    /// All voters.
    pub coordinators: Vec<CoordinatorView>,
    /// All workers of the roster, and those that were lost lately.
    pub workers: Vec<WorkerView>,
    /// Jobs that are not over.
    pub jobs: u32,
    /// Tasks that wait.
    pub pending: u64,
    /// Tasks that are with a worker.
    pub running: u64,
    /// Slots of workers that take tasks, with nothing in them.
    pub idle_slots: u32,
    /// The protocol that all coordinators speak.
    pub protocol: u16,
}

/// A coordinator as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorView {
    pub coordinator: CoordinatorId,
    /// Where the cluster was told that it is.
    pub address: String,
    /// How long ago the leader has heard it; `None` if it never did, or for the leader itself.
    pub heard_ms: Option<u64>,
    /// How many entries of the log it lacks; `None` if that is not known.
    pub behind: Option<u64>,
}

/// How a worker was lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// How long ago.
    pub ago_ms: u64,
    /// Whether its connection stood, and it was silent all the same.
    pub silent: bool,
}

/// A worker at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    pub worker: WorkerId,
    /// Its host's name.
    pub name: String,
    /// Whether it is registered with this leader.
    pub present: bool,
    /// Whether it takes nothing new.
    pub draining: bool,
    /// What it has.
    pub resources: Resources,
    /// Tasks that it holds.
    pub tasks: u64,
    /// Why there is a program that it could not run, a moment ago: its disk is full, say.
    pub refuses: Option<String>,
    /// That it was lost; what it held has gone to others.
    pub lost: Option<Loss>,
}

impl WorkerView {
    /// How it stands, in a word.
    pub const fn state(&self) -> &'static str {
        match (self.present, self.draining) {
            _ if self.lost.is_some() => "lost",
            (false, _) => "absent",
            (true, true) => "draining",
            (true, false) => "ready",
        }
    }
}

/// Jobs that [`Jobs`] names, the latest: of 300 bytes each that is a third of a reply.
pub const JOBS_SHOWN_MAX: usize = 1000;

/// Batches that [`JobView`] names: of 200 bytes each that is a fifth of a reply.
pub const BATCHES_SHOWN_MAX: usize = 1000;

/// What is shown of a name of a job, an owner or a batch, in bytes.
pub const TEXT_SHOWN_BYTES_MAX: usize = 128;

/// As much of such a name as is shown.
pub fn shown(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_SHOWN_BYTES_MAX)].into()
}

/// All jobs at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Jobs {
    /// The latest, at most [`JOBS_SHOWN_MAX`], in the order of their ids.
    pub jobs: Vec<JobSummary>,
    /// How many there are before them.
    pub more: u64,
}

/// A job at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobSummary {
    pub job: JobId,
    /// For people.
    pub name: String,
    /// Whose certificate opened it.
    pub owner: String,
    /// Its batches that are not forgotten.
    pub batches: u64,
    /// Their tasks so far.
    pub tasks: u64,
    /// Of these, how many ended.
    pub ended: u64,
    /// Of these, without a value.
    pub failed: u64,
    /// Tasks that are with a worker.
    pub running: u64,
    /// Executions, and calls of tasks, that have not ended.
    pub open: u64,
}

/// A job with its batches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    /// At a glance.
    pub summary: JobSummary,
    /// At most [`BATCHES_SHOWN_MAX`], those that are not over first, then in the order of coming.
    pub batches: Vec<BatchView>,
    /// How many more there are.
    pub more: u64,
}

/// A batch at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BatchView {
    pub batch: BatchId,
    /// For people.
    pub name: String,
    /// The group that its tasks are of.
    pub group: Option<String>,
    /// Tasks so far.
    pub tasks: u32,
    /// Whether that is all.
    pub sealed: bool,
    /// Tasks that ended.
    pub ended: u32,
    /// Of these, without a value.
    pub failed: u32,
    /// Tasks that are with a worker.
    pub running: u32,
    /// Whether it was cancelled or has failed.
    pub stopped: bool,
}

impl Carries for Question {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}

impl Carries for Answer {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}
