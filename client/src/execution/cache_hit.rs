//! Calls whose results this process finds in the cache itself, without sending anything.
//!
//! The execution of such a call has no task until its id is needed. At that point, a trivial task
//! is submitted that returns the value already read, even if the cache has changed. If the value is
//! large or holds arrays, the original call is submitted instead, and the cluster finds its cached
//! result.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::thread;

use allhands_calls::arrays::mapping;
use allhands_calls::promise::{Outcome, Promise, Settled, UnsentCall};
use allhands_common::execution::Awaited;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::segment::DONE;
use serde::de::DeserializeOwned;

use super::UntypedExecution;
use super::delivery::ClusterKeepAlive;
use super::send::send;
use crate::cluster::Cluster;
use crate::function::call::Call;
use crate::function::entry;
use crate::payload::{Arguments, Codec, decode};

/// From this size on, the arguments of an unsent call are freed on another thread.
const BACKGROUND_DROP_BYTES_MIN: usize = 16 << 20;

/// A call that was answered from the local cache, and not sent.
#[derive(Debug)]
pub(crate) struct CacheHit {
    cluster: Cluster,
    /// The original call. It is `None` if `cached_outcome` holds the complete result.
    call: Option<Call>,
    cached_outcome: Outcome,
    /// The promise of the task that is submitted when the execution's id is first needed.
    submitted_promise: OnceLock<Option<Arc<Promise>>>,
}

impl UnsentCall for CacheHit {
    fn task(&self) -> Awaited {
        let submit = || {
            if let Some(call) = &self.call {
                return send(call, Some(&self.cluster)).ok();
            }
            send(
                &Call::with_arguments(entry::identity(), as_argument(&self.cached_outcome)?),
                Some(&self.cluster),
            )
            .ok()
        };
        match self.submitted_promise.get_or_init(submit) {
            Some(promise) => promise.awaited(),
            // The session has ended, so no task can be found anyway. Any id will do.
            None => Awaited { task: TaskId { batch: BatchId::default(), index: 0 }, follow: false },
        }
    }
}

impl CacheHit {
    /// Returns the cache hit behind `promise`, or `None` if the call was sent to the cluster.
    fn from_promise(promise: &Promise) -> Option<&Self> {
        let call: &dyn Any = promise.unsent_call()?;
        call.downcast_ref()
    }

    /// The cached value, unless it is stored as a blob.
    fn value<T: DeserializeOwned>(&self) -> Option<T> {
        let Outcome { tag, codec, bytes, arrays, .. } = &self.cached_outcome;
        let codec = Codec::from_byte(*codec).filter(|_| *tag == DONE)?;
        mapping::with_preferred(arrays, || decode(codec, bytes)).ok()
    }
}

/// Whether `found` holds the complete result, and can be passed on as it is.
fn is_self_contained(found: &Outcome) -> bool {
    found.tag == DONE && found.arrays.is_empty() && Codec::from_byte(found.codec).is_some()
}

fn as_argument(found: &Outcome) -> Option<Arguments> {
    Arguments::from_encoded(Codec::from_byte(found.codec)?, &found.bytes).ok()
}

/// Drops a call. Freeing the pages of a large vector takes half as long as hashing it, so another
/// thread does that.
fn drop_call(call: Call) {
    if call.arguments.total_bytes() >= BACKGROUND_DROP_BYTES_MIN {
        // If the thread cannot start, the call is dropped here.
        _ = thread::Builder::new().name("allhands-free".into()).spawn(move || drop(call));
    }
}

/// Returns the values of `promises` if all are local cache hits. The caller can then pass values
/// instead of handles.
pub(super) fn cached_values<'a, T: DeserializeOwned>(
    promises: impl Iterator<Item = &'a Arc<Promise>>,
) -> Option<Vec<T>> {
    let values: Option<Vec<T>> =
        promises.map(|promise| CacheHit::from_promise(promise)?.value()).collect();
    values.filter(|values| !values.is_empty())
}

/// Searches this process's cache for the result of `call`. On a miss, returns the call as `Err`, so
/// that it can be sent.
#[expect(clippy::result_large_err, reason = "it is no error, and is sent at once")]
pub(super) fn find_cached(call: Call, cluster: &Cluster) -> Result<UntypedExecution, Call> {
    let key = call.arguments.cache_key();
    let cluster_id = cluster.link().id();
    let found = key.and_then(|key| cluster.link().find_cached(call.cache_read_settings()?, &key));
    let Some(cached_outcome) = found else { return Err(call) };
    let function = call.entry;
    let home = cluster.link().caller();
    let cluster = cluster.clone();
    let submitted_promise = OnceLock::new();
    let keep_alive = ClusterKeepAlive::new(cluster.clone());
    let outcome = Settled::Outcome(cached_outcome.clone());
    let mut call = Some(call);
    if is_self_contained(&cached_outcome)
        && let Some(unneeded_call) = call.take()
    {
        drop_call(unneeded_call);
    }
    let hit = CacheHit { cluster, call, cached_outcome, submitted_promise };
    let promise = Promise::for_unsent_call(Box::new(hit), (cluster_id, home, function));
    promise.settle(outcome);
    Ok(UntypedExecution::new(promise, keep_alive))
}
