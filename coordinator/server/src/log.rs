//! How the core loop and the replicated log drive each other.
//!
//! The log sends one request at a time over a bounded channel and waits for the response. So
//! requests are in log order, and the core's state is exactly the applied log whenever it responds.
//! A core that cannot continue (a command of a newer version, a broken invariant) drops the
//! response's sender. The node then stops, so nothing is skipped.

use std::error::Error;
use std::fmt::{self, Debug};

use allhands_common::id::{CoordinatorId, SegmentId};
use allhands_common::wire::admin::CoordinatorView;
use allhands_common::wire::members::Members;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{oneshot, watch};

use crate::extent::Extent;

/// A leader and its term. One term may have several leaders in succession, in the order of their
/// ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leader {
    pub term: u64,
    pub id: CoordinatorId,
}

impl fmt::Display for Leader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "coordinator {} in term {}", self.id, self.term)
    }
}

/// The current leader, as far as this coordinator knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// The current leader, which every proposal must name as its fencing token. `None` during an
    /// election.
    pub leader: Option<Leader>,
    /// This coordinator leads, and has heard from a quorum within an election timeout. Turns
    /// `false` while the quorum is silent, and `true` again if it returns within the term.
    pub am_leader: bool,
}

impl Leadership {
    /// Nobody leads.
    pub const NONE: Self = Self { leader: None, am_leader: false };
}

/// Why a proposal was not accepted. The error is only used for diagnostics.
pub type ProposalError = Box<dyn Error + Send + Sync>;

/// Resolves when a proposal is committed and applied, or never will be. Dropping it does not
/// withdraw the proposal.
pub type CommitFuture = BoxFuture<'static, Result<(), ProposalError>>;

/// What the core loop asks of the replicated log.
pub trait ReplicatedLog: Debug + Send + Sync {
    /// The current leader. Changes as soon as this coordinator learns of a new one.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Proposes an encoded entry, after all earlier proposals. The proposal is refused unless
    /// `fence` is still the leader.
    fn propose(
        &self,
        entry: Bytes,
        fence: Leader,
    ) -> BoxFuture<'_, Result<CommitFuture, ProposalError>>;

    /// All members, as this coordinator sees them while it leads.
    fn coordinators(&self) -> Vec<CoordinatorView>;

    /// The members, according to the entries applied here.
    fn members(&self) -> watch::Receiver<Members>;
}

/// One applied entry.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedEntry {
    /// Its index in the log.
    pub index: u64,
    /// The leader that wrote this entry. Once a leader's first entry is applied, all entries of
    /// earlier leaders are too.
    pub leader: Leader,
    /// The proposed bytes; `None` for a leader's first entry and for membership changes.
    pub proposal: Option<Bytes>,
    /// Where the log has written the proposed bytes, if they are large.
    pub extent: Option<Extent>,
}

/// The state at one index: what a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotImage {
    /// The encoded state. It refers to segments by id, and does not contain their bytes.
    pub state: Bytes,
    /// The segments that the state refers to.
    pub segments: Vec<SegmentId>,
}

/// What the replicated log asks of the core loop.
#[derive(Debug)]
pub enum CoreRequest {
    /// Apply committed entries, in order, without a gap.
    Apply {
        /// The entries take at most [`APPLY_BYTES_MAX`] bytes, unless there is only one.
        entries: Vec<AppliedEntry>,
        /// Signalled when the state and the segments contain the entries.
        done: oneshot::Sender<()>,
    },
    /// Encode the state as it is now.
    Snapshot {
        /// Receives the encoded state.
        reply: oneshot::Sender<SnapshotImage>,
    },
    /// Replace the state with a snapshot: the latest local snapshot at startup, or one that a
    /// leader has sent. The snapshot's segments are already in the store.
    Install {
        /// The new state.
        image: SnapshotImage,
        /// The leader that wrote the last entry that the snapshot includes.
        leader: Option<Leader>,
        /// Whether a leader sent the snapshot. If so, some entries before it were never applied
        /// here.
        is_from_leader: bool,
        /// Signalled when the state is replaced.
        done: oneshot::Sender<()>,
    },
}

/// Maximum bytes in one `Apply`. It bounds how much the core decodes before it handles its other
/// events.
pub const APPLY_BYTES_MAX: usize = 8 << 20;
/// Maximum number of entries in one `Apply`.
pub const APPLY_ENTRIES_MAX: usize = 256;
/// Capacity of the request channel: one for the log's current request, and one for a snapshot's.
pub const CORE_REQUESTS_MAX: usize = 2;
