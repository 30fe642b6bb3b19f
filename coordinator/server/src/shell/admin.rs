//! Responses to administrative requests.
//!
//! | file | what it does |
//! |---|---|
//! | this one | answers an admin |
//! | `owner` | decides what a user who is no admin may ask |
//! | `cancel` | checks a cancellation, and says what it will do |
//! | `collection` | lists, marks and discards the detached jobs that wait to be collected |
//! | `explain` | puts the state of a task into sentences |
//! | `teams` | opens and closes namespaces of the cache |

mod cancel;
mod collection;
mod explain;
mod owner;
mod teams;

use allhands_common::caching::CacheRequest;
use allhands_common::id::{BatchId, JobId, TaskId, Term, WorkerId};
use allhands_common::resources::Resources;
use allhands_common::wire::admin::{
    AdminRequest, AdminResponse, BatchPrefix, Demand, InspectRequest, InspectResponse,
};
use allhands_common::wire::saves::GRACE_MS;
use allhands_common::wire::worker::ToWorker;
use allhands_scheduler::Dispatcher;
use tokio::sync::oneshot;

use super::cache_requests::Reach;
use crate::cache::Responder;
use crate::requester::Requester;
use crate::shell::{Log, Shell};

impl Shell {
    pub(crate) fn respond_to_operator(
        &mut self,
        name: String,
        request: AdminRequest,
    ) -> AdminResponse {
        // Flush first, because the requester may read the job's history right after this response.
        if let AdminRequest::LiveJob(_) | AdminRequest::Explain(_) | AdminRequest::Batches(_) =
            request
        {
            self.flush_history();
        }

        let Some(dispatcher) = &self.dispatcher else { return self.not_leader_response() };
        let state = &self.state;
        let now = self.now();
        match &request {
            // The cluster.
            AdminRequest::Status => self.status(dispatcher),
            AdminRequest::Usage => AdminResponse::Usage(dispatcher.usage(now, state)),
            AdminRequest::Blobs => AdminResponse::Blobs(dispatcher.blobs()),
            AdminRequest::Identities => AdminResponse::Identities(self.identities()),
            AdminRequest::Tokens => {
                let tokens = state.trust.tokens.iter();
                AdminResponse::Tokens(tokens.map(|(id, token)| (*id, token.clone())).collect())
            }
            AdminRequest::Inspect(selection) => {
                AdminResponse::Inspect(self.inspect(&name, selection, |_| true))
            }
            AdminRequest::ChangeTeam(change) => self.change_team(&name, change),

            // Its workers.
            AdminRequest::Drain { worker, immediately } => {
                self.drain_worker(&name, *worker, *immediately)
            }
            AdminRequest::DismissWorkers => {
                self.links.announce_shutdown();
                AdminResponse::Done(
                    "all `allhands scale` commands and the workers that they started are stopping"
                        .into(),
                )
            }

            // Its jobs.
            AdminRequest::Jobs => AdminResponse::Jobs(dispatcher.job_summaries(state, None)),
            AdminRequest::RunningJobs => self.running_jobs(None),
            AdminRequest::Batches(prefix) => self.batches_with_prefix(*prefix, None),
            AdminRequest::Explain(task) => self.explain_task(dispatcher, *task),
            AdminRequest::LiveJob(job) => self.live_job(*job),
            AdminRequest::Job(job) => match dispatcher.job_view(state, *job) {
                Some(view) => AdminResponse::Job(view),
                None => self.unknown_job_response(*job),
            },
            AdminRequest::LogsAndProgress(job) => match dispatcher.notes(now, state, *job) {
                Some(notes) => AdminResponse::LogsAndProgress(notes),
                None => self.unknown_job_response(*job),
            },
            AdminRequest::AttemptRecord { job, cursor } => {
                match dispatcher.record_page(now, state, *job, *cursor) {
                    Some(page) => AdminResponse::AttemptRecord(Box::new(page)),
                    None => self.unknown_job_response(*job),
                }
            }
            AdminRequest::Tasks { job, .. }
            | AdminRequest::ReadOutput { job, .. }
            | AdminRequest::ReadProgram { job, .. }
                if !state.jobs.contains_key(job) =>
            {
                self.unknown_job_response(*job)
            }
            AdminRequest::Tasks { job, capture_stacks } => {
                if *capture_stacks {
                    self.request_stacks(*job);
                }
                AdminResponse::Tasks(dispatcher.running_tasks(now, state, *job))
            }
            AdminRequest::ReadProgram { job, from, wanted_as_of } => {
                self.read_program(&name, *job, *from, *wanted_as_of)
            }
            AdminRequest::OfferInput { job, piece } => {
                self.offer_input(&name, *job, piece.as_ref())
            }
            AdminRequest::MarkCollected { job, has_files } => {
                self.mark_collected(&name, *job, *has_files)
            }
            AdminRequest::DiscardJob(job) => self.discard_job(*job),
            // The sender only wants to know who leads.
            AdminRequest::ReadOutput { .. } => AdminResponse::Done(String::new()),

            // Cancellations.
            AdminRequest::CancelJob(job) => {
                self.cancel(self.check_job(dispatcher, *job, GRACE_MS), name, request)
            }
            AdminRequest::CancelProgram { job, grace_ms } => {
                self.cancel(self.check_job(dispatcher, *job, *grace_ms), name, request)
            }
            AdminRequest::CancelGroup(job, group) => {
                self.cancel(self.check_group(*job, group), name, request)
            }
            AdminRequest::CancelBatch(batch) => {
                self.cancel(self.check_batch(*batch), name, request)
            }
            AdminRequest::CancelTask(task) => self.cancel(self.check_task(*task), name, request),
            AdminRequest::CancelTasks(batch, range) => {
                self.cancel(self.check_tasks(*batch, *range), name, request)
            }

            AdminRequest::ReportDriver(_) => {
                AdminResponse::Refused("only a driver may make this request".into())
            }
            AdminRequest::RetiredDemand
            | AdminRequest::RetiredDemandForArch
            | AdminRequest::RetiredPathModes => {
                AdminResponse::Refused("this request is retired: upgrade the command".into())
            }

            // A leader passes these to `trust.rs` and to the cache, so only a follower gets them
            // here.
            AdminRequest::ChangeTrust(_)
            | AdminRequest::Cache(_)
            | AdminRequest::CacheOfOwner { .. }
            | AdminRequest::CacheOfMember { .. }
            | AdminRequest::TransferCache(_) => AdminResponse::NotLeader { leader: None },
            // The coordinator answers these before they reach the loop.
            AdminRequest::NodeStatus
            | AdminRequest::Members
            | AdminRequest::ChangeMembers(_)
            | AdminRequest::FinishedJobs
            | AdminRequest::History { .. }
            | AdminRequest::ForwardDashboard { .. }
            | AdminRequest::Dashboard { .. } => AdminResponse::NotLeader { leader: None },
        }
    }

