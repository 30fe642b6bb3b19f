//! Failed calls that the program never saw. They are reported when the session ends.
//!
//! A task's own failure counts unless it is excused. That of a dependency counts
//! once, however many calls it has made fail. A *fault*, which is a failure that allhands itself
//! has caused, counts until the program reads it. If it has kept a task's work from the program,
//! the program then fails in any language.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::error_of_end;
use allhands_common::batch_end::BatchEnd;
use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::{BatchId, TaskId};
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, FAILED, Segment};
use allhands_common::sorted::SortedMap;

/// The maximum number of calls that are described. Of further ones, only the id is kept.
const EXAMPLES_MAX: usize = 64;

/// How many failures that were read are remembered, for dependent calls that fail later.
const READ_FAILURES_MAX: usize = 1 << 16;

/// The maximum number of entries for unread faults. Further faults are not counted.
const FAULTS_MAX: usize = 10_000;

/// The task index under which the faults of a whole batch are recorded.
const WHOLE_BATCH: u32 = u32::MAX;

#[derive(Debug, Default, Clone)]
pub struct UnobservedFailures {
    /// The calls that have failed first, and so may have made others fail.
    unread: BTreeSet<TaskId>,
    /// A few of them, each with a description of the call and its error.
    examples: Vec<(TaskId, String)>,
    /// Those that were read or cancelled.
    read: BTreeSet<TaskId>,
    faults: SortedMap<TaskId, Faults>,
}

/// The faults of one call, or of one batch.
#[derive(Debug, Clone)]
struct Faults {
    count: usize,
    first: String,
    is_read: ReadFlag,
    /// Whether a task was refused, or its files could not be applied.
    is_fatal: bool,
}

/// Set when the caller of a `Parallel` has read any of its failures, and so knows that it has
/// failed.
pub type ReadFlag = Arc<AtomicBool>;

impl UnobservedFailures {
    /// The number of calls, and the description of the first.
    pub fn count_and_first(&self) -> Option<(usize, String)> {
        let faults = self.faults.values().filter(|it| !it.is_read.load(Ordering::Relaxed));
        let count = faults.clone().map(|it| it.count).sum::<usize>() + self.unread.len();

        let examples = self.examples.iter().map(|(_, text)| text);
        let described = faults.map(|it| &it.first).chain(examples).next().cloned();
        Some((count, described.or_else(|| Some(format!("task {}", self.unread.first()?)))?))
    }

    /// The line that tells the user of these failures, if there are any.
    pub fn summary(&self) -> Option<String> {
        let (calls, first) = self.count_and_first()?;
        let first = self.fatal_fault().unwrap_or(&first);
        Some(format!("calls that failed and were never awaited: {calls}; the first: {first}"))
    }

    /// The description of an unread fault for which the program must fail.
    pub fn fatal_fault(&self) -> Option<&str> {
        let mut unread = self.faults.values().filter(|it| !it.is_read.load(Ordering::Relaxed));
        unread.find(|it| it.is_fatal).map(|it| &*it.first)
    }

    /// Records the faults in `segment`, whose first row is the task `first`. `flag_of` takes a
    /// task's index, and returns `None` if the program has cancelled that task.
    pub fn record_faults(
        &mut self,
        first: TaskId,
        segment: &Segment,
        flag_of: impl Fn(u32) -> Option<ReadFlag>,
        report_at_exit: fn(),
    ) {
        if self.faults.len() >= FAULTS_MAX {
            self.faults.retain(|_, it| !it.is_read.load(Ordering::Relaxed));
        }
        let errors = segment.tag_ranges().filter(|(tag, _)| *tag == ERROR);
        for row in errors.flat_map(|(_, rows)| rows.start..rows.end) {
            let failed = segment.tag_and_value(row).and_then(|(_, it)| codec::decode(it).ok());
            let Some(Failed { cause, .. }) = failed.filter(|it: &Failed| is_fault(&it.cause))
            else {
                continue;
            };
            let call = segment.failure_description(row).and_then(|it| it.lines().next());
            let text = format!("{}: {cause}", call.unwrap_or("a call"));
            let index = first.index + row;
            let Some(is_read) = flag_of(index) else { continue };
            let is_fatal = matches!(cause, Cause::Program { .. } | Cause::BadResult { .. });
            if is_fatal {
                report_at_exit();
            }
            self.add_faults(
                TaskId { index, ..first },
                Faults { count: 1, first: text, is_read, is_fatal },
            );
        }
    }

    /// Records that `batch` has ended without outcomes for `count` calls, if that is a fault.
    pub fn record_end(
        &mut self,
        batch: BatchId,
        count: usize,
        end: &BatchEnd,
        report_at_exit: fn(),
    ) {
        let why = match end {
            BatchEnd::Closed => None,
            BatchEnd::Complete { remaining_tasks_error: Some(Failed { cause, .. }) } => {
                is_fault(cause).then(|| cause.to_string())
            }
            end => error_of_end(end).map(|error| error.to_string()),
        };
        if let Some(first) = why.filter(|_| count > 0) {
            report_at_exit();
            let faults = Faults { count, first, is_read: Arc::default(), is_fatal: true };
            self.add_faults(TaskId { batch, index: WHOLE_BATCH }, faults);
        }
    }

    fn add_faults(&mut self, task: TaskId, new: Faults) {
        if self.faults.len() < FAULTS_MAX {
            self.faults.insert(task, new);
        }
    }

