//! Yields outcomes one by one, in input order or in order of arrival. `run_iter`, `run_unordered`
//! and `Batch` are built on this. The cluster sends more outcomes only as earlier ones are
//! consumed, so memory use stays bounded however large the results are in total.

use std::sync::Arc;

use allhands_calls::inbox::ArrivedSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::{Cause, Failed};
use allhands_common::limit::UNACKED_OUTCOME_BYTES_MAX;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::sorted::SortedMap;

use super::run::Run;
use crate::error::{RunError, RunFailure, TaskError, TaskErrorKind};
use crate::indices::IndexSpan;
use crate::payload::DecodeFn;

/// A task's index in the run, with `Ok` if its value was decoded, or else its error.
pub(super) type IndexedOutcome = (usize, Result<(), TaskError>);

/// A closure that reads one outcome, given its segment, its row in the segment, and its task's
/// index in the run.
pub(super) trait ReadOutcome:
    FnMut(&Run, &ArrivedSegment, u32, usize) -> Result<(), TaskError>
{
}

impl<F: FnMut(&Run, &ArrivedSegment, u32, usize) -> Result<(), TaskError>> ReadOutcome for F {}

/// Buffers a run's outcomes from their arrival until the caller takes them.
pub(crate) struct OutcomeStream {
    pub(crate) run: Run,
    ordered: bool,
    /// The buffered spans of outcomes. The key is the index of a span's first task or, if
    /// unordered, its arrival number.
    spans: SortedMap<usize, OutcomeSpan>,
    current_span: Option<OutcomeSpan>,
    /// Tasks whose outcome has arrived, for each part.
    received_tasks: Vec<RangeSet>,
    /// Counts of outcome segments, for each part.
    segment_counts: Vec<SegmentCounts>,
    arrival_count: usize,
    /// The number of outcomes that the caller has taken.
    pub(super) taken_count: usize,
    /// The number of outcomes that have arrived, and an estimate of their total size.
    received_count: usize,
    received_bytes: u64,
    /// Bytes of buffered outcomes.
    pub(super) buffered_bytes: usize,
    /// The size of the largest result so far, in bytes.
    pub(super) largest_result_bytes: u64,
    /// The tasks that never got an outcome, as (part, task), in reverse order. `None` until the run
    /// is over.
    missing_tasks: Option<Vec<(u32, u32)>>,
    /// Whether the run is over and all its outcomes have been moved out of the inbox.
    is_over: bool,
    /// Whether all outcomes are buffered until the end. If so, each segment is acknowledged as soon
    /// as it arrives.
    buffers_until_end: bool,
}

/// How many outcome segments of a part have arrived, were taken, and were acknowledged.
#[derive(Debug, Clone, Copy, Default)]
struct SegmentCounts {
    received: u32,
    taken: u32,
    acknowledged: u32,
}

/// The outcomes of consecutive tasks of the run, all within one segment.
struct OutcomeSpan {
    segment: Arc<ArrivedSegment>,
    indices: IndexSpan,
    /// How many of these outcomes the caller has taken.
    taken_count: u32,
}

impl OutcomeStream {
    pub(super) fn new(run: Run, ordered: bool) -> Self {
        Self {
            run,
            ordered,
            spans: SortedMap::new(),
            current_span: None,
            received_tasks: Vec::new(),
            segment_counts: Vec::new(),
            arrival_count: 0,
            taken_count: 0,
            received_count: 0,
            received_bytes: 0,
            buffered_bytes: 0,
            largest_result_bytes: 0,
            missing_tasks: None,
            is_over: false,
            buffers_until_end: false,
        }
    }

    /// Whether the caller has taken at least one outcome.
    pub(crate) const fn has_taken_any(&self) -> bool {
        self.taken_count > 0
    }

    /// The number of tasks that are known to have ended.
    #[inline]
    pub(super) fn ended_count(&self) -> usize {
        self.received_count.max(self.taken_count)
    }

    /// How many results of the average size so far fit into `bytes`.
    pub(super) fn results_fitting(&self, bytes: u64) -> usize {
        let average = self.received_bytes / self.received_count.max(1) as u64;
        usize::try_from(bytes / average.max(1)).unwrap_or(usize::MAX)
    }

    /// Keeps all outcomes until the end from now on.
    pub(crate) const fn buffer_until_end(&mut self) {
        self.buffers_until_end = true;
    }

