//! Handles the outcomes that workers report. A failure that will be retried counts as one try of
//! its task. All other outcomes are proposed to the log.

use alloc::string::ToString;
use alloc::vec::Vec;

use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BlobId, TaskId};
use allhands_common::limit::WORKER_LOSSES_MAX;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::{
    ARITY_MAX, ERROR, ERROR_NO_RETRY, FAILED, FAILED_NO_RETRY, RUN_AGAIN, Segment, SegmentBuilder,
    is_value,
};
use allhands_common::sorted::SortedMap;
use allhands_common::wire::worker::Order;
use bytes::Bytes;

use super::report::{ReportOrigin, RunInfo, propose_finish};
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::health::FunctionHealth;
use crate::dispatch::place::affinity::affinity;
use crate::dispatch::place::retries::TryHistory;
use crate::dispatch::workers::identities::Tenant;
use crate::state::{Batch, describe_error};
use crate::{Action, RerunReason};

/// The outcomes of a range, in the form in which the log would store them.
struct AmendedOutcomes {
    range: TaskRange,
    segment: Segment,
    /// The tasks whose failures must not be retried.
    non_retryable: RangeSet,
    /// The tasks whose outcomes do not count because of a lost value, each with the delay of its
    /// next try in milliseconds.
    excused: SortedMap<u32, u64>,
}

/// A task that is run again instead of ending.
#[derive(Debug, Clone, Copy)]
struct Retry {
    index: u32,
    /// Whether this very failure was counted before.
    is_already_counted: bool,
    reason: RetryReason,
}

/// Why a task is to be run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryReason {
    /// The task itself failed.
    Failed,
    /// Its worker could not provide its data. The retry is delayed, in case no other worker can
    /// take it.
    DataUnavailable,
    /// A blob that it maps is lost and is being recomputed.
    BlobLost(BlobId),
    /// The attempt does not count because of a lost value. The next may start after this many
    /// milliseconds.
    ValueLost(u64),
    /// A recurring task needs another round.
    NextRound,
}

/// Delay of the retry when a worker could not provide a task's data. It is multiplied by the number
/// of failures.
const DATA_UNAVAILABLE_DELAY_MS: u64 = 500;

/// Delay of the retry while a lost blob is recomputed.
const BLOB_LOST_DELAY_MS: u64 = 1_000;

