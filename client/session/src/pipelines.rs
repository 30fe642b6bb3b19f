//! Orders the files of calls that depend on each other. Each such call is told which of its
//! dependencies' files its folder has already, and its outcome waits for theirs.
//!
//! The folder has a dependency's files if they had arrived before it was scanned. The time of
//! sending would not do, since a file may arrive between the two.

use std::time::Instant;

use allhands_calls::outputs::provenance::Provenance;
use allhands_calls::outputs::sources::{DependencyFiles, SourceWriter};
use allhands_common::execution::Dependency;
use allhands_common::hash_map::HashMap;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::limit::SEGMENT_BYTES_MAX;
use allhands_common::outputs::rows_with_files;
use allhands_common::policy::BatchSpec;
use allhands_common::range::RangeSet;
use allhands_common::segment::{DONE, STORED};
use allhands_common::sorted::{SortedMap, SortedSet};
use bytes::Bytes;

use crate::data_plane::trees::scan_time;
use crate::outputs::Arrival;

/// Arrivals are not forgotten while there are fewer than this.
const ARRIVALS_MIN: usize = 1 << 16;

/// Tracks a session's batches that have outputs.
#[derive(Debug, Default)]
pub(crate) struct Pipelines {
    unsealed: HashMap<BatchId, UnsealedBatch>,
    /// For each unfinished batch of executions, the tasks whose outcomes have been let through.
    passed: HashMap<BatchId, RangeSet>,
    /// Arrivals that have overtaken an earlier stage, which flow control or a new leader can cause.
    held: Vec<Arrival>,
    /// When the files of each execution were on disk.
    written_at: SortedMap<TaskId, Instant>,
    written_after_pruning: usize,
}

#[derive(Debug)]
struct UnsealedBatch {
    sources: SourceWriter,
    scanned_at: Option<Instant>,
    task_count: u32,
}

impl Pipelines {
    /// `is_awaitable` means that other calls can depend on the batch, and that its outcomes come
    /// without a request.
    pub(crate) fn open(&mut self, batch: BatchId, spec: &BatchSpec, is_awaitable: bool) {
        let sources = SourceWriter::new(spec);
        let scanned_at = scan_time(&spec.options);
        self.unsealed.insert(batch, UnsealedBatch { sources, scanned_at, task_count: 0 });
        self.passed.extend(is_awaitable.then(|| (batch, RangeSet::new())));
    }

    pub(crate) fn seal(&mut self, batch: BatchId) {
        self.unsealed.remove(&batch);
    }

    pub(crate) fn close(&mut self, batch: BatchId) {
        self.seal(batch);
        self.passed.remove(&batch);
    }

    /// Adds the sources of their files to the next `tasks` calls of `batch`.
    ///
    /// # Errors
    /// The calls have no room for that.
    pub(crate) fn add_sources(
        &mut self,
        batch: BatchId,
        tasks: u32,
        calls: &mut Bytes,
        dependencies: &[Dependency],
    ) -> Result<(), String> {
        let Some(open) = self.unsealed.get_mut(&batch) else { return Ok(()) };
        let first = open.task_count;
        open.task_count += tasks;
        let mut rewritten = calls.clone();
        open.sources.write(
            &mut rewritten,
            first,
            dependencies,
            |Dependency { target, .. }| {
                let written_at = self.written_at.get(target);
                DependencyFiles {
                    is_delivered: written_at.is_some() || self.passed.contains_key(&target.batch),
                    is_unread: false,
                    is_in_folder: written_at
                        .zip(open.scanned_at)
                        .is_some_and(|(at, scan)| *at < scan),
                }
            },
        )?;
        let bytes = rewritten.len() + dependencies.len() * Dependency::ENCODED_BYTES_MAX;
        if bytes > SEGMENT_BYTES_MAX && !dependencies.is_empty() {
            return Err(format!(
                "its arguments and the list of executions whose files it inherits take {bytes} \
                 bytes, the limit is {SEGMENT_BYTES_MAX}; combine the executions in several steps"
            ));
        }
        *calls = rewritten;
        Ok(())
    }

    /// Whether all arrivals may go on at once.
    pub(crate) fn is_idle(&self) -> bool {
        self.passed.is_empty() && self.held.is_empty()
    }

