//! Which outcomes are accepted, and when a batch is over.

use alloc::boxed::Box;
use alloc::vec::Vec;

use allhands_common::codec;
use allhands_common::execution::Dependency;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, JobId, SegmentId, TaskId, WorkerId};
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::stub::Stub;
use allhands_common::segment::{ERROR, FAILED, Segment, SegmentBuilder, is_value};
use bytes::Bytes;

use super::links::{SurvivingChildren, take_range};
use super::{Batch, LazyBox, OutcomeSegment, State, StopReason};
use crate::Effect;

impl State {
    /// Accepts the outcomes of those tasks in `range` that have none yet. A task's first committed
    /// outcome wins, whoever sent it.
    pub(super) fn accept_outcomes(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        bytes: Bytes,
        dependencies: &[Dependency],
        survivors: SurvivingChildren,
        out: &mut Vec<Effect>,
    ) {
        if self.discard_rerun_outcome(batch, &bytes, out) {
            return;
        }
        let segment = self.next_segment;
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        if batch_state.stop_reason().is_some() || range.end > batch_state.task_count {
            return;
        }
        let Ok(outcomes) = Segment::parse(bytes.clone()) else { return };
        if outcomes.task_count() != range.len() {
            return;
        }
        let attempt = match survivors {
            SurvivingChildren::FromAttempt(attempt) => attempt,
            SurvivingChildren::All | SurvivingChildren::None => AttemptId::default(),
        };
        let range = batch_state.valid_prefix(batch, range, dependencies, attempt);
        let accepted = match crate::planted("outcome_accepted_twice") {
            true => RangeSet::from_range(range),
            false => batch_state.unfinished(range),
        };
        if accepted.is_empty() {
            return;
        }
        // Outcomes count as unread only if an attached client must read them. The outcomes of
        // nested calls and of detached jobs are read on request.
        let is_detached = self.jobs.get(&batch_state.job).is_some_and(|job| job.detached.is_some());
        let must_be_read = !is_detached && batch_state.depth() == 0;
        batch_state.record_outcomes(segment, attempt, range, &accepted, &outcomes, must_be_read);
        self.next_segment.0 += 1;
        out.push(Effect::StoreSegment { segment, bytes });
        let (job, kept) = (batch_state.job, batch_state.keeps_outcomes);
        self.settle_driver_status(job, batch, attempt);
        self.add_outcomes_to_summary(batch, range.start, &accepted, &outcomes);
        for part in accepted.iter() {
            if kept || self.features.returned_executions {
                self.pin_referenced_batches(batch, part, dependencies, kept);
            }
            if kept {
                self.break_cycles(batch, part);
                self.transfer_interested_callers(batch, part);
            }
            let first = TaskId { batch, index: range.start };
            self.record_values(first, part, &outcomes, dependencies, out);
            self.record_lineage(first, part, &outcomes, dependencies, out);
            self.unlink_ended_tasks(batch, part, survivors, out);
        }
        if is_detached {
            self.retain_outcome_blobs(batch, range.start, &accepted, &outcomes, out);
        }
        self.note_ended_call(batch, &outcomes);
        out.push(Effect::TasksEnded { batch, range });
        self.release_arguments(batch, &accepted, out);
        self.end_batch_if_over(batch, out);
    }

    /// Gives every unfinished task in `range` the failure `failed` as its outcome.
    pub(super) fn fail_tasks(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        failed: &Failed,
        out: &mut Vec<Effect>,
    ) {
        let mut text = Vec::new();
        if codec::encode(failed, &mut text).is_err() {
            return;
        }
        let Some(batch_state) = self.batches.get(&batch) else { return };
        let range = range.intersection(TaskRange::new(0, batch_state.task_count));
        let parts: Vec<TaskRange> = batch_state.unfinished(range).iter().collect();
        for part in parts {
            let outcomes = SegmentBuilder::repeated(0, ERROR, &[&text], part.len());
            self.accept_outcomes(
                batch,
                part,
                outcomes,
                &[],
                surviving_children(&failed.cause),
                out,
            );
        }
    }

    /// Emits the effect which says that a worker's report on an attempt is committed.
    pub(super) fn confirm_report(
        &mut self,
        batch: BatchId,
        attempt: AttemptId,
        worker: WorkerId,
        range: TaskRange,
        out: &mut Vec<Effect>,
    ) {
        out.push(Effect::ReportCommitted { worker, attempt, batch, range });
    }

    pub(super) fn stop_batch(&mut self, batch: BatchId, failure: Failed, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        if batch_state.is_over() {
            return;
        }
        let progress = batch_state.progress_mut();
        progress.stopped = Some(Box::new(StopReason { failure }));
        self.end_batch(batch, out);
    }

