//! A queue of outcomes that wait for large results. It decides when to fetch each result, and when
//! to deliver.
//!
//! A batch's outcomes are delivered in order, and its end after them, so waiting outcomes hold up
//! later ones. Other batches are not held up. Undelivered outcomes are not acknowledged, so workers
//! still keep their results.
//!
//! The queue does no I/O: the session's loop drives it. The leader bounds the queued bytes through
//! each batch's credit. This module bounds the concurrent fetches.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::{large_result_of, large_result_rows, replace_outcome};
use allhands_common::batch_end::BatchEnd;
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::Outputs;
use allhands_common::range::TaskRange;
use allhands_common::result_refs::ResultRefs;
use allhands_common::segment::{Segment, SegmentError};

/// The maximum number of concurrent fetches: enough to keep that many workers busy, and few enough
/// for the leader to track.
pub(super) const FETCHES_MAX: usize = 64;

/// The maximum total size of concurrent fetches, unless there is only one. Early results are thus
/// delivered before the last ones arrive.
pub(super) const FETCH_BYTES_MAX: u64 = 256 << 20;

/// Outcomes that wait for large results. `T` is a fetched result.
#[derive(Debug)]
pub(super) struct Deliveries<T> {
    batches: BTreeMap<BatchId, VecDeque<QueueEntry<T>>>,
    /// Results that are queued or being fetched.
    blobs: BTreeMap<BlobId, PendingBlob>,
    /// Results to fetch, in order. May contain some that are no longer needed.
    queue: VecDeque<BlobId>,
    active_fetches: usize,
    fetching_bytes: u64,
    next_number: u64,
}

/// A result that outcomes wait for.
#[derive(Debug)]
struct PendingBlob {
    reference: BlobRef,
    /// The waiting entries, by batch and number, without duplicates.
    waiters: Vec<(BatchId, u64)>,
    is_fetching: bool,
}

/// An entry of a batch's queue.
#[derive(Debug)]
enum QueueEntry<T> {
    Outcomes { number: u64, missing: usize, outcomes: FetchedOutcomes<T> },
    End(BatchEnd),
}

