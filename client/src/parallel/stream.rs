//! Yields outcomes one by one, in the order of the call or of arrival. This underlies `run_iter`,
//! `run_unordered` and `Batch`. Taken outcomes are acknowledged, so memory stays bounded even if
//! the results together do not fit into it.

use std::collections::BTreeMap;
use std::sync::Arc;

use allhands_calls::inbox::ArrivedSegment;
use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::{Cause, Failed};
use allhands_common::limit::DELIVER_BYTES_MAX;
use allhands_common::range::{RangeSet, TaskRange};

use super::run::Run;
use crate::error::{Reason, RunError, TaskError, TaskErrorKind};
use crate::indices::IndexRun;
use crate::payload::Decode;

/// A task's index in the call, and its error unless its value was decoded.
pub(super) type IndexedOutcome = (usize, Result<(), TaskError>);

/// Reads one outcome.
pub(super) trait ReadOutcome:
    FnMut(&Run, &ArrivedSegment, u32, usize) -> Result<(), TaskError>
{
}

impl<F: FnMut(&Run, &ArrivedSegment, u32, usize) -> Result<(), TaskError>> ReadOutcome for F {}

/// The outcomes of a call that have arrived, but were not taken yet.
pub(crate) struct Outcomes {
    pub(crate) run: Run,
    ordered: bool,
    /// Pieces by the index of their first task or, if unordered, by arrival.
    pieces: BTreeMap<usize, Piece>,
    current: Option<Piece>,
    /// Tasks whose outcome has arrived, for each part.
    received: Vec<RangeSet>,
    /// Counts of outcome segments, for each part.
    counts: Vec<SegmentCounts>,
    arrivals: usize,
    /// The number of outcomes that the caller has taken.
    pub(super) taken: usize,
    /// Bytes of buffered outcomes.
    pub(super) bytes: usize,
    /// The size of the largest result so far, in bytes.
    pub(super) largest_bytes: u64,
    /// Once the call is over: the tasks without an outcome, as (part, task), in reverse order.
    missing: Option<Vec<(u32, u32)>>,
    /// Whether the call is over and all its outcomes were moved here.
    is_over: bool,
    /// Whether outcomes are kept until the end. They are then acknowledged on arrival.
    hold: bool,
}

/// How many outcome segments of a part have arrived, were taken, and were acknowledged.
#[derive(Debug, Clone, Copy, Default)]
struct SegmentCounts {
    received: u32,
    taken: u32,
    /// Segments that were acknowledged.
    acknowledged: u32,
}

/// Outcomes of tasks that are contiguous in the call.
struct Piece {
    arrived: Arc<ArrivedSegment>,
    run: IndexRun,
    /// How many of these outcomes the caller has taken.
    taken: u32,
}

impl Outcomes {
    pub(super) fn new(run: Run, ordered: bool) -> Self {
        Self {
            run,
            ordered,
            pieces: BTreeMap::new(),
            current: None,
            received: Vec::new(),
            counts: Vec::new(),
            arrivals: 0,
            taken: 0,
            bytes: 0,
            largest_bytes: 0,
            missing: None,
            is_over: false,
            hold: false,
        }
    }

    /// Whether an outcome was taken.
    pub(crate) const fn has_taken_any(&self) -> bool {
        self.taken > 0
    }

    /// Keeps all outcomes until the end from now on.
    pub(crate) const fn hold(&mut self) {
        self.hold = true;
    }

    /// Moves arrived outcomes here. Returns whether the call is over.
    pub(crate) fn collect(&mut self) -> bool {
        self.drain_inbox();
        self.run.is_over()
    }

    /// The next outcome and its index in the call, if it has arrived. Does not wait.
    #[inline]
    pub(super) fn next(&mut self, decode: Decode<'_>) -> Option<IndexedOutcome> {
        self.next_with(&mut |run, arrived, row, index| run.read(arrived, row, index, decode))
    }

    /// Like [`next`](Self::next). `read` gets the segment, the row in it, and the task's index in
    /// the call.
    #[inline]
    pub(super) fn next_with(&mut self, read: &mut impl ReadOutcome) -> Option<IndexedOutcome> {
        if let Some(piece) = &mut self.current
            && piece.taken < piece.run.tasks
        {
            let row = piece.run.first + piece.taken;
            let index = piece.run.index + piece.taken as usize;
            piece.taken += 1;
            self.taken += 1;
            let outcome = read(&self.run, &piece.arrived, row, index);
            self.run.keep_alives.release(index);
            return Some((index, outcome));
        }
        self.next_piece(read)
    }

    #[cold]
    fn next_piece(&mut self, read: &mut impl ReadOutcome) -> Option<IndexedOutcome> {
        self.finish_piece();
        self.drain_inbox();
        let due =
            !self.ordered || self.pieces.first_key_value().is_some_and(|(at, _)| *at == self.taken);
        if due && let Some((_, piece)) = self.pieces.pop_first() {
            self.current = Some(piece);
            return self.next_with(read);
        }
        self.next_missing()
    }

    /// Ends the current piece. Acknowledges its segment if all of that was taken.
    fn finish_piece(&mut self) {
        if let Some(piece) = self.current.take()
            && let Some(arrived) = Arc::into_inner(piece.arrived)
        {
            self.bytes -= arrived.outcomes.weight();
            let part = arrived.part as usize;
            self.counts[part].taken += 1;
            self.acknowledge(part, self.counts[part].taken, arrived.outcomes.bytes().len());
        }
    }