    /// Moves newly arrived outcomes from the inbox into the buffer. Returns whether the run is
    /// over.
    pub(crate) fn receive_outcomes(&mut self) -> bool {
        self.drain_inbox();
        self.run.is_over()
    }

    /// The next outcome and its index in the call, if it has arrived. Does not wait.
    #[inline]
    pub(super) fn next(&mut self, decode: DecodeFn<'_>) -> Option<IndexedOutcome> {
        self.next_with(&mut |run, arrived, row, index| run.read_value(arrived, row, index, decode))
    }

    /// Like [`next`](Self::next). `read` gets the segment, the row in it, and the task's index in
    /// the call.
    #[inline]
    pub(super) fn next_with(&mut self, read: &mut impl ReadOutcome) -> Option<IndexedOutcome> {
        if let Some(piece) = &mut self.current_span
            && piece.taken_count < piece.indices.task_count
        {
            let row = piece.indices.first_row + piece.taken_count;
            let index = piece.indices.first_call_index + piece.taken_count as usize;
            piece.taken_count += 1;
            self.taken_count += 1;
            let outcome = read(&self.run, &piece.segment, row, index);
            self.run.keep_alives.release(index);
            return Some((index, outcome));
        }
        self.start_next_span(read)
    }

    #[cold]
    fn start_next_span(&mut self, read: &mut impl ReadOutcome) -> Option<IndexedOutcome> {
        self.finish_span();
        self.drain_inbox();
        let due = !self.ordered
            || self.spans.first_key_value().is_some_and(|(at, _)| *at == self.taken_count);
        if due && let Some((_, piece)) = self.spans.pop_first() {
            self.current_span = Some(piece);
            return self.next_with(read);
        }
        self.next_missing_error()
    }

    /// Drops the current span. Acknowledges its segment if no other span still uses the segment.
    fn finish_span(&mut self) {
        if let Some(piece) = self.current_span.take()
            && let Some(arrived) = Arc::into_inner(piece.segment)
        {
            self.buffered_bytes -= arrived.outcomes.weighted_bytes();
            let part = arrived.part as usize;
            self.segment_counts[part].taken += 1;
            self.acknowledge(part, self.segment_counts[part].taken, arrived.outcomes.bytes().len());
        }
    }

    /// Acknowledges the first `segments` segments of a part.
    fn acknowledge(&mut self, part: usize, segments: u32, bytes: usize) {
        let counts = &mut self.segment_counts[part];
        if segments > counts.acknowledged {
            self.run.acknowledge(part, segments - counts.acknowledged, bytes);
            counts.acknowledged = segments;
        }
    }

    /// Acknowledges all buffered segments, even those that the caller has not taken. Otherwise flow
    /// control could hold back the very outcome that is due next. The limit on calls in flight
    /// still bounds the buffer.
    pub(super) fn acknowledge_buffered(&mut self) {
        for part in 0..self.segment_counts.len() {
            self.acknowledge(part, self.segment_counts[part].received, UNACKED_OUTCOME_BYTES_MAX);
        }
    }

    /// Moves newly arrived outcomes from the inbox into `spans`.
    fn drain_inbox(&mut self) {
        let received = {
            let mut inbox_state = self.run.inbox.lock_state();
            // Check for the end under the same lock that takes the outcomes, so that the last
            // outcomes are not missed.
            self.is_over = inbox_state.is_over() && inbox_state.sealed;
            inbox_state.unread_bytes = 0;
            std::mem::take(&mut inbox_state.unread_segments)
        };
        for arrived in received {
            self.run.recompute_stale(arrived.part, arrived.range, &arrived.outcomes);
            let part = arrived.part as usize;
            if self.received_tasks.len() <= part {
                self.received_tasks.resize_with(part + 1, RangeSet::new);
                self.segment_counts.resize(part + 1, SegmentCounts::default());
            }
            self.received_tasks[part].insert(arrived.range);
            self.buffered_bytes += arrived.outcomes.weighted_bytes();
            let result_bytes = arrived.outcomes.largest_result_bytes();
            self.largest_result_bytes = self.largest_result_bytes.max(result_bytes);
            self.received_count += arrived.range.len() as usize;
            self.received_bytes += result_bytes * u64::from(arrived.range.len());
            self.segment_counts[part].received += 1;
            if self.buffers_until_end {
                self.acknowledge(
                    part,
                    self.segment_counts[part].received,
                    arrived.outcomes.bytes().len(),
                );
            }
            let arrived = Arc::new(arrived);
            let range = arrived.range.start..arrived.range.end;
            for indices in self.run.parts[part].call_indices.spans_in(range) {
                let key = if self.ordered { indices.first_call_index } else { self.arrival_count };
                self.arrival_count += 1;
                let piece = OutcomeSpan { segment: Arc::clone(&arrived), indices, taken_count: 0 };
                self.spans.insert(key, piece);
            }
        }
    }

