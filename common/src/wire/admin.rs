//! Command line ↔ coordinator: an operator's queries and commands. Each request gets one reply.

mod inspect;
mod protocol_18;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::bulk::{Bulk, HasBulk};
use crate::caching::{CacheRequest, CacheResponse};
use crate::id::{BatchId, BlobId, CoordinatorId, JobId, TaskId, Term, TokenId, WorkerId};
use crate::range::TaskRange;
use crate::resources::Resources;
use crate::role::Role;
use crate::trust::{IssuedIdentity, Token, TrustChange};
use crate::wire::history::{HistoryPage, LiveJob, Summaries, Summary};
use crate::wire::members::Members;
use crate::wire::note::Note;
use crate::wire::record::{Moment, Page};
use crate::wire::report::Report;
use crate::wire::usage::{RunningTasks, Usage};

pub use inspect::{InspectRequest, InspectResponse, WorkerDetails};

/// An operator's request, or a user's about their own jobs. Only the leader answers, unless a
/// variant says otherwise.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// The status of the cluster: its coordinators, workers and task totals.
    Status,
    /// All jobs.
    Jobs,
    /// One job with its batches.
    Job(JobId),
    /// Why a task is not running, or how it ended.
    Explain(TaskId),
    /// Cancels a job.
    CancelJob(JobId),
    /// Cancels a batch.
    CancelBatch(BatchId),
    /// Cancels one task.
    CancelTask(TaskId),
    /// Cancels all tasks of a job that belong to the named group.
    CancelGroup(JobId, String),
    /// The blobs that have a known holder.
    Blobs,
    /// One page of a job's record of attempts.
    AttemptRecord {
        job: JobId,
        /// 0 for the first page, then [`Page::next_page`].
        cursor: u64,
    },
    /// The latest log lines and the progress of a job's tasks.
    LogsAndProgress(JobId),
    /// A request to the result cache.
    Cache(CacheRequest),
    /// The status of the asked coordinator itself. Any coordinator answers.
    NodeStatus,
    /// Adds or removes a token, or revokes an identity.
    ChangeTrust(TrustChange),
    /// The join tokens.
    Tokens,
    /// The identities that are connected, have joined with a token, or are revoked.
    Identities,
    /// The asked coordinator's list of members. Any coordinator answers.
    Members,
    /// Takes the next step of a membership change. The caller repeats it until the change is done.
    ChangeMembers(MemberChange),
    /// Summaries of the jobs that the leader still has.
    RunningJobs,
    /// The live state of a job that the leader still has. The leader first flushes its observations
    /// to the history.
    LiveJob(JobId),
    /// Summaries of finished jobs.
    FinishedJobs,
    /// One excerpt of a job's history.
    History {
        job: JobId,
        /// 0 for the first excerpt, then [`HistoryPage::next_page`].
        cursor: u64,
    },
    /// The URL of the asked coordinator's dashboard. Any coordinator answers.
    Dashboard {
        /// Whether the URL should include a one-time login.
        include_login: bool,
    },
    /// The batches whose ids have this prefix.
    Batches(BatchPrefix),
    /// Cancels neighbouring tasks.
    CancelTasks(BatchId, TaskRange),
    /// The CPU and memory usage of workers and functions.
    Usage,
    /// The running tasks of a job.
    Tasks {
        job: JobId,
        /// Whether workers should capture the tasks' stacks. The stacks appear in later responses.
        capture_stacks: bool,
    },
    /// Protocol 18's form of [`InspectRequest::pool_resources`].
    Demand(Resources),
    /// Announces the end of the cluster to pools, and to workers with an idle timeout.
    DismissWorkers,
    /// Passes [`ToWorker::Drain`](super::worker::ToWorker::Drain) on. The caller repeats it until
    /// it is done.
    Drain { worker: WorkerId, immediately: bool },
    /// Protocol 18's form of [`InspectRequest::workers`], which gives only their paths.
    PathModes,
    /// Like [`Self::Demand`], for workers with this CPU architecture.
    DemandForArch { worker_resources: Resources, arch: String },
    /// The facts about the cluster that its fields select. New facts are added here.
    Inspect(InspectRequest),
}

/// The first bytes of a batch's id, by which people name it.
pub type BatchPrefix = [u8; 4];