impl AttemptHandler<'_> {
    /// Counts a try for each task that will be retried, and proposes the other outcomes to the log.
    pub(in crate::dispatch) fn handle_outcomes(
        &mut self,
        batch_state: &Batch,
        origin: ReportOrigin,
        range: TaskRange,
        bytes: Bytes,
        info: RunInfo<'_>,
        out: &mut Vec<Action>,
    ) {
        let parsed = Segment::parse(bytes).ok();
        let Some(segment) = parsed.filter(|segment| segment.task_count() == range.len()) else {
            let message =
                "the coordinator cannot decode the results that the worker sent; if both run the \
                 same release, this is a bug in allhands"
                    .into();
            self.discard_outcomes(origin, range);
            return self.propose_failure(origin, range, Cause::Program { message }, out);
        };

        // If the cluster keeps a batch's outcomes, the client fetches them only on demand, so they
        // do not count as unfetched.
        if !batch_state.keeps_outcomes
            && let Some(active) = self.backlog.get_mut(&origin.batch)
        {
            active.unfetched_results.add(range, &segment);
        }

        let (segment, non_retryable) = strip_non_retryable_tags(range, segment);
        let segment = with_corrected_tries(batch_state, range, &segment).unwrap_or(segment);
        let (segment, excused) = self.excuse_losses(batch_state, origin, range, segment);
        let outcomes = AmendedOutcomes { range, segment, non_retryable, excused };
        self.record_outcomes(batch_state, origin, &outcomes);

        // All these tasks have ended otherwise, so the log would accept none of the outcomes.
        if batch_state.unfinished(range).is_empty() {
            self.discard_outcomes(origin, range);
            return self.task_handler().return_to_pending(origin.batch, range);
        }

        let mut retries = self.choose_retries(batch_state, origin, &outcomes);
        if retries.is_empty() {
            return propose_finish(origin, range, outcomes.segment.bytes().clone(), info, out);
        }

        propose_finish_between(origin, &outcomes, &retries, info, out);

        // A cached task has no rounds. It has checked its stored result, which it may now get.
        if batch_state.spec.policy.caching.is_some() {
            let mut checked = RangeSet::new();
            for retry in retries.extract_if(.., |it| matches!(it.reason, RetryReason::NextRound)) {
                checked.insert(TaskRange::new(retry.index, retry.index + 1));
            }
            for part in checked.iter() {
                self.discard_outcomes(origin, part);
                self.task_handler().return_to_cache_lookup(origin.batch, part);
            }
        }

        for retry in retries {
            self.retry_task(batch_state, origin, retry, out);
        }
    }

    /// Notes outcomes in the job's record, and in the health of their function on the worker.
    fn record_outcomes(&mut self, batch: &Batch, origin: ReportOrigin, outcomes: &AmendedOutcomes) {
        let range = outcomes.range;
        let segment = &outcomes.segment;
        let first_task = TaskId { batch: origin.batch, index: range.start };
        self.records.note_outcomes(batch, first_task, segment);
        self.blobs.note_values(self.state, batch, first_task, segment);

        let mut failed = 0;
        let mut rounds = 0;
        for (tag, rows) in segment.tag_ranges() {
            if tag == RUN_AGAIN {
                rounds += rows.len();
            } else if !is_value(tag) {
                failed += rows.len();
            }
        }
        if failed + rounds > 0 {
            self.records.note_failures_and_rounds(origin.attempt, range, failed, rounds);
        }

        // Neither a command's status nor a lost value is the worker's fault, so they must not get
        // it excluded.
        let are_statuses = batch.spec.options.surroundings.runs_commands
            && segment.tag_ranges().all(|(tag, _)| tag != ERROR);
        if are_statuses {
            self.note_success(batch, origin, core::iter::once(range), 0);
        } else if failed < range.len() {
            self.note_success(batch, origin, ranges_with_values(segment, range), failed);
        } else if outcomes.excused.is_empty() {
            let error = describe_error(first_task, batch.spec.label(), segment, 0).cause;
            self.note_failures(batch, origin, (first_task, error), failed);
        }
    }

    /// The tasks that are run again, in the order of their indices.
    fn choose_retries(
        &self,
        batch: &Batch,
        origin: ReportOrigin,
        outcomes: &AmendedOutcomes,
    ) -> Vec<Retry> {
        let AmendedOutcomes { range, segment, non_retryable, excused } = outcomes;
        let is_being_recomputed = |blob: &BlobId| self.blobs.recomputing_session(blob).is_some();
        let has_exclusions = self.health.get(batch).is_some_and(FunctionHealth::has_exclusions);
        let excluded_tries =
            has_exclusions.then_some(|index| self.tries_on_excluded_workers(batch, origin, index));
        let mut retries = tasks_to_retry(
            batch,
            origin,
            *range,
            segment,
            non_retryable,
            is_being_recomputed,
            excluded_tries,
        );

        // An excused task runs again whatever its policy says, and uses up none of its retries.
        retries.retain(|retry| !excused.contains_key(&retry.index));
        retries.extend(excused.iter().map(|(index, delay_ms)| Retry {
            index: *index,
            is_already_counted: false,
            reason: RetryReason::ValueLost(*delay_ms),
        }));

        retries.sort_unstable_by_key(|retry| retry.index);
        retries
    }

    /// Drops a task's outcome, and has the task run again.
    fn retry_task(
        &mut self,
        batch: &Batch,
        origin: ReportOrigin,
        retry: Retry,
        out: &mut Vec<Action>,
    ) {
        let Retry { index, is_already_counted, reason } = retry;
        let task = TaskId { batch: origin.batch, index };
        let one = TaskRange::new(index, index + 1);
        self.discard_outcomes(origin, one);

        // A failure that is reported twice, as to a new leader, must not cost two tries.
        if is_already_counted {
            return self.task_handler().return_to_pending(origin.batch, one);
        }

        let policy = &batch.spec.policy;
        let failures = batch.try_counts(index).failures + 1;
        let backoff_ms = policy.backoff.spread(failures, task);
        let (counted_as, wait_ms) = match reason {
            RetryReason::Failed => (RerunReason::Failure, backoff_ms),
            RetryReason::DataUnavailable => {
                self.blobs.note_chunks_unavailable(origin.worker, origin.batch, index);
                let delay_ms = DATA_UNAVAILABLE_DELAY_MS * u64::from(failures);
                (RerunReason::Failure, backoff_ms.max(delay_ms))
            }
            RetryReason::BlobLost(blob) => {
                self.blobs.queue_recomputation(blob);
                (RerunReason::ReturnedUnstarted, BLOB_LOST_DELAY_MS)
            }
            RetryReason::ValueLost(delay_ms) => (RerunReason::ReturnedUnstarted, delay_ms),
            RetryReason::NextRound => (RerunReason::NextRound, policy.round_wait_ms()),
        };
        self.propose_retry(origin, index, counted_as, wait_ms, out);
    }

    /// Finds the tasks whose outcomes do not count because of a lost value, with the delays of
    /// their next tries. A task that lacks a blob for good gets the reason as its error.
    fn excuse_losses(
        &mut self,
        batch: &Batch,
        origin: ReportOrigin,
        range: TaskRange,
        segment: Segment,
    ) -> (Segment, SortedMap<u32, u64>) {
        let mut excused = SortedMap::new();
        if !self.state.has_lineage() {
            return (segment, excused);
        }
        let repeated = self.state.original_of(origin.batch);
        if let Some(original) = repeated.filter(|it| self.state.is_forbidden_change(*it, &segment))
            && let Some(wait) = self.delay_for_forbidden_change(original)
        {
            excused.insert(range.start, wait.as_millis() as u64);
        }
        let mut errors = SortedMap::new();
        let failures = segment.tag_ranges().filter(|(tag, _)| matches!(*tag, ERROR | FAILED));
        for row in failures.flat_map(|(_, rows)| rows.start..rows.end) {
            let index = range.start + row;
            if !batch.spec.policy.idempotent && !has_failed_before_start(&segment, row) {
                continue;
            }
            let recovery = lost_blob(&segment, row)
                .map(|blob| (blob, self.recover_blob(blob, origin.attempt, repeated)));
            match recovery {
                _ if batch.has_ended(index) => {}
                _ if self.may_have_lacked_input(batch, index, origin.attempt) => {
                    _ = excused.insert(index, 0)
                }
                Some((_, Ok(true))) => _ = excused.insert(index, BLOB_LOST_DELAY_MS),
                Some((blob, Err(failed))) => {
                    let cause =
                        Cause::BlobLost { message: failed.cause.to_string(), blob: Some(blob) };
                    errors.insert(row, Failed { cause, ..failed }.to_outcome());
                }
                Some((_, Ok(false))) | None => {}
            }
        }
        if errors.is_empty() {
            return (segment, excused);
        }
        (
            segment
                .replace_rows(|row| Segment::parse(errors.remove(&row)?).ok())
                .unwrap_or(segment),
            excused,
        )
    }

    /// Counts the excluded workers on which a task has failed, including this failure. These tries
    /// do not count against its retries. Returns 0 if no other worker could run the task.
    pub(super) fn tries_on_excluded_workers(
        &self,
        batch: &Batch,
        origin: ReportOrigin,
        index: u32,
    ) -> u32 {
        let Some(function) = self.health.get(batch) else { return 0 };
        let tried =
            self.backlog.get(&origin.batch).and_then(|active| active.tried_tasks.get(index));
        let earlier =
            tried.into_iter().flat_map(TryHistory::workers).filter(|it| *it != origin.worker);
        let excluded_tries =
            earlier.chain([origin.worker]).filter(|it| function.is_excluded(*it)).count();
        let has_other = || {
            let tenant = Tenant::of(self.state, batch)?;
            let class = self.workers.find_class(tenant, &batch.spec.policy.resources)?;
            self.workers.class(class)?.eligible_workers().find(|id| !function.is_excluded(*id))
        };
        let may_move = excluded_tries > 0 && affinity(self.state, origin.batch).is_none();
        if may_move && has_other().is_some() { excluded_tries as u32 } else { 0 }
    }

    /// Drops reported outcomes without committing them, and tells the worker that it may do so too.
    fn discard_outcomes(&mut self, origin: ReportOrigin, range: TaskRange) {
        let ReportOrigin { attempt, worker, .. } = origin;
        if let Some(attempt_state) = self.attempts.by_id.get_mut(&attempt) {
            attempt_state.committing.remove(range);
        }
        self.remove_if_finished(attempt);
        self.workers.queue_order(worker, Order::Committed { attempt, range });
    }

    /// Handles the commit of an attempt's outcomes, and tells the worker that it may drop them.
    pub(in crate::dispatch) fn on_outcomes_committed(
        &mut self,
        origin: ReportOrigin,
        range: TaskRange,
    ) {
        let ReportOrigin { batch, attempt, worker } = origin;
        if let Some(attempt_state) = self.attempts.by_id.get_mut(&attempt) {
            let decided: Vec<TaskRange> = attempt_state.committing.intersection(range).collect();
            attempt_state.committing.remove(range);
            self.records.note_committed(attempt, range);
            self.remove_if_finished(attempt);
            // Tasks whose outcome was not accepted have ended otherwise, or become pending again.
            for part in decided {
                self.task_handler().return_to_pending(batch, part);
            }
            self.backlog.deactivate_if_finished(self.state, batch);
        }
        self.workers.queue_order(worker, Order::Committed { attempt, range });
    }
}

