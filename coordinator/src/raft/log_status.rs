//! The log status that coordinators exchange during admission.

use serde::{Deserialize, Serialize};

/// A coordinator's log status, as it reports it to one whose log is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLogStatus {
    /// Its log is empty, or has only the initial membership.
    pub(crate) is_new: bool,
    /// The latest term that it knows.
    pub(crate) term: u64,
    /// Its last log index, if it leads and a majority has just confirmed that.
    pub(crate) leader_last_index: Option<u64>,
}
