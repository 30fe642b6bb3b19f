//! Keeps this coordinator's history like that of the others: it copies what their files have more. That is all the replication there is,
//! also for a coordinator that is new or was away.

use std::sync::Arc;
use std::time::Duration;

use allhands_common::wire::history::{Details, Summary};
use allhands_history::History;
use allhands_server::Recorder;
use tokio::time::sleep;

use crate::peers::{PeerFrame, PeerFrameBack, QuicPeers};
use crate::raft::node::Node;
use crate::raft::types::NodeId;

/// Between two looks at a coordinator's files.
const LOOK: Duration = Duration::from_millis(500);

/// The history, as the core loop wants it.
#[derive(Debug)]
pub(crate) struct Writer(pub(crate) History);

impl Recorder for Writer {
    fn summary(&self, summary: Summary) {
        self.0.add_summary(summary);
    }

    fn details(&self, details: Vec<Details>) {
        self.0.add_details(details);
    }
}

/// Copies for as long as the coordinator runs.
pub(crate) async fn follow(history: History, node: Node, peers: Arc<QuicPeers>) {
    loop {
        sleep(LOOK).await;
        let members = node.members().borrow().clone();
        let others = members.all.iter().map(|one| one.coordinator.0).filter(|id| *id != node.id());
        for other in others {
            copy(&history, &peers, other).await;
        }
        // Any request makes it remove what is too old.
        history.list().await;
    }
}

/// Copies what `other` has more, as far as it answers.
pub(crate) async fn copy(history: &History, peers: &QuicPeers, other: NodeId) {
    let Some(PeerFrameBack::HistoryFiles(mut files)) =
        peers.aside(other, PeerFrame::HistoryFiles).await
    else {
        return;
    };
    let mut last = None;
    while let Some((theirs, offset)) = history.missing(files.clone()).await {
        // Nothing whole has come: the file is gone or damaged there.
        if last.replace((theirs, offset)) == Some((theirs, offset)) {
            files.retain(|one| *one != theirs);
            continue;
        }
        let asked = peers.aside(other, PeerFrame::HistoryTail { file: theirs.file, offset });
        let Some(PeerFrameBack::HistoryTail(tail)) = asked.await else { return };
        history.extend(theirs, offset, tail.bytes).await;
    }
}
