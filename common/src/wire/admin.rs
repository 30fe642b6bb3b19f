//! Command line ↔ coordinator: an operator's queries and commands. Each request gets one reply.

mod inspect;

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
use crate::teams::TeamChange;
use crate::time::ClusterTime;
use crate::trust::{IssuedIdentity, Token, TrustChange};
use crate::wire::cache_transfer::{TransferRequest, TransferResponse};
use crate::wire::driver::DriverReport;
use crate::wire::history::{HistoryPage, LiveJob, Summaries, Summary};
use crate::wire::input::{InputPiece, InputRelay};
use crate::wire::members::Members;
use crate::wire::note::Note;
use crate::wire::record::{Moment, Page};
use crate::wire::report::Report;
use crate::wire::saves::{DriverOrders, ProgramPage};
use crate::wire::usage::{RunningTasks, Usage};

pub use inspect::{InspectRequest, InspectResponse, KeptJob, ProgramDetails, WorkerDetails};

/// A request from an operator, or from a user about their own jobs. Only the leader responds,
/// unless a variant says otherwise.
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
    /// The blobs that some worker or program is known to hold.
    Blobs,
    /// One page of a job's record of when and where its tasks ran.
    AttemptRecord {
        job: JobId,
        /// 0 for the first page, then [`Page::next_page`].
        cursor: u64,
    },
    /// The latest log lines and the progress of a job's tasks.
    LogsAndProgress(JobId),
    /// A request to the result cache. It covers a user's own results and those that their teams
    /// share, and all for an admin.
    Cache(CacheRequest),
    /// The status of the coordinator that receives the request, which need not be the leader.
    NodeStatus,
    /// Adds or removes a token, or revokes an identity.
    ChangeTrust(TrustChange),
    /// The join tokens.
    Tokens,
    /// The identities that are connected, have joined with a token, or are revoked.
    Identities,
    /// The membership list of the coordinator that receives the request, which need not be the
    /// leader.
    Members,
    /// Takes the next step of a membership change. The caller repeats the request until the change
    /// is done.
    ChangeMembers(MemberChange),
    /// Summaries of the jobs that are still in the leader's state.
    RunningJobs,
    /// The current state of a running job. The leader first writes its buffered events to the job's
    /// history.
    LiveJob(JobId),
    /// Summaries of finished jobs.
    FinishedJobs,
    /// One excerpt of a job's history.
    History {
        job: JobId,
        /// 0 for the first excerpt, then [`HistoryPage::next_page`].
        cursor: u64,
    },
    /// The dashboard URL of the coordinator that receives the request, which need not be the
    /// leader.
    Dashboard {
        /// Whether the URL should include a one-time login.
        include_login: bool,
    },
    /// The batches whose ids have this prefix.
    Batches(BatchPrefix),
    /// Cancels a range of tasks in a batch.
    CancelTasks(BatchId, TaskRange),
    /// The CPU and memory usage of workers and functions.
    Usage,
    /// The running tasks of a job.
    Tasks {
        job: JobId,
        /// Whether workers should capture the tasks' stacks. The stacks appear in later responses.
        capture_stacks: bool,
    },
    /// Retired, and kept for its position. See [`InspectRequest::pool_resources`].
    RetiredDemand,
    /// Announces that the cluster is shutting down. This concerns autoscaling pools, and workers
    /// that have an idle timeout.
    DismissWorkers,
    /// Has the leader send [`ToWorker::Drain`](super::worker::ToWorker::Drain) to a worker. The
    /// caller repeats the request until the worker has drained.
    Drain { worker: WorkerId, immediately: bool },
    /// Retired, and kept for its position. See [`InspectRequest::workers`].
    RetiredPathModes,
    /// Retired, and kept for its position. See [`InspectRequest::pool_arch`].
    RetiredDemandForArch,
    /// Requests the information that the [`InspectRequest`] selects. Add new queries there, instead
    /// of adding variants here.
    Inspect(InspectRequest),
    /// Like [`Self::Cache`], for the results of one owner. Only an admin may name another.
    CacheOfOwner { owner: String, request: CacheRequest },
    /// Turns the link into an HTTP connection to the dashboard of the coordinator that receives the
    /// request, which need not be the leader. Raw bytes follow the response.
    ForwardDashboard {
        /// Whether the response should include a one-time login.
        include_login: bool,
    },
    /// Exports or imports cached results. Only an admin may name another owner.
    TransferCache(TransferRequest),
    /// The command of 0.1.5 finds the leader with this request, and ignores what the response says.
    ReadOutput { job: JobId, from: u64 },
    /// Only a driver sends this. The response comes when the report is committed.
    ReportDriver(DriverReport),
    /// The output of a job's [driver](super::driver) from the printout `from` on, and its
    /// [saves](super::saves). The owner may ask the driver for a save that is at least as new as
    /// `wanted_as_of`.
    ReadProgram { job: JobId, from: u64, wanted_as_of: Option<ClusterTime> },
    /// Like [`Self::CancelJob`], with the time that the job's program may take to end.
    CancelProgram { job: JobId, grace_ms: u64 },
    /// Offers a piece of a program's [input](super::input), or only asks how far its driver is.
    OfferInput { job: JobId, piece: Option<InputPiece> },
    /// The owner has a finished program's output, and with `has_files` its files too. The caller
    /// repeats the request until it is done.
    MarkCollected { job: JobId, has_files: bool },
    /// Removes a finished detached job. The caller repeats the request until the job is not found.
    DiscardJob(JobId),
    /// Opens or closes a namespace of the cache. The caller repeats the request until it is done.
    ChangeTeam(TeamChange),
    /// Like [`Self::CacheOfOwner`], with the results that the teams of `member` share.
    CacheOfMember { member: String, request: CacheRequest },
}

