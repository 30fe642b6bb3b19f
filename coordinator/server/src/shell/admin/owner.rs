//! Decides what a user who is no admin may ask.

use allhands_common::id::TaskId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest};

use crate::shell::Shell;

impl Shell {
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
            // Everybody may see the cluster, but not what its workers say of other users' jobs.
            AdminRequest::Status => {
                let response = self.respond_to_operator(owner, request);
                return self.without_job_details(response);
            }
            // The other fields steer pools. Each is named, so that a new one needs a decision.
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
                    kept_jobs: _,
                    teams: _,
                },
            ) => {
                let response = self.inspect(&owner, selection, |of_job| of_job == owner);
                return self.without_job_details(AdminResponse::Inspect(response));
            }

            // Lists have only the owner's jobs.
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

            // These name one job, whose owner is checked below.
            AdminRequest::Job(job)
            | AdminRequest::LogsAndProgress(job)
            | AdminRequest::AttemptRecord { job, .. }
            | AdminRequest::Tasks { job, .. }
            | AdminRequest::LiveJob(job)
            | AdminRequest::ReadOutput { job, .. }
            | AdminRequest::ReadProgram { job, .. }
            | AdminRequest::OfferInput { job, .. }
            | AdminRequest::MarkCollected { job, .. }
            | AdminRequest::DiscardJob(job)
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
            | AdminRequest::CacheOfMember { .. }
            | AdminRequest::TransferCache(_) => {
                return self.not_leader_response();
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
            | AdminRequest::ChangeTeam(_)
            | AdminRequest::Tokens
            | AdminRequest::Identities
            | AdminRequest::Members
            | AdminRequest::ChangeMembers(_) => {
                return AdminResponse::Refused(format!(
                    "only an admin may make this request, and {owner} is not one"
                ));
            }
        };

        // One response for both cases does not reveal which jobs exist.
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
}
