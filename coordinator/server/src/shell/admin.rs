//! Responses to the administrative requests of operators and of the owners of jobs.

use allhands_common::caching::CacheRequest;
use allhands_common::id::{BatchId, JobId, TaskId, Term, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::resources::Resources;
use allhands_common::wire::admin::{
    AdminRequest, AdminResponse, BatchPrefix, Demand, InspectRequest, InspectResponse,
};
use allhands_common::wire::saves::GRACE_MS;
use allhands_common::wire::worker::ToWorker;
use allhands_scheduler::{Batch, Explanation, TaskEnd};
use tokio::sync::oneshot;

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
        let Some(dispatcher) = &self.dispatcher else {
            return self.not_leader_response();
        };
        let state = &self.state;
        match &request {
            AdminRequest::Status => {
                let mut status = dispatcher.status(self.now(), state);
                if let Log::Replicated(log) = &self.log {
                    // Show operators the raft term.
                    status.term = self.leadership.leader.map_or(status.term, |l| Term(l.term));
                    status.coordinators = log.coordinators();
                }
                AdminResponse::Status(status)
            }
            AdminRequest::Jobs => AdminResponse::Jobs(dispatcher.job_summaries(state, None)),
            AdminRequest::Job(id) => match dispatcher.job_view(state, *id) {
                Some(job) => AdminResponse::Job(job),
                None => self.unknown_job_response(*id),
            },
            AdminRequest::Explain(task) => {
                let group = state.batches.get(&task.batch);
                let group = group.and_then(|batch| batch.spec.policy.group.as_deref());
                let now_ms = dispatcher.cluster_time(self.now()).0;
                format_explanation(
                    *task,
                    group,
                    now_ms,
                    &dispatcher.explain(self.now(), state, *task),
                    dispatcher.pool_failures(self.now(), task.batch).map(Into::into).collect(),
                )
            }
            AdminRequest::LogsAndProgress(job) => match dispatcher.notes(self.now(), state, *job) {
                Some(notes) => AdminResponse::LogsAndProgress(notes),
                None => self.unknown_job_response(*job),
            },
            AdminRequest::AttemptRecord { job, cursor } => {
                match dispatcher.record_page(self.now(), state, *job, *cursor) {
                    Some(page) => AdminResponse::AttemptRecord(Box::new(page)),
                    None => self.unknown_job_response(*job),
                }
            }
            AdminRequest::RunningJobs => self.running_jobs(None),
            AdminRequest::LiveJob(job) => {
                let live = dispatcher.live_details(
                    self.now(),
                    state,
                    *job,
                    self.recording.clock_offset_ms,
                );
                let used = dispatcher.function_usage(*job);
                let Some(mut live) = live else { return self.unknown_job_response(*job) };
                self.fill_in_reports(std::slice::from_mut(&mut live.summary));
                live.summary.report.function_usage = used;
                AdminResponse::LiveJob(Box::new(live))
            }
            AdminRequest::Batches(prefix) => self.batches_with_prefix(*prefix, None),
            AdminRequest::Usage => AdminResponse::Usage(dispatcher.usage(self.now(), state)),
            AdminRequest::Tasks { job, .. }
            | AdminRequest::ReadOutput { job, .. }
            | AdminRequest::ReadProgram { job, .. }
                if !state.jobs.contains_key(job) =>
            {
                self.unknown_job_response(*job)
            }
            AdminRequest::Tasks { job, capture_stacks } => {
                if *capture_stacks {
                    let parts = state.parts_of(*job).filter(|part| state.jobs.contains_key(part));
                    parts.chain([*job]).for_each(|job| self.links.request_stacks(job));
                }
                AdminResponse::Tasks(dispatcher.running_tasks(self.now(), state, *job))
            }
            AdminRequest::ReadOutput { .. } => AdminResponse::Done(String::new()),
            AdminRequest::ReadProgram { job, from, wanted_as_of } => {
                self.read_program(&name, *job, *from, *wanted_as_of)
            }
            AdminRequest::ReportDriver(_) => {
                AdminResponse::Refused("only a driver may make this request".into())
            }
            AdminRequest::Inspect(selection) => {
                let programs = self.inspect_programs(&name, selection, |_| true);
                AdminResponse::Inspect(InspectResponse { programs, ..self.inspect(selection) })
            }
            AdminRequest::RetiredDemand
            | AdminRequest::RetiredDemandForArch
            | AdminRequest::RetiredPathModes => {
                AdminResponse::Refused("this request is retired: upgrade the command".into())
            }
            AdminRequest::DismissWorkers => {
                self.links.announce_shutdown();
                AdminResponse::Done(
                    "all `allhands scale` commands and the workers that they started are stopping"
                        .into(),
                )
            }
            AdminRequest::Drain { worker, immediately } => {
                self.drain_worker(&name, *worker, *immediately)
            }
            AdminRequest::Blobs => AdminResponse::Blobs(dispatcher.blobs()),
            AdminRequest::Tokens => {
                let tokens = state.trust.tokens.iter();
                AdminResponse::Tokens(tokens.map(|(id, token)| (*id, token.clone())).collect())
            }
            AdminRequest::Identities => AdminResponse::Identities(self.identities()),
            // A leader handles this in `trust.rs`.
            AdminRequest::ChangeTrust(_) => AdminResponse::NotLeader { leader: None },
            // A leader passes this request to the cache, so only a follower gets it here.
            AdminRequest::Cache(_)
            | AdminRequest::CacheOfOwner { .. }
            | AdminRequest::TransferCache(_) => AdminResponse::NotLeader { leader: None },
            // The coordinator answers these before they reach the loop.
            AdminRequest::NodeStatus
            | AdminRequest::Members
            | AdminRequest::ChangeMembers(_)
            | AdminRequest::FinishedJobs
            | AdminRequest::History { .. }
            | AdminRequest::ForwardDashboard { .. }
            | AdminRequest::Dashboard { .. } => AdminResponse::NotLeader { leader: None },
            AdminRequest::CancelJob(id) | AdminRequest::CancelProgram { job: id, .. } => {
                let Some(job) = state.jobs.get(id) else { return self.unknown_job_response(*id) };
                if let Some(cancelled) = &job.cancelled {
                    return AdminResponse::Done(format!(
                        "job {id} is already over ({})",
                        cancelled.cause
                    ));
                }
                // A job with an attached client is cancelled even if it has no tasks, because the
                // client may submit more.
                if !state.is_attached(job)
                    && state.listed_batches(*id).all(|(_, batch)| batch.is_over())
                {
                    return AdminResponse::Done(format!("job {id} has no tasks left to cancel"));
                }
                let grace_ms = match request {
                    AdminRequest::CancelProgram { grace_ms, .. } => grace_ms,
                    _ => GRACE_MS,
                };
                let text = match dispatcher.has_listening_driver(state, *id) {
                    true => describe_stop(*id, grace_ms),
                    false => format!("job {id} is being cancelled"),
                };
                self.queue_operator_request(name, request);
                AdminResponse::Done(text)
            }
            AdminRequest::CancelGroup(id, group) => {
                if !state.jobs.contains_key(id) {
                    return self.unknown_job_response(*id);
                }
                let is_in_group = |batch: &Batch| batch.spec.policy.group.as_ref() == Some(group);
                if !state
                    .listed_batches(*id)
                    .any(|(_, batch)| is_in_group(batch) && !batch.is_over())
                {
                    return AdminResponse::Done(format!(
                        "job {id} has no tasks left to cancel in group {group}: `allhands job \
                         {id}` lists its groups"
                    ));
                }
                let text = format!("group {group} of job {id} is being cancelled");
                self.queue_operator_request(name, request);
                AdminResponse::Done(text)
            }
            AdminRequest::CancelTask(task) => {
                let Some(batch) = state.batches.get(&task.batch) else {
                    return match state.job_of_shrunk_task(*task) {
                        Some(_) => nothing_to_cancel(*task),
                        None => unknown_batch_response(task.batch),
                    };
                };
                let one = TaskRange::new(task.index, task.index.saturating_add(1));
                if task.index >= batch.task_count {
                    let text = format!(
                        "task {task} was not submitted: its batch has {} task(s) so far",
                        batch.task_count
                    );
                    return AdminResponse::NotFound(text);
                }
                if batch.is_over() || batch.unfinished(one).is_empty() {
                    return nothing_to_cancel(*task);
                }
                let text = format!("execution {task} is being cancelled");
                self.queue_operator_request(name, request);
                AdminResponse::Done(text)
            }
            AdminRequest::CancelTasks(id, range) => {
                let Some(batch) = state.batches.get(id) else { return unknown_batch_response(*id) };
                if range.is_empty() || range.end > batch.task_count {
                    return AdminResponse::NotFound(format!(
                        "the range is empty or out of bounds: batch {id} has {} task(s) so far",
                        batch.task_count
                    ));
                }
                let tasks = format!("tasks {id}:{}..{}", range.start, range.end);
                if batch.is_over() || batch.unfinished(*range).is_empty() {
                    return AdminResponse::Done(format!(
                        "{tasks} have ended: nothing is left to cancel"
                    ));
                }
                self.queue_operator_request(name, request);
                AdminResponse::Done(format!("{tasks} are being cancelled"))
            }
            AdminRequest::CancelBatch(id) => {
                let batch = state.batches.get(id);
                if batch.is_none() && state.job_by_batch(id).is_none() {
                    return unknown_batch_response(*id);
                }
                if batch.is_none_or(Batch::is_over) {
                    let how = match batch.and_then(Batch::stop_reason) {
                        Some(stop) => stop.failure.cause.to_string(),
                        None => "all its tasks have ended".into(),
                    };
                    return AdminResponse::Done(format!("batch {id} is already over ({how})"));
                }
                let text = format!("batch {id} is being cancelled");
                self.queue_operator_request(name, request);
                AdminResponse::Done(text)
            }
        }
    }

    /// Serves the cluster's status, and requests that concern the jobs of `owner`. Other owners'
    /// jobs are treated as if they did not exist.
    pub(crate) fn respond_to_owner(
        &mut self,
        owner: String,
        request: AdminRequest,
    ) -> AdminResponse {
        let Some(dispatcher) = &self.dispatcher else { return self.not_leader_response() };
        let state = &self.state;
        let (job, subject) = match &request {
            AdminRequest::Jobs => {
                return AdminResponse::Jobs(dispatcher.job_summaries(state, Some(&owner)));
            }
            AdminRequest::RunningJobs => return self.running_jobs(Some(&owner)),
            AdminRequest::Batches(prefix) => {
                // Flush first, because the requester may search the history right after this
                // response.
                self.flush_history();
                return self.batches_with_prefix(*prefix, Some(&owner));
            }
            AdminRequest::Job(job)
            | AdminRequest::LogsAndProgress(job)
            | AdminRequest::AttemptRecord { job, .. }
            | AdminRequest::Tasks { job, .. }
            | AdminRequest::LiveJob(job)
            | AdminRequest::ReadOutput { job, .. }
            | AdminRequest::ReadProgram { job, .. }
            | AdminRequest::CancelJob(job)
            | AdminRequest::CancelProgram { job, .. }
            | AdminRequest::CancelGroup(job, _) => (state.jobs.get(job), format!("job {job}")),
            AdminRequest::Explain(TaskId { batch, .. })
            | AdminRequest::CancelTask(TaskId { batch, .. })
            | AdminRequest::CancelTasks(batch, _)
            | AdminRequest::CancelBatch(batch) => {
                (state.job_by_batch(batch), format!("batch {batch}"))
            }
            // A coordinator that leads answers these before they reach the loop.
            AdminRequest::NodeStatus
            | AdminRequest::FinishedJobs
            | AdminRequest::History { .. }
            | AdminRequest::ForwardDashboard { .. }
            | AdminRequest::Dashboard { .. } => {
                return self.not_leader_response();
            }
            // A leader passes these to the cache.
            AdminRequest::Cache(_)
            | AdminRequest::CacheOfOwner { .. }
            | AdminRequest::TransferCache(_) => {
                return self.not_leader_response();
            }
            AdminRequest::Status => {
                let response = self.respond_to_operator(owner, request);
                return self.without_job_details(response);
            }
            AdminRequest::Inspect(
                selection @ InspectRequest {
                    workers: _,
                    pool_resources: None,
                    pool_arch: None,
                    pool_failure: None,
                    dispensable_workers: None,
                    needs_cache: None,
                    programs: _,
                    program_of: _,
                    program_output: _,
                },
            ) => {
                let programs = self.inspect_programs(&owner, selection, |it| it == owner);
                let response = InspectResponse { programs, ..self.inspect(selection) };
                return self.without_job_details(AdminResponse::Inspect(response));
            }
            AdminRequest::Usage
            | AdminRequest::RetiredDemand
            | AdminRequest::RetiredDemandForArch
            | AdminRequest::DismissWorkers
            | AdminRequest::Drain { .. }
            | AdminRequest::RetiredPathModes
            | AdminRequest::Inspect(_)
            | AdminRequest::Blobs
            | AdminRequest::ReportDriver(_)
            | AdminRequest::ChangeTrust(_)
            | AdminRequest::Tokens
            | AdminRequest::Identities
            | AdminRequest::Members
            | AdminRequest::ChangeMembers(_) => {
                return AdminResponse::Refused(format!(
                    "only an admin may make this request, and {owner} is not one"
                ));
            }
        };
        if job.is_none_or(|job| job.owner != owner) {
            return AdminResponse::NotFound(format!(
                "{subject} is over, or does not belong to {owner}: `allhands jobs` lists your jobs"
            ));
        }
        self.respond_to_operator(owner, request)
    }

    /// Removes what the status of workers reveals about jobs.
    fn without_job_details(&self, mut response: AdminResponse) -> AdminResponse {
        let Some(dispatcher) = &self.dispatcher else { return self.not_leader_response() };
        let public_details = |worker| dispatcher.worker_details(worker).without_job_details();
        if let AdminResponse::Status(status) = &mut response {
            for view in status.workers.iter_mut().filter(|view| view.refusal_reason.is_some()) {
                view.refusal_reason = public_details(view.worker).into_refusal_reason();
            }
        } else if let AdminResponse::Inspect(inspection) = &mut response {
            for (worker, details) in inspection.workers.iter_mut().flatten() {
                *details = public_details(*worker);
            }
        }
        response
    }

    /// Serves a request about the cached results of `owner`, or else all that `requester` may see.
    pub(crate) fn respond_about_cache(
        &mut self,
        requester: &Requester,
        owner: Option<String>,
        request: CacheRequest,
        response: oneshot::Sender<AdminResponse>,
    ) {
        match requester.select_owner(owner) {
            Ok(owner) => {
                let responder =
                    Responder::new(move |reply| _ = response.send(AdminResponse::Cache(reply)));
                self.handle_cache_request(owner, request, responder);
            }
            Err(why) => _ = response.send(AdminResponse::Refused(why)),
        }
    }

    fn inspect(&mut self, selection: &InspectRequest) -> InspectResponse {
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
            // These depend on who asks.
            programs: None,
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

/// Formats a list of executions for users.
fn format_executions(tasks: &[TaskId]) -> String {
    let shown: Vec<String> =
        tasks.iter().take(LISTED_IDS_MAX).map(|task| format!("execution {task}")).collect();
    let more = tasks.len().saturating_sub(LISTED_IDS_MAX);
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{rest}", shown.join(", "))
}

fn format_duration(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

fn describe_stop(job: JobId, grace_ms: u64) -> String {
    let how = match grace_ms {
        0 => "is killed".into(),
        _ => format!("gets SIGTERM, and is killed after {}", format_duration(grace_ms)),
    };
    format!(
        "job {job} is being cancelled: its program {how}. `allhands collect {job}` fetches its files"
    )
}

fn unknown_batch_response(id: BatchId) -> AdminResponse {
    AdminResponse::NotFound(format!(
        "batch {id} is unknown: it is over and its results were read, or it was never submitted"
    ))
}

/// How a task has ended, in sentences.
fn describe_end(status: &TaskEnd, attempts: u32, worker: Option<&str>) -> Vec<String> {
    let how = match status {
        TaskEnd::Value => "the task has ended and returned a value".into(),
        TaskEnd::ReturnedError => "the task has ended: its function returned an error".into(),
        TaskEnd::Failed { reason } => format!("the task has ended without a value: {reason}"),
        TaskEnd::Forwarded { to } => {
            format!(
                "the task has ended, and its result is that of task {to}: see `allhands explain {to}`"
            )
        }
        TaskEnd::DeliveredToClient => {
            "the task has ended; its outcome was sent to the program that submitted it".into()
        }
    };
    let ran = worker.map(|worker| match attempts {
        1 => format!("the task was started once, on worker {worker}"),
        _ => format!("the task was started {attempts} times, last on worker {worker}"),
    });
    [how].into_iter().chain(ran).collect()
}

fn nothing_to_cancel(task: TaskId) -> AdminResponse {
    AdminResponse::Done(format!("execution {task} has ended: nothing is left to cancel"))
}

/// Turns the dispatcher's explanation of a task's state into sentences for the user.
fn format_explanation(
    task: TaskId,
    group: Option<&str>,
    now_ms: u64,
    explanation: &Explanation,
    pool_failures: Vec<String>,
) -> AdminResponse {
    let mut lines = match explanation {
        Explanation::UnknownBatch => return unknown_batch_response(task.batch),
        Explanation::NotSubmitted { tasks } => {
            let text =
                format!("task {task} was not submitted: its batch has {tasks} task(s) so far");
            return AdminResponse::NotFound(text);
        }
        Explanation::Ended { ending, attempts, worker_name } => {
            describe_end(ending, *attempts, worker_name.as_deref())
        }
        Explanation::Stopped { reason } => vec![format!("the task's batch was stopped ({reason})")],
        Explanation::Assigned { worker_name, attempt, running, elapsed_ms, .. } => {
            let how = if *running { "the task runs" } else { "the task is queued" };
            vec![format!(
                "{how} on worker {worker_name} (for {} so far); this run's attempt id is {attempt}",
                format_duration(*elapsed_ms)
            )]
        }
        Explanation::Blocked { worker_name, awaited } if awaited.is_empty() => vec![format!(
            "the task has started on worker {worker_name} and has freed its slot while it waits for \
             tasks that it submitted"
        )],
        Explanation::Blocked { worker_name, awaited } => vec![format!(
            "the task has started on worker {worker_name} and has freed its slot while it waits for {}",
            format_executions(awaited)
        )],
        Explanation::AwaitsDependencies { unfinished } => {
            vec![format!(
                "the task has not started: it waits for {} to end",
                format_executions(unfinished)
            )]
        }
        Explanation::Merged { target } => {
            vec![format!(
                "the task has the same function and arguments as task {target}: see `allhands explain {target}`"
            )]
        }
        Explanation::Delayed { until, tries: 0 } => {
            vec![format!(
                "the task starts in {}: its delay is not over",
                format_duration(until.0.saturating_sub(now_ms))
            )]
        }
        Explanation::Delayed { until, tries: 1 } => vec![format!(
            "the task was tried once and will be tried again in {}",
            format_duration(until.0.saturating_sub(now_ms))
        )],
        Explanation::Delayed { until, tries } => vec![format!(
            "the task was tried {tries} times and will be tried again in {}",
            format_duration(until.0.saturating_sub(now_ms))
        )],
        Explanation::AwaitsCommit => {
            vec!["the task waits for the coordinators to record its new state".into()]
        }
        Explanation::AwaitsCache => {
            vec!["the task's result is being looked up in the cache".into()]
        }
        Explanation::SharesComputation { computing_task } => {
            vec![format!(
                "the task shares the result of the identical call {computing_task}: see `allhands explain \
                 {computing_task}`"
            )]
        }
        Explanation::Resuming { workers } => {
            vec![format!(
                "the task is held back while a newly elected coordinator waits for {workers} worker(s) to report their tasks"
            )]
        }
        Explanation::ResultsUnread { bytes } => vec![format!(
            "the task waits because its program has {:.1} MiB of unread results: make the program read them",
            *bytes as f64 / f64::from(1 << 20)
        )],
        Explanation::AtConcurrencyLimit { cap } => {
            vec![format!(
                "the task waits because its `Parallel` call already runs as many tasks at once as n_jobs allows ({cap})"
            )]
        }
        Explanation::Unplaceable { workers } if workers.is_empty() && !pool_failures.is_empty() => {
            vec!["there is no worker".into()]
        }
        Explanation::Unplaceable { workers } if workers.is_empty() => {
            vec!["there is no worker: start one with `allhands worker`".into()]
        }
        Explanation::Unplaceable { workers } => {
            let lines = workers.iter().map(|(worker, lacks)| format!("worker {worker}: {lacks}"));
            std::iter::once("no worker can run the task".into()).chain(lines).collect()
        }
        Explanation::AvoidsWorkers { workers } => {
            let lines =
                workers.iter().map(|(worker, why)| format!("not on worker {worker}: {why}"));
            std::iter::once("the task waits for a slot".into()).chain(lines).collect()
        }
        Explanation::Queued { tasks_ahead, slot_holders } => {
            let own =
                format!("the task waits for a slot, behind {tasks_ahead} task(s) of its batch");
            let held = slot_holders
                .iter()
                .map(|(job, owner)| format!("slots are occupied by job {job} of {owner}"));
            std::iter::once(own).chain(held).collect()
        }
    };
    if let Explanation::Unplaceable { .. }
    | Explanation::AvoidsWorkers { .. }
    | Explanation::Queued { .. }
    | Explanation::AtConcurrencyLimit { .. }
    | Explanation::Assigned { running: false, .. } = explanation
    {
        lines.extend(pool_failures);
    }
    lines.extend(group.map(|group| format!("the task belongs to group {group}")));
    AdminResponse::Explanation(lines)
}