/// The first bytes of a batch's id, which users type as a short id.
pub type BatchPrefix = [u8; 4];

/// A membership change: adds a coordinator, removes one, or replaces one with another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChange {
    /// The coordinator to add, and its address.
    pub add: Option<(CoordinatorId, String)>,
    /// The coordinator to remove.
    pub remove: Option<CoordinatorId>,
}

/// The response to an [`AdminRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AdminResponse {
    /// The response to [`AdminRequest::Status`].
    Status(Status),
    /// The response to [`AdminRequest::Jobs`].
    Jobs(Jobs),
    /// The response to [`AdminRequest::Job`].
    Job(JobView),
    /// The response to [`AdminRequest::Explain`]: lines of text, the most general first.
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
    /// The response to [`AdminRequest::Blobs`].
    Blobs(Blobs),
    /// The response to [`AdminRequest::AttemptRecord`].
    AttemptRecord(Box<Page>),
    /// The response to [`AdminRequest::LogsAndProgress`].
    LogsAndProgress(NotesView),
    /// The response to [`AdminRequest::Cache`].
    Cache(CacheResponse),
    /// The response to [`AdminRequest::NodeStatus`].
    NodeStatus(NodeStatusView),
    /// The request was understood and refused. The text says why.
    Refused(String),
    /// The response to [`AdminRequest::Tokens`].
    Tokens(Vec<(TokenId, Token)>),
    /// The response to [`AdminRequest::Identities`].
    Identities(Identities),
    /// The response to [`AdminRequest::Members`].
    Members(Members),
    /// One step of a multi-step command was taken, and more remain. The text describes the step.
    InProgress(String),
    /// The next step needs a node that is not responding yet. The text names the node and says what
    /// to do.
    WaitingForNode(String),
    /// The response to [`AdminRequest::RunningJobs`] and [`AdminRequest::FinishedJobs`].
    Summaries(Summaries),
    /// The response to [`AdminRequest::LiveJob`].
    LiveJob(Box<LiveJob>),
    /// The response to [`AdminRequest::History`].
    History(Box<HistoryPage>),
    /// The response to [`AdminRequest::Dashboard`]. `url` is `None` if the coordinator serves no
    /// dashboard.
    Dashboard { coordinator: CoordinatorId, url: Option<String> },
    /// The response to [`AdminRequest::Batches`].
    Batches(Vec<BatchId>),
    /// A response that contains job summaries, plus one [`Report`] for each summary. This form is
    /// used only on the wire: see [`Self::attach_reports`].
    WithReports(SummaryResponse, Vec<Report>),
    /// The response to [`AdminRequest::Usage`].
    Usage(Usage),
    /// The response to [`AdminRequest::Tasks`].
    Tasks(RunningTasks),
    /// Retired, and kept for its position. See [`InspectResponse::demand`].
    RetiredDemand,
    /// Retired, and kept for its position. See [`WorkerDetails::paths`].
    RetiredPathModes,
    /// The response to [`AdminRequest::Inspect`].
    Inspect(InspectResponse),
    /// The response to [`AdminRequest::ForwardDashboard`].
    ForwardingDashboard { login_path: Option<String> },
    /// The response to [`AdminRequest::TransferCache`].
    TransferCache(TransferResponse),
    /// Retired, and kept for its position. See [`Self::Program`].
    RetiredOutput,
    /// The response to [`AdminRequest::ReadProgram`].
    Program(Box<ProgramPage>),
    /// The response to [`DriverReport::Saves`].
    DriverOrders(Box<DriverOrders>),
    /// The response to [`AdminRequest::OfferInput`] and [`DriverReport::WantsInput`].
    Input(Box<InputRelay>),
    /// Like [`Self::DriverOrders`], for a driver whose spot machine is about to be taken back.
    DriverOrdersWithNotice(Box<DriverOrders>),
}

