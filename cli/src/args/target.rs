//! Parses the ids of jobs, batches and tasks, in every form in which a command prints them.

use std::str::FromStr;

use allhands_common::id::{BatchId, JobId};
use allhands_common::range::TaskRange;
use allhands_common::wire::admin::BatchPrefix;

/// A batch's id as the user gave it: all 32 hexadecimal digits, or the first 8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchSelector {
    Full(BatchId),
    Prefix(BatchPrefix),
}

/// A selection of tasks, written as `BATCH`, `BATCH:INDEX` or `BATCH:START..END`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskSelector {
    pub(crate) batch: BatchSelector,
    /// The selected tasks, at least one. `None` selects the whole batch.
    pub(crate) range: Option<TaskRange>,
}

/// What `allhands cancel` cancels. A decimal number means a job, even if it has 8 digits like the
/// prefix of a batch's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CancelTarget {
    Job(JobId),
    Tasks(TaskSelector),
}

fn parse_batch(text: &str) -> Option<BatchSelector> {
    if text.len() == 2 * size_of::<BatchPrefix>() {
        let BatchId(bytes) = format!("{text:0<32}").parse().ok()?;
        return Some(BatchSelector::Prefix(*bytes.first_chunk()?));
    }
    text.parse().ok().map(BatchSelector::Full)
}

fn parse_range(text: &str) -> Option<TaskRange> {
    let range = match text.split_once("..") {
        Some((start, end)) => TaskRange::new(start.parse().ok()?, end.parse().ok()?),
        None => TaskRange::new(text.parse().ok()?, text.parse::<u32>().ok()?.checked_add(1)?),
    };
    (!range.is_empty()).then_some(range)
}

impl FromStr for TaskSelector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || match text.split_once(':') {
            Some((id, tasks)) => {
                Some(Self { batch: parse_batch(id)?, range: Some(parse_range(tasks)?) })
            }
            None => Some(Self { batch: parse_batch(text)?, range: None }),
        };
        read().ok_or("expected BATCH:INDEX, as `allhands job` prints it; BATCH is a batch's id (32 hexadecimal digits, or the first 8)")
    }
}

impl FromStr for CancelTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = "expected a job's number, a batch's id (32 hexadecimal digits, or the first 8), or tasks as BATCH:INDEX or BATCH:START..END";
        match (text.parse(), text.parse()) {
            (_, Ok(whole @ TaskSelector { batch: BatchSelector::Full(_), .. })) => {
                Ok(Self::Tasks(whole))
            }
            (Ok(job), _) => Ok(Self::Job(job)),
            (Err(_), tasks) => tasks.map(Self::Tasks).map_err(|_| wrong),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_and_task_ids_parse_in_every_form_that_is_printed() {
        let whole = BatchSelector::Full(BatchId([0x11; 16]));
        let short = BatchSelector::Prefix([0xab, 0xcd, 1, 2]);
        let tasks = |batch, range| Ok(CancelTarget::Tasks(TaskSelector { batch, range }));
        assert_eq!("17".parse(), Ok(CancelTarget::Job(JobId(17))));
        assert_eq!("12345678".parse(), Ok(CancelTarget::Job(JobId(12_345_678))));
        assert_eq!("11".repeat(16).parse(), tasks(whole, None));
        assert_eq!("abcd0102:7".parse(), tasks(short, Some(TaskRange::new(7, 8))));
        assert_eq!("abcd0102:0..8".parse(), tasks(short, Some(TaskRange::new(0, 8))));
        for wrong in
            ["x", "abcd01:7", "abcd0102:", "abcd0102:8..8", "abcd0102:4294967295", "äbcd010:1"]
        {
            assert!(wrong.parse::<CancelTarget>().is_err(), "{wrong}");
        }
    }
}
