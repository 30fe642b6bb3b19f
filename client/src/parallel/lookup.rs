//! Sends the calls that need a cache lookup first: those with `cache_validation`, and those of a
//! named run that has earlier results.
//!
//! A lookup costs a round trip, so it should cover many calls. But a call must not wait for the
//! next one, and the source may block. So a second thread looks up and sends whatever has been
//! read, while the caller's thread reads on.

use std::panic::resume_unwind;
use std::sync::{Arc, mpsc};
use std::{iter, thread};

use allhands_calls::inbox::WaitCondition;

use super::previous_results::KeyedCall;
use super::run::{AppendStatus, Run, check_in_parallel};
use crate::error::RunFailure;
use crate::function::call::{Call, validate_cached_results};

/// The most calls that one lookup thread handles. Their keys take 128 KiB.
pub(super) const LOOKUP_CALLS_MAX: usize = 4096;

/// A lookup thread accepts no more calls once their arguments reach this size, because they stay in
/// memory until they are sent.
const LOOKUP_BYTES_MAX: usize = 1 << 20;

impl Run {
    /// Whether `call` must go through [`append_after_lookup`](Self::append_after_lookup).
    #[inline]
    pub(super) fn needs_lookup(&mut self, call: &Call) -> bool {
        let keys = self.resume_keys.as_mut().zip(self.backend.cluster());
        call.active_cache_validator().is_some()
            || keys.is_some_and(|(keys, cluster)| keys.previous_results.may_have_results(cluster))
    }

    /// Sends `call` without waiting for the cache. If the run is named, an earlier result is
    /// counted later.
    #[inline]
    pub(super) fn append_without_lookup(
        &mut self,
        call: &mut Call,
    ) -> Result<AppendStatus, RunFailure> {
        self.finalize_cache_key(call, self.appended_count)?;
        if let (Some(keys), Some(cluster)) = (&mut self.resume_keys, self.backend.cluster()) {
            keys.previous_results.defer_reuse_count(call, cluster);
        }
        self.append_keyed(call, false)
    }

    /// Looks up and sends `first`, and then calls from `more`, until `room` calls are sent or the
    /// inbox meets `wanted`. Returns how many were not sent, because the run is over.
    #[cold]
    pub(super) fn append_after_lookup(
        &mut self,
        first: Call,
        room: usize,
        wanted: WaitCondition,
        more: &mut dyn FnMut() -> Option<Call>,
    ) -> Result<usize, RunFailure> {
        // A task cannot ask the cache, and only its own thread sends its calls.
        if self.backend.is_inside_task() || room <= 1 {
            return self.query_cache_and_send(vec![first]);
        }
        let inbox = Arc::clone(&self.inbox);
        let (send, receive) = mpsc::channel();
        thread::scope(|scope| {
            let sender = scope.spawn(move || {
                let read = |call| iter::once(call).chain(receive.try_iter()).collect();
                receive.iter().map(|call| self.query_cache_and_send(read(call))).sum()
            });
            let mut next = Some(first);
            let mut calls = 0;
            let mut bytes = 0;
            while let Some(call) = next.take() {
                calls += 1;
                bytes += call.arguments.total_bytes();
                if send.send(call).is_ok()
                    && calls < room.min(LOOKUP_CALLS_MAX)
                    && bytes < LOOKUP_BYTES_MAX
                    && !inbox.lock_state().can_stop_waiting(wanted, inbox.rules())
                {
                    next = more();
                }
            }
            drop(send);
            sender.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Looks up `calls`, and sends them. Returns how many were not sent, because the run is over.
    fn query_cache_and_send(&mut self, mut calls: Vec<Call>) -> Result<usize, RunFailure> {
        let mut keyed = Vec::new();
        let mut ready = 0;
        let refused = calls.iter_mut().try_for_each(|call| {
            let index = self.appended_count + ready;
            let earlier = self.resume_keys.as_ref().filter(|_| call.caching().is_none());
            let earlier = earlier.map(|keys| keys.previous_results.has_other_builds());
            let arguments = (earlier == Some(true)).then(|| call.arguments.clone());
            self.finalize_cache_key(call, index)?;
            if let (Some(keys), Some(_)) = (&self.resume_keys, earlier) {
                check_in_parallel(call)?;
                let idempotent = call.policy(&self.defaults().call_options).idempotent;
                keyed.push(KeyedCall {
                    call,
                    index,
                    arguments,
                    occurrence: keys.last_occurrence(),
                    idempotent,
                });
            }
            ready += 1;
            Ok(())
        });
        // A call that is repeated alone would lack its context.
        let may_repeat = self.defaults().map_context.context.is_empty();
        if let (Some(keys), Some(cluster)) = (&mut self.resume_keys, self.backend.cluster()) {
            keys.previous_results.find_reusable(keyed, cluster, &mut |reused| {
                if may_repeat && reused.idempotent {
                    self.cached_calls.add_stale_check(reused.call, reused.index, &self.inbox);
                }
            })?;
        }
        // The calls before one that is refused are sent.
        calls.truncate(ready);
        validate_cached_results(&mut calls, self.backend.cluster());
        let mut unsent = 0;
        for call in &mut calls {
            unsent += usize::from(self.append_keyed(call, false)? == AppendStatus::Stopped);
        }
        refused.map(|()| unsent)
    }
}