    /// Runs at the end of each command: cancels batches whose caller has ended, and removes
    /// finished batches that nothing pins.
    pub(super) fn sweep_batches(&mut self, out: &mut Vec<Effect>) {
        loop {
            if let Some(batch) = self.orphaned_batches.pop() {
                let cause =
                    Cause::Cancelled { reason: "the task that had called it has ended".into() };
                let failed = Failed { cause, worker: None, attempt: None, tries: 0 };
                self.cancel_batch(batch, failed, out);
            } else if let Some(batch) = self.removal_candidates.pop() {
                self.forget_if_done(batch, out);
            } else if let Some(task) = self.lineage.next_to_check() {
                self.check_entry(task, out);
            } else {
                return;
            }
        }
    }

    /// Cancels a batch on behalf of its caller. Tasks that other callers want go on.
    fn cancel_batch(&mut self, batch: BatchId, failed: Failed, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get(&batch) else { return };
        if batch_state.links().is_some_and(|links| !links.wanted_by.is_empty()) {
            self.cancel_tasks(batch, TaskRange::new(0, batch_state.task_count), &failed, out);
        } else {
            self.stop_with_forwards(batch, failed, out);
        }
    }

    /// Stops a batch, and cancels the tasks that its tasks were forwarded to, unless other callers
    /// want them.
    pub(super) fn stop_with_forwards(
        &mut self,
        batch: BatchId,
        failed: Failed,
        out: &mut Vec<Effect>,
    ) {
        self.stop_batch(batch, failed.clone(), out);
        if let Some(batch_state) =
            self.batches.get(&batch).filter(|batch_state| batch_state.has_forwards())
        {
            self.cancel_tasks(batch, TaskRange::new(0, batch_state.task_count), &failed, out);
        }
    }

    /// Stops all batches of a job, including future ones.
    pub(super) fn stop_job(&mut self, job: JobId, failure: &Failed, out: &mut Vec<Effect>) {
        let Some(job_state) = self.jobs.get_mut(&job) else { return };
        job_state.cancelled.get_or_insert_with(|| failure.clone());
        for part in self.parts_of(job).collect::<Vec<_>>() {
            self.stop_job(part, failure, out);
        }
        let batches: Vec<BatchId> = self.batches_of(job).map(|(id, _)| *id).collect();
        for batch in batches {
            self.stop_batch(batch, failure.clone(), out);
        }
    }

    /// Cancels the tasks of a group. A batch of executions stays open, because later calls may be
    /// added to it one by one.
    pub(super) fn cancel_group(
        &mut self,
        job: JobId,
        group: &str,
        failed: &Failed,
        out: &mut Vec<Effect>,
    ) {
        let group_batches = self.listed_batches(job).filter(|(_, batch)| {
            let may_go_on = !batch.is_over() || batch.has_forwards();
            batch.spec.policy.group.as_deref() == Some(group) && may_go_on
        });
        let group_batches: Vec<(BatchId, bool, u32)> = group_batches
            .map(|(id, batch)| (*id, batch.keeps_outcomes, batch.task_count))
            .collect();
        for (batch, kept, tasks) in group_batches {
            match kept {
                true => self.cancel_tasks(batch, TaskRange::new(0, tasks), failed, out),
                false => self.stop_batch(batch, failed.clone(), out),
            }
        }
    }

    /// Ends the batch if all its tasks have outcomes, or stops it if too many tasks have failed.
    fn end_batch_if_over(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        let limit = batch_state.spec.policy.fail_after;
        let over = batch_state.is_over();
        let progress = batch_state.progress_mut();
        let failed = limit.is_some_and(|limit| progress.counted_failures >= limit.max(1));
        if failed && !over {
            let failure = Failed {
                cause: Cause::Cancelled {
                    reason: alloc::format!(
                        "{} tasks of the call failed",
                        progress.counted_failures
                    ),
                },
                worker: None,
                attempt: None,
                tries: 0,
            };
            progress.stopped = Some(Box::new(StopReason { failure }));
        }
        if over || failed {
            self.end_batch(batch, out);
        }
    }

    /// Cleans up a batch that is over: drops its arguments, and the batch itself if its client is
    /// done with it.
    pub(super) fn end_batch(&mut self, batch: BatchId, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        for argument in batch_state.arguments.drain(..) {
            out.push(Effect::DeleteSegment { segment: argument.segment });
        }
        if let Some(progress) = batch_state.progress.as_deref_mut() {
            if let Some(segment) = progress.context.take() {
                out.push(Effect::DeleteSegment { segment });
            }
            progress.try_counts = LazyBox::default();
            progress.started_ranges = LazyBox::default();
            // The batch may stay in the state for a long time, so its spare capacity is freed.
            progress.outcomes.shrink_to_fit();
        }
        let tasks = TaskRange::new(0, batch_state.task_count);
        let done = batch_state.progress().is_some_and(|progress| progress.has_no_reader);
        let job = batch_state.job;
        let at = self.applied_at;
        if let Some(job_state) = self.jobs.get_mut(&job) {
            job_state.adjust_open_batches(false);
            job_state.restart_retention(at);
            if job_state.detached.is_some() {
                self.release_inputs_if_over(job, out);
            }
        }
        self.add_stopped_to_summary(batch);
        self.release_arrays(batch, out);
        // If the batch was stopped, its unfinished tasks may still have children.
        self.unlink_ended_tasks(batch, tasks, SurvivingChildren::None, out);
        if done {
            self.removal_candidates.push(batch);
        }
        out.push(Effect::BatchEnded { batch });
        self.end_driver_attempt(batch, None, out);
    }

