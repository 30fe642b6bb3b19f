//! The program's part of the lineage of executions: arguments that bypassed the log, and the arrays
//! and blobs that arguments refer to. They stay until the coordinators have dropped the rest.
//!
//! Beyond the limits, the oldest arguments are dropped, and the cluster copies their values
//! instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use allhands_calls::arrays::mapping::{Mapping, StoredBlob};
use allhands_calls::keep_alive::KeepAlive;
use allhands_common::id::TaskId;
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

use crate::lineage::LINEAGE_BYTES_MAX;

/// The most bytes of blobs that only lineage keeps alive.
const BLOB_BYTES_MAX: u64 = 256 << 20;

/// What a small blob counts as, because the number of a session's blobs is limited too.
const BLOB_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct RetainedArguments {
    by_task: BTreeMap<TaskId, Arguments>,
    by_age: SortedMap<u64, TaskId>,
    /// Each blob by its address, with the number of references to it. Holding it only once shows
    /// whether the program holds it too.
    blobs: SortedMap<usize, (KeepAlive, usize)>,
    row_bytes: usize,
    /// The size of the blobs that were added since the limits were last enforced.
    new_blob_bytes: u64,
}

#[derive(Debug, Default)]
struct Arguments {
    age: u64,
    /// A segment of one row. Empty if the log has the arguments.
    row: Bytes,
    blobs: Vec<usize>,
}

fn blob_bytes(blob: &KeepAlive) -> u64 {
    let array =
        blob.downcast_ref::<Mapping>().filter(|it| !it.is_in_place()).map(Mapping::mapped_len);
    let argument = blob.downcast_ref::<StoredBlob>().map(|it| it.blob_ref().bytes);
    array.or(argument).unwrap_or(0).max(BLOB_BYTES_MIN)
}

/// The bytes that dropping `blob` would free.
fn exclusive_bytes(blob: &KeepAlive) -> u64 {
    if Arc::strong_count(blob) == 1 { blob_bytes(blob) } else { 0 }
}

impl RetainedArguments {
    fn entry(&mut self, task: TaskId) -> &mut Arguments {
        self.by_task.entry(task).or_insert_with(|| {
            let age = self.by_age.last_key_value().map_or(0, |(age, _)| age + 1);
            self.by_age.insert(age, task);
            Arguments { age, ..Arguments::default() }
        })
    }

    pub(crate) fn add_row(&mut self, task: TaskId, row: Bytes) {
        self.row_bytes += row.len();
        let replaced = std::mem::replace(&mut self.entry(task).row, row);
        self.row_bytes -= replaced.len();
    }

    pub(crate) fn add_blobs(&mut self, task: TaskId, blobs: Vec<KeepAlive>) {
        for blob in blobs {
            let address = Arc::as_ptr(&blob).addr();
            self.entry(task).blobs.push(address);
            let (_, references) = self.blobs.entry(address).or_insert_with(|| {
                self.new_blob_bytes += blob_bytes(&blob);
                (blob, 0)
            });
            *references += 1;
        }
    }

    pub(crate) fn row(&self, task: TaskId) -> Bytes {
        self.by_task.get(&task).map(|arguments| arguments.row.clone()).unwrap_or_default()
    }

    pub(crate) fn tasks(&self) -> impl ExactSizeIterator<Item = TaskId> {
        self.by_task.keys().copied()
    }

    /// Drops the arguments of a task. Returns how many bytes of blobs that frees.
    pub(crate) fn remove(&mut self, task: TaskId) -> u64 {
        let Some(Arguments { age, row, blobs }) = self.by_task.remove(&task) else { return 0 };
        self.by_age.remove(&age);
        self.row_bytes -= row.len();
        let mut freed = 0;
        for address in blobs {
            match self.blobs.remove(&address) {
                Some((blob, 1)) => freed += exclusive_bytes(&blob),
                Some((blob, references)) => _ = self.blobs.insert(address, (blob, references - 1)),
                None => {}
            }
        }
        freed
    }

    /// Whether so much was added that [`Self::enforce_limits`] must not wait.
    pub(crate) const fn has_grown(&self) -> bool {
        self.row_bytes > LINEAGE_BYTES_MAX || self.new_blob_bytes > BLOB_BYTES_MAX / 4
    }

    /// Drops the oldest arguments that exceed the limits, and returns their tasks.
    pub(crate) fn enforce_limits(&mut self) -> Vec<TaskId> {
        self.new_blob_bytes = 0;
        let mut blob_bytes: u64 = self.blobs.values().map(|(blob, _)| exclusive_bytes(blob)).sum();
        // Leaving some room keeps the next task from exceeding the limit again.
        let row_bytes_max = LINEAGE_BYTES_MAX / 8 * 7;
        let mut dropped = Vec::new();
        let mut next_age = 0;
        while (self.row_bytes > row_bytes_max || blob_bytes > BLOB_BYTES_MAX)
            && let Some((&age, &task)) = self.by_age.range(next_age..).next()
        {
            next_age = age + 1;
            let Arguments { row, blobs, .. } = &self.by_task[&task];
            let frees_blob =
                || blobs.iter().any(|address| exclusive_bytes(&self.blobs[address].0) > 0);
            if self.row_bytes > row_bytes_max && !row.is_empty()
                || blob_bytes > BLOB_BYTES_MAX && frees_blob()
            {
                blob_bytes = blob_bytes.saturating_sub(self.remove(task));
                dropped.push(task);
            }
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::BatchId;

    use super::*;

    fn task(index: u32) -> TaskId {
        TaskId { batch: BatchId([1; _]), index }
    }

    #[test]
    fn oldest_rows_are_dropped_beyond_the_limit() {
        let mut retained = RetainedArguments::default();
        let row = Bytes::from(vec![0; LINEAGE_BYTES_MAX / 8]);
        for index in (0..9).rev() {
            retained.add_row(task(index), row.clone());
        }
        assert!(retained.has_grown());
        assert_eq!(retained.enforce_limits(), [task(8), task(7)]);
        assert_eq!(retained.row(task(6)).len(), row.len());
    }

    #[test]
    fn blobs_count_only_after_the_program_has_dropped_them() {
        let mut retained = RetainedArguments::default();
        let held: Vec<_> =
            (0..=BLOB_BYTES_MAX / BLOB_BYTES_MIN).map(|n| Arc::new(n) as KeepAlive).collect();
        for (index, blob) in (0..).zip(&held) {
            retained.add_blobs(task(index), vec![Arc::clone(blob)]);
        }
        assert_eq!(retained.enforce_limits(), []);
        drop(held);
        assert_eq!(retained.enforce_limits(), [task(0)]);
    }
}
