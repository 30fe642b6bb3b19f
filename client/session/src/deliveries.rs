//! Queues outcomes until the large results that they refer to have been fetched from workers. The
//! queue decides when to fetch each result, and when to deliver each outcome.
//!
//! A batch's outcomes are delivered in order, followed by the batch's end. So an outcome that waits
//! for a fetch delays later outcomes of the same batch, but not other batches. Undelivered outcomes
//! are not acknowledged, so workers still keep their results.
//!
//! The queue does no I/O; the session's loop drives it. The leader's per-batch flow control limits
//! how many bytes are queued, and this module limits the concurrent fetches.

use std::collections::VecDeque;
use std::sync::Arc;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::{large_result_of, large_result_rows, replace_outcome};
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::sorted::SortedMap;

use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};

/// The maximum number of concurrent fetches: enough to keep that many workers busy, and few enough
/// for the leader to track.
pub(super) const FETCHES_MAX: usize = 64;

/// The maximum total size of concurrent fetches; a single fetch may exceed it. The limit lets the
/// first results finish and be delivered while later ones are still to come.
pub(super) const FETCH_BYTES_MAX: u64 = 256 << 20;

/// Outcomes that wait for large results. `T` is a fetched result.
#[derive(Debug)]
pub(super) struct DeliveryQueue<T> {
    batches: HashMap<BatchId, VecDeque<QueueEntry<T>>>,
    /// Results that are queued or being fetched.
    pending_blobs: SortedMap<BlobId, PendingBlob>,
    /// Results to fetch, in order. May contain some that are no longer needed.
    fetch_queue: VecDeque<BlobId>,
    active_fetches: usize,
    fetching_bytes: u64,
    next_entry_number: u64,
}

/// A result that outcomes wait for.
#[derive(Debug)]
struct PendingBlob {
    reference: BlobRef,
    /// The queue entries that wait for this blob, each identified by its batch and entry number. No
    /// entry is listed twice.
    waiters: Vec<(BatchId, u64)>,
    is_fetching: bool,
}

/// An entry of a batch's queue.
#[derive(Debug)]
enum QueueEntry<T> {
    Outcomes { number: u64, missing_results: usize, outcomes: FetchedOutcomes<T> },
    End(BatchEnd),
}

impl<T> QueueEntry<T> {
    /// Returns the task range and the segment if this entry holds outcomes and has the given
    /// `number`.
    const fn match_entry(&self, number: u64) -> Option<(TaskRange, &Segment)> {
        match self {
            Self::Outcomes { number: entry_number, outcomes, .. } if *entry_number == number => {
                Some((outcomes.range, &outcomes.outcomes.0))
            }
            Self::Outcomes { .. } | Self::End(_) => None,
        }
    }
}

/// Outcomes with their large results.
#[derive(Debug)]
pub(super) struct FetchedOutcomes<T> {
    pub(super) range: TaskRange,
    /// The segment, and the arrays that its values refer to.
    pub(super) outcomes: (Segment, Vec<Arc<Mapping>>),
    /// The finished fetches, one per blob.
    pub(super) fetch_results: Vec<(BlobId, Result<T, String>)>,
}

/// An item that is ready for delivery.
#[derive(Debug)]
pub(super) enum Delivery<T> {
    Outcomes(FetchedOutcomes<T>),
    /// The end of the batch.
    End(BatchEnd),
}

impl<T> Default for DeliveryQueue<T> {
    fn default() -> Self {
        Self {
            batches: HashMap::default(),
            pending_blobs: SortedMap::new(),
            fetch_queue: VecDeque::new(),
            active_fetches: 0,
            fetching_bytes: 0,
            next_entry_number: 0,
        }
    }
}

impl<T: Clone> DeliveryQueue<T> {
    /// Whether outcomes of `batch` are queued, so that later ones must queue too.
    pub(super) fn has_queued(&self, batch: &BatchId) -> bool {
        self.batches.contains_key(batch)
    }

