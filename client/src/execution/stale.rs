//! Computes a cached result again if its type has changed since it was stored.
//!
//! The cache key contains a digest of the result type, but for some types the digest misses
//! changes. For those types the call is retained until its outcome has been checked against the
//! current type, so that the call can be repeated.

use std::sync::{Arc, OnceLock};

use allhands_calls::arrays::mapping;
use allhands_calls::promise::{Promise, PromiseParams, Settled};
use allhands_common::segment::DONE;
use allhands_portable::sync::Mutex;

use super::UntypedExecution;
use super::delivery::{self, ClusterKeepAlive};
use super::outcome::RawOutcome;
use super::send::send;
use crate::backend::task;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::function::call::Call;
use crate::payload::Codec;

/// A call whose cached result may be stale.
#[derive(Debug)]
pub(super) struct StaleCheck {
    /// The call to repeat. `None` once its outcome needs no more checking.
    unchecked_call: Mutex<Option<Call>>,
    /// The promise of the repeated call.
    repeated_promise: OnceLock<Arc<Promise>>,
}

impl StaleCheck {
    pub(super) fn for_call(call: &Call) -> Option<Arc<Self>> {
        let new = || Self {
            unchecked_call: Mutex::new(Some(call.clone())),
            repeated_promise: OnceLock::new(),
        };
        call.may_be_stale().then(new).map(Arc::new)
    }
}

/// Submits `call` once more, and lets its result replace the cached one.
pub(crate) fn recompute(mut call: Call, cluster: Option<&Cluster>) -> Result<UntypedExecution> {
    call.overrides_mut().refresh = true;
    let keep_alive = cluster.cloned().map_or_else(ClusterKeepAlive::none, ClusterKeepAlive::new);
    Ok(UntypedExecution::new(send(&call, cluster)?, keep_alive))
}

impl UntypedExecution {
    /// The promise in which the outcome arrives. If the call was repeated, this is the promise of
    /// the repetition.
    pub(crate) fn promise(&self) -> &Arc<Promise> {
        self.stale_check
            .as_ref()
            .and_then(|recheck| recheck.repeated_promise.get())
            .unwrap_or(&self.original_promise)
    }

    /// Where a repeated call goes: to a cluster or, for `Some(None)`, to the worker of this
    /// thread's task. Returns `None` if the session has ended.
    fn resubmit_destination(&self) -> Option<Option<Cluster>> {
        if task::is_running() {
            Some(None)
        } else {
            Cluster::by_id(self.original_promise.cluster()).map(Some)
        }
    }

    /// Repeats the call if its first outcome no longer matches the result type. Returns whether the
    /// call was repeated, now or earlier.
    pub(super) fn repeat_if_stale(&self, (tag, codec, value): &RawOutcome) -> bool {
        let Some(recheck) = &self.stale_check else { return false };
        // The lock is held to the end, so that no other thread reads the stale result meanwhile.
        let mut unchecked = recheck.unchecked_call.lock();
        if let (Some(call), DONE, Some(codec)) = (unchecked.take(), *tag, Codec::from_byte(*codec))
            && !mapping::with_preferred(self.original_promise.arrays(), || {
                (call.entry.result_type.accepts_value)(codec, value.bytes())
            })
        {
            let again = self
                .resubmit_destination()
                .and_then(|destination| recompute(call, destination.as_ref()).ok());
            _ = recheck.repeated_promise.set(
                again.map_or_else(|| self.no_session_promise(), |again| again.original_promise),
            );
        }
        recheck.repeated_promise.get().is_some()
    }

    /// Returns the promise to use when this execution is an argument of another task. The dependent
    /// task cannot detect a stale result, so a cached outcome is awaited and checked here first.
    pub(super) fn dependency_promise(&self) -> &Arc<Promise> {
        let Some(recheck) = &self.stale_check else { return &self.original_promise };
        let unchecked = || recheck.unchecked_call.lock();
        let lookup = unchecked().as_ref().and_then(Call::to_cache_lookup);
        match lookup {
            Some(lookup)
                if self.original_promise.settled().is_none() && self.is_cache_miss(&lookup) =>
            {
                unchecked().take();
            }
            Some(_) => {
                if let Some(Ok(read)) =
                    Self::from_promise(&self.original_promise).wait_outcome(None)
                {
                    self.repeat_if_stale(&read);
                }
            }
            None => {}
        }
        self.promise()
    }

    /// Whether `lookup` finds nothing in the cache. The current build then computes the result,
    /// which cannot be stale.
    fn is_cache_miss(&self, lookup: &Call) -> bool {
        let Some(Ok(found)) =
            self.resubmit_destination().map(|destination| send(lookup, destination.as_ref()))
        else {
            return false;
        };
        Self::from_promise(&found).wait_end(None);
        matches!(found.settled(), Some(Settled::Outcome(it)) if it.tag == DONE && it.bytes.is_empty())
    }

    /// The promise of a call that cannot be repeated, because its session has ended.
    fn no_session_promise(&self) -> Arc<Promise> {
        let promise = Promise::new(PromiseParams {
            awaited: self.original_promise.awaited(),
            cluster: self.original_promise.cluster(),
            source: delivery::sessionless_source(),
            function: self.original_promise.function(),
            return_type: None,
            parent: None,
            flattens_parent_result: false,
            is_ref_counted: false,
            is_outcome_expected: true,
        });
        promise.settle(Settled::NoSession);
        promise
    }
}
