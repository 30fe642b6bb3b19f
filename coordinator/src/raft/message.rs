//! The raft messages between coordinators: one request, one reply.
//!
//! Requests and replies are small, and are encoded with the wire codec. The raw bytes of entries,
//! snapshots and segments follow a request as its *bulk*, in the order in which the request lists
//! them. The bulk is never decoded on the way.

use allhands_common::id::{ClusterId, SegmentId};
use allhands_server::segments::SegmentHead;
use bytes::Bytes;
use openraft::raft::{
    StreamAppendError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::types::{
    ENTRY_BYTES_MAX, Entry, LogId, Membership, NodeId, Payload, Proposal, TypeConfig, Vote,
};

/// The limit on a message's bulk. It fits the largest entry, snapshot part or segment, or several
/// smaller ones.
pub const BULK_BYTES_MAX: usize = ENTRY_BYTES_MAX + 4096;
/// The most missing segments that one reply lists. The snapshot's sender asks again until none are
/// missing.
pub const MISSING_SEGMENTS_MAX: usize = 4096;

/// A call from one coordinator to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRequest {
    /// The cluster that the sender belongs to.
    pub cluster: ClusterId,
    /// The sender. The link checks it against the certificate.
    pub from: NodeId,
    /// The intended receiver. The actual receiver checks this id, because addresses can be
    /// reassigned.
    pub to: NodeId,
    pub call: PeerCall,
}

/// What one coordinator asks of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerCall {
    /// Entries of the leader, or its heartbeat.
    Append(Append),
    /// A candidate asks for a vote.
    Vote(Candidacy),
    /// A node asks whether it would get a vote.
    PreVote(Candidacy),
    /// The leader asks its successor to stand for election.
    TransferLeader(TransferLeaderRequest<TypeConfig>),
    /// Announces a snapshot's state file. Ends any earlier transfer to this node.
    SnapshotBegin {
        /// The sender's number for this transfer.
        transfer: u64,
        /// Length of the file.
        file_bytes: u64,
    },
    /// A part of the state file; its bytes are the bulk.
    SnapshotPart {
        transfer: u64,
        /// Offset in the file.
        offset: u64,
    },
    /// Sent once the state file is complete. Asks which of the snapshot's segments the receiver
    /// lacks.
    SnapshotMissing { transfer: u64 },
    /// Segments; their bytes are the bulk, in this order.
    SnapshotSegments {
        transfer: u64,
        /// The segments in the bulk.
        heads: Vec<SegmentHead>,
    },
    /// Tells the receiver to sync and install the snapshot, now that all of it was sent.
    SnapshotInstall {
        transfer: u64,
        /// The leader's vote.
        vote: Vote,
    },
}

/// A request for a vote. openraft's own type is not used, because its encoding differs from the
/// released one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    pub vote: Vote,
    /// The candidate's last entry.
    pub last_log_id: Option<LogId>,
    /// Whether the leader is transferring leadership to the candidate. Voters then ignore the
    /// leader's lease.
    pub is_leadership_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, is_leadership_transfer: leadership_transfer_from.is_some() }
    }
}

/// Raft's AppendEntries request: entries to append after `prev_log_id`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// The position of this request in a pipeline; `None` for heartbeats, which are not pipelined.
    pub position: Option<PipelinePosition>,
    /// The leader's vote.
    pub vote: Vote,
    /// The id of the log entry that directly precedes `entries`.
    pub prev_log_id: Option<LogId>,
    /// The last entry that the leader knows to be committed.
    pub committed: Option<LogId>,
    /// The entries, whose payloads are the bulk.
    pub entries: Vec<EntryHead>,
}

/// The position of an append among those in flight, which may arrive out of order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelinePosition {
    /// Identifies the sender's process. Each process numbers its pipelines anew.
    pub boot_id: u64,
    /// The pipeline's number within the sender's process. Later pipelines have higher numbers.
    pub pipeline: u64,
    /// The append's sequence number within the pipeline, starting at 0.
    pub sequence: u64,
}

/// An entry without its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryHead {
    pub id: LogId,
    pub kind: EntryKind,
}

/// What an entry is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    /// A leader's first entry.
    Blank,
    /// A proposed entry, whose payload takes `bytes` bytes of the bulk.
    Proposal { bytes: u32 },
    /// The coordinators that vote from now on.
    Membership(Membership),
}

/// The response to a [`PeerCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerReply {
    /// The response to an append: the last matching entry, or why the logs do not match.
    Append(Result<Option<LogId>, StreamAppendError<TypeConfig>>),
    /// The response to a vote or a pre-vote.
    Vote(VoteResponse<TypeConfig>),
    /// The response to a transfer of leadership.
    TransferLeader(TransferLeaderResponse<TypeConfig>),
    /// The part of the snapshot is stored.
    Stored,
    /// These segments of the snapshot are missing; at most [`MISSING_SEGMENTS_MAX`] are named.
    Missing(Vec<SegmentId>),
    /// The receiver's current vote. The snapshot is installed and durable, unless this vote is
    /// newer than the sender's.
    Installed(Vote),
    /// The call was not carried out.
    Refused(Refusal),
}

