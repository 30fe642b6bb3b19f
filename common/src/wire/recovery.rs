//! Messages between the leader and a program about lost values and their
//! [lineage](crate::lineage).
//!
//! Any of them may be lost with a leader. Requests are repeated until they have had their effect.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::resident::Value;
use crate::blob::BlobRef;
use crate::bulk::{Bulk, HasBulk};
use crate::id::{AttemptId, BlobId, JobId, TaskId};
use crate::lineage::DataId;

/// The leader's message to a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RecoveryToClient {
    /// The coordinators can keep lineage, and this leader knows these messages.
    Allow,
    /// No worker has this data any more. A reader must ask for the outcome again.
    Lost(Vec<DataId>),
    /// Like `Lost`, for a value that is about to be recomputed. Answered by
    /// [`RecoveryFromClient::Usage`].
    QueryUsage {
        query: UsageQuery,
        /// The task that would run again.
        producer: TaskId,
        data: Vec<DataId>,
        /// Whether something waits for the value. If so, a program that has the bytes supplies
        /// them.
        is_needed: bool,
    },
    /// The workers that have these blobs are leaving. The program fetches and offers them.
    Adopt(Vec<BlobRef>),
    /// The response to [`RecoveryFromClient::CheckRetained`]: the items that the program may drop.
    Unneeded(Vec<Retained>),
    /// The session was parked, and the program must attach again.
    Reattach,
    /// This task has passed an array to a call, and runs again if that is lost. The program keeps
    /// the task's arguments.
    RetainArguments(TaskId),
    /// The response to [`RecoveryFromClient::FindLost`]: the blobs that no node has.
    FoundLost(Vec<BlobId>),
}

/// A program's message to the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RecoveryFromClient {
    /// The program knows these messages, so the coordinators may keep the lineage of this job.
    KeepLineage(JobId),
    Usage(UsageQuery, Usage),
    /// Asks which of these items the cluster no longer needs.
    CheckRetained(Vec<Retained>),
    /// The program has no room for the arguments of these tasks, so their values need copies.
    DropLineage(Vec<TaskId>),
    /// Asks which of these blobs are lost, so that the program can recompute them together.
    FindLost(Vec<BlobId>),
}

/// Identifies a [`RecoveryToClient::QueryUsage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageQuery {
    pub task: TaskId,
    /// The leader's next attempt when it noticed the loss.
    pub next_attempt: AttemptId,
    /// How many losses of the value were resolved before this one.
    pub loss_number: u32,
}

/// What a program knows about a value that no worker has.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Usage {
    /// The program lacks the bytes too.
    Missing {
        /// Whether the program has read the value. If not, it will read only the next outcome.
        is_read: bool,
        /// The task's arguments as a segment of one row, if the log has only a stub. Else empty.
        arguments: Bulk,
    },
    /// The program has the bytes. If they are needed, it has offered the blobs, or sends the
    /// resident value along.
    Present(Option<Value>),
}

/// Something that a program keeps only for the sake of lost values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Retained {
    /// The arguments of a finished task.
    Arguments(TaskId),
    /// The record of whether the program has read this data.
    Usage(DataId),
    /// A blob that the program has taken over from workers.
    Blob(BlobId),
}

impl HasBulk for RecoveryFromClient {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Usage(_, Usage::Missing { arguments, .. }) => visit(arguments),
            Self::Usage(_, Usage::Present(Some(value))) => value.each_bulk(visit),
            Self::Usage(_, Usage::Present(None))
            | Self::KeepLineage(_)
            | Self::CheckRetained(_)
            | Self::FindLost(_)
            | Self::DropLineage(_) => {}
        }
    }
}