    /// Acknowledges the first `segments` segments of a part.
    fn acknowledge(&mut self, part: usize, segments: u32, bytes: usize) {
        let counts = &mut self.counts[part];
        if segments > counts.acknowledged {
            self.run.acknowledge(part, segments - counts.acknowledged, bytes);
            counts.acknowledged = segments;
        }
    }

    /// Acknowledges all buffered segments, although they were not taken. Otherwise flow control
    /// could hold back the next outcome in order. The read-ahead window bounds how much is
    /// buffered.
    pub(super) fn acknowledge_buffered(&mut self) {
        for part in 0..self.counts.len() {
            self.acknowledge(part, self.counts[part].received, DELIVER_BYTES_MAX);
        }
    }

    /// Moves arrived outcomes from the inbox into `pieces`.
    fn drain_inbox(&mut self) {
        let received = {
            let mut mail = self.run.inbox.state();
            // Read under the same lock, so that outcomes which arrived with the end are not missed.
            self.is_over = mail.is_over() && mail.sealed;
            mail.arrived_bytes = 0;
            std::mem::take(&mut mail.arrived)
        };
        for arrived in received {
            self.run.recompute_stale(arrived.part, arrived.range, &arrived.outcomes);
            let part = arrived.part as usize;
            if self.received.len() <= part {
                self.received.resize_with(part + 1, RangeSet::new);
                self.counts.resize(part + 1, SegmentCounts::default());
            }
            self.received[part].insert(arrived.range);
            self.bytes += arrived.outcomes.weight();
            self.largest_bytes = self.largest_bytes.max(arrived.outcomes.largest_bytes());
            self.counts[part].received += 1;
            if self.hold {
                self.acknowledge(part, self.counts[part].received, arrived.outcomes.bytes().len());
            }
            let arrived = Arc::new(arrived);
            let range = arrived.range.start..arrived.range.end;
            for run in self.run.parts[part].indices.rows(range) {
                let key = if self.ordered { run.index } else { self.arrivals };
                self.arrivals += 1;
                let piece = Piece { arrived: Arc::clone(&arrived), run, taken: 0 };
                self.pieces.insert(key, piece);
            }
        }
    }

    /// Once the call is over, yields an error for the next task without an outcome.
    fn next_missing(&mut self) -> Option<IndexedOutcome> {
        if !self.is_over {
            return None;
        }
        let missing = match &mut self.missing {
            Some(missing) => missing,
            None => {
                let found = self.find_missing();
                self.missing.insert(found)
            }
        };
        let (part, task) = *missing.last()?;
        let index = self.run.parts[part as usize].indices.index(task);
        if self.ordered && index != self.taken {
            return None;
        }
        missing.pop();
        self.taken += 1;
        self.run.keep_alives.release(index);
        let error = self
            .run
            .cluster_failure(index)
            .unwrap_or_else(|| self.run.missing_outcome_error(part, task));
        Some((index, Err(error)))
    }

    fn find_missing(&self) -> Vec<(u32, u32)> {
        let mut missing = Vec::new();
        for (number, part) in (0u32..).zip(&self.run.parts) {
            let all = TaskRange::new(0, part.indices.tasks());
            let none = RangeSet::new();
            let received = self.received.get(number as usize).unwrap_or(&none);
            let tasks = received.gaps(all).flat_map(|gap| gap.start..gap.end);
            missing.extend(tasks.map(|task| (number, task)));
        }
        missing.sort_by_key(|(part, task)| {
            std::cmp::Reverse(self.run.parts[*part as usize].indices.index(*task))
        });
        missing
    }

    /// Whether the call is over and all outcomes were taken.
    pub(crate) fn is_done(&self) -> bool {
        self.taken >= self.run.appended && self.is_over
    }

    /// Returns the call and its buffered segments, to decode them all at once.
    pub(crate) fn into_remaining(mut self) -> (Run, Vec<ArrivedSegment>) {
        self.current = None;
        self.drain_inbox();
        let pieces = std::mem::take(&mut self.pieces);
        // Several pieces may share a segment. The last of them yields it.
        let arrived = pieces.into_values().filter_map(|piece| Arc::into_inner(piece.arrived));
        (self.run, arrived.collect())
    }
}

impl Run {
    /// The error for a task, if a cluster error ended the whole call.
    fn cluster_failure(&self, index: usize) -> Option<TaskError> {
        let run = RunError::new(Reason::Cluster(self.cluster_error()?), self.partial_results([]));
        Some(call_failed(index, run))
    }

    /// The error for a task that was never sent, because the call had ended.
    pub(super) fn unsent_error(&self, index: usize) -> TaskError {
        self.cluster_failure(index).unwrap_or_else(|| {
            let is_late = |end: &BatchEnd| {
                matches!(
                    end,
                    BatchEnd::Complete {
                        rest: Some(Failed { cause: Cause::DeadlinePassed { .. }, .. })
                    }
                )
            };
            let cause = match self.deadline_ms() {
                Some(limit_ms) if self.inbox.state().ends.iter().any(|(_, end)| is_late(end)) => {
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
pub(super) fn call_failed(index: usize, error: RunError) -> TaskError {
    let kind = TaskErrorKind::Call(Arc::new(error));
    TaskError::new(index, "the call".into(), String::new(), kind)
}
