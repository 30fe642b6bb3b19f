//! Maps a task's index in its part (one batch of a `Parallel` call) to its index in the whole call.
//! Usually a call has one part, and the indices are equal. Calls with their own policies go into
//! separate parts.

use std::ops::Range;

/// Contiguous tasks of a part that are contiguous in the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexRun {
    /// The first row, or the first task's index in the part.
    pub(crate) first: u32,
    pub(crate) tasks: u32,
    /// The first task's index in the call.
    pub(crate) index: usize,
}

impl IndexRun {
    /// Each row with its index in the call.
    pub(crate) fn rows(self) -> impl Iterator<Item = (u32, usize)> {
        (0..self.tasks).map(move |offset| (self.first + offset, self.index + offset as usize))
    }
}

/// The call indices of all tasks of a part.
#[derive(Debug, Default)]
pub(crate) struct Indices {
    runs: Vec<IndexRun>,
    tasks: u32,
}

impl Indices {
    /// How many tasks the part has.
    pub(crate) const fn tasks(&self) -> u32 {
        self.tasks
    }

    /// Appends a task that has `index` in the call.
    #[inline]
    pub(crate) fn push(&mut self, index: usize) {
        match self.runs.last_mut() {
            Some(run) if run.index + run.tasks as usize == index => run.tasks += 1,
            _ => self.runs.push(IndexRun { first: self.tasks, tasks: 1, index }),
        }
        self.tasks += 1;
    }

    /// The index in the call of the part's `task`.
    pub(crate) fn index(&self, task: u32) -> usize {
        let at = self.runs.partition_point(|run| run.first + run.tasks <= task);
        self.runs.get(at).map_or(0, |run| run.index + (task - run.first) as usize)
    }

    /// The runs for the part's tasks in `range`, with rows counted from `range.start`.
    pub(crate) fn rows(&self, range: Range<u32>) -> Vec<IndexRun> {
        let from = self.runs.partition_point(|run| run.first + run.tasks <= range.start);
        let inside = self.runs[from..].iter().take_while(|run| run.first < range.end);
        inside
            .map(|run| {
                let first = run.first.max(range.start);
                let end = (run.first + run.tasks).min(range.end);
                IndexRun {
                    first: first - range.start,
                    tasks: end - first,
                    index: run.index + (first - run.first) as usize,
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_index_within_a_batch_maps_back_to_its_position_in_the_input() {
        let mut indices = Indices::default();
        for index in [0, 1, 2, 7, 8, 20] {
            indices.push(index);
        }
        assert_eq!((indices.index(2), indices.index(3), indices.index(5)), (2, 7, 20));
        let rows = indices.rows(1..5);
        let flat: Vec<_> = rows.iter().flat_map(|run| run.rows()).collect();
        assert_eq!(flat, [(0, 1), (1, 2), (2, 7), (3, 8)]);
    }
}