/// Proposes the outcomes of the tasks that lie between the sorted `retries`.
fn propose_finish_between(
    origin: ReportOrigin,
    outcomes: &AmendedOutcomes,
    retries: &[Retry],
    info: RunInfo<'_>,
    out: &mut Vec<Action>,
) {
    let range = outcomes.range;
    let mut start = range.start;
    for end in retries.iter().map(|retry| retry.index).chain([range.end]) {
        let part = TaskRange::new(start, end);
        let rows = TaskRange::new(part.start - range.start, part.end - range.start);
        if !part.is_empty()
            && let Ok(slice) = outcomes.segment.slice(rows)
        {
            propose_finish(origin, part, slice, info, out);
        }
        start = end + 1;
    }
}

fn error_in(outcomes: &Segment, row: u32) -> Option<Failed> {
    let (_, text) = outcomes.tag_and_value(row).filter(|(tag, _)| *tag == ERROR)?;
    codec::decode(text).ok()
}

/// The blob whose loss has ended the task in `row`.
fn lost_blob(outcomes: &Segment, row: u32) -> Option<BlobId> {
    if let Cause::BlobLost { blob, .. } = error_in(outcomes, row)?.cause { blob } else { None }
}

/// Whether an executor has failed the task in `row` for an argument, without calling its function.
fn has_failed_before_start(outcomes: &Segment, row: u32) -> bool {
    error_in(outcomes, row).is_some_and(|Failed { cause, tries, .. }| {
        matches!((cause, tries), (Cause::DependencyFailed { .. }, _) | (Cause::BlobLost { .. }, 0))
    })
}