    pub(crate) fn hold(&mut self, arrival: Arrival) {
        self.held.push(arrival);
    }

    /// Takes an arrival that no longer waits for another. Those of one batch stay in order.
    pub(crate) fn take_ready(&mut self) -> Option<Arrival> {
        let mut batches = SortedSet::new();
        let at = self.held.iter().position(|arrival| {
            arrival.batch().is_none_or(|batch| batches.insert(batch)) && !self.is_early(arrival)
        })?;
        let arrival = self.held.remove(at);
        if let Arrival::Outcomes { batch, range, .. } = &arrival
            && let Some(passed) = self.passed.get_mut(batch)
        {
            passed.insert(*range);
        }
        Some(arrival)
    }

    fn is_early(&self, arrival: &Arrival) -> bool {
        let Some((first, outcomes)) = arrival.outcomes() else { return false };
        let mut provenances =
            rows_with_files(&outcomes).flat_map(|row| Provenance::of_row(&outcomes, row, first));
        provenances.any(|Provenance { predecessors, .. }| {
            let mut earlier = predecessors.included.ranges().chain(predecessors.separate.ranges());
            earlier.any(|(batch, tasks)| {
                Some(batch) != arrival.batch()
                    && self.passed.get(&batch).is_some_and(|passed| !passed.covers(tasks))
            })
        })
    }

    /// Records that the files of `arrival` are on disk. `has_handles` says whether the program can
    /// still name the executions of a batch.
    pub(crate) fn on_written(&mut self, arrival: &Arrival, has_handles: impl Fn(BatchId) -> bool) {
        let is_execution = arrival.batch().is_none_or(|batch| self.passed.contains_key(&batch));
        let Some((first, outcomes)) = arrival.outcomes().filter(|_| is_execution) else { return };
        let now = Instant::now();
        for (_, rows) in outcomes.tag_ranges().filter(|(tag, _)| matches!(*tag, DONE | STORED)) {
            let task = |row| (TaskId { index: first.index + row, ..first }, now);
            self.written_at.extend((rows.start..rows.end).map(task));
        }
        if self.written_at.len() > ARRIVALS_MIN.max(2 * self.written_after_pruning) {
            self.written_at.retain(|task, _| has_handles(task.batch));
            self.written_after_pruning = self.written_at.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use allhands_calls::outputs::provenance::Predecessors;
    use allhands_common::codec;
    use allhands_common::id::WorkerId;
    use allhands_common::outputs::append_provenance;
    use allhands_common::range::TaskRange;
    use allhands_common::result_refs::ResultRefs;
    use allhands_common::segment::{Segment, SegmentBuilder};

    use super::*;

    fn arrival(writer: TaskId, after: Option<TaskId>) -> Arrival {
        let mut predecessors = Predecessors::default();
        after.inspect(|task| predecessors.separate.insert(*task));
        let refs = ResultRefs {
            worker: Some(WorkerId(1)),
            referenced_data: Vec::new(),
            has_called_tasks: false,
        };
        let mut names = Vec::new();
        codec::encode(&refs, &mut names).unwrap();
        append_provenance(
            &Provenance { writer, predecessors, archives: Vec::new() }.encode(),
            &mut names,
        );
        let segment = Segment::parse(SegmentBuilder::repeated(1, DONE, &[b"", &names], 1)).unwrap();
        let range = TaskRange::new(writer.index, writer.index + 1);
        Arrival::Outcomes { batch: writer.batch, range, segment, arrays: Vec::new() }
    }

    #[test]
    fn stage_that_arrives_early_waits_with_the_rest_of_its_batch() {
        let [first, second, other] =
            [(1, 0), (2, 0), (2, 1)].map(|(n, index)| TaskId { batch: BatchId([n; 16]), index });
        let mut pipelines = Pipelines::default();
        pipelines.passed.insert(first.batch, RangeSet::new());
        pipelines.hold(arrival(second, Some(first)));
        pipelines.hold(arrival(other, None));
        assert!(pipelines.take_ready().is_none());
        pipelines.hold(arrival(first, None));
        let order = std::iter::from_fn(|| Some(pipelines.take_ready()?.outcomes()?.0));
        assert_eq!(order.collect::<Vec<_>>(), [first, second, other]);
    }
}
