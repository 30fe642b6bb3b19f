//! Maps a task's index in its batch to its index in the whole `Parallel` call. Usually a `Parallel`
//! call has one batch (or "part"), and the indices are equal. Tasks with different policies go into
//! separate parts.

use std::ops::Range;

/// A span of tasks whose indices are consecutive both in their part and in the whole `Parallel`
/// call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexSpan {
    /// The position of the span's first task, in the part or in a segment of the part's outcomes.
    pub(crate) first_row: u32,
    pub(crate) task_count: u32,
    /// The first task's index in the call.
    pub(crate) first_call_index: usize,
}

impl IndexSpan {
    /// Yields each task's row together with its index in the whole `Parallel` call.
    pub(crate) fn indexed_rows(self) -> impl Iterator<Item = (u32, usize)> {
        (0..self.task_count)
            .map(move |offset| (self.first_row + offset, self.first_call_index + offset as usize))
    }
}

/// Maps each task of one part to its index in the whole `Parallel` call.
#[derive(Debug, Default)]
pub(crate) struct CallIndices {
    spans: Vec<IndexSpan>,
    task_count: u32,
}

impl CallIndices {
    /// How many tasks the part has.
    pub(crate) const fn task_count(&self) -> u32 {
        self.task_count
    }

    /// Appends a task that has `first_call_index` in the call.
    #[inline]
    pub(crate) fn push(&mut self, first_call_index: usize) {
        match self.spans.last_mut() {
            Some(span) if span.first_call_index + span.task_count as usize == first_call_index => {
                span.task_count += 1
            }
            _ => self.spans.push(IndexSpan {
                first_row: self.task_count,
                task_count: 1,
                first_call_index,
            }),
        }
        self.task_count += 1;
    }

    /// Converts `task`, an index in the part, into the index in the whole `Parallel` call.
    pub(crate) fn call_index(&self, task: u32) -> usize {
        let at = self.spans.partition_point(|span| span.first_row + span.task_count <= task);
        self.spans
            .get(at)
            .map_or(0, |span| span.first_call_index + (task - span.first_row) as usize)
    }

    /// How many of the part's tasks come before `call_index` in the whole `Parallel` call.
    pub(crate) fn tasks_before(&self, call_index: usize) -> u32 {
        let before = |span: &IndexSpan| {
            call_index.saturating_sub(span.first_call_index).min(span.task_count as usize) as u32
        };
        self.spans.iter().map(before).sum()
    }

    /// Returns the spans that cover the part's tasks in `range`. Their rows are relative to
    /// `range.start`.
    pub(crate) fn spans_in(&self, range: Range<u32>) -> Vec<IndexSpan> {
        let from =
            self.spans.partition_point(|span| span.first_row + span.task_count <= range.start);
        let inside = self.spans[from..].iter().take_while(|span| span.first_row < range.end);
        inside
            .map(|span| {
                let first = span.first_row.max(range.start);
                let end = (span.first_row + span.task_count).min(range.end);
                IndexSpan {
                    first_row: first - range.start,
                    task_count: end - first,
                    first_call_index: span.first_call_index + (first - span.first_row) as usize,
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
        let mut indices = CallIndices::default();
        for index in [0, 1, 2, 7, 8, 20] {
            indices.push(index);
        }
        assert_eq!(
            (indices.call_index(2), indices.call_index(3), indices.call_index(5)),
            (2, 7, 20)
        );
        let rows = indices.spans_in(1..5);
        let flat: Vec<_> = rows.iter().flat_map(|span| span.indexed_rows()).collect();
        assert_eq!(flat, [(0, 1), (1, 2), (2, 7), (3, 8)]);
    }
}
