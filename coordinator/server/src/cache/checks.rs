//! The tasks whose stored results wait for an executor to [check](allhands_common::reads) them.
//!
//! This is soft state. A new leader looks the tasks up again, and has them checked again.

use std::collections::BTreeMap;

use allhands_common::hash_map::HashMap;
use allhands_common::id::BatchId;
use allhands_common::range::TaskRange;
use allhands_common::reads::{Check, RECORD_BYTES_MAX, Reads};
use allhands_common::segment::{ARITY_MAX, Segment, SegmentBuilder};
use bytes::Bytes;

/// The records in one order may take this much, so that its message stays within its limit.
pub(crate) const ORDER_RECORD_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;

#[derive(Debug, Default)]
pub(crate) struct Checks(HashMap<BatchId, BTreeMap<u32, PendingCheck>>);

#[derive(Debug)]
struct PendingCheck {
    record: Bytes,
    /// A task that has its record is looked up again only if it has found nothing changed.
    is_sent: bool,
}

/// Which results a lookup may serve although they have a record.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    /// Whoever has made the calls checks their results.
    pub(crate) by_caller: bool,
    /// The digest of the variables that the calls are given.
    pub(crate) variables: Option<[u8; 16]>,
    /// The records that tasks have found to hold.
    pub(crate) records: BTreeMap<u32, Bytes>,
}

impl Checked {
    pub(super) fn covers(&self, index: u32, reads: Reads<'_>) -> bool {
        self.by_caller
            || reads.variables.is_some() && reads.variables == self.variables
            || self.records.get(&index).is_some_and(|record| record == reads.record)
    }
}

impl Checks {
    /// Notes that the task `index` must check `record`.
    pub(crate) fn add(&mut self, batch: BatchId, index: u32, record: Bytes) {
        self.0.entry(batch).or_default().insert(index, PendingCheck { record, is_sent: false });
    }

    /// The records that the tasks in `range` have found to hold, now that they are looked up again.
    pub(crate) fn passed(&self, batch: BatchId, range: TaskRange) -> BTreeMap<u32, Bytes> {
        let checks = self.0.get(&batch).into_iter().flat_map(|it| it.range(range.start..range.end));
        let passed = checks.filter(|(_, check)| check.is_sent);
        passed.map(|(index, check)| (*index, check.record.clone())).collect()
    }

    pub(crate) fn remove(&mut self, batch: BatchId, range: TaskRange) {
        let Some(checks) = self.0.get_mut(&batch) else { return };
        checks.extract_if(range.start..range.end, |_, _| true).for_each(drop);

        if checks.is_empty() {
            self.0.remove(&batch);
        }
    }

    pub(crate) fn forget_batch(&mut self, batch: &BatchId) {
        self.0.remove(batch);
    }

    /// Adds their records to the `arguments` of the tasks from `first` on, as far as `room_bytes`
    /// lasts.
    pub(crate) fn attach(
        &mut self,
        batch: BatchId,
        first: u32,
        arguments: Bytes,
        room_bytes: &mut usize,
    ) -> Bytes {
        let Some(checks) = self.0.get_mut(&batch) else { return arguments };
        // The worker refuses damaged arguments.
        let Ok(segment) = Segment::parse(arguments.clone()) else { return arguments };

        let mut builder = SegmentBuilder::new(segment.codec());
        for row in 0..segment.task_count() {
            let mut strings = [&[][..]; ARITY_MAX];
            let Some((tag, arity @ 1..)) = segment.row(row, &mut strings) else { return arguments };

            let with_check;
            if let Some(pending) = checks.get_mut(&(first + row)) {
                pending.is_sent = pending.record.len() <= *room_bytes;
                let check =
                    if pending.is_sent { Check::Record(&pending.record) } else { Check::Postponed };

                *room_bytes = room_bytes.saturating_sub(check.as_bytes().len());
                with_check = [strings[arity - 1], check.as_bytes()].concat();
                strings[arity - 1] = &with_check;
            }
            builder.push(tag, strings[..arity].iter().copied());
        }
        builder.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_record_that_was_sent_counts_as_checked() {
        let batch = BatchId::default();
        let mut checks = Checks::default();
        checks.add(batch, 11, Bytes::from_static(b"first"));
        checks.add(batch, 12, Bytes::from_static(b"second"));
        assert!(checks.passed(batch, TaskRange::new(10, 13)).is_empty());

        let arguments = SegmentBuilder::repeated(0, 0, &[b"argument", &[7; 32]], 3);
        let sent = Segment::parse(checks.attach(batch, 10, arguments, &mut 8)).unwrap();
        let check_of = |row| {
            let mut strings = [&[][..]; 2];
            sent.row(row, &mut strings);
            Check::of_key_string(strings[1])
        };

        let expected = [None, Some(Check::Record(b"first")), Some(Check::Postponed)];
        assert_eq!([0, 1, 2].map(check_of), expected);
        assert_eq!(Vec::from_iter(checks.passed(batch, TaskRange::new(10, 13)).into_keys()), [11]);
    }
}
