//! Detects that a cluster is no longer in use.
//!
//! Coordinator hosts poll the list of jobs. Other hosts have no admin identity, so they stop once
//! the coordinators are gone.

use std::path::Path;
use std::time::Duration;

use allhands_common::id::JobId;
use allhands_common::net::host_port::ADMIN_IDENTITY;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use tokio::time::{Instant, sleep};

use super::{Plan, admin_client};
use crate::launch::supervisor::Role;
use crate::operator::AdminClient;

/// The longest interval between two polls.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The minimum and maximum time that a host waits for unreachable coordinators. Within these
/// bounds, the idle timeout applies.
const UNREACHABLE_TIMEOUT_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(10), Duration::from_secs(600));

/// Why a host stops its daemons.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    Idle,
    /// Without a leader it is unknown whether there are jobs, so the coordinator's data may still
    /// be needed.
    NoLeader,
}

/// Returns when this host is no longer needed.
pub(super) async fn wait_until_unneeded(dir: &Path, plan: &Plan) -> anyhow::Result<StopReason> {
    let has_coordinator = plan.daemons.iter().any(|(role, _)| *role == Role::Coordinator);
    let (name, timeout) = match has_coordinator {
        true => (ADMIN_IDENTITY, plan.idle_timeout),
        false => (
            Role::Worker.subcommand(),
            plan.idle_timeout.clamp(UNREACHABLE_TIMEOUT_BOUNDS.0, UNREACHABLE_TIMEOUT_BOUNDS.1),
        ),
    };
    let operator = admin_client(dir, plan, name)?;
    let mut last_needed_at = Instant::now();
    let mut unused = Duration::ZERO;
    let mut last_job = None;
    loop {
        sleep(poll_interval(timeout)).await;
        let is_needed = match has_coordinator {
            true => has_recent_jobs(&operator, &mut last_job).await,
            false => Some(operator.any_reachable().await),
        };
        match is_needed {
            Some(true) => {
                last_needed_at = Instant::now();
                unused = Duration::ZERO;
            }
            Some(false) => unused = last_needed_at.elapsed(),
            None => {}
        }
        if last_needed_at.elapsed() >= timeout {
            return Ok(stop_reason(unused, timeout));
        }
    }
}

fn poll_interval(timeout: Duration) -> Duration {
    (timeout / 4).min(POLL_INTERVAL_MAX)
}

/// Decides why the host stops. `unused` is how long the cluster is known to have had no job. Up to
/// three missed polls still count as idle, because the other coordinators may have stopped first.
fn stop_reason(unused: Duration, timeout: Duration) -> StopReason {
    if unused + 3 * poll_interval(timeout) >= timeout {
        StopReason::Idle
    } else {
        StopReason::NoLeader
    }
}

/// Whether the cluster has a job, or has finished a newer one than `last_job`. A detached job
/// counts as long as it holds results. Returns `None` if no leader responds.
async fn has_recent_jobs(operator: &AdminClient, last_job: &mut Option<JobId>) -> Option<bool> {
    let Ok(AdminResponse::Jobs(jobs)) = operator.request(&AdminRequest::Jobs).await else {
        return None;
    };
    if !jobs.jobs.is_empty() {
        return Some(true);
    }
    let Ok(AdminResponse::Summaries(over)) = operator.request(&AdminRequest::FinishedJobs).await
    else {
        return None;
    };
    let latest = over.jobs.iter().map(|job| job.job).max();
    Some(std::mem::replace(last_job, latest) != latest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_cluster_counts_as_shut_down_only_if_its_idle_timeout_was_nearly_over() {
        let after = |minutes| stop_reason(Duration::from_mins(minutes), Duration::from_mins(60));
        assert_eq!([0, 50].map(after), [StopReason::NoLeader, StopReason::NoLeader]);
        assert_eq!([59, 60].map(after), [StopReason::Idle, StopReason::Idle]);
    }
}