    /// Once the call is over, yields an error for the next task without an outcome.
    fn next_missing_error(&mut self) -> Option<IndexedOutcome> {
        if !self.is_over {
            return None;
        }
        let missing = match &mut self.missing_tasks {
            Some(missing) => missing,
            None => {
                let found = self.find_missing_tasks();
                self.missing_tasks.insert(found)
            }
        };
        let (part, task) = *missing.last()?;
        let index = self.run.parts[part as usize].call_indices.call_index(task);
        if self.ordered && index != self.taken_count {
            return None;
        }
        missing.pop();
        self.taken_count += 1;
        self.run.keep_alives.release(index);
        let error = self
            .run
            .cluster_failure(index)
            .unwrap_or_else(|| self.run.missing_outcome_error(part, task));
        Some((index, Err(error)))
    }

    fn find_missing_tasks(&self) -> Vec<(u32, u32)> {
        let mut missing = Vec::new();
        for (number, part) in (0u32..).zip(&self.run.parts) {
            let all = TaskRange::new(0, part.call_indices.task_count());
            let none = RangeSet::new();
            let received = self.received_tasks.get(number as usize).unwrap_or(&none);
            let tasks = received.gaps(all).flat_map(|gap| gap.start..gap.end);
            missing.extend(tasks.map(|task| (number, task)));
        }
        missing.sort_by_key(|(part, task)| {
            std::cmp::Reverse(self.run.parts[*part as usize].call_indices.call_index(*task))
        });
        missing
    }

    /// Whether the call is over and all outcomes were taken.
    pub(crate) fn is_done(&self) -> bool {
        self.taken_count >= self.run.appended_count && self.is_over
    }

    /// Returns the run and its buffered segments, so that the caller can decode them all at once.
    pub(crate) fn into_remaining(mut self) -> (Run, Vec<ArrivedSegment>) {
        self.current_span = None;
        self.drain_inbox();
        let pieces = std::mem::take(&mut self.spans);
        // Several spans may share a segment. `Arc::into_inner` returns the segment only for the
        // last of them.
        let arrived = pieces.into_values().filter_map(|piece| Arc::into_inner(piece.segment));
        (self.run, arrived.collect())
    }
}

impl Run {
    /// The error for a task, if a cluster error ended the whole call.
    fn cluster_failure(&self, index: usize) -> Option<TaskError> {
        let run =
            RunError::new(RunFailure::Cluster(self.cluster_error()?), self.partial_results([]));
        Some(run_failed_error(index, run))
    }

    /// The error for a task that was never sent, because the call had ended.
    pub(super) fn unsent_error(&self, index: usize) -> TaskError {
        self.cluster_failure(index).unwrap_or_else(|| {
            let is_late = |end: &BatchEnd| {
                matches!(
                    end,
                    BatchEnd::Complete {
                        remaining_tasks_error: Some(Failed {
                            cause: Cause::DeadlinePassed { .. },
                            ..
                        })
                    }
                )
            };
            let cause = match self.deadline_ms() {
                Some(limit_ms)
                    if self.inbox.lock_state().ended_parts.iter().any(|(_, end)| is_late(end)) =>
                {
                    Cause::DeadlinePassed { limit_ms }
                }
                Some(_) | None => Cause::Cancelled {
                    reason: "the others were cancelled before it was submitted".to_owned(),
                },
            };
            TaskError::new(index, "the call".into(), String::new(), TaskErrorKind::Ended(cause))
        })
    }
}

/// The error for a task that failed because the whole call did.
pub(super) fn run_failed_error(index: usize, error: RunError) -> TaskError {
    let kind = TaskErrorKind::Call(Arc::new(error));
    TaskError::new(index, "the call".into(), String::new(), kind)
}