    /// Serves a request about the cached results of `owner`, or else all that `requester` may see.
    pub(crate) fn respond_about_cache(
        &mut self,
        requester: &Requester,
        owner: Option<String>,
        reach: Reach,
        request: CacheRequest,
        response: oneshot::Sender<AdminResponse>,
    ) {
        match requester.select_owner(owner) {
            Ok(owner) => {
                let responder =
                    Responder::new(move |reply| _ = response.send(AdminResponse::Cache(reply)));
                self.handle_cache_request(owner, reach, request, responder);
            }
            Err(why) => _ = response.send(AdminResponse::Refused(why)),
        }
    }

    fn status(&self, dispatcher: &Dispatcher) -> AdminResponse {
        let mut status = dispatcher.status(self.now(), &self.state);
        if let Log::Replicated(log) = &self.log {
            // Show operators the raft term.
            status.term = self.leadership.leader.map_or(status.term, |leader| Term(leader.term));
            status.coordinators = log.coordinators();
        }
        AdminResponse::Status(status)
    }

    fn live_job(&mut self, job: JobId) -> AdminResponse {
        let Some(dispatcher) = &self.dispatcher else { return self.not_leader_response() };
        let offset_ms = self.recording.clock_offset_ms;
        let Some(mut live) = dispatcher.live_details(self.now(), &self.state, job, offset_ms)
        else {
            return self.unknown_job_response(job);
        };

        let function_usage = dispatcher.function_usage(job);
        self.fill_in_reports(std::slice::from_mut(&mut live.summary));
        live.summary.report.function_usage = function_usage;
        AdminResponse::LiveJob(Box::new(live))
    }

    /// Asks for the stacks of a job's tasks, and of those of the jobs that its program has opened.
    fn request_stacks(&self, job: JobId) {
        let parts = self.state.parts_of(job).filter(|part| self.state.jobs.contains_key(part));
        for job in parts.chain([job]) {
            self.links.request_stacks(job);
        }
    }

