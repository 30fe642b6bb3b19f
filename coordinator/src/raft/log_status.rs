//! The log status that coordinators exchange during admission.

use serde::{Deserialize, Serialize};

/// The status of a coordinator's log, as reported to a peer whose own log is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLogStatus {
    /// Whether the log is empty, or has only the initial membership.
    pub(crate) is_new: bool,
    /// The latest term that the reporting coordinator knows.
    pub(crate) term: u64,
    /// The last log index, if the reporting coordinator is the leader and a majority has just
    /// confirmed its leadership.
    pub(crate) leader_last_index: Option<u64>,
}
