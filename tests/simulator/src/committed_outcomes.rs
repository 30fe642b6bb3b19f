//! The committed outcomes of tasks of graphs, and checks that tasks and clients see exactly those.
//!
//! Every failure needs a reason. `DependencyFailed` must name a task that failed. `Expired`,
//! `Cycle` and `ResourceDeadlock` may occur only where the scripts provoke them.

use std::collections::{BTreeMap, BTreeSet};

use allhands_common::codec;
use allhands_common::execution::{
    Awaited, DependencyKind, OutcomeReply, SEGMENT_IDS_START, TASK_ID_BYTES,
};
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{AttemptId, BatchId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, ERROR, FAILED, FORWARDED, MERGED, Segment};
use bytes::Bytes;

use super::Violation;
use super::graph::{Named, Node, Seen};
use super::oracle::{ExecutionId, Oracle, broken};

/// How many forwards are followed, at most.
const FOLLOWED_MAX: usize = 100_000;

/// The committed outcome of a task.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Truth {
    pub(crate) seen: Seen,
    pub(crate) cause: Option<Cause>,
    /// The execution that produced the outcome.
    pub(crate) execution: Option<ExecutionId>,
}

/// The committed outcomes of tasks of graphs.
#[derive(Debug, Default)]
pub(crate) struct Truths {
    of: BTreeMap<TaskId, Truth>,
    /// For each execution in a chain: the task and the execution that handed it its input.
    made_of: BTreeMap<ExecutionId, (TaskId, ExecutionId)>,
    /// The tasks that were handed their input in a chain. Their outcomes may be discarded.
    handed: BTreeSet<TaskId>,
    /// Whether some client's tasks may wait for themselves.
    pub(crate) wild: bool,
}

impl Truths {
    /// Whether a task ran in a chain, and so possibly before its dependency was committed.
    pub(crate) fn was_handed(&self, task: TaskId) -> bool {
        self.handed.contains(&task)
    }

    pub(crate) fn has(&self, task: TaskId) -> bool {
        self.of.contains_key(&task)
    }
}

/// Decodes an outcome from a segment's row.
pub(crate) fn read(tag: u16, bytes: &[u8]) -> Option<Truth> {
    let number =
        |from: usize| Some(u64::from_le_bytes(bytes.get(from..from + 8)?.try_into().ok()?));
    let made =
        |seen, from| Some(Truth { seen, cause: None, execution: Some(ExecutionId(number(from)?)) });
    match tag {
        DONE => made(Seen::Value(number(8)?), 0),
        FAILED => made(Seen::Err(number(8)?), 0),
        FORWARDED => {
            let to = TaskId::from_bytes(*bytes.first_chunk::<TASK_ID_BYTES>()?);
            made(Seen::Forwarded(to), TASK_ID_BYTES)
        }
        MERGED => {
            let to = TaskId::from_bytes(*bytes.first_chunk::<TASK_ID_BYTES>()?);
            Some(Truth { seen: Seen::Forwarded(to), cause: None, execution: None })
        }
        ERROR => {
            let cause = codec::decode::<Failed>(bytes).ok()?.cause;
            let execution = match &cause {
                Cause::Panicked { message, .. } => message.parse().ok().map(ExecutionId),
                _ => None,
            };
            Some(Truth { seen: Seen::Failed, cause: Some(cause), execution })
        }
        _ => None,
    }
}

/// The only outcome of a segment.
pub(crate) fn outcome(segment: &Bytes) -> Option<Truth> {
    let segment =
        Segment::parse(segment.clone()).ok().filter(|segment| segment.task_count() == 1)?;
    let (tag, bytes) = segment.tag_and_value(0)?;
    read(tag, bytes)
}

/// Whether a worker has put an error in place of a value that it could not fetch.
pub(crate) fn has_failed_fetch(outcomes: &Bytes) -> bool {
    let Ok(segment) = Segment::parse(outcomes.clone()) else { return false };
    (0..segment.task_count()).filter_map(|row| segment.tag_and_value(row)).any(|(tag, bytes)| {
        tag == ERROR
            && matches!(
                codec::decode(bytes),
                Ok(Failed { cause: Cause::ResultLost { .. }, tries: 1.., .. })
            )
    })
}

