//! Ends tasks from outside: those that have not started, and those whose threads must be abandoned.

use std::sync::Arc;
use std::time::Instant;

use allhands_calls::running::TaskCallError;
use allhands_common::batch_end::BatchEnd;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::segment::{ERROR, SegmentBuilder};

use super::Scheduler;
use crate::action::Action;
use crate::batch::{Batch, Finished, Work};
use crate::load::{Load, failure};

/// Why calls are cancelled whose caller gives no reason.
const UNNEEDED: &str = "the caller no longer needs the result";

impl Scheduler {
    /// Gives the tasks of `work`, which are nowhere else, the outcome `cause`.
    pub(super) fn fail(&mut self, work: &Work, cause: Cause) {
        let Work { calls, range, tries, .. } = work;
        let error = failure(cause, None, *tries);

        // The third string names a single call in the report of unread failures.
        let strings = [&error[..], &[], calls.batch.settings.functions[0].1.as_bytes()];
        let strings = &strings[..if calls.batch.is_single_call() { 3 } else { 1 }];
        self.finish(Finished {
            calls: Arc::clone(calls),
            range: *range,
            segment: SegmentBuilder::repeated(calls.segment.codec(), ERROR, strings, range.len()),
            arrays: Vec::new(),
            executions: Vec::new(),
        });
    }

    /// Leaves a load's thread to itself. Returns the task that it was running, unless that has just
    /// ended. The calls of that task are added to `orphans`.
    pub(super) fn abandon(
        &mut self,
        load: &Load,
        orphans: &mut Vec<BatchId>,
        now: Instant,
    ) -> Option<Work> {
        // From here on the thread notes nothing, so what is read below stays true.
        let mut progress = load.progress.lock();
        progress.is_abandoned = true;
        let (left, cancellation) = (progress.left, progress.cancellation.clone());
        drop(progress);

        if !self.remove_load(load) {
            return None;
        }
        self.unload(load, now);
        if left.is_empty() {
            return None;
        }

        if let Some(cancellation) = cancellation {
            cancellation.set(TaskCallError::Cancelled);
            self.actions.push_back(Action::Signal(cancellation));
        }
        orphans.extend(self.attached_children(load.work.calls.batch.task(left.start)));
        Some(Work { tries: load.work.tries + 1, ..load.work.part(left.start, left.start + 1) })
    }

    /// The open batches that end with `task`.
    pub(super) fn attached_children(&self, task: TaskId) -> impl Iterator<Item = BatchId> {
        let children = self.children.range((task, BatchId::default())..);
        let children = children.take_while(move |(parent, _)| *parent == task).map(|(_, id)| *id);
        children.filter(|id| !self.batches[id].batch.policy().detached)
    }

    /// Cancels the calls of abandoned tasks, and theirs in turn.
    pub(super) fn cancel_orphans(&mut self, mut orphans: Vec<BatchId>) {
        while let Some(id) = orphans.pop() {
            let reason = "the task that had called it has ended".into();
            self.stop_alone(id, Cause::Cancelled { reason }, &mut orphans);
        }
    }

    /// Ends all unfinished tasks of a batch with `cause`.
    pub(crate) fn stop(&mut self, id: BatchId, cause: Cause) {
        let mut orphans = Vec::new();
        self.stop_alone(id, cause, &mut orphans);
        self.cancel_orphans(orphans);
    }

    fn stop_alone(&mut self, id: BatchId, cause: Cause, orphans: &mut Vec<BatchId>) {
        let abandoned = self.abandon_all(id, orphans);
        let Some(open) = self.batches.get(&id) else { return };

        if open.batch.is_single_call() {
            let waiting = open.waiting.values().map(|waiting| &waiting.work);
            let unstarted = waiting.chain(open.ready.iter().map(|ready| &ready.work)).cloned();
            if let Some(work) = abandoned.into_iter().chain(unstarted).next() {
                return self.fail(&work, cause);
            }
        }

        let failed = Failed { cause, worker: None, attempt: None, tries: 0 };
        self.end(id, BatchEnd::Complete { remaining_tasks_error: Some(failed) });
    }

