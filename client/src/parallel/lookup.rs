//! Sends the calls that need a cache lookup first: calls with `cache_validation`, calls that may
//! take the results of other code, and calls of a resumed run that has earlier results.
//!
//! A lookup costs a round trip, so it should cover many calls. But waiting to collect calls could
//! delay them indefinitely, because the source may block. So a second thread queries the cache for
//! the calls read so far and sends them, while the caller's thread keeps reading.

use std::panic::resume_unwind;
use std::sync::{Arc, mpsc};
use std::{iter, thread};

use allhands_calls::inbox::WaitCondition;

use super::previous_results::KeyedCall;
use super::run::{AppendStatus, Run, check_in_parallel};
use super::untyped::OtherDigest;
use crate::error::RunFailure;
use crate::function::call::{Call, adopt_results, validate_cached_results};

/// The maximum number of calls that one lookup thread handles. Their cache keys take 128 KiB.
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
            || call.may_adopt()
            || keys.is_some_and(|(keys, cluster)| keys.previous_results.may_have_results(cluster))
    }

    /// Sends `call` without waiting for a cache lookup. In a resumed run, a later lookup counts
    /// whether the call had an earlier result.
    #[inline]
    pub(super) fn append_without_lookup(
        &mut self,
        call: &mut Call,
        others: &[OtherDigest],
    ) -> Result<AppendStatus, RunFailure> {
        self.finalize_cache_key(call, self.appended_count)?;
        if let (Some(keys), Some(cluster)) = (&mut self.resume_keys, self.backend.cluster()) {
            if !others.is_empty() {
                let occurrence = keys.last_occurrence();
                keys.previous_results.try_other_digests(call, others, occurrence, cluster)?;
            }
            keys.previous_results.defer_reuse_count(call, cluster);
        }
        self.append_keyed(call, false)
    }

    /// Queries the cache for `first` and for further calls from `more`, and sends them. Stops after
    /// `room` calls, or when the condition `wanted` is met. Returns how many calls could not be
    /// sent because the run was over.
    #[cold]
    pub(super) fn append_after_lookup(
        &mut self,
        first: Call,
        room: usize,
        wanted: WaitCondition,
        more: &mut dyn FnMut() -> Option<Call>,
    ) -> Result<usize, RunFailure> {
        // Inside a task, a second thread is of no use: a task cannot query the cache, and must send
        // calls from its own thread.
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

    /// Queries the cache for `calls`, and sends them. Returns how many calls could not be sent
    /// because the run was over.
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
        // A stale call is resubmitted on its own, without the batch context. So only runs
        // without a context can repeat calls.
        let may_repeat = self.defaults().batch_context.context.is_empty();
        if let (Some(keys), Some(cluster)) = (&mut self.resume_keys, self.backend.cluster()) {
            keys.previous_results.find_reusable(keyed, cluster, &mut |reused| {
                if may_repeat && reused.idempotent {
                    self.cached_calls.add_stale_check(reused.call, reused.index, &self.inbox);
                }
            })?;
        }
        // If one call was rejected, still send the calls before it.
        calls.truncate(ready);
        if let Some(cluster) = self.backend.cluster() {
            adopt_results(&mut calls, cluster)?;
        }
        validate_cached_results(&mut calls, self.backend.cluster());
        let mut unsent = 0;
        for call in &mut calls {
            unsent += usize::from(self.append_keyed(call, false)? == AppendStatus::Stopped);
        }
        refused.map(|()| unsent)
    }
}