    /// Queues the next outcomes of a batch. `results` are their large results, and may be empty.
    pub(super) fn push_outcomes(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        segment: (Segment, Vec<Arc<Mapping>>),
        mut results: Vec<BlobRef>,
    ) {
        results.sort_unstable_by_key(|name| name.id);
        results.dedup_by_key(|name| name.id);
        let number = self.next_entry_number;
        let missing_results = results.len();
        self.next_entry_number += 1;
        for reference in results {
            self.add_waiter(reference, (batch, number));
        }
        let outcomes = FetchedOutcomes { range, outcomes: segment, fetch_results: Vec::new() };
        let waiting = QueueEntry::Outcomes { number, missing_results, outcomes };
        self.batches.entry(batch).or_default().push_back(waiting);
    }

    fn add_waiter(&mut self, reference: BlobRef, by: (BatchId, u64)) {
        let needed = self.pending_blobs.entry(reference.id).or_insert_with(|| {
            self.fetch_queue.push_back(reference.id);
            PendingBlob { reference, waiters: Vec::new(), is_fetching: false }
        });
        needed.waiters.push(by);
    }

    /// Whether outcomes wait for this result.
    pub(super) fn is_waiting_for(&self, blob: &BlobId) -> bool {
        self.pending_blobs.contains_key(blob)
    }

    /// The queued tasks whose result is `blob`, with their references to arrays.
    fn producers_of(&self, blob: &BlobId) -> impl Iterator<Item = (TaskId, Option<&[u8]>)> {
        let waiters = self.pending_blobs.get(blob).into_iter().flat_map(|needed| &needed.waiters);
        let entries = waiters.filter_map(|(batch, number)| {
            Some((*batch, self.batches.get(batch)?.iter().find_map(|it| it.match_entry(*number))?))
        });
        entries.flat_map(move |(batch, (range, segment))| {
            let rows = large_result_rows(segment).filter(move |(_, result)| result.id == *blob);
            rows.map(move |(row, _)| {
                (TaskId { batch, index: range.start + row }, segment.result_refs(row))
            })
        })
    }

    /// A queued task whose result is `blob`.
    pub(super) fn producer_of(&self, blob: &BlobId) -> Option<(TaskId, ResultRefs)> {
        let (task, refs) = self.producers_of(blob).next()?;
        Some((task, ResultRefs::decode(refs?).ok()?))
    }

    /// Whether exactly one queued task has the result `blob`, so that a rerun may change it.
    pub(super) fn has_one_producer(&self, blob: &BlobId) -> bool {
        self.producers_of(blob).count() == 1
    }

