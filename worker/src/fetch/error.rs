//! The error of a failed fetch.

use std::time::Duration;

use allhands_common::blob::BlobId;

/// Why the wanted bytes of a blob are not in the store.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    /// The leader knows no holder.
    #[error(
        "cannot find blob {blob}: no worker or connected program has it after {} s; keep the \
         program that stored the data running, or `put` the data again",
        waited.as_secs()
    )]
    NobodyHasIt {
        blob: BlobId,
        /// How long the fetch waited for a holder.
        waited: Duration,
    },
    /// There was no leader to ask.
    #[error(
        "cannot locate blob {blob}: no leader has answered for {} s; check that a majority of \
         the coordinators is running, then try again",
        waited.as_secs()
    )]
    Leaderless { blob: BlobId, waited: Duration },
    /// The holders do not deliver the blob, or the store cannot keep it.
    #[error(transparent)]
    Transfer(#[from] allhands_transfer::node::FetchError),
    /// The blob was a file of its program, and that file has changed.
    #[error(
        "{path}, the source of blob {blob}, was changed after it was opened: open it again, and \
         write changes to a new file while this one is in use"
    )]
    SourceChanged {
        blob: BlobId,
        /// The file's path on the program's machine.
        path: String,
    },
    /// The worker is shutting down.
    #[error("cannot fetch blob {blob}: this worker is shutting down")]
    Stopped { blob: BlobId },
}

impl FetchError {
    /// Whether a retry can succeed without intervention.
    pub fn retry_can_help(&self) -> bool {
        match self {
            Self::Leaderless { .. } => true,
            Self::Transfer(error) => error.retry_can_help(),
            Self::NobodyHasIt { .. } | Self::SourceChanged { .. } | Self::Stopped { .. } => false,
        }
    }
}