/// The subranges of `range` whose outcomes in `segment` are values, not errors.
pub(in crate::dispatch) fn ranges_with_values(
    segment: &Segment,
    range: TaskRange,
) -> impl Iterator<Item = TaskRange> + '_ {
    let runs = segment.tag_ranges().filter(|(tag, _)| is_value(*tag));
    runs.map(move |(_, rows)| TaskRange::new(range.start + rows.start, range.start + rows.end))
}

/// Corrects the try counts in the errors of retried tasks, because an executor knows only its own
/// try. `None` if there is nothing to correct, as is usual.
fn with_corrected_tries(batch: &Batch, range: TaskRange, segment: &Segment) -> Option<Segment> {
    let mut tried = batch.progress()?.try_counts.range(range.start..range.end);
    tried.next()?;
    segment.tag_ranges().find(|(tag, _)| *tag == ERROR)?;
    let mut builder = SegmentBuilder::new(segment.codec());
    for row in 0..range.len() {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings)?;
        let failed = (tag == ERROR).then(|| codec::decode::<Failed>(strings[0]).ok()).flatten();
        let mut text = Vec::new();
        // Zero tries say that the task has not started, however often it has lacked a blob.
        if let Some(failed) = failed
            && !matches!(failed, Failed { cause: Cause::BlobLost { .. }, tries: 0, .. })
        {
            let failed = Failed { tries: batch.next_try_number(range.start + row), ..failed };
            codec::encode(&failed, &mut text).ok()?;
            strings[0] = &text;
        }
        builder.push(tag, strings[..arity].iter().copied());
    }
    Segment::parse(builder.finish()).ok()
}

