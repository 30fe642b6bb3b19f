//! The blobs that a program stores for its tasks, and those that tasks produce for it.

use std::fmt::Debug;
use std::io::Read;
use std::sync::Arc;

use allhands_calls::arrays::mapping::{Mapping, Origin, StoredBlob};
use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_common::blob::BlobId;
use allhands_common::id::{ClusterId, TaskId};
use allhands_store::blobs::{Blob, PutError, Store};
use allhands_store::in_place::FileInPlace;
use indicatif::HumanBytes;

use crate::data_plane::DataPlane;
use crate::holdings::LocalPutError;
use crate::progress::{LARGE_TRANSFER_BYTES, Progress};

/// The worker of an embedded cluster, which runs inside this process. The program shares the
/// worker's store, so blobs are never transferred.
pub trait LocalWorker: Debug + Send + Sync {
    fn store(&self) -> Result<Store>;

    /// Takes ownership of a blob that `task` has produced.
    fn claim_blob(&self, task: TaskId, id: &BlobId) -> Option<Blob>;

    /// Lets tasks memory-map a file in place, without copying it into the store.
    fn register_file(&self, file: &Arc<FileInPlace>, blob: Option<BlobId>);
}

/// The blobs of one session.
#[derive(Debug, Clone)]
pub struct SessionBlobs {
    cluster: ClusterId,
    workers: WorkerAccess,
}

/// How blobs reach the workers.
#[derive(Debug, Clone)]
enum WorkerAccess {
    Local(Arc<dyn LocalWorker>),
    Remote(Arc<DataPlane>),
}

impl SessionBlobs {
    /// Creates the blob access for an embedded cluster, which runs in this process.
    pub fn local(cluster: ClusterId, worker: impl LocalWorker + 'static) -> Self {
        Self { cluster, workers: WorkerAccess::Local(Arc::new(worker)) }
    }

    /// Creates the blob access for a remote cluster, whose workers fetch blobs from this process.
    pub fn remote(data_plane: DataPlane) -> Self {
        Self { cluster: data_plane.cluster(), workers: WorkerAccess::Remote(Arc::new(data_plane)) }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Stores `bytes` as a blob that tasks can memory-map.
    pub fn put_bytes(&self, bytes: &[u8]) -> Result<StoredBlob> {
        let _progress = (bytes.len() as u64 > LARGE_TRANSFER_BYTES).then(|| {
            let size = HumanBytes(bytes.len() as u64);
            Progress::begin(format!("storing an array or a large argument for tasks: {size}"))
        });
        self.put(|store| store.put_bytes(bytes))
    }

    /// Stores all that `reader` gives, which may be more than fits in memory.
    pub fn put_reader(&self, reader: impl Read + Send) -> Result<StoredBlob> {
        self.put(|store| store.put(reader))
    }

    fn put(&self, put: impl FnOnce(&Store) -> Result<Blob, PutError>) -> Result<StoredBlob> {
        match &self.workers {
            WorkerAccess::Local(worker) => {
                let blob =
                    put(&worker.store()?).map_err(LocalPutError::from).map_err(Error::data)?;
                Ok(StoredBlob::local(self.cluster, blob))
            }
            WorkerAccess::Remote(data_plane) => {
                let offered = data_plane.holdings()?.put(put).map_err(Error::data)?;
                let blob =
                    offered.stored_blob().cloned().ok_or_else(|| Error::new(ErrorKind::Data))?;
                Ok(StoredBlob::offered(self.cluster, blob, Box::new(offered)))
            }
        }
    }

    /// Takes ownership of a blob that `task` has produced on the local worker. A cached result
    /// belongs to no task, so it is found by its id alone.
    pub fn claim_blob(&self, task: TaskId, id: &BlobId) -> Option<Blob> {
        self.local_worker()?.claim_blob(task, id).or_else(|| self.local_result(id))
    }

    /// The large result `id`, if a local worker stores it.
    pub fn local_result(&self, id: &BlobId) -> Option<Blob> {
        self.local_worker()?.store().ok()?.get(id)
    }

    /// Makes an array of a blob that a task has produced on the local worker.
    pub fn local_array(&self, blob: Blob) -> Arc<Mapping> {
        Mapping::from_task_result(StoredBlob::local(self.cluster, blob))
    }

    fn local_worker(&self) -> Option<&dyn LocalWorker> {
        match &self.workers {
            WorkerAccess::Local(worker) => Some(&**worker),
            WorkerAccess::Remote(_) => None,
        }
    }

    /// The data plane, or `None` for an embedded cluster.
    pub const fn data_plane(&self) -> Option<&Arc<DataPlane>> {
        match &self.workers {
            WorkerAccess::Local(_) => None,
            WorkerAccess::Remote(data_plane) => Some(data_plane),
        }
    }

    /// Makes an array in a call's arguments available to the workers.
    ///
    /// # Errors
    /// The array is in another cluster, or its file cannot be read.
    pub fn share_with_workers(&self, mapping: &Mapping) -> Result<()> {
        match (mapping.origin(), &self.workers) {
            (Origin::Put(stored), _) if stored.cluster() != self.cluster => {
                Err(Error::new(ErrorKind::OtherCluster))
            }
            (Origin::Remote(remote), _) if remote.cluster() != self.cluster => {
                Err(Error::new(ErrorKind::OtherCluster))
            }
            (Origin::Put(_) | Origin::Remote(_) | Origin::Lent(..), _) => Ok(()),
            (Origin::InPlace { file, .. }, WorkerAccess::Local(worker)) => {
                worker.register_file(file, mapping.known_blob_id());
                Ok(())
            }
            (Origin::InPlace { .. }, WorkerAccess::Remote(_))
                if mapping.known_blob_id().is_none() =>
            {
                Err(Error::new(ErrorKind::HandleBeforeConnect))
            }
            (Origin::InPlace { file, offers }, WorkerAccess::Remote(data_plane)) => offers
                .offer_once(self.cluster, || {
                    let offered = data_plane.holdings()?.offer_file(Arc::clone(file));
                    Ok(Box::new(offered.map_err(Error::data)?) as _)
                }),
        }
    }

    /// Stops serving workers.
    pub fn shut_down(&self) {
        if let Some(data_plane) = self.data_plane() {
            data_plane.shut_down();
        }
    }
}

/// A worker that stores nothing, for tests that mock the coordinator.
#[cfg(any(test, feature = "played"))]
#[derive(Debug)]
pub(super) struct NoWorker;

#[cfg(any(test, feature = "played"))]
impl LocalWorker for NoWorker {
    fn store(&self) -> Result<Store> {
        Err(Error::new(ErrorKind::OtherCluster))
    }

    fn claim_blob(&self, _: TaskId, _: &BlobId) -> Option<Blob> {
        None
    }

    fn register_file(&self, _: &Arc<FileInPlace>, _: Option<BlobId>) {}
}
