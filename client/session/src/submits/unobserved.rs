//! Failed calls that the program never saw. They are reported when the session ends.

use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::id::TaskId;
use allhands_common::segment::{ERROR, Segment, is_value};

/// The maximum number of calls that are recorded in detail. Further ones are only counted.
const EXAMPLES_MAX: usize = 64;

/// Calls that failed after their last handle was dropped.
#[derive(Debug, Default, Clone)]
pub(crate) struct UnobservedFailures {
    /// The first few failed calls, each with a description of the call and its error.
    examples: Vec<(TaskId, String)>,
    omitted_count: usize,
}

impl UnobservedFailures {
    /// The number of calls, and the description of the first.
    pub(crate) fn count_and_first(&self) -> Option<(usize, &str)> {
        let (_, first) = self.examples.first()?;
        Some((self.examples.len() + self.omitted_count, first))
    }

    /// Records the outcome of `task`, in `row` of `segment`, if it is a failure.
    pub(super) fn record(&mut self, task: TaskId, segment: &Segment, row: u32) {
        let Some((tag, bytes)) = segment.tag_and_value(row).filter(|(tag, _)| !is_value(*tag))
        else {
            return;
        };
        let (call, error) = segment
            .failure_description(row)
            .and_then(|description| description.split_once('\n'))
            .unwrap_or_else(|| (segment.failure_description(row).unwrap_or("a call"), ""));
        let why = match (tag, codec::decode::<Failed>(bytes).map(|failed| failed.cause)) {
            // The call was cancelled on purpose, or another call is at fault.
            (ERROR, Ok(Cause::Cancelled { .. } | Cause::DependencyFailed { .. })) => return,
            (ERROR, Ok(cause)) => cause.to_string(),
            _ => format!("returned Err({error})"),
        };
        self.add((task, format!("{call}: {why}")));
    }

    fn add(&mut self, call: (TaskId, String)) {
        match self.examples.len() < EXAMPLES_MAX {
            true => self.examples.push(call),
            false => self.omitted_count += 1,
        }
    }

    pub(super) fn add_all(&mut self, others: Self) {
        self.omitted_count += others.omitted_count;
        for call in others.examples {
            self.add(call);
        }
    }

    /// Removes the failed tasks `roots` from the list, because the program learns of their failures
    /// through a dependent call that failed too.
    pub(super) fn mark_observed(&mut self, roots: &[TaskId]) {
        if !roots.is_empty() {
            self.examples.retain(|(task, _)| !roots.contains(task));
        }
    }
}

/// The root cause of a `DependencyFailed` outcome. Returns `None` for any other outcome.
pub(super) fn root_cause(tag: u16, bytes: &[u8]) -> Option<TaskId> {
    match codec::decode::<Failed>(bytes).ok().filter(|_| tag == ERROR)?.cause {
        Cause::DependencyFailed { root, .. } => Some(root),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::BatchId;
    use allhands_common::segment::{DONE, FAILED, SegmentBuilder};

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
        for row in 0..4 {
            unobserved.record(task(row), &segment, row);
        }
        assert_eq!(unobserved.count_and_first(), Some((2, "f(2): returned Err(no such page)")));
        unobserved.mark_observed(&[task(2)]);
        assert_eq!(unobserved.count_and_first().unwrap().0, 1, "a call that needed it has said so");
    }
}
