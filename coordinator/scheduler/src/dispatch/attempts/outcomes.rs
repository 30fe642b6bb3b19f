//! Reported outcomes: failures that will be retried are charged, and the rest is proposed to the log.

use alloc::vec::Vec;

use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BlobId, TaskId};
use allhands_common::limit::SYSTEM_RETRIES;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::{
    RUN_AGAIN, ARITY_MAX, ERROR, ERROR_NO_RETRY, FAILED, FAILED_NO_RETRY, Segment, SegmentBuilder,
    is_value,
};
use allhands_common::wire::worker::Order;
use bytes::Bytes;

use super::report::{Origin, RunInfo, propose_finish};
use crate::dispatch::handlers::AttemptHandler;
use crate::dispatch::health::Function;
use crate::dispatch::place::affinity::affinity;
use crate::dispatch::place::retries::Tried;
use crate::state::{Batch, error};
use crate::{Action, Charge};

/// A task that is run again instead of ending.
#[derive(Debug, Clone, Copy)]
struct Retry {
    index: u32,
    /// Whether this very failure was counted before.
    counted: bool,
    reason: RetryReason,
}

/// Why a task is to be run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryReason {
    /// The task itself failed.
    Failed,
    /// Its worker could not provide its data. The retry is delayed, in case no other worker can take it.
    Unlent,
    /// A blob that it maps is lost and is being recomputed.
    Lost(BlobId),
    /// A recurring task needs another round.
    Round,
}

/// Delay of the retry when a worker could not provide a task's data. It is multiplied by the number of failures.
const UNLENT_WAIT_MS: u64 = 500;

/// Delay of the retry while a lost blob is recomputed.
const LOST_WAIT_MS: u64 = 1_000;

