//! Replicates the job history: polls the other coordinators' history files, and copies the data
//! that the local files lack. A coordinator that is new or was offline catches up in the same way.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::id::JobId;
use allhands_common::wire::history::{Details, Summary};
use allhands_common::wire::report::Report;
use allhands_history::History;
use allhands_server::Recorder;
use tokio::time::sleep;

use crate::peers::{PeerFrame, PeerResponseFrame, QuicPeers};
use crate::raft::node::Node;
use crate::raft::types::NodeId;

/// Pause between two checks of the others' files.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Adapts the history to the core loop's [`Recorder`].
#[derive(Debug)]
pub(crate) struct HistoryRecorder(pub(crate) History);

impl Recorder for HistoryRecorder {
    fn record_summary(&self, summary: Summary) {
        self.0.add_summary(summary);
    }

    fn record_report(&self, job: JobId, report: Report) {
        self.0.add_report(job, report);
    }

    fn record_details(&self, details: Vec<Details>) {
        self.0.add_details(details);
    }
}

/// Copies the other coordinators' history for as long as this coordinator runs.
pub(crate) async fn replicate(history: History, node: Node, peers: Arc<QuicPeers>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let members = node.members().borrow().clone();
        let others =
            members.coordinators.iter().map(|one| one.coordinator.0).filter(|id| *id != node.id());
        for other in others {
            copy_from_peer(&history, &peers, other).await;
        }
        // Any request makes the history remove expired files.
        history.list_files().await;
    }
}

/// Copies the frames that `other` has and this coordinator lacks. Stops if `other` does not answer.
pub(crate) async fn copy_from_peer(history: &History, peers: &QuicPeers, other: NodeId) {
    let Some(PeerResponseFrame::HistoryFiles(mut files)) =
        peers.request_quietly(other, PeerFrame::HistoryFiles).await
    else {
        return;
    };
    let mut last = None;
    while let Some((remote_file, offset)) = history.next_to_copy(files.clone()).await {
        // The last request made no progress, so the peer's file is gone or damaged. Skip that file.
        if last.replace((remote_file, offset)) == Some((remote_file, offset)) {
            files.retain(|one| *one != remote_file);
            continue;
        }
        let asked =
            peers.request_quietly(other, PeerFrame::HistoryTail { file: remote_file.file, offset });
        let Some(PeerResponseFrame::HistoryTail(tail)) = asked.await else { return };
        history.append_copied(remote_file, offset, tail.bytes).await;
    }
}
