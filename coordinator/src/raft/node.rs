//! One member of the replicated log, as the rest of the coordinator sees it.
//!
//! The core loop must already run during [`Node::start`], which restores the last snapshot and the
//! later committed entries through the loop. Acknowledged entries survive a crash of this node, and
//! with [`Durability::Disk`] a crash of all nodes. Proposals in flight during a crash have an
//! unknown outcome.
//!
//! [`Durability::Disk`]: super::config::Durability::Disk

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::id::CoordinatorId;
use allhands_common::wire::members::Members;
use allhands_server::log::{CoreRequest, Leader, Leadership};
use allhands_server::segments::Segments;
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{
    ChangeMembershipError, ClientWriteError, Fatal, ForwardToLeader, InitializeError,
    LinearizableReadError, RaftError,
};
use openraft::impls::ProgressResponder;
use openraft::{ChangeMembers, Instant as _, ReadPolicy};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::compaction::Compactor;
use super::config::{self, Config};
use super::directory_lock::DirectoryLock;
use super::error::{
    MembershipError, ProposeError, ReadIndexError, StartError, StoppedError, describe_fatal,
};
use super::leadership;
use super::log::{Extents, LogStore};
use super::log_status::PeerLogStatus;
use super::machine::Machine;
use super::message::{PeerReply, PeerRequest};
use super::network::{PeerClientFactory, SequenceNumbers};
use super::receive_append::Pipelines;
use super::receive_snapshot::SnapshotReceiver;
use super::serve::Server;
use super::snapshot::Snapshots;
use super::transport::PeerTransport;
use super::types::{
    ENTRY_BYTES_MAX, LogId, Member, Membership, NodeId, Proposal, TypeConfig, leader_id_of,
    members_of,
};

type Raft = openraft::Raft<TypeConfig, Machine>;
type RaftState = openraft::RaftState<TypeConfig>;

/// A follower counts as silent after this long without a response. It normally responds ten times a
/// second.
pub(crate) const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader counts as gone after this long without a message. Leaders send ten heartbeats a second,
/// and an election takes a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a hand-over checks the new leader's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running node; clones share it. [`Node::stop`] ends it.
#[derive(Debug, Clone)]
pub struct Node {
    raft: Raft,
    log: LogStore,
    server: Arc<Server>,
    leadership: watch::Receiver<Leadership>,
    members: watch::Receiver<Members>,
    _guards: Arc<NodeGuards>,
}

/// Tasks and the directory lock, kept as long as a clone of the node lives.
#[derive(Debug)]
struct NodeGuards {
    _tasks: [AbortOnDropHandle<()>; 3],
    _lock: DirectoryLock,
}

/// Another coordinator, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Follower {
    /// The time since the follower's last response.
    pub since_response: Option<Duration>,
    /// The index of the last entry that the follower has confirmed.
    pub last_index: Option<u64>,
}

/// A node's positions in the log, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Last entry in the log.
    pub last_index: Option<u64>,
    /// Last entry applied.
    pub applied: Option<LogId>,
    /// Last entry in the newest snapshot.
    pub snapshot: Option<LogId>,
    /// Last entry no longer in the log.
    pub purged: Option<LogId>,
    /// The voters and learners.
    pub membership: Membership,
}