    /// Replaces the outcome of the only task that produced `blob` by `outcome`, a segment of one
    /// row. Returns the items that are now ready.
    ///
    /// # Errors
    /// `outcome` cannot be merged into the queued segment.
    pub(super) fn replace_producer_outcome(
        &mut self,
        blob: &BlobId,
        outcome: &Segment,
        arrays: Vec<Arc<Mapping>>,
    ) -> Result<Vec<(BatchId, Delivery<T>)>, SegmentError> {
        let Some(by) =
            self.pending_blobs.get(blob).and_then(|needed| needed.waiters.first().copied())
        else {
            return Ok(Vec::new());
        };
        let (batch, number) = by;
        let result = large_result_of(outcome, 0);
        for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
            if let QueueEntry::Outcomes { number: entry_number, missing_results, outcomes } =
                waiting
                && *entry_number == number
            {
                let (segment, named) = &mut outcomes.outcomes;
                *segment = replace_outcome(segment, blob, outcome)?;
                named.extend(arrays);
                *missing_results -= usize::from(result.is_none());
                break;
            }
        }
        self.remove_blob(blob);
        if let Some(result) = result {
            self.add_waiter(result, by);
        }
        let mut ready = Vec::new();
        self.take_ready(batch, &mut ready);
        Ok(ready)
    }

    /// Queues the end of a batch behind its outcomes.
    pub(super) fn push_end(&mut self, batch: BatchId, end: BatchEnd) {
        self.batches.entry(batch).or_default().push_back(QueueEntry::End(end));
    }

    /// Returns the results to fetch now, and counts them as being fetched.
    pub(super) fn start_fetches(&mut self) -> Vec<BlobRef> {
        let mut start = Vec::new();
        while let Some(blob) = self.fetch_queue.front() {
            let Some(needed) =
                self.pending_blobs.get_mut(blob).filter(|needed| !needed.is_fetching)
            else {
                self.fetch_queue.pop_front();
                continue;
            };
            let bytes = self.fetching_bytes.saturating_add(needed.reference.bytes);
            let alone = self.active_fetches == 0;
            if !alone && (self.active_fetches >= FETCHES_MAX || bytes > FETCH_BYTES_MAX) {
                break;
            }
            needed.is_fetching = true;
            self.active_fetches += 1;
            self.fetching_bytes = bytes;
            start.push(needed.reference);
            self.fetch_queue.pop_front();
        }
        start
    }

    /// Records a finished fetch. Returns the items that are now ready, in order.
    pub(super) fn finish_fetch(
        &mut self,
        blob: BlobId,
        result: &Result<T, String>,
    ) -> Vec<(BatchId, Delivery<T>)> {
        // The blob is unknown if its fetch was cancelled but finished anyway.
        let Some(needed) = self.remove_blob(&blob) else { return Vec::new() };
        let mut ready = Vec::new();
        for (batch, number) in needed.waiters {
            for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
                if let QueueEntry::Outcomes { number: entry_number, missing_results, outcomes } =
                    waiting
                    && *entry_number == number
                {
                    *missing_results -= 1;
                    outcomes.fetch_results.push((blob, result.clone()));
                    break;
                }
            }
            self.take_ready(batch, &mut ready);
        }
        ready
    }

    /// Drops a batch's queue. Returns the fetches to cancel.
    pub(super) fn remove_batch(&mut self, batch: &BatchId) -> Vec<BlobId> {
        if self.batches.remove(batch).is_none() {
            return Vec::new();
        }
        for needed in self.pending_blobs.values_mut() {
            needed.waiters.retain(|(by, _)| by != batch);
        }
        let unneeded = self.pending_blobs.iter().filter(|(_, needed)| needed.waiters.is_empty());
        let unneeded: Vec<BlobId> = unneeded.map(|(blob, _)| *blob).collect();
        let removed = unneeded.into_iter().filter_map(|blob| self.remove_blob(&blob));
        removed.filter(|needed| needed.is_fetching).map(|needed| needed.reference.id).collect()
    }

    fn remove_blob(&mut self, blob: &BlobId) -> Option<PendingBlob> {
        let needed = self.pending_blobs.remove(blob)?;
        if needed.is_fetching {
            self.active_fetches -= 1;
            self.fetching_bytes -= needed.reference.bytes;
        }
        Some(needed)
    }

    fn take_ready(&mut self, batch: BatchId, ready: &mut Vec<(BatchId, Delivery<T>)>) {
        let Some(waiting) = self.batches.get_mut(&batch) else { return };
        let is_due = |first: &mut QueueEntry<T>| match first {
            QueueEntry::Outcomes { missing_results, .. } => *missing_results == 0,
            QueueEntry::End(_) => true,
        };
        while let Some(first) = waiting.pop_front_if(is_due) {
            let delivery = match first {
                QueueEntry::Outcomes { outcomes, .. } => Delivery::Outcomes(outcomes),
                QueueEntry::End(end) => Delivery::End(end),
            };
            ready.push((batch, delivery));
        }
        if waiting.is_empty() {
            self.batches.remove(&batch);
        }
    }
}

#[cfg(test)]
mod tests;