/// Replaces the `*_NO_RETRY` tags with the plain tags that the log stores. Also returns the
/// affected tasks, which must not be retried.
fn strip_non_retryable_tags(range: TaskRange, segment: Segment) -> (Segment, RangeSet) {
    let mut non_retryable = RangeSet::new();
    for (tag, rows) in segment.tag_ranges() {
        if tag == FAILED_NO_RETRY || tag == ERROR_NO_RETRY {
            non_retryable.insert(TaskRange::new(range.start + rows.start, range.start + rows.end));
        }
    }
    if non_retryable.is_empty() {
        return (segment, non_retryable);
    }
    let mut builder = SegmentBuilder::new(segment.codec());
    for row in 0..range.len() {
        let mut strings = [&[][..]; ARITY_MAX];
        let Some((tag, arity)) = segment.row(row, &mut strings) else { continue };
        let tag = match tag {
            FAILED_NO_RETRY => FAILED,
            ERROR_NO_RETRY => ERROR,
            other => other,
        };
        builder.push(tag, strings[..arity].iter().copied());
    }
    (Segment::parse(builder.finish()).unwrap_or(segment), non_retryable)
}

/// The tasks of a segment that are run again. A task's own failures are retried as the policy says,
/// and `Cause::Unlent` at least [`WORKER_LOSSES_MAX`] times. Rounds, and waits for a blob that is
/// recomputed, have no limit. `excluded_tries` counts a task's tries on excluded workers, if there
/// are any such workers.
fn tasks_to_retry(
    batch: &Batch,
    origin: ReportOrigin,
    range: TaskRange,
    segment: &Segment,
    non_retryable: &RangeSet,
    is_being_recomputed: impl Fn(&BlobId) -> bool,
    excluded_tries: Option<impl Fn(u32) -> u32>,
) -> Vec<Retry> {
    let policy = &batch.spec.policy;
    let mut to_retry = Vec::new();
    let retries_of = |cause: &Cause| match cause {
        Cause::Unlent { .. } => {
            (policy.retries.max(WORKER_LOSSES_MAX.into()), RetryReason::DataUnavailable)
        }
        Cause::BlobLost { blob: Some(blob), .. } if is_being_recomputed(blob) => {
            (u32::MAX, RetryReason::BlobLost(*blob))
        }
        cause if cause.is_users() => (policy.retries, RetryReason::Failed),
        _ => (0, RetryReason::Failed),
    };
    for (tag, rows) in segment.tag_ranges().filter(|(tag, _)| !is_value(*tag)) {
        let is_tried = tag == ERROR
            || policy.idempotent
                && (tag != FAILED || policy.retries > 0 || excluded_tries.is_some())
                && (tag != FAILED || !batch.spec.options.surroundings.runs_commands);
        if (tag != RUN_AGAIN || crate::planted("round_taken_for_result")) && !is_tried {
            continue;
        }
        // Many tasks may have the same error, which is decoded only once.
        let mut last = (&[][..], (0, RetryReason::Failed));
        for row in rows.start..rows.end {
            let lacks_argument =
                || lost_blob(segment, row).is_some() && has_failed_before_start(segment, row);
            if tag == ERROR && !policy.idempotent && !lacks_argument() {
                continue;
            }
            let index = range.start + row;
            let (retries, reason) = match (tag, segment.tag_and_value(row)) {
                (RUN_AGAIN, _) => (u32::MAX, RetryReason::NextRound),
                _ if non_retryable.contains(index) => (0, RetryReason::Failed),
                (FAILED, _) => (policy.retries, RetryReason::Failed),
                (ERROR, Some((_, text))) => {
                    if last.0 != text {
                        let failed = codec::decode::<Failed>(text).ok();
                        let read = failed.map(|failed| retries_of(&failed.cause));
                        last = (text, read.unwrap_or((0, RetryReason::Failed)));
                    }
                    last.1
                }
                _ => (0, RetryReason::Failed),
            };
            let excluded_tries = excluded_tries.as_ref().filter(|_| !non_retryable.contains(index));
            let retries = retries
                .saturating_add(excluded_tries.map_or(0, |excluded_tries| excluded_tries(index)));
            let counts = batch.try_counts(index);
            let is_already_counted = retries > 0 && counts.last_counted_attempt >= origin.attempt;
            if !batch.has_ended(index) && (is_already_counted || counts.failures < retries) {
                to_retry.push(Retry { index, is_already_counted, reason });
            }
        }
    }

    to_retry
}
