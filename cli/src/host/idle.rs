//! Finds out that a cluster is forgotten.
//!
//! The hosts of coordinators ask for jobs. The others have no admin's identity: they leave when the coordinators have.

use std::path::Path;
use std::time::Duration;

use allhands_common::id::JobId;
use allhands_common::net::identity::Identity;
use allhands_common::net::place::{self, ADMIN};
use allhands_common::wire::admin::{Answer, Question};
use tokio::time::{Instant, sleep};

use super::{Plan, STATE};
use crate::operator::Operator;
use crate::supervisor::Role;

/// The longest pause between two looks.
const LOOK_MAX: Duration = Duration::from_secs(30);

/// The least and the most that a host waits for coordinators that do not answer. It is the idle timeout in between.
const ALONE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));

/// How long a question may take: longer than an election.
const PATIENCE: Duration = Duration::from_secs(6);

/// Returns when this host is no longer needed.
pub(super) async fn wait(dir: &Path, plan: &Plan) -> anyhow::Result<()> {
    let coordinates = plan.daemons.iter().any(|(role, _)| *role == Role::Coordinator);
    let (name, timeout) = match coordinates {
        true => (ADMIN, plan.idle_timeout),
        false => (Role::Worker.subcommand(), plan.idle_timeout.clamp(ALONE.0, ALONE.1)),
    };
    let identity = Identity::load(&dir.join(STATE).join(name))?;
    let operator = Operator::new(identity, place::parse(&plan.coordinators.join(","))?, PATIENCE)?;
    let (mut needed, mut last_job) = (Instant::now(), None);
    loop {
        sleep((timeout / 4).min(LOOK_MAX)).await;
        let is_needed = match coordinates {
            true => has_jobs(&operator, &mut last_job).await,
            false => operator.any_answers().await,
        };
        if is_needed {
            needed = Instant::now();
        } else if needed.elapsed() >= timeout {
            return Ok(());
        }
    }
}

/// Whether the cluster has a job, or has had one since `last_job`. A detached job counts while it keeps results.
async fn has_jobs(operator: &Operator, last_job: &mut Option<JobId>) -> bool {
    if let Ok(Answer::Jobs(jobs)) = operator.ask(&Question::Jobs).await
        && !jobs.jobs.is_empty()
    {
        return true;
    }
    let Ok(Answer::Summaries(over)) = operator.ask(&Question::Over).await else { return false };
    let latest = over.jobs.iter().map(|job| job.job).max();
    std::mem::replace(last_job, latest) != latest
}
