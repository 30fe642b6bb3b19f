//! Waits until the daemons of the hosts have joined their cluster.

use std::time::{Duration, Instant};

use allhands_common::net::host_port::{self, ADMIN_IDENTITY};
use allhands_common::net::identity::Identity;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest, Status};
use allhands_common::wire::measurement::PathMode;
use anyhow::{anyhow, bail};
use tokio::runtime::Builder;

use super::cluster_dir::{ClusterDir, Host};
use super::{ConnectedHost, report_failure};
use crate::launch::host::{KeptResults, Report, STATE_DIR, ready_workers};
use crate::operator::{AdminClient, AdminError};
use crate::output;

/// How long the hosts may take to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout of one status request. Once this much time has passed, the hosts are also asked
/// whether a daemon has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The interval between two polls for something that may take minutes.
pub(super) const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A coordinator counts as up if the leader has heard from it within this time.
const HEARTBEAT_AGE_MS_MAX: u64 = 2_000;

/// Waits for the hosts in `waiting` to join. Returns how many have joined, and prints an error for
/// each of the others.
pub(super) fn wait_for_hosts(
    cluster_dir: &ClusterDir,
    mut waiting: Vec<&mut ConnectedHost>,
) -> anyhow::Result<usize> {
    // The connections need their own thread, because the current thread blocks while it queries
    // hosts.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let identity = Identity::load(&cluster_dir.dir.join(ADMIN_IDENTITY))?;
        let places = host_port::parse(&cluster_dir.coordinator_addresses().join(","))?;
        let operator = AdminClient::new(identity, places, REQUEST_TIMEOUT)?;
        let start = Instant::now();
        let mut joined = 0;
        let mut coordinators_left = cluster_dir.saved.coordinators.len();
        loop {
            let status = match operator.request(&AdminRequest::Status).await {
                Ok(AdminResponse::Status(status)) => Ok(status),
                Ok(_) => Err(AdminError::Unexpected),
                Err(error) => Err(error),
            };
            let is_slow = start.elapsed() >= REQUEST_TIMEOUT;
            let is_late = start.elapsed() >= JOIN_TIMEOUT;
            waiting.retain_mut(|connected| {
                let daemons = status.as_ref().ok().and_then(|status| describe_daemons(cluster_dir, &connected.host, status));
                let coordinates = cluster_dir.coordinator_on(&connected.host).is_some();
                if let Some(daemons) = daemons {
                    output::notice(format_args!("{}: {daemons}", connected.host.name));
                    joined += 1;
                    return false;
                }
                let failed = is_slow.then(|| check_host(cluster_dir, connected, is_late && status.is_ok()).err());
                let Some(error) = failed.flatten() else { return true };
                report_failure("start", &connected.host, &error);
                coordinators_left -= usize::from(coordinates);
                false
            });
            let has_majority = 2 * coordinators_left > cluster_dir.saved.coordinators.len();
            match status {
                Ok(_) if waiting.is_empty() => break,
                Err(error) if is_late || waiting.is_empty() || !has_majority => {
                    let advice = "cannot start the cluster (run `allhands up` to try again, or `allhands down` to clean up)";
                    return Err(anyhow!(error).context(advice));
                }
                Ok(_) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        if let Some(gateway) = operator.gateway().await && cluster_dir.saved.fleet.is_none() {
            output::notice(format_args!("the coordinators do not answer over UDP, so programs go through `{}`", gateway.name()));
        }
        report_relocation(&operator).await;
        operator.close().await;
        Ok(joined)
    })
}

/// Waits while `host` imports the results that it has kept, so that no program computes them again.
/// Fails if the import fails, or no worker can hold them. They then stay on its disk.
pub(super) async fn wait_for_kept_results(
    operator: &AdminClient,
    host: &mut ConnectedHost,
) -> anyhow::Result<()> {
    loop {
        match host.login.request::<Report>(&())?.kept {
            KeptResults::None => return Ok(()),
            KeptResults::ImportFailed(cause) => bail!("{cause}"),
            KeptResults::Waiting if ready_workers(operator).await? == 0 => {
                bail!("the cluster has no worker to hold them")
            }
            KeptResults::Waiting => tokio::time::sleep(SLOW_POLL_INTERVAL).await,
        }
    }
}

/// Says if absolute paths do not lead to the program's files on some workers.
pub(super) async fn report_relocation(operator: &AdminClient) {
    let request = InspectRequest { workers: Some(true), ..InspectRequest::default() };
    let workers = operator.inspect(request).await.unwrap_or_default().workers.unwrap_or_default();
    let mut reasons = workers.values().filter_map(|worker| match &worker.paths {
        Some(PathMode::Relocated(why)) => Some(why),
        Some(PathMode::Same) | None => None,
    });
    if let Some(why) = reasons.next() {
        output::notice(output::printable(&format!(
            "tasks must use relative paths on {} of the workers: one relocates your files because {why}",
            1 + reasons.count()
        )));
    }
}

/// Describes the daemons of a host, if all of them have joined.
fn describe_daemons(cluster_dir: &ClusterDir, host: &Host, status: &Status) -> Option<String> {
    let is_up = |(id, _): (u32, &str)| {
        let mut heard = status
            .coordinators
            .iter()
            .filter(|one| one.since_contact_ms.is_some_and(|ms| ms < HEARTBEAT_AGE_MS_MAX));
        status.leader.0 == u64::from(id) || heard.any(|one| one.coordinator.0 == u64::from(id))
    };
    let mut all = Vec::new();
    if let Some(coordinator) = cluster_dir.coordinator_on(host) {
        all.push(is_up(coordinator).then(|| "a coordinator".to_owned())?);
    }
    if cluster_dir.has_worker_on(host) {
        let worker =
            status.workers.iter().find(|one| one.name == host.name && one.state() == "ready")?;
        let slots = if worker.resources.cpus == 1 { "slot" } else { "slots" };
        all.push(format!("a worker with {} {slots}", worker.resources.cpus));
    }
    Some(all.join(" and "))
}

/// Returns an error if one of the host's daemons has failed, or if the host `is_late`.
fn check_host(
    cluster_dir: &ClusterDir,
    connected: &mut ConnectedHost,
    is_late: bool,
) -> anyhow::Result<()> {
    let logs = connected.info.dir.join(STATE_DIR);
    if let Report { trouble: Some(trouble), .. } = connected.login.request(&())? {
        bail!("{trouble}; its log is in {}", logs.display());
    }
    if is_late {
        bail!(
            "the host did not reach the coordinators at {} within {} s; allow UDP between the \
             hosts (--port sets the ports), or give each coordinator's host as HOST=ADDRESS, with \
             an address that the other hosts can reach",
            cluster_dir.coordinator_addresses().join(","),
            JOIN_TIMEOUT.as_secs()
        );
    }
    Ok(())
}