/// A membership change: adds a coordinator, removes one, or replaces one with another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChange {
    /// The coordinator to add, and its address.
    pub add: Option<(CoordinatorId, String)>,
    /// The coordinator to remove.
    pub remove: Option<CoordinatorId>,
}

/// The reply to a [`AdminRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AdminResponse {
    /// To [`AdminRequest::Status`].
    Status(Status),
    /// To [`AdminRequest::Jobs`].
    Jobs(Jobs),
    /// To [`AdminRequest::Job`].
    Job(JobView),
    /// To [`AdminRequest::Explain`]: lines of text, the most general first.
    Explanation(Vec<String>),
    /// The command was carried out, or had nothing to change.
    Done(String),
    /// The subject of the request was not found. The text says what and why.
    NotFound(String),
    /// This coordinator is not the leader.
    NotLeader {
        /// The leader to ask instead, if known.
        leader: Option<CoordinatorId>,
    },
    /// To [`AdminRequest::Blobs`].
    Blobs(Blobs),
    /// To [`AdminRequest::Record`].
    AttemptRecord(Box<Page>),
    /// To [`AdminRequest::Notes`].
    LogsAndProgress(NotesView),
    /// To [`AdminRequest::Cache`].
    Cache(CacheResponse),
    /// To [`AdminRequest::NodeStatus`].
    NodeStatus(NodeStatusView),
    /// The request was understood and refused. The text says why.
    Refused(String),
    /// To [`AdminRequest::Tokens`].
    Tokens(Vec<(TokenId, Token)>),
    /// To [`AdminRequest::Identities`].
    Identities(Identities),
    /// To [`AdminRequest::Members`].
    Members(Members),
    /// One step was taken and more remain. The text describes the step.
    InProgress(String),
    /// The next step needs a node that does not answer yet. The text names it and says what to do.
    WaitingForNode(String),
    /// To [`AdminRequest::RunningJobs`] and [`AdminRequest::FinishedJobs`].
    Summaries(Summaries),
    /// To [`AdminRequest::LiveJob`].
    LiveJob(Box<LiveJob>),
    /// To [`AdminRequest::History`].
    History(Box<HistoryPage>),
    /// To [`AdminRequest::Dashboard`]. `link` is `None` if the coordinator serves no dashboard.
    Dashboard { coordinator: CoordinatorId, url: Option<String> },
    /// To [`AdminRequest::Batches`].
    Batches(Vec<BatchId>),
    /// A response with the report of each of its summaries. This form is used only on the wire: see
    /// [`Self::attach_reports`].
    WithReports(SummaryResponse, Vec<Report>),
    /// To [`AdminRequest::Usage`].
    Usage(Usage),
    /// To [`AdminRequest::Tasks`].
    Tasks(RunningTasks),
    /// To [`AdminRequest::Demand`]. `None` after [`AdminRequest::DismissWorkers`].
    Demand(Option<Demand>),
    /// To [`AdminRequest::Paths`]. A worker that has not said it is left out.
    PathModes(Vec<(WorkerId, super::measurement::PathMode)>),
    /// To [`AdminRequest::Inspect`].
    Inspect(InspectResponse),
}

/// The waiting work that more workers of one kind could run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// Number of tasks that could start on such workers now.
    pub tasks: u64,
    /// Number of workers that these tasks would fill, rounded up.
    pub workers: u64,
    /// The resources of one waiting task that fits neither this kind of worker nor any connected
    /// worker.
    pub unmet: Option<Resources>,
}

/// The responses that have summaries.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SummaryResponse {
    Summaries(Summaries),
    Live(Box<LiveJob>),
    History(Box<HistoryPage>),
}

impl SummaryResponse {
    fn summaries(&mut self) -> &mut [Summary] {
        match self {
            Self::Summaries(all) => &mut all.jobs,
            Self::Live(live) => core::slice::from_mut(&mut live.summary),
            Self::History(excerpt) => excerpt.summary.as_mut_slice(),
        }
    }
}

impl AdminResponse {
    /// Converts the response to its wire form. Reports travel beside their summaries, because the
    /// encoding of a summary has no field for them.
    #[must_use]
    pub fn attach_reports(self) -> Self {
        let mut response = match self {
            Self::Summaries(all) => SummaryResponse::Summaries(all),
            Self::LiveJob(live) => SummaryResponse::Live(live),
            Self::History(excerpt) => SummaryResponse::History(excerpt),
            response => return response,
        };
        let reports = response.summaries().iter_mut().map(|job| core::mem::take(&mut job.report));
        let reports = reports.collect();
        Self::WithReports(response, reports)
    }

