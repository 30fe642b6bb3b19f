//! Traits that the cluster session implements, so that arrays can be pinned on, offered to and
//! fetched from other machines.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use crate::platform::{FileRange, Map};
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::failure::Cause;
use allhands_common::id::ClusterId;
use allhands_common::wire::client::KeepRequest;

/// Pins blobs on workers, so that they are kept for this process.
pub trait BlobPinner: Debug + Send + Sync {
    /// Counts a new handle on a blob that workers must keep. Returns `false` if the limit of
    /// handles is reached.
    fn pin_blob(&self, keep: KeepRequest) -> bool;

    /// Releases one handle on `blob`.
    fn release(&self, blob: BlobId);
}

/// A guard that offers a local blob to workers on other machines.
pub trait BlobOfferGuard: Debug + Send + Sync {
    /// The session that makes the offer.
    fn pinner(&self) -> Arc<dyn BlobPinner>;
}

/// An array stored on another machine.
pub trait RemoteBlob: Any + Debug + Send + Sync {
    fn blob_ref(&self) -> BlobRef;

    /// The cluster that stores the array.
    fn cluster(&self) -> ClusterId;

    /// The session with the cluster that stores the array.
    fn pinner(&self) -> Arc<dyn BlobPinner>;

    /// Maps the bytes `range`, and fetches them first if necessary.
    ///
    /// # Errors
    /// The bytes are lost, or unavailable for now.
    fn load(&self, range: &Range<u64>) -> Result<Map, Cause>;

    /// Like [`load`](Self::load), but returns the file range for the caller to map.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    fn file_range(&self, range: &Range<u64>) -> Result<FileRange, Cause>;
}
