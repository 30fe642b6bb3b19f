//! Puts the appends of a leader's pipeline in order, so that several can wait for the disk at once.
//!
//! Each pipeline has a task, which buffers appends that arrive early, feeds them to openraft's
//! `stream_append` in order, and returns the responses. A pipeline ends when the same peer opens a
//! newer one, or when it is idle for too long. Nothing is persisted.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use allhands_os::sync::Mutex;
use futures_util::{StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{mpsc, oneshot};

use super::error::describe_fatal;
use super::machine::Machine;
use super::message::{PeerReply, PipelinePosition, Refusal};
use super::network::APPENDS_IN_FLIGHT_MAX;
use super::types::{NodeId, TypeConfig};

type Raft = openraft::Raft<TypeConfig, Machine>;
type Request = AppendEntriesRequest<TypeConfig>;

/// A pipeline ends after this long without an append. The sender gives up much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The newest pipeline of each peer.
#[derive(Debug, Default)]
pub(crate) struct Pipelines {
    by_peer: Mutex<BTreeMap<NodeId, Pipeline>>,
}

#[derive(Debug)]
struct Pipeline {
    boot_id: u64,
    pipeline: u64,
    queue: mpsc::Sender<PendingAppend>,
}

#[derive(Debug)]
struct PendingAppend {
    number: u64,
    request: Request,
    response: oneshot::Sender<PeerReply>,
}

impl Pipelines {
    /// Appends `request` once all earlier appends of its pipeline have arrived.
    pub(crate) async fn append(
        &self,
        raft: &Raft,
        from: NodeId,
        position: PipelinePosition,
        request: Request,
    ) -> PeerReply {
        let Some(pipeline) = self.find_or_start(raft, from, position) else {
            return superseded("the leader has opened a newer stream of log entries");
        };
        let (response, responded) = oneshot::channel();
        let waiting = PendingAppend { number: position.sequence, request, response };
        if pipeline.send(waiting).await.is_err() {
            return superseded("the stream of log entries from the leader was closed");
        }
        responded
            .await
            .unwrap_or_else(|_| superseded("the stream of log entries from the leader was closed"))
    }

    fn find_or_start(
        &self,
        raft: &Raft,
        from: NodeId,
        position: PipelinePosition,
    ) -> Option<mpsc::Sender<PendingAppend>> {
        let mut by_peer = self.by_peer.lock();
        // A late append from before the peer's restart may replace the peer's current pipeline.
        // That is harmless, because the peer then opens a new pipeline.
        if let Some(existing) =
            by_peer.get(&from).filter(|existing| existing.boot_id == position.boot_id)
        {
            if existing.pipeline == position.pipeline {
                return Some(existing.queue.clone());
            }
            if existing.pipeline > position.pipeline {
                return None;
            }
        }
        let (waiting, appends) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let PipelinePosition { boot_id, pipeline, .. } = position;
        by_peer.insert(from, Pipeline { boot_id, pipeline, queue: waiting.clone() });
        tokio::spawn(run_pipeline(raft.clone(), appends));
        Some(waiting)
    }
}

/// Serves one pipeline until it ends.
async fn run_pipeline(raft: Raft, mut appends: mpsc::Receiver<PendingAppend>) {
    let (requests, input) = mpsc::channel::<Request>(APPENDS_IN_FLIGHT_MAX);
    let input =
        stream::unfold(input, |mut input| async move { Some((input.recv().await?, input)) });
    let mut responses = pin!(raft.stream_append(input));
    let mut early: BTreeMap<u64, (Request, oneshot::Sender<PeerReply>)> = BTreeMap::new();
    let mut reply_senders: VecDeque<oneshot::Sender<PeerReply>> = VecDeque::new();
    let mut next = 0;
    loop {
        tokio::select! {
            response = responses.next(), if !reply_senders.is_empty() => {
                let Some(requester) = reply_senders.pop_front() else { return };
                let (reply, ends) = match response {
                    Some(Ok(result)) => (PeerReply::Append(result.clone().map_err(Into::into)), result.is_err()),
                    Some(Err(fatal)) => (PeerReply::Refused(Refusal::Stopped { cause: describe_fatal(&fatal) }), true),
                    None => (superseded("the stream of log entries from the leader was closed"), true),
                };
                // The requester may have given up; the entries are appended all the same.
                drop(requester.send(reply));
                if ends {
                    return;
                }
            }
            waiting = tokio::time::timeout(IDLE_TIMEOUT, appends.recv()) => {
                let Ok(Some(PendingAppend { number, request, response })) = waiting else { return };
                // Refuse a duplicate append, and a faulty sender that has too many appends in
                // flight.
                if number < next || early.len() >= APPENDS_IN_FLIGHT_MAX {
                    drop(response.send(superseded("the request to append log entries is a duplicate, or too many are in flight")));
                    continue;
                }
                early.insert(number, (request, response));
                while let Some((request, response)) = early.remove(&next) {
                    if requests.send(request).await.is_err() {
                        return;
                    }
                    reply_senders.push_back(response);
                    next += 1;
                }
            }
        }
    }
}

fn superseded(reason: &str) -> PeerReply {
    PeerReply::Refused(Refusal::Superseded { what: reason.to_owned() })
}
