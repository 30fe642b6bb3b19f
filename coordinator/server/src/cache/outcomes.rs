//! Builds the response to a lookup.

use allhands_common::caching::CacheKey;
use allhands_common::id::{BatchId, BlobId};
use allhands_common::limit::SEGMENT_BYTES_TARGET;
use allhands_common::range::{RangeSet, TaskRange};
use allhands_common::segment::SegmentBuilder;
use allhands_store::blobs::Blob;

use super::LookupResult;
use super::entry::Outcome;

/// The outcomes of hits, packed into as few segments as possible.
#[derive(Default)]
pub(super) struct HitsBuilder {
    hits: RangeSet,
    /// The segment being built, with its tasks.
    current_segment: Option<(TaskRange, SegmentBuilder)>,
    finished_segments: Vec<(TaskRange, bytes::Bytes)>,
    pub(super) total_bytes: usize,
    pub(super) unchecked: Vec<(u32, bytes::Bytes)>,
    pub(super) needed_blobs: Vec<(u32, Vec<BlobId>)>,
    pub(super) held_blobs: Vec<Blob>,
}

impl HitsBuilder {
    /// Adds the outcome of task `index`. Indexes must ascend.
    pub(super) fn push(&mut self, index: u32, outcome: Outcome<'_>) {
        let bytes = outcome.inline_bytes() as usize;
        self.total_bytes += bytes;
        let goes_on = self.current_segment.as_ref().is_some_and(|(tasks, open)| {
            tasks.end == index
                && open.codec() == outcome.codec
                && open.estimated_bytes() + bytes <= SEGMENT_BYTES_TARGET
        });
        if !goes_on {
            self.finish_segment();
        }
        let begin = || (TaskRange::new(index, index), SegmentBuilder::new(outcome.codec));
        let (tasks, open) = self.current_segment.get_or_insert_with(begin);
        outcome.push_to(open);
        tasks.end += 1;
    }

    fn finish_segment(&mut self) {
        if let Some((tasks, mut open)) = self.current_segment.take() {
            self.hits.insert(tasks);
            self.finished_segments.push((tasks, open.finish()));
        }
    }

    pub(super) fn finish(
        mut self,
        batch: BatchId,
        range: TaskRange,
        keys: Vec<Option<CacheKey>>,
    ) -> LookupResult {
        self.finish_segment();
        let Self { hits, finished_segments: outcomes, unchecked, needed_blobs, held_blobs, .. } =
            self;
        // `keys` has one item for each task that was looked up.
        let until = range.start + keys.len() as u32;
        let remaining = TaskRange::new(until, range.end);
        let range = TaskRange::new(range.start, until);
        LookupResult {
            batch,
            range,
            remaining,
            keys,
            hits,
            outcomes,
            unchecked,
            needed_blobs,
            held_blobs,
        }
    }
}
