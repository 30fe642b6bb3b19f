//! Cuts the calls that a task makes into groups, each of which is sent together.
//!
//! A task that runs again must make the same batches, or their work would be done twice. So groups
//! depend only on the count of calls, never on time or on a full window as in a program. Early
//! groups are small, so that they start soon. Later ones are larger, so that they cost less.

use allhands_common::limit::SEGMENT_TASKS_MAX;

use super::Options;

/// The size of the first group. A smaller one is not worth a batch.
const FIRST_GROUP_SIZE: usize = 16;

/// The largest group when results are taken while calls are sent: a quarter of the calls in flight.
const STREAMED_GROUP_MAX: usize = 1024;

/// The boundaries between the groups of a task's calls.
#[derive(Debug, Clone, Copy)]
pub(super) struct Groups {
    /// The total count of calls at which the open group is complete.
    pub(super) end: usize,
    /// The size of the open group. 0 if calls are not grouped.
    pub(super) size: usize,
    /// The size of the largest group. Each size is rounded up to a multiple of `multiple_of`.
    max_size: usize,
    multiple_of: usize,
}

impl Groups {
    /// No groups, for a program: the session decides when to send.
    pub(super) const NONE: Self = Self { end: usize::MAX, size: 0, max_size: 0, multiple_of: 1 };

    /// With `hold`, no results are taken before the end.
    pub(super) fn new(options: &Options, hold: bool) -> Self {
        let max_size = match options.pre_dispatch {
            Some(tasks) => (tasks / 4).max(1),
            None if hold => SEGMENT_TASKS_MAX as usize,
            None => STREAMED_GROUP_MAX,
        };
        let multiple_of = options.call_options.batch_size.map_or(1, |tasks| tasks as usize);
        let size = FIRST_GROUP_SIZE.min(max_size).next_multiple_of(multiple_of);
        Self { end: size, size, max_size, multiple_of }
    }

    /// Starts the next group.
    pub(super) fn next(&mut self) {
        self.size = (self.end / 2)
            .clamp(FIRST_GROUP_SIZE.min(self.max_size), self.max_size)
            .next_multiple_of(self.multiple_of);
        self.end += self.size;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Parallel;

    fn ends(parallel: &Parallel, hold: bool) -> Vec<usize> {
        let mut groups = Groups::new(&parallel.options, hold);
        let mut next = || {
            let end = groups.end;
            groups.next();
            end
        };
        (0..8).map(|_| next()).collect()
    }

    #[test]
    fn parallel_sends_calls_in_groups_that_grow_up_to_a_maximum_size() {
        assert_eq!(ends(&Parallel::new(), true), [16, 32, 48, 72, 108, 162, 243, 364]);
        let mut groups = Groups::new(&Parallel::new().options, false);
        for _ in 0..100 {
            groups.next();
        }
        assert_eq!(groups.size, STREAMED_GROUP_MAX);
        assert_eq!(ends(&Parallel::new().pre_dispatch(2), true), [1, 2, 3, 4, 5, 6, 7, 8]);
        let whole = Parallel::new().batch_size(10);
        assert!(ends(&whole, true).iter().all(|end| end % 10 == 0), "whole ranges");
    }
}
