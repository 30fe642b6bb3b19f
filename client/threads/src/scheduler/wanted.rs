//! Which single calls still matter to the program, by the rules of a session.
//!
//! A call is *wanted* until it ends, unless it recurs or is *abandoned*: a wait for it, or for a
//! call that needs it, has timed out. Its failure is *excused* once the program has read it, has
//! passed the call on, or has said that it does not care.

use std::collections::BTreeSet;

use allhands_calls::unobserved::{ReadFlag, UnobservedFailures};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::segment::{Segment, is_value};

use super::{OpenBatch, Scheduler};
use crate::batch::{Batch, Finished};
use crate::executions;

impl OpenBatch {
    fn recurs(&self) -> bool {
        self.batch.policy().repeat_until.is_some()
    }

    /// The batches whose outcomes the waiting tasks need.
    pub(super) fn dependencies(&self) -> impl Iterator<Item = BatchId> {
        let works = self.waiting.values().map(|waiting| &waiting.work);
        let needs = works.flat_map(|work| work.calls.needs_of(work.range.start));
        needs.map(|need| need.promise.awaited().task.batch)
    }
}

impl Scheduler {
    /// The open batches that are single calls.
    pub(crate) fn single_calls(&self) -> impl Iterator<Item = &Batch> {
        self.batches.values().map(|open| &*open.batch).filter(|batch| batch.is_single_call())
    }

    pub(crate) fn wanted_calls(&self) -> impl Iterator<Item = &Batch> {
        let is_unwanted = |open: &&OpenBatch| open.is_abandoned || open.recurs();
        let mut left: Vec<_> = self.batches.values().filter(is_unwanted).collect();

        // What only those need, or have called, is not wanted either.
        let mut unwanted = BTreeSet::new();
        while let Some(open) = left.pop() {
            if unwanted.insert(open.batch.id) {
                let needed = open.dependencies().filter(|_| open.is_abandoned || !open.recurs());
                let others = needed.chain(self.attached_children(open.batch.task(0)));
                left.extend(others.filter_map(|id| self.batches.get(&id)));
            }
        }
        self.single_calls().filter(move |batch| !unwanted.contains(&batch.id))
    }

    pub(crate) fn note_abandoned(&mut self, task: TaskId) {
        if let Some(open) = self.batches.get_mut(&executions::last_of_chain(task).batch) {
            open.is_abandoned = true;
        }
    }

    /// Notes that another call needs `task`, and will handle its failure or fail in turn.
    pub(super) fn note_passed_on(&mut self, task: TaskId) {
        if let Some(open) = self.batches.get_mut(&task.batch) {
            open.is_excused = true;
        }
        self.unobserved.forget(task);
    }

    /// Notes that the program has read the failure of `task`, or does not care about one.
    pub(crate) fn excuse_failure(&mut self, task: TaskId) {
        self.note_passed_on(task);
        self.unobserved.mark_read(task);
    }

    /// Remembers the failure of a call that the program has submitted, until that is read.
    pub(super) fn note_outcome(&mut self, finished: &Finished) {
        let batch = &finished.calls.batch;
        if !batch.is_single_call() || batch.origin.parent().is_some() {
            return;
        }
        let segment = Segment::parse(finished.segment.clone()).expect("the pool has written it");
        if segment.tag_ranges().all(|(tag, _)| is_value(tag)) {
            return;
        }

        let (task, report) = (batch.task(0), self.report_at_exit);
        let excused = self.batches[&batch.id].is_excused.then_some(finished.range);
        self.unobserved.record_faults(task, &segment, |_| Some(ReadFlag::default()), report);
        self.unobserved.record(task, &segment, excused.as_slice(), report);
    }

    pub(crate) fn take_unobserved_failures(&mut self) -> UnobservedFailures {
        std::mem::take(&mut self.unobserved)
    }
}
