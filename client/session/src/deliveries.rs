//! A queue of outcomes that wait for large results. It decides when to fetch each result, and when to deliver.
//!
//! A batch's outcomes are delivered in order, and its end after them, so waiting outcomes hold up later ones. Other batches
//! are not held up. Undelivered outcomes are not acknowledged, so workers still keep their results.
//!
//! The queue does no I/O: the session's loop drives it. The leader bounds the queued bytes through each batch's credit. This
//! module bounds the concurrent fetches.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::{named, result_of, with_outcome};
use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::batch_end::End;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::result_refs::Names;
use allhands_common::outputs::Outputs;
use allhands_common::range::TaskRange;
use allhands_common::segment::{Segment, SegmentError};

/// Most concurrent fetches: enough to keep that many workers busy, few enough for the leader to track all of them.
pub(super) const FETCHES_MAX: usize = 64;

/// Most bytes of concurrent fetches, unless there is only one. Early results are thus delivered before the last ones arrive.
pub(super) const FETCH_BYTES_MAX: u64 = 256 << 20;

/// Outcomes that wait for large results. `T` is a fetched result.
#[derive(Debug)]
pub(super) struct Deliveries<T> {
    batches: BTreeMap<BatchId, VecDeque<Waiting<T>>>,
    /// Results that are queued or being fetched.
    blobs: BTreeMap<BlobId, Needed>,
    /// Results to fetch, in order. May contain some that are no longer needed.
    queue: VecDeque<BlobId>,
    fetching: usize,
    fetching_bytes: u64,
    next: u64,
}

/// A result that outcomes wait for.
#[derive(Debug)]
struct Needed {
    reference: BlobRef,
    /// The waiting entries, by batch and number, without duplicates.
    by: Vec<(BatchId, u64)>,
    fetching: bool,
}

/// An entry of a batch's queue.
#[derive(Debug)]
enum Waiting<T> {
    Outcomes { number: u64, missing: usize, outcomes: Ready<T> },
    End(End),
}

