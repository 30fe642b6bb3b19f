//! Writes the arguments of outgoing calls into a segment, and collects the executions and blob
//! chunks that the calls need. The writer's owner decides when to *cut* the segment: to finish it
//! and start the next.

use allhands_common::execution::Dependency;
use allhands_common::limit::{
    DEPENDENCIES_MAX, SEGMENT_BYTES_MAX, SEGMENT_BYTES_TARGET, SEGMENT_TASKS_MAX,
};
use allhands_common::segment::SegmentBuilder;
use allhands_common::wire::needs::SegmentNeeds;
use bytes::Bytes;

use super::needs::{ChunkNeeds, NeedsBuilder};
use crate::promise::referenced::ReferencedExecution;

/// The maximum size of one dependency when it is encoded for the replicated log.
pub const DEPENDENCY_BYTES: usize = 26;

/// The maximum size of one array reference when it is encoded for the replicated log. Only calls
/// that tasks make carry such references.
pub const ARRAY_REF_BYTES: usize = 48;

/// The room that a segment needs for its header and for the lengths of variable-size arguments.
const SEGMENT_OVERHEAD_BYTES: usize = 64 << 10;

/// For flow control, this many bytes in the blob store count as one byte in flight. So a limit of
/// 16 MiB in flight allows 1 GiB of stored arguments or results.
pub const STORED_WEIGHT_DIVISOR: usize = 64;

/// The maximum size of one call's arguments and dependencies.
pub const CALL_BYTES_MAX: usize = SEGMENT_BYTES_MAX - SEGMENT_OVERHEAD_BYTES;

/// Encodes the calls of one batch into a series of segments.
#[derive(Debug)]
pub struct Writer {
    open_segment: SegmentBuilder,
    dependencies: Vec<Dependency>,
    chunk_needs: NeedsBuilder,
    /// The blob chunks that every call of the batch needs.
    common_needs: ChunkNeeds,
    /// The bytes charged to flow control for the open segment's arguments in the blob store.
    offloaded_bytes: usize,
    /// The number of calls written so far.
    tasks_written: u32,
}

/// A finished segment of calls, with its metadata.
#[derive(Debug)]
pub struct CallSegment {
    pub task_count: u32,
    pub segment: Bytes,
    /// The executions that the calls depend on.
    pub dependencies: Vec<Dependency>,
    /// The blob chunks that the calls need.
    pub chunk_needs: Option<Box<SegmentNeeds>>,
    /// The bytes charged to flow control for these calls' arguments in the blob store.
    pub offloaded_bytes: usize,
}

impl Default for Writer {
    fn default() -> Self {
        Self {
            open_segment: SegmentBuilder::new(0),
            dependencies: Vec::new(),
            chunk_needs: NeedsBuilder::default(),
            common_needs: ChunkNeeds::default(),
            offloaded_bytes: 0,
            tasks_written: 0,
        }
    }
}

impl Writer {
    /// The number of calls written so far.
    #[inline]
    pub const fn tasks_written(&self) -> u32 {
        self.tasks_written
    }

    /// The number of calls in the open segment.
    #[inline]
    pub const fn open_segment_tasks(&self) -> u32 {
        self.open_segment.task_count()
    }

    /// Sets the blob chunks that every call of the batch needs.
    pub(crate) fn set_common_needs(&mut self, parts: ChunkNeeds) {
        self.common_needs = parts;
    }

    /// Whether a call of `bytes` bytes, dependencies included, fits into the open segment.
    #[inline]
    pub fn fits(&self, codec: u8, bytes: usize, dependencies: usize) -> bool {
        self.open_segment.task_count() == 0
            || (self.open_segment.codec() == codec
                && self.open_segment_bytes() + bytes <= CALL_BYTES_MAX
                && self.dependencies.len() + dependencies <= DEPENDENCIES_MAX)
    }

    #[inline]
    fn open_segment_bytes(&self) -> usize {
        self.open_segment.estimated_bytes() + self.dependencies.len() * DEPENDENCY_BYTES
    }

    /// Sets the blob chunks that the next call needs.
    pub fn set_next_needs(&mut self, parts: ChunkNeeds) {
        self.chunk_needs.add(self.open_segment.task_count(), parts);
    }

    /// Adds a call, which must fit into the open segment. `offloaded_bytes` is charged to flow
    /// control for the call's arguments in the blob store.
    #[inline]
    pub fn push<'a>(
        &mut self,
        codec: u8,
        tag: u16,
        strings: impl ExactSizeIterator<Item = &'a [u8]>,
        dependencies: &[ReferencedExecution],
        offloaded_bytes: usize,
    ) {
        if self.open_segment.codec() != codec {
            self.open_segment = SegmentBuilder::new(codec);
        }
        self.open_segment.push(tag, strings);
        if !dependencies.is_empty() {
            self.dependencies
                .extend(dependencies.iter().map(|named| named.dependency(self.tasks_written)));
        }
        self.offloaded_bytes += offloaded_bytes;
        self.tasks_written += 1;
    }

    /// Whether the open segment has reached its target size.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.open_segment_bytes() + self.offloaded_bytes >= SEGMENT_BYTES_TARGET
            || self.open_segment.task_count() >= SEGMENT_TASKS_MAX
    }

    /// Finishes the open segment and returns it, unless it is empty.
    pub fn cut(&mut self) -> Option<CallSegment> {
        (self.open_segment.task_count() > 0).then(|| self.finish_segment())
    }

    pub(crate) fn finish_segment(&mut self) -> CallSegment {
        let task_count = self.open_segment.task_count();
        CallSegment {
            task_count,
            segment: self.open_segment.finish(),
            dependencies: std::mem::take(&mut self.dependencies),
            chunk_needs: self.chunk_needs.take(task_count, &self.common_needs),
            offloaded_bytes: std::mem::take(&mut self.offloaded_bytes),
        }
    }
}