/// Why a call was not carried out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request was meant for another node or cluster, so the sender has an outdated address.
    #[error(
        "the request reached the wrong node (coordinator {node} of cluster {cluster}): check --members"
    )]
    WrongNode {
        /// The coordinator that received the request.
        node: NodeId,
        cluster: ClusterId,
    },
    /// The bulk does not match the lengths in the request, or a part of a snapshot has the wrong
    /// offset.
    #[error("the request is invalid: {what}")]
    Malformed { what: String },
    /// A later pipeline or transfer has taken over, or an earlier append of the pipeline never
    /// arrived.
    #[error("the request was dropped: {what}")]
    Superseded { what: String },
    /// The receiving node has stopped, possibly because it failed to handle this call.
    #[error("the receiving coordinator has stopped: {cause}")]
    Stopped { cause: String },
    /// The node's log is empty, and it does not take part yet.
    #[error(
        "the receiving coordinator started with an empty Raft log, so it refuses Raft requests until it has \
         heard from all other coordinators"
    )]
    NotAdmitted,
}

/// Splits entries into their headers and one buffer with all their payloads.
pub(crate) fn pack_entries(entries: Vec<Entry>) -> (Vec<EntryHead>, Bytes) {
    let mut proposals = Vec::new();
    let mut heads = Vec::with_capacity(entries.len());
    for entry in entries {
        let kind = match entry.payload {
            Payload::Blank => EntryKind::Blank,
            Payload::Normal(Proposal(bytes)) => {
                // The length fits into 32 bits, because the log refuses larger entries.
                let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                proposals.push(bytes);
                EntryKind::Proposal { bytes: length }
            }
            Payload::Membership(membership) => EntryKind::Membership(membership),
        };
        heads.push(EntryHead { id: entry.log_id, kind });
    }
    (heads, concat_buffers(proposals))
}

/// Concatenates buffers. A single one is not copied.
pub(crate) fn concat_buffers(mut parts: Vec<Bytes>) -> Bytes {
    match parts.len() {
        0 => Bytes::new(),
        1 => parts.swap_remove(0),
        _ => parts.concat().into(),
    }
}

/// Rebuilds entries from heads and bulk. They share the bulk's buffer.
pub(crate) fn unpack_entries(
    heads: Vec<EntryHead>,
    mut bulk: Bytes,
) -> Result<Vec<Entry>, Refusal> {
    let mut entries = Vec::with_capacity(heads.len());
    for EntryHead { id, kind } in heads {
        let payload = match kind {
            EntryKind::Blank => Payload::Blank,
            EntryKind::Proposal { bytes } => {
                let length = bytes as usize;
                if length > ENTRY_BYTES_MAX || length > bulk.len() {
                    return Err(malformed(
                        "a log entry is longer than the message's payload or the size limit",
                    ));
                }
                Payload::Normal(Proposal(bulk.split_to(length)))
            }
            EntryKind::Membership(membership) => Payload::Membership(membership),
        };
        entries.push(Entry { log_id: id, payload });
    }
    if bulk.is_empty() {
        Ok(entries)
    } else {
        Err(malformed("the payload of a Raft message has trailing bytes"))
    }
}

pub(crate) fn malformed(what: impl Into<String>) -> Refusal {
    Refusal::Malformed { what: what.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;

    #[test]
    fn messages_with_types_of_openraft_keep_their_released_encoding() {
        fn bytes(value: impl Serialize) -> Vec<u8> {
            let mut bytes = Vec::new();
            allhands_common::codec::encode(&value, &mut bytes).unwrap();
            bytes
        }
        let leader_id = LeaderId { term: 7, node_id: 2 };
        let vote = Vote { leader_id, committed: true };
        let id = LogId { leader_id, index: 9 };
        let plain_vote = (7_u64, 2_u64, true);
        let plain_id = (7_u64, 2_u64, 9_u64);
        let candidacy = Candidacy { vote, last_log_id: Some(id), is_leadership_transfer: true };
        assert_eq!(bytes(candidacy), bytes((plain_vote, Some(plain_id), true)));
        let response = VoteResponse::<TypeConfig>::new(vote, Some(id), false);
        assert_eq!(bytes(response), bytes((plain_vote, false, Some(plain_id))));
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 3, Some(id));
        assert_eq!(bytes(transfer), bytes((plain_vote, 3_u64, Some(plain_id))));
        assert_eq!(bytes(StreamAppendError::<TypeConfig>::Conflict(id)), bytes((0_u32, plain_id)));
        let membership = Membership::new_with_defaults(vec![[1].into()], []);
        assert_eq!(bytes(membership), bytes((vec![vec![1_u64]], vec![(1_u64, "", vec![(); 0])])));
    }

    #[test]
    fn entries_round_trip_and_malformed_ones_are_rejected() {
        let id = |index| LogId { leader_id: LeaderId { term: 1, node_id: 2 }, index };
        let entries = vec![
            Entry { log_id: id(1), payload: Payload::Blank },
            Entry { log_id: id(2), payload: Payload::Normal(Proposal(Bytes::from_static(b"ab"))) },
            Entry { log_id: id(3), payload: Payload::Normal(Proposal(Bytes::from_static(b"c"))) },
        ];
        let (heads, bulk) = pack_entries(entries.clone());
        assert_eq!(&bulk[..], b"abc");
        assert_eq!(unpack_entries(heads.clone(), bulk.clone()), Ok(entries));
        assert!(unpack_entries(heads.clone(), bulk.slice(..2)).is_err());
        assert!(unpack_entries(heads[..2].to_vec(), bulk).is_err());
    }
}