impl AttemptHandler<'_> {
    /// Charges the tasks that will be retried, and proposes the other outcomes.
    pub(in crate::dispatch) fn outcomes(
        &mut self,
        batch_state: &Batch,
        origin: Origin,
        range: TaskRange,
        bytes: Bytes,
        info: RunInfo<'_>,
        out: &mut Vec<Action>,
    ) {
        let batch = origin.batch;
        let whole = Segment::parse(bytes).ok().filter(|seg| seg.tasks() == range.len());
        let Some(segment) = whole else {
            let message =
                "the coordinator cannot decode the results that the worker sent; if both run the \
                 same release, this is a bug in allhands"
                    .into();
            self.unsettle(origin, range);
            return self.fail(origin, range, Cause::Program { message }, out);
        };
        // Results of kept batches are fetched only on demand, so they are not counted.
        if let Some(active) = self.backlog.get_mut(&batch).filter(|_| !batch_state.kept) {
            active.unfetched.note(range, &segment);
        }
        let (segment, for_good) = strip_for_good_tags(range, segment);
        let segment = with_tries(batch_state, range, &segment).unwrap_or(segment);
        self.records.note_outcomes(batch_state, TaskId { batch, index: range.start }, &segment);
        let (mut failed, mut rounds) = (0, 0);
        for (tag, rows) in segment.runs().filter(|(tag, _)| !is_value(*tag)) {
            *(if tag == RUN_AGAIN { &mut rounds } else { &mut failed }) += rows.len();
        }
        if failed + rounds > 0 {
            self.records.without_value(origin.attempt, range, failed, rounds);
        }
        if failed < range.len() {
            self.note_success(batch_state, origin, values(&segment, range), failed);
        } else {
            let task = TaskId { batch, index: range.start };
            let error = error(task, batch_state.spec.label(), &segment, 0).cause;
            self.note_failures(batch_state, origin, (task, error), failed);
        }
        if batch_state.unfinished(range).is_empty() {
            self.unsettle(origin, range);
            return self.task_handler().put_back(batch, range);
        }
        let is_made_again = |blob: &BlobId| self.blobs.makes_again(blob).is_some();
        let has_exclusions = self.health.of(batch_state).is_some_and(Function::has_exclusions);
        let spoiled = has_exclusions.then_some(|index| self.spoiled(batch_state, origin, index));
        let again =
            to_try_again(batch_state, origin, range, &segment, &for_good, is_made_again, spoiled);
        if again.is_empty() {
            return propose_finish(origin, range, segment.bytes().clone(), info, out);
        }
        let mut start = range.start;
        for index in again.iter().map(|again| again.index).chain([range.end]) {
            let part = TaskRange::new(start, index);
            let rows = TaskRange::new(part.start - range.start, part.end - range.start);
            if !part.is_empty()
                && let Ok(slice) = segment.slice(rows)
            {
                propose_finish(origin, part, slice, info, out);
            }
            start = index + 1;
        }
        for Retry { index, counted, reason } in again {
            let one = TaskRange::new(index, index + 1);
            self.unsettle(origin, one);
            if counted {
                self.task_handler().put_back(batch, one);
                continue;
            }
            let failures = batch_state.exception(index).failures + 1;
            let backoff = batch_state.spec.policy.backoff.spread(failures, TaskId { batch, index });
            let (charge, wait) = match reason {
                RetryReason::Failed => (Charge::Failure, backoff),
                RetryReason::Unlent => {
                    self.blobs.needs_not_there(origin.worker, origin.batch, index);
                    (Charge::Failure, backoff.max(UNLENT_WAIT_MS * u64::from(failures)))
                }
                RetryReason::Lost(blob) => {
                    self.blobs.note_missed(blob);
                    (Charge::Return, LOST_WAIT_MS)
                }
                RetryReason::Round => (Charge::Round, batch_state.spec.policy.round_wait_ms()),
            };
            self.charge(origin, index, charge, wait, out);
        }
    }

    /// How many of the workers on which a task has failed, now included, are excluded. Those tries do not count, unless no other
    /// worker could have had them.
    pub(super) fn spoiled(&self, batch: &Batch, origin: Origin, index: u32) -> u32 {
        let Some(function) = self.health.of(batch) else { return 0 };
        let tried = self.backlog.get(&origin.batch).and_then(|active| active.tries.get(index));
        let earlier = tried.into_iter().flat_map(Tried::workers).filter(|it| *it != origin.worker);
        let spoiled = earlier.chain([origin.worker]).filter(|it| function.is_excluded(*it)).count();
        let has_other = || {
            let job = self.state.job_of(batch)?;
            let class = self.workers.known_class(&job.program, &batch.spec.policy.resources)?;
            self.workers.class(class)?.below(u32::MAX).find(|id| !function.is_excluded(*id))
        };
        let may_move = spoiled > 0 && affinity(self.state, origin.batch).is_none();
        if may_move && has_other().is_some() { spoiled as u32 } else { 0 }
    }

    /// Drops reported outcomes without committing them, and tells the worker that it may do so too.
    fn unsettle(&mut self, origin: Origin, range: TaskRange) {
        let Origin { attempt, worker, .. } = origin;
        if let Some(attempt_state) = self.attempts.by_id.get_mut(&attempt) {
            attempt_state.settling.remove(range);
        }
        self.forget_if_over(attempt);
        self.workers.order(worker, Order::Committed { attempt, range });
    }

    /// Handles the commit of an attempt's outcomes. Its worker may drop them.
    pub(in crate::dispatch) fn settled(&mut self, origin: Origin, range: TaskRange) {
        let Origin { batch, attempt, worker } = origin;
        if let Some(attempt_state) = self.attempts.by_id.get_mut(&attempt) {
            let decided: Vec<TaskRange> = attempt_state.settling.intersection(range).collect();
            attempt_state.settling.remove(range);
            self.records.committed(attempt, range);
            self.forget_if_over(attempt);
            // Tasks whose outcome was not accepted have ended otherwise, or become pending again.
            decided.into_iter().for_each(|part| self.task_handler().put_back(batch, part));
            self.backlog.deactivate(self.state, batch);
        }
        self.workers.order(worker, Order::Committed { attempt, range });
    }
}

/// The runs of tasks in `range` whose outcomes in `segment` are values.
pub(in crate::dispatch) fn values(
    segment: &Segment,
    range: TaskRange,
) -> impl Iterator<Item = TaskRange> + '_ {
    let runs = segment.runs().filter(|(tag, _)| is_value(*tag));
    runs.map(move |(_, rows)| TaskRange::new(range.start + rows.start, range.start + rows.end))
}

