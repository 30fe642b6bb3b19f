//! This process's handle on an array that a task has produced, and that is stored on a remote
//! worker.
//!
//! While a [`RemoteArray`] exists, the leader makes workers keep the array. Chunks are fetched only
//! when they are read, and then stay in this process's store for later reads.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use allhands_calls::arrays::mapping::{self, Origin};
use allhands_calls::arrays::transport::{BlobPinner, RemoteBlob};
use allhands_calls::error::chain;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, ClusterId, WorkerId};
use allhands_store::map::{FileRange, Map};

use super::LoadError;
use crate::data_plane::DataPlane;
use crate::holdings::ReceivedBlob;
use crate::lineage::{Lineage, NO_LINEAGE_MESSAGE};

/// An array on a remote worker.
#[derive(Debug)]
pub struct RemoteArray {
    reference: BlobRef,
    producer: Producer,
    /// What is needed to rerun the task if the array is lost. It is `None` if the task cannot be
    /// rerun.
    lineage: Option<Arc<Lineage>>,
    /// Why a rerun failed to restore the array.
    rerun_error: OnceLock<String>,
    data_plane: Arc<DataPlane>,
    /// Keeps the fetched chunks in the store.
    local_copy: Mutex<Option<Arc<ReceivedBlob>>>,
}

/// The task that produced an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Producer {
    /// The worker that ran the task, or `None` for a cached result.
    pub worker: Option<WorkerId>,
    pub batch: BatchId,
    pub task_index: u32,
}

impl RemoteArray {
    /// The caller must already have reserved a pin for the array in the session. Dropping the
    /// `RemoteArray` releases that pin.
    pub fn new(
        reference: BlobRef,
        producer: Producer,
        lineage: Option<Arc<Lineage>>,
        data_plane: Arc<DataPlane>,
    ) -> Self {
        let rerun_error = OnceLock::new();
        let local_copy = Mutex::new(None);
        Self { reference, producer, lineage, rerun_error, data_plane, local_copy }
    }

    /// The lineage with which to rerun the task.
    ///
    /// # Errors
    /// The reason why the task is not rerun.
    fn lineage(&self) -> Result<&Arc<Lineage>, String> {
        match (self.rerun_error.get(), &self.lineage) {
            (Some(why), _) => Err(why.clone()),
            (None, Some(lineage)) => Ok(lineage),
            (None, None) => Err(NO_LINEAGE_MESSAGE.into()),
        }
    }

    /// Records that a rerun failed to restore the array.
    fn record_rerun_error(&self, why: &str) {
        self.rerun_error.get_or_init(|| why.to_owned());
    }

    fn with_fetched_range<T>(
        &self,
        range: &Range<u64>,
        find: impl Fn(&ReceivedBlob) -> Option<T>,
    ) -> Result<T, Cause> {
        let download_failure = |error: &dyn std::error::Error| self.download_failure(&chain(error));
        let received = self.local_copy().map_err(|error| download_failure(&error))?;
        if let Some(found) = find(&received) {
            return Ok(found);
        }
        let load = || self.data_plane.fetch_range(self.reference, range.clone());
        let lost = |why: &str| Cause::BlobLost {
            message: format!(
                "cannot download {}: {why}. To get a new array, call the task again",
                self.description()
            ),
            blob: Some(self.reference.id),
        };
        let loaded = match load() {
            Err(LoadError::Lost(why)) => {
                let again = self.data_plane.session().recompute(self.reference.id);
                again.map_err(|not| lost(&format!("{why}. {not}")))?;
                load()
            }
            loaded => loaded,
        };
        match loaded {
            Ok(_hold) => find(&received).ok_or_else(|| {
                self.download_failure("the local copy has disappeared: was TMPDIR cleaned?")
            }),
            Err(LoadError::Lost(why)) => Err(lost(&why)),
            Err(LoadError::Transient(why)) => Err(self.download_failure(&why)),
        }
    }

    fn local_copy(&self) -> allhands_calls::error::Result<Arc<ReceivedBlob>> {
        let mut received = self.local_copy.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(received) = &*received {
            return Ok(Arc::clone(received));
        }
        let new = Arc::new(self.data_plane.holdings()?.receive(self.reference.id));
        Ok(Arc::clone(received.insert(new)))
    }

    fn download_failure(&self, why: &str) -> Cause {
        Cause::Unlent { message: format!("cannot download {}: {why}", self.description()) }
    }

    /// Describes the array for error messages.
    fn description(&self) -> String {
        let bytes = self.reference.bytes;
        let Producer { worker, batch, task_index } = self.producer;
        let Some(worker) = worker else {
            return format!("the cached array ({bytes} bytes) of execution {batch}:{task_index}");
        };
        let name = self.data_plane.session().worker_names().name(worker);
        let name = name.unwrap_or_else(|| worker.to_string());
        format!(
            "the array ({bytes} bytes) that execution {batch}:{task_index} stored on worker {name}"
        )
    }
}

impl RemoteBlob for RemoteArray {
    fn blob_ref(&self) -> BlobRef {
        self.reference
    }

    fn cluster(&self) -> ClusterId {
        self.data_plane.cluster()
    }

    fn pinner(&self) -> Arc<dyn BlobPinner> {
        Arc::clone(self.data_plane.session()) as _
    }

    fn load(&self, range: &Range<u64>) -> Result<Map, Cause> {
        self.with_fetched_range(range, |received| received.map(range.clone()))
    }

    fn file_range(&self, range: &Range<u64>) -> Result<FileRange, Cause> {
        self.with_fetched_range(range, |received| received.file_range(range.clone()))
    }
}

/// Calls `inspect` with the array `id` of `cluster`. Returns `None` if this process has no handle
/// on it.
fn with_remote_array<R>(
    cluster: ClusterId,
    id: &BlobId,
    inspect: impl FnOnce(&RemoteArray) -> R,
) -> Option<R> {
    let mapping = mapping::find_remote(cluster, id)?;
    let Origin::Remote(remote) = mapping.origin() else { return None };
    let remote: &dyn Any = &**remote;
    remote.downcast_ref().map(inspect)
}

/// Returns the lineage of the array `id`, or the reason why its task cannot be rerun. Returns
/// `None` if this process has no handle on the array.
pub(super) fn lineage_for(cluster: ClusterId, id: &BlobId) -> Option<Result<Arc<Lineage>, String>> {
    with_remote_array(cluster, id, |remote| remote.lineage().cloned())
}

/// Records that a rerun failed to restore the array `id`.
pub(super) fn record_rerun_error(cluster: ClusterId, id: &BlobId, why: &str) {
    with_remote_array(cluster, id, |remote| remote.record_rerun_error(why));
}

impl Drop for RemoteArray {
    fn drop(&mut self) {
        self.data_plane.session().release(self.reference.id);
    }
}