    /// Undoes [`Self::attach_reports`].
    #[must_use]
    pub fn merge_reports(self) -> Self {
        let Self::WithReports(mut response, reports) = self else { return self };
        for (job, report) in response.summaries().iter_mut().zip(reports) {
            job.report = report;
        }
        match response {
            SummaryResponse::Summaries(all) => Self::Summaries(all),
            SummaryResponse::Live(live) => Self::LiveJob(live),
            SummaryResponse::History(excerpt) => Self::History(excerpt),
        }
    }

    /// The job, if this is the response to [`AdminRequest::LiveJob`] and the leader has it.
    pub fn into_live_job(self) -> Option<LiveJob> {
        match self {
            Self::LiveJob(live) => Some(*live),
            _ => None,
        }
    }
}

/// The identities known to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identities {
    /// Sorted by name; at most [`crate::trust::IDENTITIES_SHOWN_MAX`].
    pub identities: Vec<IdentityView>,
    /// Number of identities left out.
    pub omitted: u64,
}

/// One identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityView {
    /// The name in its certificates.
    pub name: String,
    /// Known only if it is connected or has joined with a token.
    pub role: Option<Role>,
    /// The certificate issued for a token. The cluster does not know those that `allhands init`
    /// issues.
    pub issued: Option<IssuedIdentity>,
    pub is_connected: bool,
    pub is_revoked: bool,
}

/// A coordinator's view of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatusView {
    pub coordinator: CoordinatorId,
    /// The leader that it hears from; its own id if it leads.
    pub leader: Option<CoordinatorId>,
    /// Whether its log has every entry that it ever acknowledged. False while it recovers from a
    /// lost directory.
    pub is_log_complete: bool,
}

/// Most tasks in [`NotesView::progress`].
pub const PROGRESS_SHOWN_MAX: usize = 1000;

/// Log lines and progress of a job's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotesView {
    /// The time of the request.
    pub now: Moment,
    /// The latest lines, oldest first, each with the time at which the leader received it. Contains
    /// no progress notes.
    pub lines: Vec<(Moment, Note)>,
    /// Number of older lines that were dropped.
    pub dropped_lines: u64,
    /// `(task, done, total)` of running tasks that have reported progress. At most
    /// [`PROGRESS_SHOWN_MAX`].
    pub progress: Vec<(TaskId, u64, u64)>,
}

/// The blobs that have a known holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blobs {
    /// Sorted by id; at most [`BLOBS_SHOWN_MAX`].
    pub blobs: Vec<BlobView>,
    /// Number of blobs left out.
    pub omitted: u64,
}

/// Most blobs in one [`AdminResponse::Blobs`]. With 8 names of 32 bytes each, they fill half a
/// message.
pub const BLOBS_SHOWN_MAX: usize = 1024;

/// Most worker names, and most client names, in one [`BlobView`].
pub const HOLDER_NAMES_SHOWN_MAX: usize = 8;

/// The names in a [`BlobView`] are truncated to this length.
pub const HOLDER_NAME_BYTES_MAX: usize = 48;

/// One blob and its holders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobView {
    pub blob: BlobId,
    /// Some of the workers that hold it: the certificate name, and whether the copy is complete.
    pub workers: Vec<(String, bool)>,
    /// How many workers hold it.
    pub workers_count: u32,
    /// The owners of some of the sessions that offer it.
    pub clients: Vec<String>,
    /// How many sessions offer it.
    pub clients_count: u32,
    /// How many workers want it.
    pub wanted_by: u32,
    pub bytes: u64,
    /// How many sessions have handles on it. Such a session offers it, or has workers keep it.
    pub handles: u32,
    /// How many workers were told to keep it, for a session, a cached result or a detached job.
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
    /// Number of unfinished jobs.
    pub jobs: u32,
    /// Number of waiting tasks.
    pub pending: u64,
    /// Number of tasks assigned to workers.
    pub running: u64,
    /// Free slots on workers that accept tasks.
    pub idle_slots: u32,
    /// The protocol version that all coordinators speak.
    pub protocol: u16,
}

