//! Large results that stay on workers until the client fetches them. Their bytes are counted, so
//! that a batch pauses before the stores fill up. Workers are told when results have been fetched.
//!
//! The count is soft state. It starts with the first fetch, restarts under a new leader, and is
//! dropped with the batch.

use allhands_common::blob::BlobRef;
use allhands_common::limit::UNFETCHED_BYTES_MAX;
use allhands_common::range::TaskRange;
use allhands_common::segment::{STORED, Segment};
use allhands_common::sorted::SortedMap;

/// The sizes of a batch's unfetched results, by task.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct UnfetchedResults {
    /// Counting starts only when the client reports its first fetch. Otherwise a client that
    /// fetches results lazily would pause its batch for ever.
    is_counting: bool,
    bytes_by_task: SortedMap<u32, u64>,
    total_bytes: u64,
}

impl UnfetchedResults {
    /// Whether the batch should pause.
    pub(in crate::dispatch) const fn is_full(&self) -> bool {
        self.total_bytes > UNFETCHED_BYTES_MAX
    }

    pub(in crate::dispatch) fn is_empty(&self) -> bool {
        self.bytes_by_task.is_empty()
    }

    pub(in crate::dispatch) const fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Adds the large results of the tasks in `range`.
    pub(in crate::dispatch) fn add(&mut self, range: TaskRange, outcomes: &Segment) {
        if !self.is_counting {
            return;
        }
        for (_, rows) in outcomes.tag_ranges().filter(|(tag, _)| *tag == STORED) {
            for row in rows.start..rows.end {
                let named =
                    outcomes.tag_and_value(row).and_then(|(_, string)| BlobRef::from_bytes(string));
                let bytes = named.map_or(0, |named| named.bytes);
                // If two attempts report a task, the client gets only one result.
                let before = self.bytes_by_task.insert(range.start + row, bytes).unwrap_or(0);
                self.total_bytes = (self.total_bytes - before).saturating_add(bytes);
            }
        }
    }

    pub(in crate::dispatch) fn remove_fetched(&mut self, tasks: &[TaskRange]) {
        self.is_counting = true;
        for range in tasks {
            for (_, bytes) in self.bytes_by_task.extract_if(range.start..range.end, |_, _| true) {
                self.total_bytes = self.total_bytes.saturating_sub(bytes);
            }
        }
    }
}