/// Corrects the try counts in the errors of retried tasks, because an executor knows only its own try. `None` if there is
/// nothing to correct, as is usual.
fn with_tries(batch: &Batch, range: TaskRange, segment: &Segment) -> Option<Segment> {
    let mut tried = batch.progress()?.exceptions.range(range.start..range.end);
    tried.next()?;
    segment.runs().find(|(tag, _)| *tag == ERROR)?;
    let mut builder = SegmentBuilder::new(segment.codec());
    for row in 0..range.len() {
        let mut strings = [&[][..]; ARITY_MAX];
        let (tag, arity) = segment.row(row, &mut strings)?;
        let failed = (tag == ERROR).then(|| codec::decode::<Failed>(strings[0]).ok()).flatten();
        let mut text = Vec::new();
        if let Some(failed) = failed {
            let failed = Failed { tries: batch.next_try(range.start + row), ..failed };
            codec::encode(&failed, &mut text).ok()?;
            strings[0] = &text;
        }
        builder.push(tag, strings[..arity].iter().copied());
    }
    Segment::parse(builder.finish()).ok()
}

/// Replaces the `*_FOR_GOOD` tags with the plain ones that the log stores. Also returns the tasks that had them, which must
/// not be retried.
fn strip_for_good_tags(range: TaskRange, segment: Segment) -> (Segment, RangeSet) {
    let mut for_good = RangeSet::new();
    for (tag, rows) in segment.runs() {
        if tag == FAILED_NO_RETRY || tag == ERROR_NO_RETRY {
            for_good.insert(TaskRange::new(range.start + rows.start, range.start + rows.end));
        }
    }
    if for_good.is_empty() {
        return (segment, for_good);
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
    (Segment::parse(builder.finish()).unwrap_or(segment), for_good)
}

/// The tasks of a segment that are run again. Own failures are retried as the policy says, and `Unlent` at least
/// [`SYSTEM_RETRIES`] times. Rounds, and waits for a blob that is recomputed, have no limit. `spoiled` counts a task's tries on
/// excluded workers, if there are any such workers.
fn to_try_again(
    batch: &Batch,
    origin: Origin,
    range: TaskRange,
    segment: &Segment,
    for_good: &RangeSet,
    is_made_again: impl Fn(&BlobId) -> bool,
    spoiled: Option<impl Fn(u32) -> u32>,
) -> Vec<Retry> {
    let policy = &batch.spec.policy;
    let mut again = Vec::new();
    let retries_of = |cause: &Cause| match cause {
        Cause::Unlent { .. } => (policy.retries.max(SYSTEM_RETRIES.into()), RetryReason::Unlent),
        Cause::BlobLost { blob: Some(blob), .. } if is_made_again(blob) => {
            (u32::MAX, RetryReason::Lost(*blob))
        }
        cause if cause.is_users() => (policy.retries, RetryReason::Failed),
        _ => (0, RetryReason::Failed),
    };
    for (tag, rows) in segment.runs().filter(|(tag, _)| !is_value(*tag)) {
        let is_tried =
            policy.idempotent && (tag != FAILED || policy.retries > 0 || spoiled.is_some());
        if (tag != RUN_AGAIN || crate::planted("round_taken_for_result")) && !is_tried {
            continue;
        }
        // Many tasks may have the same error, which is decoded only once.
        let mut last = (&[][..], (0, RetryReason::Failed));
        for row in rows.start..rows.end {
            let index = range.start + row;
            let (retries, reason) = match (tag, segment.value(row)) {
                (RUN_AGAIN, _) => (u32::MAX, RetryReason::Round),
                _ if for_good.contains(index) => (0, RetryReason::Failed),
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
            let spoiled = spoiled.as_ref().filter(|_| !for_good.contains(index));
            let retries = retries.saturating_add(spoiled.map_or(0, |spoiled| spoiled(index)));
            let exception = batch.exception(index);
            let counted = retries > 0 && exception.charged >= origin.attempt;
            if !batch.has_ended(index) && (counted || exception.failures < retries) {
                again.push(Retry { index, counted, reason });
            }
        }
    }
    again.sort_unstable_by_key(|again| again.index);
    again
}
