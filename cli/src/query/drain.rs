//! `allhands drain`: tells a worker to leave, and waits until the worker confirms it.

use std::time::Duration;

use allhands_common::wire::admin::{AdminRequest, AdminResponse, WorkerView};
use anyhow::bail;
use tokio::time::{Instant, sleep};

use super::view::DoneView;
use super::with_admin_client;
use crate::args::DrainArgs;
use crate::operator::AdminError;
use crate::output;

/// How long a worker may take to confirm the drain. After a leader election the worker must first
/// register again, and detecting that a worker has already exited takes several seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn drain(DrainArgs { worker, now, query }: &DrainArgs) -> anyhow::Result<()> {
    with_admin_client(query, async |operator| {
        let AdminResponse::Status(status) = operator.request(&AdminRequest::Status).await? else {
            return Err(AdminError::Unexpected.into());
        };
        let WorkerView { worker, name, .. } = find_worker(&status.workers, worker)?;
        let request = AdminRequest::Drain { worker: *worker, immediately: *now };
        let until = Instant::now() + DRAIN_TIMEOUT;
        loop {
            match operator.request(&request).await? {
                AdminResponse::Done(what) => {
                    let done = format!("worker {name} {what}");
                    return output::print(&DoneView { done }, query.json);
                }
                AdminResponse::InProgress(why) | AdminResponse::WaitingForNode(why)
                    if Instant::now() > until =>
                {
                    bail!(
                        "{why}: stop it on its machine, or ban it with `allhands identity revoke`"
                    )
                }
                AdminResponse::InProgress(_) | AdminResponse::WaitingForNode(_) => {
                    sleep(POLL_INTERVAL).await;
                }
                _ => return Err(AdminError::Unexpected.into()),
            }
        }
    })
}

/// Finds the only worker with this name or id. A lost worker is an error: it cannot be reached, and
/// may come back.
fn find_worker<'a>(workers: &'a [WorkerView], named: &str) -> Result<&'a WorkerView, AdminError> {
    let is_named = |one: &&WorkerView| one.name == named || one.worker.to_string() == named;
    let (lost, found): (Vec<_>, Vec<_>) =
        workers.iter().filter(is_named).partition(|one| one.lost.is_some());
    let what = match found[..] {
        [worker] => return Ok(worker),
        [] if lost.is_empty() => {
            format!("no worker is named {named}: `allhands status` lists them")
        }
        [] => format!("worker {named} is lost, and gets no tasks unless it comes back"),
        _ => {
            let ids: Vec<_> = found.iter().map(|one| one.worker.to_string()).collect();
            format!("several workers are named {named}: give one of the ids {}", ids.join(", "))
        }
    };
    Err(AdminError::NotFound { what })
}
