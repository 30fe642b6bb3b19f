//! Jobs, batches and tasks, in every form in which a command prints them.

use std::str::FromStr;

use allhands_common::id::{BatchId, JobId};
use allhands_common::range::TaskRange;
use allhands_common::wire::admin::BatchPrefix;

/// A batch: 32 hexadecimal digits, or the first 8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Batch {
    Full(BatchId),
    Prefix(BatchPrefix),
}

/// `BATCH`, `BATCH:INDEX` or `BATCH:START..KILL_SIGNAL`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tasks {
    pub(crate) batch: Batch,
    /// The selected tasks, at least one. `None` selects the whole batch.
    pub(crate) range: Option<TaskRange>,
}

/// What can be cancelled. A number is a job, even if it has 8 digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Job(JobId),
    Tasks(Tasks),
}

fn batch(text: &str) -> Option<Batch> {
    if text.len() == 2 * size_of::<BatchPrefix>() {
        let BatchId(bytes) = format!("{text:0<32}").parse().ok()?;
        return Some(Batch::Prefix(*bytes.first_chunk()?));
    }
    text.parse().ok().map(Batch::Full)
}

fn range(text: &str) -> Option<TaskRange> {
    let range = match text.split_once("..") {
        Some((start, end)) => TaskRange::new(start.parse().ok()?, end.parse().ok()?),
        None => TaskRange::new(text.parse().ok()?, text.parse::<u32>().ok()?.checked_add(1)?),
    };
    (!range.is_empty()).then_some(range)
}

impl FromStr for Tasks {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || match text.split_once(':') {
            Some((id, tasks)) => Some(Self { batch: batch(id)?, range: Some(range(tasks)?) }),
            None => Some(Self { batch: batch(text)?, range: None }),
        };
        read().ok_or("expected BATCH:INDEX, as `allhands job` prints it; BATCH is a batch's id (32 hexadecimal digits, or the first 8)")
    }
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = "expected a job's number, a batch's id (32 hexadecimal digits, or the first 8), or tasks as BATCH:INDEX or BATCH:START..END";
        match (text.parse(), text.parse()) {
            (_, Ok(whole @ Tasks { batch: Batch::Full(_), .. })) => Ok(Self::Tasks(whole)),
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
        let whole = Batch::Full(BatchId([0x11; 16]));
        let short = Batch::Prefix([0xab, 0xcd, 1, 2]);
        let tasks = |batch, range| Ok(Target::Tasks(Tasks { batch, range }));
        assert_eq!("17".parse(), Ok(Target::Job(JobId(17))));
        assert_eq!("12345678".parse(), Ok(Target::Job(JobId(12_345_678))));
        assert_eq!("11".repeat(16).parse(), tasks(whole, None));
        assert_eq!("abcd0102:7".parse(), tasks(short, Some(TaskRange::new(7, 8))));
        assert_eq!("abcd0102:0..8".parse(), tasks(short, Some(TaskRange::new(0, 8))));
        for wrong in
            ["x", "abcd01:7", "abcd0102:", "abcd0102:8..8", "abcd0102:4294967295", "äbcd010:1"]
        {
            assert!(wrong.parse::<Target>().is_err(), "{wrong}");
        }
    }
}
