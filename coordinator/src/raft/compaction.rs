//! Keeps the log short. Takes a snapshot after a fixed amount of log, then purges the log up to the
//! previous snapshot. Also moves live segments out of mostly dead files. Work interrupted by a
//! crash is done after the restart.

use std::io;
use std::time::Duration;

use allhands_server::segments::Segments;

use openraft::async_runtime::WatchReceiver as _;
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval};

use super::config::Compaction;
use super::error::describe_fatal;
use super::log::LogStore;
use super::machine::Machine;
use super::snapshot::Snapshots;
use super::types::TypeConfig;

type Raft = openraft::Raft<TypeConfig, Machine>;

/// How often the log's size is checked. If the log grows by 1 GiB/s, a snapshot is late by about a
/// fifth of the interval between snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Compactor {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) segments: Segments,
    pub(crate) snapshots: Snapshots,
    pub(crate) thresholds: Compaction,
}

impl Compactor {
    /// Runs until openraft stops.
    pub(crate) async fn run(self) {
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The last requested snapshot and purge, so that each is requested only once.
        let mut requested_snapshot = None;
        let mut purged = None;
        // After a failure, segment files are not compacted again until the next start.
        let mut rewriting = true;
        loop {
            tick.tick().await;
            let done = self.compact_if_due(&mut requested_snapshot, &mut purged).await;
            if let Err(error) = done {
                tracing::info!(cause = %error, "Raft has stopped compacting its log");
                return;
            }
            if rewriting && self.segments.needs_compaction() {
                rewriting = self.compact_segment_file().await;
            }
        }
    }

    async fn compact_if_due(
        &self,
        requested_snapshot: &mut Option<u64>,
        purged: &mut Option<u64>,
    ) -> io::Result<()> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.running_state.map_err(|fatal| io::Error::other(describe_fatal(&fatal)))?;
        let snapshot = metrics.snapshot.map(|id| id.index);
        if *requested_snapshot <= snapshot {
            *requested_snapshot = None;
        }
        let Some(applied) = metrics.last_applied.map(|id| id.index) else {
            return Ok(());
        };
        let entries = applied.saturating_sub(snapshot.unwrap_or(0));
        let bytes = self.log.bytes_between(snapshot, applied).await?;
        let due = bytes >= self.thresholds.snapshot_log_bytes
            || entries >= self.thresholds.snapshot_log_entries;
        if due && requested_snapshot.is_none() && Some(applied) > snapshot {
            *requested_snapshot = Some(applied);
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        }
        // Purge only up to the previous snapshot. If the newest snapshot is damaged, the previous
        // snapshot and the log after it restore the state.
        if let Some(upto) = self.snapshots.previous_index()
            && Some(upto) > *purged
        {
            *purged = Some(upto);
            self.raft.trigger().purge_log(upto).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Compacts one segment file that consists mostly of discarded segments. Returns `false` on
    /// failure.
    async fn compact_segment_file(&self) -> bool {
        let segments = self.segments.clone();
        let done = spawn_blocking(move || segments.compact().and_then(|()| segments.sync())).await;
        match done {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot compact task data files; compaction is disabled until the next start"
                );
                false
            }
            Err(_) => false,
        }
    }
}