/// A coordinator as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorView {
    pub coordinator: CoordinatorId,
    /// Its address in the membership list.
    pub address: String,
    /// Time since the leader last heard from it. `None` if it never did, and for the leader itself.
    pub since_contact_ms: Option<u64>,
    /// How many log entries it lacks, if known.
    pub entries_behind: Option<u64>,
}

/// How a worker was lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoss {
    pub ago_ms: u64,
    /// Whether it fell silent while its connection was still open.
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
    /// Whether it has stopped accepting tasks.
    pub draining: bool,
    /// Its total resources.
    pub resources: Resources,
    /// Number of tasks assigned to it.
    pub tasks: u64,
    /// Why it is passed over: see [`WorkerDetails::into_refusal`].
    pub refusal_reason: Option<String>,
    /// Set if it was lost. Its tasks have then gone to other workers.
    pub lost: Option<WorkerLoss>,
}

impl WorkerView {
    /// The worker's state as one word.
    pub const fn state(&self) -> &'static str {
        match (self.present, self.draining) {
            _ if self.lost.is_some() => "lost",
            (false, _) => "absent",
            (true, true) => "draining",
            (true, false) => "ready",
        }
    }
}

/// Most jobs in [`Jobs`]. At 300 bytes each, they fill a third of a reply.
pub const JOBS_SHOWN_MAX: usize = 1000;

/// Most batches in [`JobView`]. At 200 bytes each, they fill a fifth of a reply.
pub const BATCHES_SHOWN_MAX: usize = 1000;

/// Names of jobs, owners and batches are truncated to this length.
pub const TEXT_SHOWN_BYTES_MAX: usize = 128;

/// Truncates a name to [`TEXT_SHOWN_BYTES_MAX`].
pub fn truncate_name(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_SHOWN_BYTES_MAX)].into()
}

/// All jobs at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Jobs {
    /// The latest jobs, sorted by id; at most [`JOBS_SHOWN_MAX`].
    pub jobs: Vec<JobSummary>,
    /// Number of older jobs left out.
    pub omitted: u64,
}

/// A job at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobSummary {
    pub job: JobId,
    /// Display name.
    pub name: String,
    /// The name in the certificate that opened it.
    pub owner: String,
    /// Number of its batches that are not yet forgotten.
    pub batches: u64,
    /// Tasks of those batches so far.
    pub tasks: u64,
    /// Tasks that have ended.
    pub ended: u64,
    /// Tasks that have ended without a value.
    pub failed: u64,
    /// Tasks assigned to workers.
    pub running: u64,
    /// Executions, and calls made by tasks, that have not ended.
    pub open_executions: u64,
}

/// A job with its batches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    pub summary: JobSummary,
    /// At most [`BATCHES_SHOWN_MAX`]: unfinished batches first, then in order of arrival.
    pub batches: Vec<BatchView>,
    /// Number of batches left out.
    pub omitted: u64,
}

/// A batch at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BatchView {
    pub batch: BatchId,
    /// Display name.
    pub name: String,
    /// The group of its tasks.
    pub group: Option<String>,
    /// Tasks so far.
    pub tasks: u32,
    /// Whether `tasks` is final.
    pub sealed: bool,
    /// Tasks that ended.
    pub ended: u32,
    /// Tasks that ended without a value.
    pub failed: u32,
    /// Tasks assigned to workers.
    pub running: u32,
    /// Whether it was cancelled or has failed.
    pub stopped: bool,
}

impl HasBulk for AdminRequest {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}

impl HasBulk for AdminResponse {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::wire::report::Exit;

    #[test]
    fn job_listing_keeps_exit_status_and_task_total_on_a_link() {
        let report = Report { total_tasks: Some(7), exit: Some(Exit::Interrupted), ..Report::default() };
        let jobs = alloc::vec![Summary::default(), Summary { report, ..Summary::default() }];
        let response = AdminResponse::Summaries(Summaries { jobs, omitted: 0 });
        let mut bytes = Vec::new();
        codec::encode(&response.clone().attach_reports(), &mut bytes).unwrap();
        assert_eq!(codec::decode::<AdminResponse>(&bytes).unwrap().merge_reports(), response);
    }
}