impl<T> Waiting<T> {
    /// The range and the segment, if this is entry `number`.
    const fn numbered(&self, number: u64) -> Option<(TaskRange, &Segment)> {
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
pub(super) struct Ready<T> {
    pub(super) range: TaskRange,
    /// The segment, and the arrays that its values refer to.
    pub(super) outcomes: (Segment, Vec<Arc<Mapping>>),
    /// The finished fetches, one per blob.
    pub(super) stored: Vec<(BlobId, Result<T, String>)>,
}

/// An item that is ready for delivery.
#[derive(Debug)]
pub(super) enum Delivery<T> {
    Outcomes(Ready<T>),
    /// The end of the batch.
    End(End),
}

impl<T> Default for Deliveries<T> {
    fn default() -> Self {
        Self {
            batches: BTreeMap::new(),
            blobs: BTreeMap::new(),
            queue: VecDeque::new(),
            fetching: 0,
            fetching_bytes: 0,
            next: 0,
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
        mut names: Vec<BlobRef>,
    ) {
        names.sort_unstable_by_key(|name| name.id);
        names.dedup_by_key(|name| name.id);
        let (number, missing) = (self.next, names.len());
        self.next += 1;
        names.into_iter().for_each(|reference| self.need(reference, (batch, number)));
        let outcomes = Ready { range, outcomes: segment, stored: Vec::new() };
        let waiting = Waiting::Outcomes { number, missing, outcomes };
        self.batches.entry(batch).or_default().push_back(waiting);
    }

    fn need(&mut self, reference: BlobRef, by: (BatchId, u64)) {
        let needed = self.blobs.entry(reference.id).or_insert_with(|| {
            self.queue.push_back(reference.id);
            Needed { reference, by: Vec::new(), fetching: false }
        });
        needed.by.push(by);
    }

    /// Whether outcomes wait for this result.
    pub(super) fn awaits(&self, blob: &BlobId) -> bool {
        self.blobs.contains_key(blob)
    }

    /// A task that produced `blob`, if it may be rerun, and whether it is the only task with this result.
    pub(super) fn made_by(&self, blob: &BlobId) -> Option<(TaskId, bool)> {
        let needed = self.blobs.get(blob)?;
        let (batch, number) = *needed.by.first()?;
        let mut waiting = self.batches.get(&batch)?.iter();
        let (range, segment) = waiting.find_map(|waiting| waiting.numbered(number))?;
        let mut rows = named(segment).filter(|(_, result)| result.id == *blob);
        let (row, _) = rows.next()?;
        let names = segment.names(row).and_then(|names| Names::read(names).ok())?;
        let task = TaskId { batch, index: range.start + row };
        // The files of a task are in place already, and another value might not go with them.
        let has_files = Outputs::of(segment, row).is_some();
        let alone = needed.by.len() == 1 && rows.next().is_none() && !has_files;
        (!names.has_called).then_some((task, alone))
    }

    /// Replaces the outcome of the only task that produced `blob` by `outcome`, a segment of one row. Returns the items that
    /// are now ready.
    ///
    /// # Errors
    /// `outcome` cannot be merged into the queued segment.
    pub(super) fn replace(
        &mut self,
        blob: &BlobId,
        outcome: &Segment,
        arrays: Vec<Arc<Mapping>>,
    ) -> Result<Vec<(BatchId, Delivery<T>)>, SegmentError> {
        let Some(by) = self.blobs.get(blob).and_then(|needed| needed.by.first().copied()) else {
            return Ok(Vec::new());
        };
        let (batch, number) = by;
        let result = result_of(outcome, 0);
        for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
            if let Waiting::Outcomes { number: its, missing, outcomes } = waiting
                && *its == number
            {
                let (segment, named) = &mut outcomes.outcomes;
                *segment = with_outcome(segment, blob, outcome)?;
                named.extend(arrays);
                *missing -= usize::from(result.is_none());
                break;
            }
        }
        self.remove(blob);
        result.into_iter().for_each(|result| self.need(result, by));
        let mut ready = Vec::new();
        self.take_ready(batch, &mut ready);
        Ok(ready)
    }

    /// Queues the end of a batch behind its outcomes.
    pub(super) fn end(&mut self, batch: BatchId, end: End) {
        self.batches.entry(batch).or_default().push_back(Waiting::End(end));
    }

    /// Returns the results to fetch now, and counts them as being fetched.
    pub(super) fn start(&mut self) -> Vec<BlobRef> {
        let mut start = Vec::new();
        while let Some(blob) = self.queue.front() {
            let Some(needed) = self.blobs.get_mut(blob).filter(|needed| !needed.fetching) else {
                self.queue.pop_front();
                continue;
            };
            let bytes = self.fetching_bytes.saturating_add(needed.reference.bytes);
            let alone = self.fetching == 0;
            if !alone && (self.fetching >= FETCHES_MAX || bytes > FETCH_BYTES_MAX) {
                break;
            }
            needed.fetching = true;
            (self.fetching, self.fetching_bytes) = (self.fetching + 1, bytes);
            start.push(needed.reference);
            self.queue.pop_front();
        }
        start
    }

    /// Records a finished fetch. Returns the items that are now ready, in order.
    pub(super) fn fetched(
        &mut self,
        blob: BlobId,
        result: &Result<T, String>,
    ) -> Vec<(BatchId, Delivery<T>)> {
        // A cancelled fetch may still have finished.
        let Some(needed) = self.remove(&blob) else { return Vec::new() };
        let mut ready = Vec::new();
        for (batch, number) in needed.by {
            for waiting in self.batches.get_mut(&batch).into_iter().flatten() {
                if let Waiting::Outcomes { number: its, missing, outcomes } = waiting
                    && *its == number
                {
                    *missing -= 1;
                    outcomes.stored.push((blob, result.clone()));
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
        self.blobs.values_mut().for_each(|needed| needed.by.retain(|(by, _)| by != batch));
        let unneeded = self.blobs.iter().filter(|(_, needed)| needed.by.is_empty());
        let unneeded: Vec<BlobId> = unneeded.map(|(blob, _)| *blob).collect();
        let removed = unneeded.into_iter().filter_map(|blob| self.remove(&blob));
        removed.filter(|needed| needed.fetching).map(|needed| needed.reference.id).collect()
    }

    fn remove(&mut self, blob: &BlobId) -> Option<Needed> {
        let needed = self.blobs.remove(blob)?;
        if needed.fetching {
            self.fetching -= 1;
            self.fetching_bytes -= needed.reference.bytes;
        }
        Some(needed)
    }

    fn take_ready(&mut self, batch: BatchId, ready: &mut Vec<(BatchId, Delivery<T>)>) {
        let Some(waiting) = self.batches.get_mut(&batch) else { return };
        let is_due = |first: &mut Waiting<T>| match first {
            Waiting::Outcomes { missing, .. } => *missing == 0,
            Waiting::End(_) => true,
        };
        while let Some(first) = waiting.pop_front_if(is_due) {
            let delivery = match first {
                Waiting::Outcomes { outcomes, .. } => Delivery::Outcomes(outcomes),
                Waiting::End(end) => Delivery::End(end),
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
