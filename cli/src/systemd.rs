//! Reports a daemon's state to systemd (`Type=notify`, `WatchdogSec=`). Does nothing unless
//! `NOTIFY_SOCKET` is set.
//!
//! The state is queried from the daemon's own loop, so a hung daemon stops feeding the watchdog.

use std::time::Duration;

use allhands_coordinator::Observer;
use allhands_worker::WorkerStatus;
use sd_notify::NotifyState;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval};

/// The polling interval, unless the watchdog needs a shorter one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Reports a coordinator's state to systemd until the coordinator stops. It is reported as ready
/// even without a majority, because the other coordinators may be started only after this one is
/// ready.
pub(crate) async fn report_coordinator(observer: Observer) {
    let poll = || async {
        let health = observer.check_health().await;
        let raft = observer.raft_status();
        let status = match (health, raft.leader) {
            (Err(why), _) => format!("waits: {why}"),
            (Ok(()), _) if raft.is_leader => "leads".to_owned(),
            (Ok(()), Some(leader)) => format!("follows coordinator {leader}"),
            (Ok(()), None) => "waiting for a leader".to_owned(),
        };
        let status = observer.check_certificates().err().unwrap_or(status);
        observer.is_responsive().await.then_some((true, status))
    };
    report_periodically(poll).await;
}

/// Reports a worker's state to systemd until the worker stops. The state is queried through
/// `requests`. The worker is ready once it has joined the cluster.
pub(crate) async fn report_worker(requests: mpsc::Sender<oneshot::Sender<WorkerStatus>>) {
    let poll = || async {
        let status = worker_status(&requests).await?;
        Some((status.has_joined, status.to_string()))
    };
    report_periodically(poll).await;
}

/// Requests the worker's status from its event loop. Returns `None` if the loop has ended.
pub(crate) async fn worker_status(
    requests: &mpsc::Sender<oneshot::Sender<WorkerStatus>>,
) -> Option<WorkerStatus> {
    let (reply, status) = oneshot::channel();
    requests.send(reply).await.ok()?;
    status.await.ok()
}

/// Periodically calls `poll` for the daemon's readiness and status text, and reports both to
/// systemd. Stops when `poll` returns `None`.
async fn report_periodically<L: Future<Output = Option<(bool, String)>>>(poll: impl Fn() -> L) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = sd_notify::watchdog_enabled();
    let mut ticks = interval(
        watchdog
            .map_or(POLL_INTERVAL, |within| (within / 3).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL)),
    );
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reported = (false, String::new());
    loop {
        ticks.tick().await;
        let Some(seen) = poll().await else { return };
        let mut states = Vec::from_iter(watchdog.map(|_| NotifyState::Watchdog));
        if seen.0 && !reported.0 {
            states.push(NotifyState::Ready);
        }
        if seen.1 != reported.1 {
            states.push(NotifyState::Status(&seen.1));
        }
        if !states.is_empty() {
            notify(&states);
        }
        reported = seen;
    }
}

/// Reports that the daemon is stopping.
pub(crate) fn report_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!("cannot notify systemd of the daemon's state: {error}");
    }
}