    /// Notes that the program has read the error of `task`.
    pub fn mark_read(&mut self, task: TaskId) {
        self.faults.remove(&task);
        self.faults.remove(&TaskId { index: WHOLE_BATCH, ..task });
        self.forget_for_good(task);
    }

    /// Forgets the own failure of `task`, until a call that needs it fails.
    pub fn forget(&mut self, task: TaskId) {
        if self.unread.remove(&task) {
            self.examples.retain(|(other, _)| *other != task);
        }
    }

    fn forget_for_good(&mut self, task: TaskId) {
        self.forget(task);
        if self.read.len() >= READ_FAILURES_MAX {
            self.read.pop_first();
        }
        self.read.insert(task);
    }

    /// Records the tasks' own failures in `segment`, whose first row is the task `first`.
    pub fn record(
        &mut self,
        first: TaskId,
        segment: &Segment,
        excused: &[TaskRange],
        report_at_exit: fn(),
    ) {
        let failures = segment.tag_ranges().filter(|(tag, _)| matches!(*tag, ERROR | FAILED));

        for row in failures.flat_map(|(_, rows)| rows.start..rows.end) {
            let task = TaskId { index: first.index + row, ..first };
            let error = segment.tag_and_value(row).filter(|(tag, _)| *tag == ERROR);
            let cause =
                error.and_then(|(_, it)| codec::decode::<Failed>(it).ok()).map(|it| it.cause);

            let root = match &cause {
                Some(Cause::Cancelled { .. }) => {
                    self.forget_for_good(task);
                    continue;
                }
                Some(Cause::DependencyFailed { root, .. }) => *root,
                Some(cause) if is_fault(cause) => continue,
                _ => task,
            };
            let is_excused = excused.iter().any(|range| range.contains(task.index));
            if is_excused || self.read.contains(&root) || self.faults.contains_key(&root) {
                continue;
            }

            report_at_exit();
            if self.unread.insert(root) && self.examples.len() < EXAMPLES_MAX {
                self.examples.push((root, describe(segment, row, cause)));
            }
        }
    }
}

/// The call in `row`, and its failure. Without a `cause`, its function has returned an error, or
/// has raised one.
fn describe(segment: &Segment, row: u32, cause: Option<Cause>) -> String {
    let description = segment.failure_description(row).unwrap_or("a call");
    let (call, error) = description.split_once('\n').unwrap_or((description, ""));
    match cause {
        Some(cause) => format!("{call}: {cause}"),
        None => format!("{call}: {error}"),
    }
}

/// Whether neither the task nor a limit of the program's has caused this failure.
const fn is_fault(cause: &Cause) -> bool {
    !cause.is_users()
        && !matches!(
            cause,
            Cause::ExecutorDied { .. }
                | Cause::QueueTimedOut { .. }
                | Cause::DeadlinePassed { .. }
                | Cause::Cancelled { .. }
                | Cause::DependencyFailed { .. }
        )
}

#[cfg(test)]
mod tests {
    use allhands_common::segment::{DONE, SegmentBuilder};

    use super::*;

    #[test]
    fn first_failure_that_nobody_awaited_is_reported_and_the_rest_counted() {
        let failed = |cause| {
            let mut bytes = Vec::new();
            let failed = Failed { cause, worker: None, attempt: None, tries: 1 };
            codec::encode(&failed, &mut bytes).unwrap();
            bytes
        };
        let cancelled = failed(Cause::Cancelled { reason: "so".into() });
        let timed_out = failed(Cause::TimedOut { limit_ms: 7 });
        let mut segment = SegmentBuilder::new(1);
        segment.push(DONE, [&b"fine"[..]].into_iter());
        segment.push(ERROR, [&cancelled[..], b"", b"f(1)"].into_iter());
        segment.push(FAILED, [&b"encoded"[..], b"", b"f(2)\nno such page"].into_iter());
        segment.push(ERROR, [&timed_out[..], b"", b"f(3)"].into_iter());
        let segment = Segment::parse(segment.finish()).unwrap();
        let task = |index| TaskId { batch: BatchId([7; 16]), index };
        let mut unobserved = UnobservedFailures::default();
        unobserved.record(task(0), &segment, &[], || ());
        let first = "f(2): no such page".to_owned();
        assert_eq!(unobserved.count_and_first(), Some((2, first)));
        unobserved.mark_read(task(2));
        assert_eq!(
            unobserved.count_and_first().unwrap().0,
            1,
            "a failure that was observed should no longer count"
        );
    }

    #[test]
    fn faults_are_reported_until_they_are_read() {
        let cause = Cause::BadResult { message: "a conflict".into() };
        let failed = Failed { cause, worker: None, attempt: None, tries: 1 };
        let segment = Segment::parse(failed.to_outcome()).unwrap();
        let task = |index| TaskId { batch: BatchId([7; 16]), index };
        let is_read = ReadFlag::default();
        let mut unobserved = UnobservedFailures::default();
        for index in 0..3 {
            unobserved.record_faults(task(index), &segment, |_| Some(Arc::clone(&is_read)), || ());
        }
        unobserved.mark_read(task(0));
        assert_eq!(unobserved.count_and_first().unwrap().0, 2);
        is_read.store(true, Ordering::Relaxed);
        assert_eq!(unobserved.count_and_first(), None);
    }
}