impl Oracle {
    /// Records committed outcomes. The first outcome of each task counts.
    pub(crate) fn note(
        &mut self,
        now: u64,
        batch: BatchId,
        range: TaskRange,
        bytes: &Bytes,
        attempt: Option<AttemptId>,
        calm: bool,
    ) -> Result<(), Violation> {
        let Some(segment) = Segment::parse(bytes.clone()).ok().filter(|_| self.is_graph(batch))
        else {
            return Ok(());
        };
        let alone = range.len() == 1 || self.is_child(batch);
        // If some of the tasks have ended before, the log takes only the others.
        let mut tasks = (range.start..range.end).map(|index| TaskId { batch, index });
        let news = alone && !tasks.any(|task| self.truths.has(task));
        for index in range.start..range.end {
            let row = segment.tag_and_value(index - range.start);
            let task = TaskId { batch, index };
            if let Some(mut truth) = row.and_then(|(tag, bytes)| read(tag, bytes))
                && !self.truths.has(task)
            {
                if self.is_rerun(batch) {
                    truth.execution = attempt.and_then(|it| self.execution_of_rerun(batch, it));
                }
                self.check_agreement(task, &truth)?;
                self.check_calls(task, &truth)?;
                self.check_made_of(task, &truth)?;
                self.truths.of.insert(task, truth);
            }
        }
        // No client receives the outcomes of children, so they are checked here.
        if news && self.is_child(batch) {
            self.judge(now, batch, range, &segment, calm)?;
        }
        Ok(())
    }

    /// Checks that a task of a chain was handed the committed outcome of the task before it.
    fn check_made_of(&self, task: TaskId, truth: &Truth) -> Result<(), Violation> {
        let made_of = truth.execution.and_then(|execution| self.truths.made_of.get(&execution));
        let Some((before, execution)) = made_of else { return Ok(()) };
        let there = self.truths.of.get(before).and_then(|truth| truth.execution);
        if there != Some(*execution) {
            let what =
                format!("{task} used {execution:?} of {before}, but {there:?} was committed");
            return Err(broken(
                "a chained task must use the committed outcome of its predecessor",
                what,
            ));
        }
        Ok(())
    }

