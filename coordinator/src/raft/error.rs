//! The errors of a Raft node, with one enum for each operation.

use std::io;

use allhands_server::log::Leader;
use openraft::errors::Fatal;

use super::directory_lock::DirectoryLockError;
use super::log::OpenLogError;
use super::types::{NodeId, TypeConfig};

/// Describes why openraft stopped, and omits openraft's internal operation and type names.
pub(super) fn describe_fatal(fatal: &Fatal<TypeConfig>) -> String {
    match fatal {
        Fatal::StorageError(error) => {
            // The source is private. The text reads "when Write Logs: std::io::error::Error:
            // CAUSE".
            let text = error.to_string();
            text.split_once("::Error: ").map_or(text.as_str(), |(_, cause)| cause).to_owned()
        }
        Fatal::Panicked => "it panicked (this is a bug in allhands)".to_owned(),
        Fatal::Stopped => "it was shut down".to_owned(),
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory belongs to another process or node.
    #[error("cannot use the data directory")]
    Lock(#[from] DirectoryLockError),
    /// The log is damaged or cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenLogError),
    /// The snapshots cannot be read or made.
    #[error("cannot open the Raft snapshots in the data directory")]
    Snapshots(#[source] io::Error),
    /// openraft rejected the settings, or found a gap between the snapshots and the log.
    #[error("cannot start Raft: {cause}")]
    Raft { cause: String },
}

/// Why a proposal was not confirmed as committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal was certainly not appended. Send it to the leader, or retry once there is one.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The current leader, if known. It may be this node, in another term than the one that the
        /// proposal required.
        leader: Option<NodeId>,
    },
    /// The leader appended the proposal and was then deposed, so the proposal may or may not be
    /// committed. The requester must retry with the same id.
    #[error(
        "cannot tell whether the Raft log entry will be committed: {fence} appended it, but is no longer the leader"
    )]
    Unknown {
        /// The leader and term under which the entry was proposed.
        fence: Leader,
    },
    /// The proposal exceeds the size limit of an entry. Trying again cannot help.
    #[error("a log entry of {bytes} bytes exceeds the limit of {max}")]
    TooLarge { bytes: usize, max: usize },
    /// This node has stopped; the outcome of a proposal in flight is unknown.
    #[error("this coordinator's log replication (Raft) has stopped: {cause}")]
    Stopped { cause: String },
}

/// Why there is no read index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// This node does not lead. Send the request to the leader.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// Who leads, if known.
        leader: Option<NodeId>,
    },
    /// The leader cannot reach a quorum. Trying again may help.
    #[error("the leader cannot reach a majority of the coordinators: {cause}")]
    NoQuorum { cause: String },
    /// This node has stopped.
    #[error("this coordinator's log replication (Raft) has stopped: {cause}")]
    Stopped { cause: String },
}

/// Why the membership was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node does not lead. Send the request to the leader.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// Who leads, if known.
        leader: Option<NodeId>,
    },
    /// The leader was deposed meanwhile. Check the membership, and retry if necessary.
    #[error(
        "cannot tell whether the membership change will take effect: the leader changed before it was committed"
    )]
    Unknown,
    /// The last change, or the leader's first entry, is not committed yet. Ask again.
    #[error("the previous membership change is still being committed")]
    Busy,
    /// The change is invalid, for example because it names an unknown node or leaves no voter.
    #[error("refused: {cause}")]
    Refused { cause: String },
    /// This node has stopped.
    #[error("this coordinator's log replication (Raft) has stopped: {cause}")]
    Stopped { cause: String },
}

/// This node has stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this coordinator's log replication (Raft) has stopped: {cause}")]
pub struct StoppedError {
    pub cause: String,
}