impl Node {
    /// Locks the directory, restores the state through `core`, and starts Raft. A node with a new
    /// directory waits to be initialized, or to be added by a leader.
    pub async fn start<T: PeerTransport>(
        config: Config,
        segments: Segments,
        transport: Arc<T>,
        core: mpsc::Sender<CoreRequest>,
    ) -> Result<Self, StartError> {
        let claim = DirectoryLock::acquire(&config.dir, config.cluster, config.node)?;
        let extents = Extents::open(config.dir.join("links"));
        let log = LogStore::open_with_extents(
            &config.dir.join("log"),
            config.durability,
            extents.clone(),
        )?;
        let snapshots = Snapshots::open(&config.dir.join("snapshots"), config.durability)
            .map_err(StartError::Snapshots)?;
        let settings = config::openraft_config(&config)
            .validate()
            .map_err(|error| StartError::Raft { cause: error.to_string() })?;
        let numbers = SequenceNumbers::new()
            .map_err(|error| StartError::Raft { cause: error.to_string() })?;
        let peers = PeerClientFactory {
            transport,
            cluster: config.cluster,
            node: config.node,
            sequence_numbers: Arc::new(numbers),
        };
        let machine = Machine::new(core, segments.clone(), snapshots.clone(), extents);
        let members = machine.members();
        let built = Raft::build(config.node, Arc::new(settings), peers, log.clone(), machine).await;
        let raft = built.map_err(|error| StartError::Raft {
            cause: error.fatal().map_or_else(|| error.to_string(), describe_fatal),
        })?;
        raft.runtime_config().elect(config.may_campaign);
        raft.run();
        let (seen, leadership) = watch::channel(Leadership::NONE);
        let compactor = Compactor {
            raft: raft.clone(),
            log: log.clone(),
            segments: segments.clone(),
            snapshots: snapshots.clone(),
            thresholds: config.compaction,
        };
        let tasks = [
            AbortOnDropHandle::new(tokio::spawn(leadership::publish_changes(raft.clone(), seen))),
            AbortOnDropHandle::new(tokio::spawn(leadership::send_heartbeats(raft.clone()))),
            AbortOnDropHandle::new(tokio::spawn(compactor.run())),
        ];
        let server = Server {
            raft: raft.clone(),
            cluster: config.cluster,
            node: config.node,
            pipelines: Pipelines::default(),
            snapshot_receiver: SnapshotReceiver::new(segments, snapshots),
        };
        let guards = NodeGuards { _tasks: tasks, _lock: claim };
        let node = Self {
            raft,
            log,
            server: Arc::new(server),
            leadership,
            members,
            _guards: Arc::new(guards),
        };
        node.elect_if_alone().await?;
        Ok(node)
    }