    /// Checks that the calls of a task's attempt were committed before its outcome.
    fn check_calls(&self, task: TaskId, truth: &Truth) -> Result<(), Violation> {
        let by = truth.execution.and_then(|execution| self.attempt_of(execution));
        let Some(by) = by else { return Ok(()) };
        let first = (by, BatchId([0; 16]));
        let claims = self.claims.range(first..=(by, BatchId([255; 16])));
        match claims.map(|(_, child)| *child).find(|child| self.is_unheard(*child, task)) {
            Some(child) => {
                let what = format!("{task} as {by}, which has called {child}");
                Err(broken("a task's calls must be committed before its outcome", what))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn truth(&self, task: TaskId) -> Option<&Truth> {
        self.truths.of.get(&task)
    }

    /// Follows the forwards of `task` to their end. Returns `None` for a cycle.
    pub(crate) fn end_of(&self, task: TaskId) -> Option<TaskId> {
        let mut end = task;
        for _ in 0..FOLLOWED_MAX {
            match self.truths.of.get(&end).map(|truth| truth.seen) {
                Some(Seen::Forwarded(to)) if to == task => return None,
                Some(Seen::Forwarded(to)) => end = to,
                _ => return Some(end),
            }
        }
        None
    }

    /// The equal call that `task` was merged into, or `task` itself.
    pub(crate) fn merge_target(&self, task: TaskId) -> TaskId {
        match self.truth(task) {
            Some(Truth { seen: Seen::Forwarded(to), execution: None, .. }) => *to,
            _ => task,
        }
    }

    /// The outcome that an awaiting task or client should see. `None` while the task has not ended.
    pub(crate) fn resolve(&self, of: Awaited) -> Option<Seen> {
        let end = if of.follow { self.end_of(of.task) } else { Some(self.merge_target(of.task)) };
        let Some(end) = end else { return Some(Seen::Failed) };
        match self.truths.of.get(&end) {
            Some(truth) => Some(truth.seen),
            None => self.is_cut(end.batch).then_some(Seen::Failed),
        }
    }

    /// Whether a task, and every task that it forwards to, is sure to exist.
    pub(crate) fn surely(&self, task: TaskId) -> bool {
        let mut end = task;
        for _ in 0..FOLLOWED_MAX {
            let Some(Seen::Forwarded(to)) = self.truths.of.get(&end).map(|truth| truth.seen) else {
                return !self.never_comes(end);
            };
            if to == task || self.node(end).is_some_and(|node| !node.is_sure(to)) {
                return false;
            }
            end = to;
        }
        false
    }

    /// Checks an awaited outcome against the committed one. `by` names the receiver in the report.
    pub(crate) fn check_given(
        &self,
        of: Awaited,
        outcome: &Bytes,
        sure: bool,
        by: &str,
    ) -> Result<Seen, Violation> {
        let wrong = |what: String| broken("a waiter must be given the committed outcome", what);
        let Some(given) = self::outcome(outcome) else {
            return Err(wrong(format!("{of:?} given to {by}: the outcome cannot be decoded")));
        };
        let there = self.resolve(of);
        let possible = match &given.cause {
            Some(Cause::Cycle { .. }) => self.truths.wild,
            Some(Cause::Expired { .. } | Cause::ResultLost { .. })
                if !sure || !self.surely(of.task) =>
            {
                true
            }
            Some(Cause::Expired { .. })
                if self.end_of(of.task).is_some_and(|end| self.was_never_there(end.batch)) =>
            {
                true
            }
            Some(Cause::ResultLost { .. }) if self.may_be_lost(of.task) => true,
            None if matches!(there, Some(Seen::Value(_))) => self
                .end_of(of.task)
                .is_some_and(|end| self.versions(end).any(|it| it.seen == given.seen)),
            _ => there == Some(given.seen),
        };
        if !possible {
            return Err(wrong(format!("{of:?} given to {by}: got {given:?}, expected {there:?}")));
        }
        Ok(given.seen)
    }

    /// Checks a segment of a child batch's outcomes against the committed ones.
    pub(crate) fn check_outcome_segment(
        &self,
        given: &OutcomeReply,
        by: &str,
    ) -> Result<Seen, Violation> {
        let OutcomeReply { awaited, first_task_index, outcome } = given;
        let wrong =
            |what: String| broken("a delivered segment must match the committed outcomes", what);
        let Ok(rows) = Segment::parse(outcome.bytes.clone()) else {
            return Err(wrong(format!("{awaited:?} given to {by}: the segment cannot be parsed")));
        };
        if *first_task_index >= SEGMENT_IDS_START {
            // No outcomes will come: the batch was stopped, is forgotten, or waits for the asking
            // task.
            let given = self::outcome(&outcome.bytes).and_then(|given| given.cause);
            let is_circle = self.truths.wild && matches!(given, Some(Cause::Cycle { .. }));
            return match is_circle || self.is_cut(awaited.task.batch) {
                true => Ok(Seen::Failed),
                false => Err(wrong(format!("{awaited:?} to {by}: {rows:?}"))),
            };
        }
        for row in 0..rows.task_count() {
            let task = TaskId { batch: awaited.task.batch, index: first_task_index + row };
            let decoded = rows.tag_and_value(row).and_then(|(tag, bytes)| read(tag, bytes));
            let is_possible = |given: &Truth| {
                self.versions(task).any(|it| it == given)
                    || given.cause.is_some() && self.may_be_lost(task)
            };
            if !decoded.as_ref().is_some_and(is_possible) {
                return Err(wrong(format!(
                    "{task} given to {by}: got {decoded:?}, expected {:?}",
                    self.truth(task)
                )));
            }
        }
        Ok(Seen::Value(0))
    }

    /// Checks that a starting task's dependencies have ended as it needs. The exception is the task
    /// before it in a chain, whose outcome is `handed`.
    pub(crate) fn check_start(
        &mut self,
        task: TaskId,
        execution: ExecutionId,
        handed: Option<&OutcomeReply>,
    ) -> Result<(), Violation> {
        let Some(node) = self.node(task) else { return Ok(()) };
        if let Some(handed) = handed {
            let made_of = outcome(&handed.outcome.bytes).and_then(|truth| truth.execution);
            self.truths.handed.insert(task);
            self.truths
                .made_of
                .extend(made_of.map(|before| (execution, (handed.awaited.task, before))));
        }
        if self.is_moot(task) {
            return Ok(());
        }
        let before = handed.map(|handed| handed.awaited.task);
        let waits = |named: &&Named| named.need.delays_start() && Some(named.on) != before;
        for named in node.names.iter().filter(waits) {
            let seen = self.resolve(Awaited { task: named.on, follow: true });
            let ready = matches!(
                (named.need, seen),
                (_, Some(Seen::Value(_)))
                    | (DependencyKind::ValueOrErr, Some(Seen::Err(_)))
                    | (DependencyKind::Completion, Some(_))
            );
            if !ready {
                let what = format!("{task} with {named:?}: {seen:?}");
                return Err(broken("a task must not start before its dependencies are met", what));
            }
        }
        Ok(())
    }

    /// Whether a task may fail with `DependencyFailed` and this `root`.
    pub(crate) fn depends_on_failed(&self, node: &Node, root: TaskId) -> bool {
        node.names.iter().filter(|named| named.need.takes_value()).any(|named| {
            let end = self.end_of(named.on);
            let failed = match self.resolve(Awaited { task: named.on, follow: true }) {
                Some(Seen::Failed) => true,
                Some(Seen::Err(_)) => named.need == DependencyKind::Value,
                _ => false,
            };
            let cause = end.and_then(|end| self.truths.of.get(&end)?.cause.as_ref());
            let from_there = match cause {
                Some(Cause::DependencyFailed { root: theirs, .. }) => *theirs == root,
                _ => end.is_none_or(|end| end == root),
            };
            failed && from_there
        })
    }

    /// Checks at the end that each value follows from the committed outcomes. Returns the number of
    /// values.
    pub(crate) fn check_values(&self) -> Result<u64, Violation> {
        let mut values = 0;
        for (task, truth) in &self.truths.of {
            let Some(node) = self.node(*task) else { continue };
            if let Seen::Forwarded(to) = truth.seen
                && self.merge_target(*task) == *task
                && node.forward.map(|whom| node.task_of(*task, whom)) != Some(to)
            {
                let what = format!("{task} to {to}");
                return Err(broken(
                    "a task must be forwarded to the execution that it returned",
                    what,
                ));
            }
            let (Seen::Value(value) | Seen::Err(value)) = truth.seen else { continue };
            // In a cycle, or if a named task was gone, the task saw something other than the
            // committed outcome.
            let mut gone = self.truths.wild || node.names.iter().any(|named| !named.sure);
            let expected = node.value(*task, &mut |of| {
                gone |= !self.surely(of.task) || self.may_be_lost(of.task);
                // `check_agreement` covers the readers of values that have changed.
                gone |= self.end_of(of.task).is_some_and(|end| self.versions(end).count() > 1);
                self.resolve(of)
            });
            let noise = truth.execution.map_or(0, |execution| node.noise(execution));
            if !gone && expected != Some(value ^ noise) {
                let what = format!("{task}: got {value:016x}, expected {expected:016x?}");
                return Err(broken("every value must equal that of a serial evaluation", what));
            }
            values += 1;
        }
        Ok(values)
    }

    /// Checks that a stopped child batch was no longer wanted by its parent.
    pub(crate) fn check_unwanted(&self, child: BatchId, parent: TaskId) -> Result<(), Violation> {
        let wrong = |what: String| {
            let what = format!("{child} of {parent}: {what}");
            Err(broken("a child call must not be cancelled while its parent wants it", what))
        };
        match self.truths.of.get(&parent) {
            _ if self.is_of_cancelled_job(child) => Ok(()),
            None if self.is_cut(parent.batch) => Ok(()),
            None => wrong("its parent has not ended".into()),
            Some(Truth {
                cause: Some(Cause::Cancelled { .. } | Cause::DeadlinePassed { .. }),
                ..
            }) => Ok(()),
            // An attempt that lacked its input never started, so it has made no calls.
            Some(Truth { cause: Some(Cause::DependencyFailed { root, .. }), .. })
                if self.may_be_lacking(*root) =>
            {
                Ok(())
            }
            Some(truth) => {
                let by = truth.execution.and_then(|execution| self.attempt_of(execution));
                let claimed = |by: AttemptId| self.claims.contains(&(by, child));
                // If the outcome names no execution, the oracle cannot tell which attempt's calls
                // count.
                if by.is_none_or(claimed) { wrong(format!("{truth:?} by {by:?}")) } else { Ok(()) }
            }
        }
    }
}