    /// `is_visible` takes the owner of a job, or a member of a team.
    fn inspect(
        &mut self,
        requester: &str,
        selection: &InspectRequest,
        is_visible: impl Fn(&str) -> bool,
    ) -> InspectResponse {
        let InspectRequest {
            workers,
            pool_resources,
            pool_arch,
            pool_failure,
            dispensable_workers,
            needs_cache,
            programs: _,
            program_of: _,
            program_output: _,
            kept_jobs,
            teams,
        } = selection;

        let now = self.now();
        if let (Some(dispatcher), Some(offer), Some(text)) =
            (&mut self.dispatcher, pool_resources, pool_failure)
        {
            dispatcher.note_pool_failure(now, &self.state, offer, pool_arch.as_deref(), text);
        }

        let workers =
            self.dispatcher.as_ref().filter(|_| *workers == Some(true)).map(|dispatcher| {
                self.state.workers.keys().map(|id| (*id, dispatcher.worker_details(*id))).collect()
            });
        let demand =
            pool_resources.as_ref().and_then(|offer| self.pool_demand(offer, pool_arch.as_deref()));

        let is_dismissed = Some(self.links.is_shutdown_announced);
        let are_jobs_finished = self.state.are_jobs_finished();
        let dispensable_workers = self
            .dispatcher
            .as_mut()
            .filter(|_| are_jobs_finished && *dispensable_workers == Some(true))
            .map(|dispatcher| dispatcher.prepare_to_dismiss(now, *needs_cache == Some(true)));

        InspectResponse {
            workers,
            demand,
            is_dismissed,
            // The coordinator adds the certificates, because the loop does not see connections.
            overdue_certificates: None,
            are_jobs_finished: Some(are_jobs_finished),
            dispensable_workers,
            programs: self.inspect_programs(requester, selection, &is_visible),
            kept_jobs: (*kept_jobs == Some(true)).then(|| self.kept_jobs(&is_visible)),
            teams: (*teams == Some(true)).then(|| self.state.teams().with_member(&is_visible)),
            are_jobs_overdue: Some(
                are_jobs_finished && self.state.jobs.keys().all(|job| self.state.is_overdue(*job)),
            ),
        }
    }

    /// The pending work that workers with the resources `offer` could run, for autoscaling. Returns
    /// `None` once the cluster's shutdown was announced.
    fn pool_demand(&mut self, offer: &Resources, arch: Option<&str>) -> Option<Demand> {
        let now = self.now();
        let dispatcher = self.dispatcher.as_mut().filter(|_| !self.links.is_shutdown_announced)?;
        Some(dispatcher.demand(now, &self.state, offer, arch))
    }

    /// Tells a worker to drain, unless it is already draining. The request is `Done` only once the
    /// worker itself reports that it is draining, so a change of leader cannot lose the request.
    fn drain_worker(&self, operator: &str, worker: WorkerId, immediately: bool) -> AdminResponse {
        let name = self.state.worker_name(worker);
        if self.links.worker_link(worker).is_none() {
            return match self.state.workers.contains_key(&worker) {
                true => AdminResponse::WaitingForNode(format!("worker {name} is not connected")),
                false => AdminResponse::Done("has left the cluster".into()),
            };
        }
        if !immediately && self.dispatcher.as_ref().is_some_and(|it| it.is_draining(worker)) {
            return AdminResponse::Done(
                "takes no new tasks, and exits once its running ones have ended".into(),
            );
        }
        tracing::info!(%worker, name, operator, now = immediately, "telling a worker to drain");
        self.links.send_to_worker(worker, ToWorker::Drain { immediately });
        AdminResponse::InProgress(format!("worker {name} does not react"))
    }

    /// Summaries of the jobs in the state. With an `owner`, only that owner's jobs are included.
    fn running_jobs(&mut self, owner: Option<&str>) -> AdminResponse {
        let mut all = self.state.summaries();
        if let Some(owner) = owner {
            all.jobs
                .retain(|one| self.state.jobs.get(&one.job).is_some_and(|job| job.owner == owner));
            all.omitted = 0;
        }
        self.fill_in_reports(&mut all.jobs);
        AdminResponse::Summaries(all)
    }

    /// Lists the batches whose ids begin with `prefix`. If `owner` is given, lists only that
    /// owner's batches.
    fn batches_with_prefix(&self, prefix: BatchPrefix, owner: Option<&str>) -> AdminResponse {
        let like = self.state.batches.iter().filter(|(id, _)| id.0.starts_with(&prefix));
        let seen = like.filter(|(_, batch)| {
            let job = self.state.jobs.get(&batch.job);
            job.is_some_and(|job| owner.is_none_or(|owner| job.owner == owner))
        });
        AdminResponse::Batches(seen.map(|(id, _)| *id).take(LISTED_IDS_MAX).collect())
    }

    pub(super) fn not_leader_response(&self) -> AdminResponse {
        // A node that still names itself as leader has lost its majority.
        let leader = self.leadership.leader.map(|leader| leader.id);
        AdminResponse::NotLeader { leader: leader.filter(|leader| *leader != self.id) }
    }

    fn unknown_job_response(&self, id: JobId) -> AdminResponse {
        AdminResponse::NotFound(if self.state.job_was_opened(id) {
            format!("job {id} is over and no longer kept: its program has disconnected")
        } else {
            format!("job {id} does not exist: `allhands jobs` lists those that do")
        })
    }
}

/// The maximum number of executions or batches that a response lists.
const LISTED_IDS_MAX: usize = 8;

fn format_duration(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

fn unknown_batch_response(id: BatchId) -> AdminResponse {
    AdminResponse::NotFound(format!(
        "batch {id} is unknown: it is over and its results were read, or it was never submitted"
    ))
}

fn unsubmitted_task_response(task: TaskId, task_count: u32) -> AdminResponse {
    AdminResponse::NotFound(format!(
        "task {task} was not submitted: its batch has {task_count} task(s) so far"
    ))
}
