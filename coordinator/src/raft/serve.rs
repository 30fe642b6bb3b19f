//! Serves the raft calls of other coordinators. The link has authenticated the caller, and this
//! module validates the request.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use super::machine::Machine;
use super::message::{self, Append, Candidacy, PeerCall, PeerReply, PeerRequest, Refusal};
use super::receive_append::Pipelines;
use super::receive_snapshot::SnapshotReceiver;
use super::types::{NodeId, TypeConfig};

use allhands_common::id::ClusterId;

type Raft = openraft::Raft<TypeConfig, Machine>;

/// The serving half of a node.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) raft: Raft,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) pipelines: Pipelines,
    pub(crate) snapshot_receiver: SnapshotReceiver,
}

impl Server {
    pub(crate) async fn serve(&self, request: PeerRequest, bulk: Bytes) -> PeerReply {
        if request.cluster != self.cluster || request.to != self.node {
            let refusal = Refusal::WrongNode { node: self.node, cluster: self.cluster };
            return PeerReply::Refused(refusal);
        }
        self.handle_call(request.from, request.call, bulk).await.unwrap_or_else(PeerReply::Refused)
    }

    async fn handle_call(
        &self,
        from: NodeId,
        call: PeerCall,
        bulk: Bytes,
    ) -> Result<PeerReply, Refusal> {
        match call {
            PeerCall::Append(append) => self.append(from, append, bulk).await,
            PeerCall::Vote(candidacy) => {
                let request = self.vote_request(candidacy).await?;
                self.raft.vote(request).await.map(PeerReply::Vote).map_err(stopped_refusal)
            }
            PeerCall::PreVote(candidacy) => {
                let request = self.vote_request(candidacy).await?;
                self.raft.pre_vote(request).await.map(PeerReply::Vote).map_err(stopped_refusal)
            }
            PeerCall::TransferLeader(request) => {
                let response = self.raft.handle_transfer_leader(request).await;
                response.map(PeerReply::TransferLeader).map_err(stopped_refusal)
            }
            PeerCall::SnapshotBegin { transfer, file_bytes } => {
                self.snapshot_receiver.begin(from, transfer, file_bytes).await
            }
            PeerCall::SnapshotPart { transfer, offset } => {
                self.snapshot_receiver.write_part(from, transfer, offset, bulk).await
            }
            PeerCall::SnapshotMissing { transfer } => {
                self.snapshot_receiver.missing_segments(from, transfer).await
            }
            PeerCall::SnapshotSegments { transfer, heads } => {
                self.snapshot_receiver.store_segments(from, transfer, heads, bulk).await
            }
            PeerCall::SnapshotInstall { transfer, vote } => {
                self.snapshot_receiver.install(&self.raft, from, transfer, vote).await
            }
        }
    }

    /// Builds openraft's vote request. For a leadership transfer, openraft needs to know the
    /// outgoing leader. The message does not include it, so this node's current leader is assumed.
    async fn vote_request(&self, candidacy: Candidacy) -> Result<VoteRequest<TypeConfig>, Refusal> {
        let mut request = VoteRequest::new(candidacy.vote, candidacy.last_log_id);
        if candidacy.is_leadership_transfer {
            let leader = self.raft.with_raft_state(|state| *state.vote_ref()).await;
            request.leadership_transfer_from = Some(leader.map_err(stopped_refusal)?);
        }
        Ok(request)
    }

    async fn append(
        &self,
        from: NodeId,
        append: Append,
        bulk: Bytes,
    ) -> Result<PeerReply, Refusal> {
        let Append { position, vote, prev_log_id, committed, entries } = append;
        let entries = message::unpack_entries(entries, bulk)?;
        let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: committed };
        match position {
            Some(position) => Ok(self.pipelines.append(&self.raft, from, position, request).await),
            None => {
                let response = self.raft.append_entries(request).await.map_err(stopped_refusal)?;
                Ok(PeerReply::Append(response.map_err(Into::into)))
            }
        }
    }
}

fn stopped_refusal(error: impl std::fmt::Display) -> Refusal {
    Refusal::Stopped { cause: error.to_string() }
}
