//! Requests the outcomes that the leader does not send by itself: those of tasks that other
//! processes submitted, and those that one task forwards from another. Also fetches large results
//! when their value is needed. Each outcome or result is requested once, however many promises wait
//! for it.

use std::sync::{Arc, Weak};

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::FetchedBlob;
use allhands_calls::promise::{FetchedValue, Outcome, Promise, Settled, parse_single_outcome};
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::chain::chain;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::sorted::SortedMap;
use allhands_protocol::Event;

use crate::Session;
use crate::blobs::SessionBlobs;
use crate::fetching::FetchedResult;

/// The promises that wait for each requested outcome.
#[derive(Debug, Default)]
pub(super) struct RequestedOutcomes(SortedMap<Awaited, Vec<Weak<Promise>>>);

impl RequestedOutcomes {
    /// Adds a promise. Returns whether it is the first for its outcome.
    fn add(&mut self, promise: &Arc<Promise>) -> bool {
        let waiting = self.0.entry(promise.awaited()).or_default();
        waiting.push(Arc::downgrade(promise));
        waiting.len() == 1
    }

    /// Removes the dropped promises that waited for `awaited`. Returns whether no promise is left.
    fn remove_dropped(&mut self, awaited: Awaited) -> bool {
        let Some(waiting) = self.0.get_mut(&awaited) else { return false };
        waiting.retain(|promise| promise.strong_count() > 0);
        let last = waiting.is_empty();
        if last {
            self.0.remove(&awaited);
        }
        last
    }

    fn take(&mut self, awaited: Awaited) -> Vec<Weak<Promise>> {
        self.0.remove(&awaited).unwrap_or_default()
    }

    pub(super) fn take_all(&mut self) -> Vec<Weak<Promise>> {
        std::mem::take(&mut self.0).into_values().flatten().collect()
    }
}

impl Session {
    /// Requests the outcome of `promise`.
    pub fn await_outcome(&self, promise: &Arc<Promise>) {
        let mut table = self.submits.table();
        if let Some(end) = table.session_end.clone() {
            drop(table);
            return promise.settle(Settled::Ended(end));
        }
        table.flush_segment(promise.awaited().task.batch);
        if table.requested_outcomes.add(promise) {
            table.events.push(Event::AwaitOutcomes(vec![promise.awaited()]));
            self.notify_loop(table);
        }
    }

    /// Withdraws the request for the outcome `awaited`, if all promises for that outcome were
    /// dropped.
    pub fn stop_awaiting(&self, awaited: Awaited) {
        let mut table = self.submits.table();
        if table.requested_outcomes.remove_dropped(awaited) {
            table.events.push(Event::StopAwaiting(vec![awaited]));
            self.notify_loop(table);
        }
    }

    /// Whether a promise waits for this outcome for the first time, as opposed to after a loss.
    pub(crate) fn is_first_request(&self, awaited: Awaited) -> bool {
        let promises = self.submits.table().requested_outcomes.0.get(&awaited).cloned();
        promises.iter().flatten().filter_map(Weak::upgrade).any(|promise| !promise.is_renewal())
    }

    /// Settles the promises of requested outcomes.
    pub(crate) fn settle_requested(&self, given: Vec<(OutcomeReply, Vec<Arc<Mapping>>)>) {
        for (OutcomeReply { awaited, outcome, .. }, arrays) in given {
            let promises = self.submits.table().requested_outcomes.take(awaited);
            let settled = match parse_single_outcome(&outcome.bytes) {
                Some(outcome) => Settled::Outcome(Outcome { arrays: arrays.into(), ..outcome }),
                None => Settled::Ended(BatchEnd::Unreadable("the data is damaged".into())),
            };
            for promise in promises.iter().filter_map(Weak::upgrade) {
                if settled.resident_location().is_some() {
                    let mut table = self.submits.table();
                    table.register_unfetched_value(&promise, &settled, true);
                    self.notify_loop(table);
                }
                promise.settle(settled.clone());
            }
        }
    }

    /// Fetches the large result `reference` into `promise`.
    pub fn fetch_large_result(
        &self,
        data: &SessionBlobs,
        promise: &Arc<Promise>,
        reference: BlobRef,
    ) {
        let Some(data_plane) = data.data_plane() else {
            let gone = "the worker that ran the task no longer has its result";
            let here =
                data.local_result(&reference.id).map(|blob| FetchedValue::Stored(blob, None));
            return promise.set_large_result(here.ok_or_else(|| gone.into()));
        };
        let mut table = self.submits.table();
        let waiting = table.fetch_waiters.entry(reference.id).or_default();
        waiting.push(Arc::downgrade(promise));
        let first = waiting.len() == 1;
        drop(table);
        if let Some(Err(error)) = first.then(|| data_plane.start_fetch(reference)) {
            let why = chain(&error);
            self.deliver_to_promises(reference.id, &Err(why));
        }
    }

    /// Whether a promise waits for this large result.
    pub(crate) fn has_waiting_promise(&self, blob: &BlobId) -> bool {
        self.submits.table().fetch_waiters.contains_key(blob)
    }

    /// Passes a finished fetch to the promises that wait for it.
    pub(crate) fn deliver_to_promises(&self, blob: BlobId, result: &FetchedResult) {
        let waiting = self.submits.table().fetch_waiters.remove(&blob).unwrap_or_default();
        for promise in waiting.iter().filter_map(Weak::upgrade) {
            promise.set_large_result(result.clone().and_then(|received| {
                match received.blob().cloned() {
                    Some(blob) => Ok(FetchedValue::Stored(blob, Some(received))),
                    None => Err("the local copy has disappeared: was TMPDIR cleaned?".into()),
                }
            }));
        }
    }
}
