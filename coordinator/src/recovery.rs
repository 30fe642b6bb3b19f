//! Recovers a cluster from one coordinator's data, when a majority is permanently lost.
//!
//! Two entries are appended to the survivor's log, as if by an elected leader. The first revokes
//! the other coordinators, and the second makes the survivor the only voter. The survivor then
//! leads as soon as it starts, and refuses any old coordinator that returns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;

use allhands_common::codec::EncodeError;
use allhands_common::id::CoordinatorId;
use allhands_common::net::identity::Identity;
use allhands_server::peers::{certificate_name, parse_certificate_name};
use allhands_server::{Durability, encode_revocation};
use futures_util::StreamExt as _;
use openraft::RaftLogReader as _;
use openraft::storage::{IOFlushed, RaftLogStorage as _};

use crate::directory::{DataDirectory, DirectoryError, LogStatus};
use crate::raft::directory_lock::DirectoryLock;
use crate::raft::error::StartError;
use crate::raft::log::LogStore;
use crate::raft::snapshot::Snapshots;
use crate::raft::types::{
    Entry, LeaderId, LogId, Membership, NodeId, Payload, Proposal, StoredMembership, Vote,
    members_of,
};

/// How far recovery advances the term. The jump exceeds any term that the lost coordinators can
/// have reached, because workers and programs may still remember those terms.
const TERM_INCREMENT: u64 = 1 << 20;

/// Why the recovery of a cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The directory has no log, or an empty one.
    #[error("{dir} has no Raft log: name the --dir that the coordinator was started with")]
    Empty { dir: PathBuf },
    /// The identity is not a coordinator's.
    #[error(
        "the identity belongs to `{name}`, which is not a coordinator: pass the identity folder of \
         the coordinator that used this data directory"
    )]
    Identity {
        /// The identity's name.
        name: String,
    },
    /// The coordinator is no longer a member.
    #[error(
        "{name} was removed from the cluster: recover from the data directory of another coordinator"
    )]
    Removed {
        /// The coordinator's name.
        name: String,
    },
    /// The directory is not the one that the coordinator used last.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The directory cannot be locked, or its log cannot be opened.
    #[error("the recovery failed")]
    Open(#[from] StartError),
    /// The log cannot be read or written.
    #[error("cannot read or write the Raft log")]
    Io(#[from] io::Error),
    /// A name in the new entries is too long.
    #[error("cannot encode the Raft log entries of the recovery (a name may be too long)")]
    Encode(#[from] EncodeError),
}

/// The data of a surviving coordinator, locked against other processes.
#[derive(Debug)]
pub struct Survivor {
    id: CoordinatorId,
    directory: DataDirectory,
    log: LogStore,
    membership: StoredMembership,
    last_log_id: LogId,
    _lock: DirectoryLock,
}

impl Survivor {
    /// Opens and locks the data directory `dir`. `identity` is the coordinator's identity, which is
    /// stored in `identity_dir`.
    ///
    /// # Errors
    /// The coordinator has no data there, or has used another directory since.
    pub async fn open(
        dir: &Path,
        identity_dir: &Path,
        identity: &Identity,
    ) -> Result<Self, RecoveryError> {
        let own = identity.subject();
        let name = own.name.clone();
        let Some(id) = parse_certificate_name(&name) else {
            return Err(RecoveryError::Identity { name });
        };
        let raft = dir.join("raft");
        let empty = || RecoveryError::Empty { dir: dir.to_owned() };
        if !raft.join("log").exists() {
            return Err(empty());
        }
        let claim = DirectoryLock::acquire(&raft, own.cluster, id.0).map_err(StartError::from)?;
        let directory = DataDirectory::open(dir, identity_dir, false)?;
        let mut log =
            LogStore::open(&raft.join("log"), Durability::Disk).map_err(StartError::from)?;
        let snapshots = Snapshots::open(&raft.join("snapshots"), Durability::Disk)?;
        let in_snapshot = snapshots.newest().map(|(meta, _)| meta);
        let last = log.get_log_state().await?.last_log_id;
        let last = last.max(in_snapshot.as_ref().and_then(|meta| meta.last_log_id));
        let mut membership = in_snapshot.map(|meta| meta.last_membership).unwrap_or_default();
        let mut reader = log.get_log_reader().await;
        let mut entries = pin!(reader.entries_stream(..).await);
        while let Some(entry) = entries.next().await {
            if let Entry { log_id, payload: Payload::Membership(latest) } = entry? {
                membership = StoredMembership::new(Some(log_id), latest);
            }
        }
        if membership.membership().get_node(&id.0).is_none() {
            return Err(match membership.membership().nodes().next() {
                Some(_) => RecoveryError::Removed { name },
                None => empty(),
            });
        }
        let last_log_id = last.ok_or_else(empty)?;
        Ok(Self { id, directory, log, membership, last_log_id, _lock: claim })
    }

    pub const fn id(&self) -> CoordinatorId {
        self.id
    }

    /// The addresses of the other coordinators.
    pub fn other_coordinators(&self) -> BTreeMap<CoordinatorId, String> {
        let all = members_of(&self.membership).coordinators.into_iter();
        all.filter(|one| one.coordinator != self.id)
            .map(|one| (one.coordinator, one.address))
            .collect()
    }

    /// The size of a majority in the old cluster.
    pub fn majority(&self) -> usize {
        self.membership.membership().voter_ids().count() / 2 + 1
    }

    /// The term and index of the survivor's last log entry.
    pub const fn last_term_and_index(&self) -> (u64, u64) {
        (self.last_log_id.leader_id.term, self.last_log_id.index)
    }

    /// Makes this coordinator the only member of the cluster.
    ///
    /// # Errors
    /// The log cannot be written. The data is then unchanged, or needs this call again.
    pub async fn force_new_cluster(mut self) -> Result<(), RecoveryError> {
        let own_id: NodeId = self.id.0;
        let voted = self.log.get_log_reader().await.read_vote().await?;
        let term =
            voted.map_or(0, |vote: Vote| vote.leader_id.term).max(self.last_log_id.leader_id.term);
        let leader_id = LeaderId { term: term + TERM_INCREMENT, node_id: own_id };
        let revoked =
            encode_revocation(self.other_coordinators().into_keys().map(certificate_name))?;
        let member = self.membership.membership().get_node(&own_id).cloned().unwrap_or_default();
        let alone =
            Membership::new(vec![BTreeSet::from([own_id])], BTreeMap::from([(own_id, member)]))
                .map_err(io::Error::other)?;
        let payloads = [Payload::Normal(Proposal(revoked)), Payload::Membership(alone)];
        let entry = |(index, payload)| Entry { log_id: LogId { leader_id, index }, payload };
        let entries: Vec<Entry> = (self.last_log_id.index + 1..).zip(payloads).map(entry).collect();
        self.log.save_vote(&Vote { leader_id, committed: false }).await?;
        self.log.append(entries, IOFlushed::noop()).await?;
        self.log.flush().await?;
        self.directory.set_log_status(LogStatus::Complete)?;
        Ok(())
    }
}