impl<T> QueueEntry<T> {
    /// The range and the segment, if this is entry `number`.
    const fn outcomes_if_number(&self, number: u64) -> Option<(TaskRange, &Segment)> {
        match self {
            Self::Outcomes { number: its, outcomes, .. } if *its == number => {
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
    pub(super) fetched: Vec<(BlobId, Result<T, String>)>,
}

/// An item that is ready for delivery.
#[derive(Debug)]
pub(super) enum Delivery<T> {
    Outcomes(FetchedOutcomes<T>),
    /// The end of the batch.
    End(BatchEnd),
}

impl<T> Default for Deliveries<T> {
    fn default() -> Self {
        Self {
            batches: BTreeMap::new(),
            blobs: BTreeMap::new(),
            queue: VecDeque::new(),
            active_fetches: 0,
            fetching_bytes: 0,
            next_number: 0,
        }
    }
}

impl<T: Clone> Deliveries<T> {
    /// Whether outcomes of `batch` are queued, so that later ones must queue too.
    pub(super) fn is_waiting(&self, batch: &BatchId) -> bool {
        self.batches.contains_key(batch)
    }

    /// Queues the next outcomes of a batch. `results` are their large results, and may be empty.
    pub(super) fn add(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        segment: (Segment, Vec<Arc<Mapping>>),
        mut results: Vec<BlobRef>,
    ) {
        results.sort_unstable_by_key(|name| name.id);
        results.dedup_by_key(|name| name.id);
        let number = self.next_number;
        let missing = results.len();
        self.next_number += 1;
        for reference in results {
            self.add_waiter(reference, (batch, number));
        }
        let outcomes = FetchedOutcomes { range, outcomes: segment, fetched: Vec::new() };
        let waiting = QueueEntry::Outcomes { number, missing, outcomes };
        self.batches.entry(batch).or_default().push_back(waiting);
    }

    fn add_waiter(&mut self, reference: BlobRef, by: (BatchId, u64)) {
        let needed = self.blobs.entry(reference.id).or_insert_with(|| {
            self.queue.push_back(reference.id);
            PendingBlob { reference, waiters: Vec::new(), is_fetching: false }
        });
        needed.waiters.push(by);
    }

    /// Whether outcomes wait for this result.
    pub(super) fn awaits(&self, blob: &BlobId) -> bool {
        self.blobs.contains_key(blob)
    }

    /// A task that produced `blob`, if it may be rerun, and whether it is the only task with this
    /// result.
    pub(super) fn producer(&self, blob: &BlobId) -> Option<(TaskId, bool)> {
        let needed = self.blobs.get(blob)?;
        let (batch, number) = *needed.waiters.first()?;
        let mut waiting = self.batches.get(&batch)?.iter();
        let (range, segment) = waiting.find_map(|waiting| waiting.outcomes_if_number(number))?;
        let mut rows = large_result_rows(segment).filter(|(_, result)| result.id == *blob);
        let (row, _) = rows.next()?;
        let names = segment.names(row).and_then(|names| ResultRefs::read(names).ok())?;
        let task = TaskId { batch, index: range.start + row };
        // The task's output files are already written, and a recomputed value might not match them.
        let has_files = Outputs::of_row(segment, row).is_some();
        let alone = needed.waiters.len() == 1 && rows.next().is_none() && !has_files;
        (!names.has_called).then_some((task, alone))
    }

    /// Replaces the outcome of the only task that produced `blob` by `outcome`, a segment of one
    /// row. Returns the items that are now ready.
    ///
    /// # Errors
    /// `outcome` cannot be merged into the queued segment.
    pub(super) fn replace(
        &mut self,
        blob: &BlobId,
        outcome: &Segment,
        arrays: Vec<Arc<Mapping>>,
    ) -> Result<Vec<(BatchId, Delivery<T>)>, SegmentError> {
        let Some(by) = self.blobs.get(blob).and_then(|needed| needed.waiters.first().copied())
        else {
            return Ok(Vec::new());
        };
        let (batch, number) = by;
        let result = large_result_of(outcome, 0);
        for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
            if let QueueEntry::Outcomes { number: its, missing, outcomes } = waiting
                && *its == number
            {
                let (segment, named) = &mut outcomes.outcomes;
                *segment = replace_outcome(segment, blob, outcome)?;
                named.extend(arrays);
                *missing -= usize::from(result.is_none());
                break;
            }
        }
        self.remove(blob);
        if let Some(result) = result {
            self.add_waiter(result, by);
        }
        let mut ready = Vec::new();
        self.take_ready(batch, &mut ready);
        Ok(ready)
    }

    /// Queues the end of a batch behind its outcomes.
    pub(super) fn end(&mut self, batch: BatchId, end: BatchEnd) {
        self.batches.entry(batch).or_default().push_back(QueueEntry::End(end));
    }

    /// Returns the results to fetch now, and counts them as being fetched.
    pub(super) fn start_fetches(&mut self) -> Vec<BlobRef> {
        let mut start = Vec::new();
        while let Some(blob) = self.queue.front() {
            let Some(needed) = self.blobs.get_mut(blob).filter(|needed| !needed.is_fetching) else {
                self.queue.pop_front();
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
            self.queue.pop_front();
        }
        start
    }

    /// Records a finished fetch. Returns the items that are now ready, in order.
    pub(super) fn finish_fetch(
        &mut self,
        blob: BlobId,
        result: &Result<T, String>,
    ) -> Vec<(BatchId, Delivery<T>)> {
        // A cancelled fetch may still have finished.
        let Some(needed) = self.remove(&blob) else { return Vec::new() };
        let mut ready = Vec::new();
        for (batch, number) in needed.waiters {
            for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
                if let QueueEntry::Outcomes { number: its, missing, outcomes } = waiting
                    && *its == number
                {
                    *missing -= 1;
                    outcomes.fetched.push((blob, result.clone()));
                    break;
                }
            }
            self.take_ready(batch, &mut ready);
        }
        ready
    }

    /// Drops a batch's queue. Returns the fetches to cancel.
    pub(super) fn forget(&mut self, batch: &BatchId) -> Vec<BlobId> {
        if self.batches.remove(batch).is_none() {
            return Vec::new();
        }
        for needed in self.blobs.values_mut() {
            needed.waiters.retain(|(by, _)| by != batch);
        }
        let unneeded = self.blobs.iter().filter(|(_, needed)| needed.waiters.is_empty());
        let unneeded: Vec<BlobId> = unneeded.map(|(blob, _)| *blob).collect();
        let removed = unneeded.into_iter().filter_map(|blob| self.remove(&blob));
        removed.filter(|needed| needed.is_fetching).map(|needed| needed.reference.id).collect()
    }

    fn remove(&mut self, blob: &BlobId) -> Option<PendingBlob> {
        let needed = self.blobs.remove(blob)?;
        if needed.is_fetching {
            self.active_fetches -= 1;
            self.fetching_bytes -= needed.reference.bytes;
        }
        Some(needed)
    }

    fn take_ready(&mut self, batch: BatchId, ready: &mut Vec<(BatchId, Delivery<T>)>) {
        let Some(waiting) = self.batches.get_mut(&batch) else { return };
        let is_due = |first: &mut QueueEntry<T>| match first {
            QueueEntry::Outcomes { missing, .. } => *missing == 0,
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