/// How much waiting work could run on additional workers with given resources.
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

/// The variants of [`AdminResponse`] that contain job summaries.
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
    /// Converts the response to its wire form. Each job summary's `report` moves into a separate
    /// list, because a summary's frozen encoding has no field for it.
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

    /// The job's state, if this is a successful response to [`AdminRequest::LiveJob`].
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

/// What the leader knows about one certificate name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityView {
    /// The name in the identity's certificates.
    pub name: String,
    /// The role, which is known only if the identity is connected or has joined with a token.
    pub role: Option<Role>,
    /// The certificate's details, if it was issued for a token. The cluster has no record of
    /// certificates from `allhands init`.
    pub issued: Option<IssuedIdentity>,
    pub is_connected: bool,
    pub is_revoked: bool,
}

/// A coordinator's view of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatusView {
    pub coordinator: CoordinatorId,
    /// The leader that this coordinator is in contact with, which may be itself.
    pub leader: Option<CoordinatorId>,
    /// Whether this coordinator's log has every entry that it ever acknowledged. False while it
    /// recovers from the loss of its data directory.
    pub is_log_complete: bool,
}

/// The maximum number of tasks in [`NotesView::progress`].
pub const PROGRESS_SHOWN_MAX: usize = 1000;

/// Log lines and progress of a job's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotesView {
    /// The time of the request.
    pub now: Moment,
    /// The latest log lines, oldest first, each with the time at which the leader received it.
    pub lines: Vec<(Moment, Note)>,
    /// Number of older lines that were dropped.
    pub dropped_lines: u64,
    /// `(task, done, total)` of running tasks that have reported progress. At most
    /// [`PROGRESS_SHOWN_MAX`].
    pub progress: Vec<(TaskId, u64, u64)>,
}

/// The blobs that some worker or program is known to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blobs {
    /// Sorted by id; at most [`BLOBS_SHOWN_MAX`].
    pub blobs: Vec<BlobView>,
    /// Number of blobs left out.
    pub omitted: u64,
}

/// The maximum number of blobs in one [`AdminResponse::Blobs`]. With 8 holder names of 32 bytes per
/// blob, they take half of the message size limit.
pub const BLOBS_SHOWN_MAX: usize = 1024;

/// A [`BlobView`] lists at most this many workers, and at most this many clients.
pub const HOLDER_NAMES_SHOWN_MAX: usize = 8;

/// The names in a [`BlobView`] are truncated to this length.
pub const HOLDER_NAME_BYTES_MAX: usize = 48;

/// One blob and its holders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobView {
    pub blob: BlobId,
    /// Some of the workers that hold the blob, each with its certificate name and whether its copy
    /// is complete.
    pub workers: Vec<(String, bool)>,
    /// How many workers hold the blob.
    pub workers_count: u32,
    /// The owners of some of the sessions from which workers can fetch the blob.
    pub clients: Vec<String>,
    /// The number of sessions from which workers can fetch the blob.
    pub clients_count: u32,
    /// How many workers have requested the blob.
    pub wanted_by: u32,
    pub bytes: u64,
    /// How many sessions have handles on the blob. Each either serves the blob itself, or pins it
    /// on workers.
    pub handles: u32,
    /// How many workers have the blob pinned, for a session, a cached result or a detached job.
    pub kept_by: u32,
}

