//! The list of coordinators according to the log. Workers and programs receive it, so they can find
//! coordinators added later.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{CoordinatorId, LogIndex, Term};

/// The coordinators as of one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The term and index of that entry; 0 for the founding members. Of two lists, the later one is
    /// valid.
    pub log_position: (Term, LogIndex),
    /// Sorted by id. Empty while the log is empty.
    pub coordinators: Vec<Member>,
}

/// One coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub coordinator: CoordinatorId,
    /// Its address, `HOST:PORT`.
    pub address: String,
    /// False while a new member is still copying the log.
    pub is_voter: bool,
}

impl Members {
    /// Looks up a member by id.
    pub fn get(&self, coordinator: CoordinatorId) -> Option<&Member> {
        self.coordinators.iter().find(|one| one.coordinator == coordinator)
    }
}
