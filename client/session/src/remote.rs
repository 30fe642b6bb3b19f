//! This process's handle on an array that a task has produced, and that is stored on a remote
//! worker.
//!
//! While a [`RemoteArray`] exists, the leader makes workers keep the array. Chunks are fetched only
//! when they are read, and then stay in this process's store for later reads.

use std::any::Any;
use std::cell::OnceCell;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_calls::arrays::mapping::{self, Mapping, Origin};
use allhands_calls::arrays::transport::{BlobPinner, RemoteBlob};
use allhands_calls::error::chain;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::failure::Cause;
use allhands_common::id::{ClusterId, TaskId, WorkerId};
use allhands_common::lineage::{DataId, LOSSES_PER_READ_MAX, Unrecoverable};
use allhands_common::policy::BatchSpec;
use allhands_common::segment::Segment;
use allhands_os::sync::{Mutex, MutexGuard};
use allhands_store::map::{FileRange, Map};

use super::LoadError;
use crate::Session;
use crate::data_plane::DataPlane;
use crate::holdings::ReceivedBlob;
use crate::lineage::Lineage;

/// An array on a remote worker.
#[derive(Debug)]
pub struct RemoteArray {
    reference: BlobRef,
    producer: Producer,
    /// Whether this array counts as a handle on its execution, so that the coordinators keep the
    /// execution's lineage.
    holds_execution: bool,
    /// Whether this is a result that a reduction has left on its worker.
    is_deferred_result: AtomicBool,
    /// Set for a deferred result, and for an archive of output files that is not being unpacked
    /// yet. It receives the outcome that replaces the array's own after a loss.
    replacement: Mutex<Option<OnceCell<PinnedOutcome>>>,
    /// Why a rerun failed to restore the array.
    rerun_error: OnceLock<String>,
    data_plane: Arc<DataPlane>,
    /// Keeps the fetched chunks in the store.
    local_copy: Mutex<Option<Arc<ReceivedBlob>>>,
}

/// A segment of one outcome, and the arrays that it refers to.
pub type PinnedOutcome = (Segment, Vec<Arc<Mapping>>);

/// The task that produced an array.
#[derive(Debug, Clone)]
pub struct Producer {
    pub task: TaskId,
    /// `None` if another process has made the call.
    pub spec: Option<Arc<BatchSpec>>,
    /// The worker that ran the task, or `None` for a cached result.
    pub worker: Option<WorkerId>,
    pub remedy: Remedy,
}

/// How a task's data comes back if it is lost.
#[derive(Debug, Clone)]
pub enum Remedy {
    /// This program submits the task again.
    Rerun(Arc<Lineage>),
    /// The coordinators rerun the task when this program awaits its outcome.
    Await,
    None(Unrecoverable),
}

impl Producer {
    fn describe_worker(&self, session: &Session) -> Option<String> {
        let worker = self.worker?;
        let name = session.worker_names().name(worker);
        Some(format!("worker {}", name.unwrap_or_else(|| worker.to_string())))
    }

    pub(crate) fn loss_message(&self, session: &Session, why: &Unrecoverable) -> String {
        let function = self.spec.as_ref().map_or("a task", |spec| spec.label());
        let call = format!("{function} (execution {})", self.task);
        why.message(
            &call,
            self.describe_worker(session).as_deref().unwrap_or("the workers that kept it"),
        )
    }
}

impl RemoteArray {
    /// The caller must already have reserved a pin for the array in the session. Dropping the
    /// `RemoteArray` releases that pin.
    pub fn new(reference: BlobRef, producer: Producer, data_plane: Arc<DataPlane>) -> Self {
        let holds_execution = matches!(producer.remedy, Remedy::Await)
            && data_plane.session().add_handle(producer.task);
        Self {
            reference,
            producer,
            holds_execution,
            is_deferred_result: AtomicBool::new(false),
            replacement: Mutex::default(),
            rerun_error: OnceLock::new(),
            data_plane,
            local_copy: Mutex::default(),
        }
    }

    fn replacement(&self) -> MutexGuard<'_, Option<OnceCell<PinnedOutcome>>> {
        self.replacement.lock()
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
        let mut loaded = load();
        for _ in 0..LOSSES_PER_READ_MAX {
            let Err(LoadError::Lost(_)) = loaded else { break };
            let blob = self.reference.id;
            let recomputed = self.data_plane.session().recompute(blob);
            recomputed.map_err(|message| Cause::BlobLost { message, blob: Some(blob) })?;
            loaded = load();
        }
        match loaded {
            Ok(_hold) => find(&received).ok_or_else(|| {
                self.download_failure("the local copy has disappeared: was TMPDIR cleaned?")
            }),
            Err(LoadError::Lost(why)) => Err(lost(&why)),
            Err(LoadError::Transient(why)) => Err(self.download_failure(&why)),
        }
    }

    fn local_copy(&self) -> allhands_calls::error::Result<Arc<ReceivedBlob>> {
        let mut received = self.local_copy.lock();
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
        let task = self.producer.task;
        match self.producer.describe_worker(self.data_plane.session()) {
            Some(worker) => {
                format!("the array ({bytes} bytes) that execution {task} stored on {worker}")
            }
            None => format!("the cached array ({bytes} bytes) of execution {task}"),
        }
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
    as_remote_array(&*mapping::find_remote(cluster, id)?).map(inspect)
}