    /// Deletes the argument segments that no unfinished task needs now that the tasks in `ended`
    /// have outcomes.
    fn release_arguments(&mut self, batch: BatchId, ended: &RangeSet, out: &mut Vec<Effect>) {
        let Some(batch_state) = self.batches.get_mut(&batch) else { return };
        let Some(progress) = batch_state.progress.as_deref() else { return };
        let (Some(first), Some(last)) = (ended.iter().next(), ended.iter().next_back()) else {
            return;
        };
        let span = TaskRange::new(first.start, last.end);
        batch_state.arguments.retain(|argument| {
            let touched = !argument.tasks.intersection(span).is_empty();
            let live = !touched || !progress.ended.covers(argument.tasks);
            if !live {
                out.push(Effect::DeleteSegment { segment: argument.segment });
            }
            live
        });
    }
}

impl Batch {
    /// The prefix of `range` whose outcomes from `attempt` are valid. A chained task takes as input
    /// the value that its predecessor returned in the same attempt. Unless that value is the
    /// predecessor's accepted outcome, the chained task and all later tasks are invalid.
    pub(super) fn valid_prefix(
        &self,
        id: BatchId,
        range: TaskRange,
        dependencies: &[Dependency],
        attempt: AttemptId,
    ) -> TaskRange {
        let has_outcome_from_attempt = |index: u32| match self.has_ended(index) {
            true => self.outcome_of(index).is_some_and(|outcome| outcome.attempt == attempt),
            false => range.contains(index),
        };
        let taken =
            dependencies.iter().filter(|one| one.kind.takes_value() && one.target.batch == id);
        let first_invalid = taken
            .filter(|one| !has_outcome_from_attempt(one.target.index))
            .map(|one| one.dependent_index)
            .min();
        match first_invalid.filter(|_| !crate::planted("chain_without_its_first")) {
            Some(end) => range.intersection(TaskRange::new(0, end)),
            None => range,
        }
    }

    /// Records the outcomes of the `accepted` tasks of `range`.
    fn record_outcomes(
        &mut self,
        segment: SegmentId,
        attempt: AttemptId,
        range: TaskRange,
        accepted: &RangeSet,
        outcomes: &Segment,
        must_be_read: bool,
    ) {
        let errors_count = self.spec.policy.err_is_failure;
        let bytes = u64::try_from(Stub::real_bytes(outcomes.bytes())).unwrap_or(u64::MAX);
        let progress = self.progress_mut();
        for (tag, rows) in outcomes.tag_ranges() {
            let tasks = TaskRange::new(range.start + rows.start, range.start + rows.end);
            let count: u32 = accepted.intersection(tasks).map(TaskRange::len).sum();
            if !is_value(tag) {
                progress.failed_count += count;
            }
            if tag == ERROR || tag == FAILED && errors_count {
                progress.counted_failures += count;
            }
        }
        let parts: Vec<TaskRange> = accepted.iter().collect();
        for (number, part) in parts.iter().enumerate() {
            if self.keeps_outcomes {
                self.index_outcomes(range.start, *part, outcomes);
            }
            let progress = self.progress_mut();
            let share = bytes * u64::from(part.len()) / u64::from(range.len());
            progress.outcomes.push(OutcomeSegment {
                segment,
                first_task: range.start,
                tasks: *part,
                attempt,
                size_bytes: u32::try_from(share).unwrap_or(u32::MAX),
                is_last_reference: number + 1 == parts.len(),
            });
            progress.unread_bytes += if must_be_read { share.min(u64::from(u32::MAX)) } else { 0 };
            progress.ended.insert(*part);
            take_range(&mut progress.try_counts, *part);
        }
        let progress = self.progress_mut();
        let ended = &progress.ended;
        progress
            .started_ranges
            .update(|started| started.retain(|start| !ended.covers(start.range)));
    }
}

/// Which child batches keep running after their parent task has failed with `cause`.
const fn surviving_children(cause: &Cause) -> SurvivingChildren {
    match cause {
        Cause::Cancelled { .. }
        | Cause::TimedOut { .. }
        | Cause::QueueTimedOut { .. }
        | Cause::DeadlinePassed { .. } => SurvivingChildren::None,
        Cause::Panicked { .. }
        | Cause::ExecutorDied { .. }
        | Cause::Lost { .. }
        | Cause::Abandoned
        | Cause::BadArgument { .. }
        | Cause::BadResult { .. }
        | Cause::Program { .. }
        | Cause::Unplaceable { .. }
        | Cause::BlobLost { .. }
        | Cause::SourceChanged { .. }
        | Cause::Unlent { .. }
        | Cause::ResultLost { .. }
        | Cause::DependencyFailed { .. }
        | Cause::Expired { .. }
        | Cause::Cycle { .. }
        | Cause::ResourceDeadlock { .. } => SurvivingChildren::All,
    }
}
