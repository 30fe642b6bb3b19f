//! An array that a task has left with a worker on another machine, and of which this process has a handle.
//!
//! While a [`RemoteArray`] exists, the leader makes workers keep the array. Chunks are fetched only when they are read, and then
//! stay in this process's store for later reads.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use allhands_calls::arrays::mapping::{self, Origin};
use allhands_calls::arrays::transport::{BlobPinner, OnWorkers};
use allhands_calls::error::chain;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, ClusterId, WorkerId};
use allhands_store::map::{FileRange, Map};

use super::CannotLoad;
use crate::data_plane::DataPlane;
use crate::holdings::Received;
use crate::lineage::{Lineage, NO_LINEAGE};

/// An array on a remote worker.
#[derive(Debug)]
pub struct RemoteArray {
    reference: BlobRef,
    maker: Maker,
    /// `None` if the task cannot be rerun.
    lineage: Option<Arc<Lineage>>,
    /// Why a rerun failed to restore the array.
    unmakeable: OnceLock<String>,
    data_plane: Arc<DataPlane>,
    /// Keeps the fetched chunks in the store.
    received: Mutex<Option<Arc<Received>>>,
}

/// The task that produced an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Maker {
    /// `None` for a cached result.
    pub worker: Option<WorkerId>,
    pub batch: BatchId,
    pub task: u32,
}

impl RemoteArray {
    /// The caller must already have counted the handle with the session. Dropping the value releases it.
    pub fn new(
        reference: BlobRef,
        maker: Maker,
        lineage: Option<Arc<Lineage>>,
        data_plane: Arc<DataPlane>,
    ) -> Self {
        let (unmakeable, received) = (OnceLock::new(), Mutex::new(None));
        Self { reference, maker, lineage, unmakeable, data_plane, received }
    }

    /// The lineage with which to rerun the task.
    ///
    /// # Errors
    /// The reason why the task is not rerun.
    fn lineage(&self) -> Result<&Arc<Lineage>, String> {
        match (self.unmakeable.get(), &self.lineage) {
            (Some(why), _) => Err(why.clone()),
            (None, Some(lineage)) => Ok(lineage),
            (None, None) => Err(NO_LINEAGE.into()),
        }
    }

    /// Records that a rerun failed to restore the array.
    fn cannot_be_made(&self, why: &str) {
        self.unmakeable.get_or_init(|| why.to_owned());
    }

    fn with<T>(
        &self,
        range: &Range<u64>,
        find: impl Fn(&Received) -> Option<T>,
    ) -> Result<T, Cause> {
        let unlent = |error: &dyn std::error::Error| self.unlent(&chain(error));
        let received = self.received().map_err(|error| unlent(&error))?;
        if let Some(found) = find(&received) {
            return Ok(found);
        }
        let load = || self.data_plane.load(self.reference, range.clone());
        let lost = |why: &str| Cause::BlobLost {
            message: format!(
                "cannot download {}: {why}. To get a new array, call the task again",
                self.origin()
            ),
            blob: Some(self.reference.id),
        };
        let loaded = match load() {
            Err(CannotLoad::Lost(why)) => {
                let again = self.data_plane.session().make_again(self.reference.id);
                again.map_err(|not| lost(&format!("{why}. {not}")))?;
                load()
            }
            loaded => loaded,
        };
        match loaded {
            Ok(_hold) => find(&received)
                .ok_or_else(|| self.unlent("the local copy has disappeared: was TMPDIR cleaned?")),
            Err(CannotLoad::Lost(why)) => Err(lost(&why)),
            Err(CannotLoad::Now(why)) => Err(self.unlent(&why)),
        }
    }

    fn received(&self) -> allhands_calls::error::Result<Arc<Received>> {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(received) = &*received {
            return Ok(Arc::clone(received));
        }
        let new = Arc::new(self.data_plane.holdings()?.receive(self.reference.id));
        Ok(Arc::clone(received.insert(new)))
    }

    fn unlent(&self, why: &str) -> Cause {
        Cause::Unlent { message: format!("cannot download {}: {why}", self.origin()) }
    }

    /// Describes the array for error messages.
    fn origin(&self) -> String {
        let bytes = self.reference.bytes;
        let Maker { worker, batch, task } = self.maker;
        let Some(worker) = worker else {
            return format!("the cached array ({bytes} bytes) of execution {batch}:{task}");
        };
        let name = self.data_plane.session().workers().name(worker);
        let name = name.unwrap_or_else(|| worker.to_string());
        format!("the array ({bytes} bytes) that execution {batch}:{task} stored on worker {name}")
    }
}

impl OnWorkers for RemoteArray {
    fn reference(&self) -> BlobRef {
        self.reference
    }

    fn cluster(&self) -> ClusterId {
        self.data_plane.cluster()
    }

    fn pinner(&self) -> Arc<dyn BlobPinner> {
        Arc::clone(self.data_plane.session()) as _
    }

    fn load(&self, range: &Range<u64>) -> Result<Map, Cause> {
        self.with(range, |received| received.map(range.clone()))
    }

    fn file_range(&self, range: &Range<u64>) -> Result<FileRange, Cause> {
        self.with(range, |received| received.file_range(range.clone()))
    }
}

/// Calls `inspect` with the array `id` of `cluster`. Returns `None` if this process has no handle on it.
fn with_remote<R>(
    cluster: ClusterId,
    id: &BlobId,
    inspect: impl FnOnce(&RemoteArray) -> R,
) -> Option<R> {
    let mapping = mapping::remote(cluster, id)?;
    let Origin::Remote(remote) = mapping.origin() else { return None };
    let remote: &dyn Any = &**remote;
    remote.downcast_ref().map(inspect)
}

/// The lineage of the array `id`, or why its task is not rerun. Returns `None` if this process has no handle on it.
pub(super) fn lineage_for(cluster: ClusterId, id: &BlobId) -> Option<Result<Arc<Lineage>, String>> {
    with_remote(cluster, id, |remote| remote.lineage().cloned())
}

/// Records that a rerun failed to restore the array `id`.
pub(super) fn cannot_be_made(cluster: ClusterId, id: &BlobId, why: &str) {
    with_remote(cluster, id, |remote| remote.cannot_be_made(why));
}

impl Drop for RemoteArray {
    fn drop(&mut self) {
        self.data_plane.session().release(self.reference.id);
    }
}
