//! Keeps the argument segments of unfinished tasks, for two purposes: flow control limits their
//! total size, and a failed task's error message shows its arguments. Costs are per segment, never
//! per task.

use std::collections::VecDeque;

use allhands_common::range::TaskRange;
use bytes::Bytes;

/// Limits the memory for segments that the cluster has already committed. The limit grows with the
/// flow-control window. Beyond it, the oldest segments are dropped, and errors of their tasks show
/// no arguments.
const COMMITTED_BYTES_MAX: usize = 32 << 20;

/// The argument segments of one batch's unfinished tasks, in task order.
#[derive(Debug, Default)]
pub struct PendingArguments {
    segments: VecDeque<PendingSegment>,
    total_bytes: usize,
    /// The share of `total_bytes` that is charged for arguments in the blob store.
    offloaded_bytes: usize,
    /// The size of the segments whose tasks the cluster's log has committed.
    committed_bytes: usize,
    committed_tasks: u32,
    task_count: u32,
}

/// An argument segment with unfinished tasks.
#[derive(Debug, Clone)]
pub struct PendingSegment {
    pub range: TaskRange,
    /// How many tasks in `range` have not ended.
    unfinished_tasks: u32,
    pub arguments: Bytes,
    /// The bytes charged to flow control for this segment's arguments in the blob store.
    offloaded_bytes: usize,
}

impl PendingSegment {
    fn total_bytes(&self) -> usize {
        self.arguments.len() + self.offloaded_bytes
    }

    /// The average share of `offloaded_bytes` per task.
    pub fn offloaded_bytes_per_task(&self) -> usize {
        self.offloaded_bytes / self.range.len().max(1) as usize
    }
}

impl PendingArguments {
    pub fn push(&mut self, tasks: u32, arguments: Bytes, offloaded_bytes: usize) {
        let range = TaskRange::new(self.task_count, self.task_count + tasks);
        self.task_count = range.end;
        let pending = PendingSegment { range, unfinished_tasks: tasks, arguments, offloaded_bytes };
        self.total_bytes += pending.total_bytes();
        self.offloaded_bytes += offloaded_bytes;
        self.segments.push_back(pending);
    }

    /// The bytes that count towards the flow-control window. Segment bytes are divided by `scale`,
    /// which enlarges the window. Offloaded arguments count in full, because the blob store does
    /// not grow with the window.
    pub const fn scaled_bytes(&self, scale: usize) -> usize {
        (self.total_bytes - self.offloaded_bytes) / scale + self.offloaded_bytes
    }

    pub const fn uncommitted_bytes(&self) -> usize {
        self.total_bytes - self.committed_bytes
    }

    /// Records that the cluster's log has committed the tasks below the index `tasks`.
    pub fn mark_committed(&mut self, tasks: u32, scale: usize) {
        let from =
            self.segments.partition_point(|pending| pending.range.end <= self.committed_tasks);
        self.committed_tasks = self.committed_tasks.max(tasks);
        let newly = self.segments.range(from..).take_while(|pending| pending.range.end <= tasks);
        self.committed_bytes += newly.map(PendingSegment::total_bytes).sum::<usize>();
        while self.committed_bytes > COMMITTED_BYTES_MAX * scale
            && let Some(oldest) = self.segments.pop_front()
        {
            self.total_bytes -= oldest.total_bytes();
            self.offloaded_bytes -= oldest.offloaded_bytes;
            self.committed_bytes -= oldest.total_bytes();
        }
    }

    /// Marks `range` as ended, and drops the segments that have no unfinished task left.
    pub fn mark_finished(&mut self, range: TaskRange) {
        let from = self.segments.partition_point(|pending| pending.range.end <= range.start);
        let mut ended = from;
        for pending in self.segments.range_mut(from..) {
            if pending.range.start >= range.end {
                break;
            }
            pending.unfinished_tasks =
                pending.unfinished_tasks.saturating_sub(pending.range.intersection(range).len());
            ended += 1;
        }
        for at in (from..ended).rev() {
            if self.segments[at].unfinished_tasks == 0
                && let Some(gone) = self.segments.remove(at)
            {
                self.total_bytes -= gone.total_bytes();
                self.offloaded_bytes -= gone.offloaded_bytes;
                if gone.range.end <= self.committed_tasks {
                    self.committed_bytes -= gone.total_bytes();
                }
            }
        }
    }

    /// The segments that hold tasks of `range`.
    pub fn segments_covering(&self, range: TaskRange) -> Vec<PendingSegment> {
        let from = self.segments.partition_point(|pending| pending.range.end <= range.start);
        let there =
            self.segments.range(from..).take_while(|pending| pending.range.start < range.end);
        there.cloned().collect()
    }

    /// The segment that holds the arguments of `task`, if the segment is still kept.
    pub fn segment_of(&self, task: u32) -> Option<PendingSegment> {
        self.segments_covering(TaskRange::new(task, task.saturating_add(1))).pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> PendingArguments {
        let mut pending = PendingArguments::default();
        for tasks in [10, 20, 30] {
            pending.push(tasks, Bytes::from(vec![0; tasks as usize]), 0);
        }
        pending
    }

    #[test]
    fn argument_buffer_is_freed_when_its_last_task_finishes() {
        let mut pending = three();
        pending.mark_finished(TaskRange::new(5, 35));
        assert_eq!(pending.scaled_bytes(1), 10 + 30);
        pending.mark_finished(TaskRange::new(0, 5));
        pending.mark_finished(TaskRange::new(35, 60));
        assert_eq!(pending.scaled_bytes(1), 0);
    }

    #[test]
    fn blob_arguments_count_toward_the_limit_on_pending_bytes_until_their_tasks_end() {
        let mut pending = PendingArguments::default();
        pending.push(2, Bytes::from_static(b"abc"), 100);
        pending.mark_committed(2, 1);
        assert_eq!((pending.scaled_bytes(1), pending.uncommitted_bytes()), (103, 0));
        pending.mark_finished(TaskRange::new(0, 2));
        assert_eq!((pending.scaled_bytes(1), pending.uncommitted_bytes()), (0, 0));
    }

    #[test]
    fn limit_on_pending_bytes_scales_for_arguments_in_memory_but_not_for_those_on_disk() {
        let mut pending = PendingArguments::default();
        pending.push(2, Bytes::from(vec![0; 40]), 100);
        assert_eq!((pending.scaled_bytes(1), pending.scaled_bytes(4)), (140, 110));
    }

    #[test]
    fn arguments_of_finished_tasks_no_longer_count_as_waiting_for_a_raft_commit() {
        let mut pending = three();
        pending.mark_committed(30, 1);
        assert_eq!(pending.uncommitted_bytes(), 30);
        pending.mark_finished(TaskRange::new(30, 60));
        assert_eq!((pending.scaled_bytes(1), pending.uncommitted_bytes()), (30, 0));
        pending.mark_committed(60, 1);
        pending.mark_finished(TaskRange::new(0, 30));
        assert_eq!((pending.scaled_bytes(1), pending.uncommitted_bytes()), (0, 0));
    }

    #[test]
    fn pending_arguments_can_be_looked_up_by_task_index() {
        let pending = three();
        assert_eq!(pending.segment_of(29).unwrap().range, TaskRange::new(10, 30));
        assert!(pending.segment_of(60).is_none());
    }
}