/// The cluster at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The leader's term.
    pub term: Term,
    pub leader: CoordinatorId,
    /// The coordinators that vote in Raft elections.
    pub coordinators: Vec<CoordinatorView>,
    /// All known workers, including those that were lost recently.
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
    /// The coordinator's address in the membership list.
    pub address: String,
    /// The time since the leader last heard from this coordinator. `None` if there was no contact
    /// yet, or if this is the leader.
    pub since_contact_ms: Option<u64>,
    /// How many log entries this coordinator lags behind the leader, if known.
    pub entries_behind: Option<u64>,
}

/// How a worker was lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoss {
    pub ago_ms: u64,
    /// Whether the worker stopped responding while its connection was still open.
    pub silent: bool,
}

/// A worker at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    pub worker: WorkerId,
    /// The worker's host name.
    pub name: String,
    /// Whether the worker has registered with the current leader.
    pub present: bool,
    /// Whether the worker has stopped accepting tasks.
    pub draining: bool,
    /// The worker's total resources, including those in use.
    pub resources: Resources,
    /// The number of tasks assigned to the worker.
    pub tasks: u64,
    /// Why the scheduler avoids this worker, if it does: see
    /// [`WorkerDetails::into_refusal_reason`].
    pub refusal_reason: Option<String>,
    /// Set if the worker was lost. Its tasks have then gone to other workers.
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

/// The maximum number of jobs in [`Jobs`]. At 300 bytes each, they take a third of the message size
/// limit.
pub const JOBS_SHOWN_MAX: usize = 1000;

/// The maximum number of batches in [`JobView`]. At 200 bytes each, they take a fifth of the
/// message size limit.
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
    /// The certificate name of the user who opened the job.
    pub owner: String,
    /// The number of the job's batches that the cluster still tracks.
    pub batches: u64,
    /// The number of tasks submitted so far in the tracked batches.
    pub tasks: u64,
    /// Tasks that have ended.
    pub ended: u64,
    /// The number of tasks that have ended without a result.
    pub failed: u64,
    /// Tasks assigned to workers.
    pub running: u64,
    /// The number of unfinished calls that were made with `submit` or from inside a task.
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
    /// The label under which the batch's tasks can be cancelled together, if any.
    pub group: Option<String>,
    /// The number of tasks submitted so far.
    pub tasks: u32,
    /// Whether `tasks` is final.
    pub sealed: bool,
    /// Tasks that ended.
    pub ended: u32,
    /// The number of tasks that have ended without a result.
    pub failed: u32,
    /// Tasks assigned to workers.
    pub running: u32,
    /// Whether the batch was cancelled or has failed.
    pub stopped: bool,
}

impl HasBulk for AdminRequest {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::TransferCache(TransferRequest::Write(page)) => page.each_bulk(visit),
            Self::ReportDriver(DriverReport::Printed { printout, .. }) => visit(printout),
            Self::OfferInput { piece: Some(piece), .. } => visit(&mut piece.bytes),
            _ => {}
        }
    }
}

impl HasBulk for AdminResponse {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::TransferCache(TransferResponse::Page { page, .. }) => page.each_bulk(visit),
            Self::Program(page) => page.output.printouts.iter_mut().for_each(visit),
            Self::Input(relay) => relay.piece.iter_mut().for_each(|piece| visit(&mut piece.bytes)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::wire::report::Exit;

    #[test]
    fn job_listing_keeps_exit_status_and_task_total_on_a_link() {
        let report =
            Report { total_tasks: Some(7), exit: Some(Exit::Interrupted), ..Report::default() };
        let jobs = alloc::vec![Summary::default(), Summary { report, ..Summary::default() }];
        let response = AdminResponse::Summaries(Summaries { jobs, omitted: 0 });
        let mut bytes = Vec::new();
        codec::encode(&response.clone().attach_reports(), &mut bytes).unwrap();
        assert_eq!(codec::decode::<AdminResponse>(&bytes).unwrap().merge_reports(), response);
    }
}
