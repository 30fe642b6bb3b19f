//! Delivers outcomes to callers. Outcomes with large results wait until those are fetched.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::Outcomes;
use allhands_common::blob::BlobRef;
use allhands_common::batch_end::End;
use allhands_common::id::{BatchId, BlobId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::segment::{Segment, SegmentError};
use allhands_protocol::Event;
use bytes::Bytes;

use super::lineage::Requester;
use super::{Opened, Shell};
use crate::deliveries::Delivery;
use crate::fetching::{CannotLoad, FetchOrder, FetchedResult};
use crate::holdings::Received;
use crate::outputs::Arrival;

impl Shell {
    /// Handles the next outcomes of a batch.
    pub(super) fn came(&mut self, batch: BatchId, range: TaskRange, segment: Bytes) {
        if !self.reruns.is_empty() && self.remade(batch, &segment) {
            return;
        }
        let called = self.batches.contains_key(&batch);
        if !called && !self.session.has_submitted(batch) && !self.session.detached.reads(&batch) {
            return;
        }
        let segment = match Segment::parse(segment) {
            Ok(segment) if segment.tasks() == range.len() => segment,
            Ok(_) => {
                return self
                    .unreadable(batch, "the number of results does not match the number of tasks");
            }
            Err(error) => return self.unreadable(batch, &error.to_string()),
        };
        self.session.has_run.store(true, Ordering::Relaxed);
        // Before any acknowledgement: arrays that are not kept are released with the batch.
        let (segment, named) = match self.keep_named(batch, range, segment) {
            Ok(kept) => kept,
            Err(error) => return self.unreadable(batch, &error.to_string()),
        };
        if called && !named.is_empty() {
            self.naming.insert(batch);
        }
        self.arrive(Arrival::Outcomes { batch, range, segment, named });
    }

    /// Passes outcomes to the reader of their batch, once their large results are fetched.
    pub(super) fn pass_on(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        segment: Segment,
        named: Vec<Arc<Mapping>>,
    ) {
        let called = self.batches.contains_key(&batch);
        if !called && self.session.has_submitted(batch) {
            let segments = self.session.submits_came(batch, range, &segment, named);
            return self.events.push(Event::Consumed { batch, segments });
        }
        if !called {
            return self.session.detached.came(batch, range, segment, named);
        }
        let mut names = Outcomes::names(&segment);
        if self.leaves_large_results(batch) {
            names.retain(|large| !named.iter().any(|left| left.content() == large.content()));
        }
        if !names.is_empty() {
            self.naming.insert(batch);
        }
        if self.data.data_plane().is_none() {
            let outcomes = Outcomes::claimed(segment, |row, id| {
                self.data.claim(TaskId { batch, index: range.start + row }, id)
            });
            return self.deliver(batch, range, Ok(outcomes.naming(named)));
        }
        if names.is_empty() && !self.deliveries.is_waiting(&batch) {
            return self.deliver(batch, range, Ok(Outcomes::plain(segment).naming(named)));
        }
        self.deliveries.add(batch, range, (segment, named), names);
        self.fetch_more();
    }

    /// Handles finished fetches.
    pub(super) fn take_results(
        &mut self,
        fetched: Vec<(BlobId, Result<Arc<Received>, CannotLoad>)>,
    ) {
        for (blob, result) in fetched {
            // Rerun only once: a worker that was unreachable would be unreachable again.
            let was_remade = self.was_remade(&blob);
            match result {
                Err(CannotLoad::Lost(why)) if !was_remade && self.is_awaited(&blob) => {
                    self.make_again(blob, Requester::Outcomes(why));
                }
                result => self.result_is(blob, &result.map_err(CannotLoad::into_text)),
            }
        }
    }

    /// Holds or releases blobs of this process for calls that tasks have made.
    pub(super) fn hold(&mut self, blobs: Vec<BlobId>, held: bool) {
        let holdings = self.data.data_plane().and_then(|data_plane| data_plane.holdings().ok());
        for blob in blobs {
            let offered = holdings.as_ref().filter(|_| held).and_then(|here| here.hold(blob));
            match offered {
                Some(offered) => self.held.insert(blob, offered),
                None => self.held.remove(&blob),
            };
        }
    }

    /// Whether outcomes or promises wait for this large result.
    pub(super) fn is_awaited(&self, blob: &BlobId) -> bool {
        self.deliveries.awaits(blob) || self.session.submits_fetch(blob)
    }

    /// Passes a finished fetch to the promises and outcomes that wait for it.
    pub(super) fn result_is(&mut self, blob: BlobId, result: &FetchedResult) {
        self.session.submits_fetched(blob, result);
        let ready = self.deliveries.fetched(blob, result);
        self.hand_on(ready);
    }

    /// Delivers `ready`, and starts further fetches.
    pub(super) fn hand_on(&mut self, ready: Vec<(BatchId, Delivery<Arc<Received>>)>) {
        for (batch, delivery) in ready {
            match delivery {
                Delivery::Outcomes(ready) => {
                    let (segment, named) = ready.outcomes;
                    let stored =
                        ready.stored.into_iter().map(|(id, result)| (id, result.map(|it| it as _)));
                    let outcomes = Outcomes::received(segment, stored);
                    let outcomes = outcomes.map(|outcomes| outcomes.naming(named));
                    self.deliver(batch, ready.range, outcomes);
                }
                Delivery::End(end) => self.end(batch, end),
            }
        }
        self.fetch_more();
    }

    /// Starts as many fetches as the limits allow.
    fn fetch_more(&mut self) {
        loop {
            let start = self.deliveries.start();
            if start.is_empty() {
                return;
            }
            start.into_iter().for_each(|result| self.fetch(result));
        }
    }

    pub(super) fn fetch(&mut self, result: BlobRef) {
        let fetched = self.data.data_plane().map(|data_plane| data_plane.fetch(result));
        if let Some(Err(error)) = fetched {
            let why = allhands_common::chain::chain(&error);
            self.result_is(result.id, &Err(why));
        }
    }

    fn deliver(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        outcomes: Result<Outcomes, SegmentError>,
    ) {
        let Some(opened) = self.batches.get_mut(&batch) else { return };
        if self.naming.contains(&batch) {
            self.events.push(Event::Fetched { batch, tasks: range });
        }
        match outcomes.and_then(|outcomes| opened.deliver(range, outcomes)) {
            Ok(Some(segments)) => self.events.push(Event::Consumed { batch, segments }),
            Ok(None) => {}
            Err(error) => self.unreadable(batch, &error.to_string()),
        }
    }

    fn unreadable(&mut self, batch: BatchId, why: &str) {
        self.end(batch, End::Unreadable(why.to_owned()));
        self.events.push(Event::Cancel {
            batch,
            reason: "the calling program received damaged results for this call".into(),
        });
    }

    /// Ends a batch. A completed batch ends after its queued outcomes, any other at once.
    pub(super) fn end_in_order(&mut self, batch: BatchId, end: End) {
        match end {
            End::Complete { .. } if self.deliveries.is_waiting(&batch) => {
                self.session.close_batch(batch);
                self.deliveries.end(batch, end);
            }
            end => self.end(batch, end),
        }
    }

    /// Removes a batch, and cancels the fetches that only it needed.
    pub(super) fn forget(&mut self, batch: &BatchId) -> Option<Opened> {
        let opened = self.batches.remove(batch);
        self.naming.remove(batch);
        self.writing.close(*batch);
        let unneeded = self.deliveries.forget(batch);
        let unneeded: Vec<BlobId> =
            unneeded.into_iter().filter(|blob| !self.session.submits_fetch(blob)).collect();
        for blob in &unneeded {
            self.was_remade(blob);
            // If the fetcher has ended, there is nothing to cancel.
            _ = self.session.order(FetchOrder::Cancel(*blob));
        }
        if !unneeded.is_empty() {
            self.fetch_more();
        }
        opened
    }
}