    fn abandon_all(&mut self, id: BatchId, orphans: &mut Vec<BatchId>) -> Vec<Work> {
        let now = Instant::now();
        let loads = self.loads_of(id);
        loads.iter().filter_map(|load| self.abandon(load, orphans, now)).collect()
    }

    fn loads_of(&self, id: BatchId) -> Vec<Arc<Load>> {
        let ids = self.batches.get(&id).into_iter().flat_map(|open| &open.loads);
        ids.map(|id| Arc::clone(&self.loads[id].load)).collect()
    }

    /// Fails tasks of a batch wherever they are. For some neighbouring tasks, and the end of their
    /// time in the queue, `select` names the first that fails together with all after it.
    pub(super) fn fail_selected(
        &mut self,
        id: BatchId,
        select: impl Fn(&Work, Option<Instant>) -> Option<(u32, Cause)>,
        now: Instant,
    ) {
        let mut failed = Vec::new();
        let mut orphans = Vec::new();
        for load in self.loads_of(id) {
            if select(&load.work, None).is_none() {
                continue;
            }
            self.unload(&load, now);

            let left = load.progress.lock().left;
            if let Some((_, cause)) = select(&load.work.part(left.start, left.end), None) {
                failed.extend(self.abandon(&load, &mut orphans, now).map(|work| (work, cause)));
            }
        }

        if let Some(open) = self.batches.get_mut(&id) {
            let mut has_tasks_left = |work: &mut Work, times_out_at| {
                if let Some((first, cause)) = select(work, times_out_at) {
                    failed.push((work.part(first, work.range.end), cause));
                    work.range.end = first;
                }
                !work.range.is_empty()
            };
            open.waiting.retain(|_, waiting| has_tasks_left(&mut waiting.work, None));
            open.ready.retain_mut(|ready| has_tasks_left(&mut ready.work, ready.times_out_at));
            self.queue.update(open);
        }

        failed.into_iter().for_each(|(work, cause)| self.fail(&work, cause));
        self.cancel_orphans(orphans);
    }

    /// Cancels the tasks of a batch from the index `first` on, also those that are yet to come.
    pub(crate) fn cancel_from(&mut self, id: BatchId, first: u32, now: Instant) {
        let Some(open) = self.batches.get_mut(&id) else { return };
        open.cancelled_from = open.cancelled_from.min(first);

        let select = |work: &Work, _| {
            let first = first.max(work.range.start);
            (first < work.range.end).then(|| (first, Cause::Cancelled { reason: UNNEEDED.into() }))
        };
        self.fail_selected(id, select, now);
    }

    /// Cancels a single call. If it has ended, this still cancels the calls that it has left
    /// behind.
    pub(crate) fn cancel_call(&mut self, task: TaskId) {
        self.stop(task.batch, Cause::Cancelled { reason: UNNEEDED.into() });
        self.cancel_orphans(self.attached_children(task).collect());
    }

    /// Cancels the calls in `group`. Without a group, cancels all calls, also later ones.
    pub(crate) fn cancel_job(&mut self, group: Option<&str>, reason: &str) {
        if group.is_none() {
            self.job_cancellation.get_or_insert_with(|| reason.to_owned());
        }

        let is_meant = |batch: &Batch| group.is_none() || batch.policy().group.as_deref() == group;
        let meant = self.batches.values().filter(|open| is_meant(&open.batch));

        // Each gets this reason, and not that its caller has ended.
        let mut orphans = Vec::new();
        for id in meant.map(|open| open.batch.id).collect::<Vec<_>>() {
            self.stop_alone(id, Cause::Cancelled { reason: reason.to_owned() }, &mut orphans);
        }
        self.cancel_orphans(orphans);
    }

    /// Ends all batches, and takes no more.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        while let Some(&id) = self.batches.keys().next() {
            self.abandon_all(id, &mut Vec::new());
            self.end(id, BatchEnd::Closed);
        }
    }
}
