//! How many bytes each entry of the log has, so that reads, snapshots and purges are bounded by
//! bytes.
//!
//! The sizes take four bytes per entry, and are only in RAM. They are loaded when the log is
//! opened, and updated by every write.

use std::collections::VecDeque;

/// The sizes of consecutive log entries, starting at `first_index`.
#[derive(Debug, Default)]
pub(crate) struct EntrySizes {
    first_index: u64,
    sizes: VecDeque<u32>,
}

impl EntrySizes {
    /// Records an entry's size. If `index` leaves a gap, as after a snapshot was installed, all
    /// sizes are dropped first. If it overwrites an entry, the sizes from `index` on are dropped.
    pub(crate) fn append(&mut self, index: u64, bytes: u64) {
        if index != self.next_index() {
            if index > self.next_index() || index < self.first_index {
                self.sizes.clear();
                self.first_index = index;
            } else {
                self.truncate(index);
            }
        }
        self.sizes.push_back(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Forgets entry `index` and all after it.
    pub(crate) fn truncate(&mut self, index: u64) {
        self.sizes.truncate(
            usize::try_from(index.saturating_sub(self.first_index)).unwrap_or(usize::MAX),
        );
    }

    /// Forgets all entries up to and including `index`.
    pub(crate) fn purge(&mut self, index: u64) {
        while self.first_index <= index && self.sizes.pop_front().is_some() {
            self.first_index += 1;
        }
        self.first_index = self.first_index.max(index.saturating_add(1));
    }

    /// The total size of the entries `start..end` that are still in the log.
    pub(crate) fn bytes_between(&self, start: u64, end: u64) -> u64 {
        self.range(start, end).map(|(_, bytes)| bytes).sum()
    }

    /// The exclusive end of the longest prefix of `start..end` that fits into `budget` bytes. The
    /// prefix has at least one entry.
    pub(crate) fn end_within_budget(&self, start: u64, end: u64, budget: u64) -> u64 {
        let mut total = 0;
        for (index, bytes) in self.range(start, end) {
            total += bytes;
            if total > budget {
                return index.max(start + 1);
            }
        }
        end
    }

    fn next_index(&self) -> u64 {
        self.first_index + self.sizes.len() as u64
    }

    fn range(&self, start: u64, end: u64) -> impl DoubleEndedIterator<Item = (u64, u64)> + '_ {
        let slot = |index: u64| {
            (index.clamp(self.first_index, self.next_index()) - self.first_index) as usize
        };
        let from = slot(start);
        let to = slot(end).max(slot(start));
        self.sizes
            .range(from..to)
            .enumerate()
            .map(move |(at, bytes)| (self.first_index + (from + at) as u64, u64::from(*bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(first: u64, bytes: &[u64]) -> EntrySizes {
        let mut sizes = EntrySizes::default();
        sizes.purge(first - 1);
        for (at, bytes) in bytes.iter().enumerate() {
            sizes.append(first + at as u64, *bytes);
        }
        sizes
    }

    #[test]
    fn batch_of_log_entries_respects_the_byte_limit_but_has_at_least_one_entry() {
        let sizes = of(5, &[10, 10, 10, 100]);
        assert_eq!(sizes.end_within_budget(5, 9, 20), 7);
        assert_eq!(sizes.end_within_budget(8, 9, 20), 9);
        assert_eq!(sizes.end_within_budget(5, 9, 1000), 9);
        assert_eq!(sizes.bytes_between(6, 8), 20);
    }

    #[test]
    fn byte_count_of_the_raft_log_stays_correct_after_truncation_and_purge() {
        let mut sizes = of(5, &[1, 2, 3, 4]);
        sizes.truncate(7);
        assert_eq!(sizes.bytes_between(0, 100), 3);
        sizes.purge(5);
        assert_eq!(sizes.bytes_between(0, 100), 2);
        sizes.append(20, 9);
        assert_eq!(sizes.bytes_between(0, 100), 9);
    }
}