    /// Starts an election at once if this node is the only voter, without waiting for the election
    /// timeout.
    async fn elect_if_alone(&self) -> Result<(), StartError> {
        let failed = |fatal: Fatal<TypeConfig>| StartError::Raft { cause: describe_fatal(&fatal) };
        // Read the Raft state directly, because openraft's metrics are empty until its first event.
        let voters = self.raft.with_raft_state(|state| {
            state.membership_state.effective().voter_ids().collect::<Vec<_>>()
        });
        if voters.await.map_err(failed)? == [*self.raft.node_id()] {
            self.raft.trigger().elect(false).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Proposes an encoded entry, after all earlier proposals. The proposal is refused unless
    /// `fence` is still the leader. The returned future gives the outcome, and dropping it does not
    /// withdraw the proposal.
    pub async fn propose(
        &self,
        entry: Bytes,
        fence: Leader,
    ) -> Result<impl Future<Output = Result<u64, ProposeError>> + Send + use<>, ProposeError> {
        if entry.len() > ENTRY_BYTES_MAX {
            let bytes = entry.len();
            return Err(ProposeError::TooLarge { bytes, max: ENTRY_BYTES_MAX });
        }
        let (responder, outcome) = ProgressResponder::complete_only();
        let write =
            self.raft.write(Proposal(entry)).with_leader(leader_id_of(fence)).responder(responder);
        write.await.map_err(|fatal| ProposeError::Stopped { cause: describe_fatal(&fatal) })?;
        Ok(async move {
            match outcome.await {
                Ok(Ok(written)) => Ok(written.log_id.index),
                Ok(Err(ClientWriteError::ForwardToLeader(ForwardToLeader {
                    leader_id, ..
                }))) => Err(ProposeError::NotLeader { leader: leader_id }),
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(ProposeError::Unknown { fence })
                }
                Ok(Err(other)) => Err(ProposeError::Stopped { cause: other.to_string() }),
                Err(_) => Err(ProposeError::Stopped {
                    cause: "it ended before confirming a write".to_owned(),
                }),
            }
        })
    }

    /// Waits until everything committed before the call is applied here, and returns that index.
    /// One call can serve all waiting readers. Leadership is confirmed with a quorum, not with a
    /// clock-based lease.
    pub async fn read_index(&self) -> Result<u64, ReadIndexError> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(read.log_id().index),
            Err(RaftError::Fatal(fatal)) => {
                Err(ReadIndexError::Stopped { cause: describe_fatal(&fatal) })
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadIndexError::NotLeader { leader: forward.leader_id })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(missing))) => {
                Err(ReadIndexError::NoQuorum { cause: missing.to_string() })
            }
        }
    }

    /// The current leader. Changes as soon as this node learns of a new one.
    pub fn leader(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The members, according to the entries applied here.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members.clone()
    }

    pub(crate) fn id(&self) -> NodeId {
        *self.raft.node_id()
    }

    /// The leader that this node has recently heard from, or this node itself if it leads and a
    /// majority responds.
    pub async fn live_leader(&self) -> Option<NodeId> {
        let Leadership { leader, am_leader } = *self.leadership.borrow();
        let leader = leader?.id.0;
        if leader == self.id() {
            return am_leader.then_some(leader);
        }
        let heard = self.raft.with_raft_state(|state| state.vote_last_modified()).await.ok()??;
        (heard.elapsed() < LEADER_TIMEOUT).then_some(leader)
    }

    /// Whether this node has no log entries, and has never voted.
    pub(crate) async fn is_new(&self) -> Result<bool, StoppedError> {
        Ok(!self.raft.is_initialized().await.map_err(stopped_error)?)
    }

    /// Allows or forbids this node to stand for election.
    pub(crate) fn set_may_campaign(&self, may_campaign: bool) {
        self.raft.runtime_config().elect(may_campaign);
    }

    /// This node's log status, for the node `requester`, whose log is empty. A leader then resends
    /// its log to `requester` from the beginning, even if it has sent it before.
    pub(crate) async fn log_status_for(
        &self,
        requester: NodeId,
    ) -> Result<PeerLogStatus, StoppedError> {
        let seen = |state: &RaftState| {
            let last = state.log_ids.last();
            (last.map_or(0, |last| last.index), state.vote_ref().leader_id.term)
        };
        // Entry 0 is only the initial membership. Entry 1 is from a leader that a majority has
        // elected.
        let (last, term) = self.raft.with_raft_state(seen).await.map_err(stopped_error)?;
        let mut status = PeerLogStatus { is_new: last == 0, term, leader_last_index: None };
        if !status.is_new && self.read_index().await.is_ok() {
            let allowed = self.raft.trigger().allow_next_revert(&requester, true).await;
            if allowed.map_err(stopped_error)?.is_ok() {
                // Report the end of the log, not the commit index: `requester` may have
                // acknowledged entries that are about to be committed.
                let (last, term) = self.raft.with_raft_state(seen).await.map_err(stopped_error)?;
                status = PeerLogStatus { is_new: false, term, leader_last_index: Some(last) };
            }
        }
        Ok(status)
    }

    /// Bootstraps a new cluster with `members`. Also returns `Ok` if this node is already
    /// initialized.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, Member>,
    ) -> Result<(), MembershipError> {
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => {
                Err(MembershipError::Refused { cause: error.to_string() })
            }
            Err(RaftError::Fatal(fatal)) => {
                Err(MembershipError::Stopped { cause: describe_fatal(&fatal) })
            }
        }
    }

    /// The members according to the latest membership entry, which may not be committed. They are
    /// available as soon as the node starts.
    pub async fn effective_members(&self) -> Result<Members, StoppedError> {
        let read_members = |state: &RaftState| members_of(state.membership_state.effective());
        self.raft.with_raft_state(read_members).await.map_err(stopped_error)
    }

    /// The voters and learners.
    pub async fn membership(&self) -> Result<Membership, StoppedError> {
        // Read the Raft state directly, because openraft's metrics are empty until its first event.
        let read_members =
            |state: &RaftState| state.membership_state.effective().membership().clone();
        self.raft.with_raft_state(read_members).await.map_err(stopped_error)
    }

    /// Adds a learner: a node that receives the log but does not vote. The node's id must never
    /// have been used before.
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), MembershipError> {
        membership_result(self.raft.add_learner(node, member, false).await)
    }

    /// Stops sending the log to a learner.
    pub(crate) async fn remove_learner(&self, node: NodeId) -> Result<(), MembershipError> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        membership_result(self.raft.change_membership(change, false).await)
    }

    /// Makes exactly these nodes the voters. Former voters stay as learners if `retain` is set.
    pub async fn change_membership(
        &self,
        voters: BTreeSet<NodeId>,
        retain: bool,
    ) -> Result<(), MembershipError> {
        let change = ChangeMembers::ReplaceAllVoters(voters);
        membership_result(self.raft.change_membership(change, retain).await)
    }

    /// Hands leadership to another voter, as before a planned stop. Watch [`Node::leader`] for the
    /// outcome.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), StoppedError> {
        // openraft would step down on a transfer to itself.
        if to == *self.raft.node_id() {
            return Ok(());
        }
        self.raft.trigger().transfer_leader(to).await.map_err(stopped_error)
    }

    /// This node's positions in the log.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft.metrics().borrow_watched().clone();
        Progress {
            last_index: metrics.last_log_index,
            applied: metrics.last_applied,
            snapshot: metrics.snapshot,
            purged: metrics.purged,
            membership: metrics.membership_config.membership().clone(),
        }
    }

    /// The replication status of each follower. The map is empty unless this node leads.
    pub fn followers(&self) -> BTreeMap<NodeId, Follower> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let heard = metrics.heartbeat.unwrap_or_default();
        let replication = metrics.replication.unwrap_or_default();
        let follower = |(node, last): (NodeId, Option<LogId>)| {
            let since_response = heard.get(&node).copied().flatten().map(|at| at.elapsed());
            (node, Follower { since_response, last_index: last.map(|last| last.index) })
        };
        replication.into_iter().map(follower).collect()
    }

    /// If this node leads, transfers leadership to another voter, and waits until that one can
    /// commit.
    pub async fn hand_over_leadership(&self) {
        let mut leadership = self.leader();
        if !leadership.borrow().am_leader {
            return;
        }
        let voters: BTreeSet<NodeId> = self.progress().membership.voter_ids().collect();
        let followers = self.followers().into_iter();
        let able =
            followers.filter(|(node, _)| voters.contains(node) && node != self.raft.node_id());
        // A follower that has been silent for long is probably gone.
        let heard = able
            .filter(|(_, one)| one.since_response.is_some_and(|heard| heard < FOLLOWER_TIMEOUT));
        let Some((to, _)) = heard.max_by_key(|(_, one)| one.last_index) else { return };
        if self.transfer_leader(to).await.is_err() {
            return;
        }
        let led = leadership
            .wait_for(|now| now.leader.is_some_and(|leader| leader.id == CoordinatorId(to)));
        let Ok(Some(leader)) = led.await.map(|now| now.leader) else { return };
        // Once this node applies the new leader's first entry, that entry is committed.
        while self
            .progress()
            .applied
            .is_none_or(|applied| applied.leader_id != leader_id_of(leader))
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this node stops, and says why.
    pub async fn wait_until_stopped(&self) -> StoppedError {
        // Do not watch the metrics, which would wake this task at each turn of openraft's loop. The
        // leadership channel closes when openraft stops.
        let mut leadership = self.leadership.clone();
        while leadership.changed().await.is_ok() {}
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        let cause = match &state {
            Err(fatal @ Fatal::StorageError(_)) => {
                let of_writer = self.log.writer_failure().await;
                of_writer.map_or_else(|| describe_fatal(fatal), |error| error.to_string())
            }
            Err(fatal) => describe_fatal(fatal),
            Ok(()) => "the cause is unknown; see the earlier log messages".to_owned(),
        };
        StoppedError { cause }
    }

    /// Serves a call of another coordinator, whose identity the link has checked against
    /// `request.from`.
    pub async fn serve(&self, request: PeerRequest, bulk: Bytes) -> PeerReply {
        self.server.serve(request, bulk).await
    }

    /// Shuts this node down. Nothing needs to be flushed, because all acknowledged writes are
    /// already durable.
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft panicked");
        }
    }
}

fn stopped_error(fatal: Fatal<TypeConfig>) -> StoppedError {
    StoppedError { cause: describe_fatal(&fatal) }
}

fn membership_result<T>(
    result: Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
) -> Result<(), MembershipError> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::Fatal(fatal)) => {
            Err(MembershipError::Stopped { cause: describe_fatal(&fatal) })
        }
        Err(RaftError::APIError(error)) => Err(match error {
            ClientWriteError::ForwardToLeader(forward) => {
                MembershipError::NotLeader { leader: forward.leader_id }
            }
            ClientWriteError::LogEntryDiscarded(_) => MembershipError::Unknown,
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => MembershipError::Busy,
            ClientWriteError::ChangeMembershipError(error) => {
                MembershipError::Refused { cause: error.to_string() }
            }
            ClientWriteError::PreconditionFailed(error) => {
                MembershipError::Refused { cause: error.to_string() }
            }
        }),
    }
}