fn as_remote_array(mapping: &Mapping) -> Option<&RemoteArray> {
    let Origin::Remote(remote) = mapping.origin() else { return None };
    let remote: &dyn Any = &**remote;
    remote.downcast_ref()
}

/// Returns the task that produced the array `id`, or the error of an earlier rerun. Returns `None`
/// if this process has no handle on the array.
pub(super) fn producer_of(cluster: ClusterId, id: &BlobId) -> Option<Result<Producer, String>> {
    with_remote_array(cluster, id, |remote| match remote.rerun_error.get() {
        Some(why) => Err(why.clone()),
        None => Ok(remote.producer.clone()),
    })
}

/// Notes that `id` is an archive of output files, whose outcome no caller has seen yet. Returns
/// `false` if it is not on a remote worker.
pub(super) fn mark_as_archive(cluster: ClusterId, id: &BlobId) -> bool {
    with_remote_array(cluster, id, |remote| _ = remote.replacement().get_or_insert_default())
        .is_some()
}

/// Notes that `id` is the result of `task` in a reduction. Returns `false` if it is not on a remote
/// worker.
pub(super) fn mark_as_deferred_result(cluster: ClusterId, id: &BlobId, task: TaskId) -> bool {
    let mark = |remote: &RemoteArray| {
        // If two tasks have returned the same bytes, the rerun of one cannot speak for both.
        let is_first = !remote.is_deferred_result.swap(true, Ordering::Relaxed);
        *remote.replacement() = (is_first && remote.producer.task == task).then(OnceCell::new);
    };
    with_remote_array(cluster, id, mark).is_some()
}

pub(super) fn is_deferred_result(cluster: ClusterId, id: &BlobId) -> bool {
    with_remote_array(cluster, id, |it| it.is_deferred_result.load(Ordering::Relaxed)) == Some(true)
}

/// Whether the task that has made `array` would run again if it were lost.
pub fn has_lineage(array: &Mapping) -> bool {
    as_remote_array(array).is_some_and(|it| matches!(it.producer.remedy, Remedy::Rerun(_)))
}

/// Whether `array` is lost, and a rerun has not brought the same bytes back.
pub fn is_lost(array: &Mapping) -> bool {
    as_remote_array(array).is_some_and(|remote| remote.rerun_error.get().is_some())
}

/// The outcome of the rerun of a deferred result that [is lost](is_lost).
pub fn take_replacement(result: &Mapping) -> Option<PinnedOutcome> {
    as_remote_array(result)?.replacement().as_mut()?.take()
}

/// Gives a lost archive or deferred result the outcome of its rerun. Does nothing for other arrays.
pub(super) fn set_replacement(
    cluster: ClusterId,
    id: &BlobId,
    outcome: Segment,
    arrays: Vec<Arc<Mapping>>,
) {
    with_remote_array(cluster, id, |remote| {
        if let Some(replacement) = &*remote.replacement() {
            _ = replacement.set((outcome, arrays));
        }
    });
}

/// Fetches a whole archive of output files, so that a loss cannot leave half of them behind.
///
/// # Errors
/// The archive was lost, and its task now has this other outcome.
pub(super) fn fetch_archive(archive: &Mapping) -> Result<(), Box<PinnedOutcome>> {
    let Some(remote) = as_remote_array(archive) else { return Ok(()) };
    let BlobRef { id, bytes } = remote.reference;
    if remote.rerun_error.get().is_none() {
        // After any other error the archive is read part by part, which needs less room.
        _ = remote.file_range(&(0..bytes));
    }
    if let Some(outcome) = remote.replacement().take().and_then(OnceCell::into_inner) {
        return Err(Box::new(outcome));
    }
    remote.data_plane.session().value_usage.mark_unpacked(DataId::Blob(id));
    Ok(())
}

/// Records that a rerun failed to restore the array `id`.
pub(super) fn record_rerun_error(cluster: ClusterId, id: &BlobId, why: &str) {
    with_remote_array(cluster, id, |remote| _ = remote.rerun_error.set(why.to_owned()));
}

impl Drop for RemoteArray {
    fn drop(&mut self) {
        self.data_plane.session().release(self.reference.id);
        if self.holds_execution {
            self.data_plane.session().release_promise(self.producer.task);
        }
    }
}
