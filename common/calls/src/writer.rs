//! Writes the arguments of outgoing calls into one open segment, and collects their dependencies
//! and chunk needs. Every way of calling uses this writer, and decides itself when to cut a
//! segment.

use allhands_common::execution::Dependency;
use allhands_common::limit::{
    DEPENDENCIES_MAX, SEGMENT_BYTES_MAX, SEGMENT_BYTES_TARGET, SEGMENT_TASKS_MAX,
};
use allhands_common::segment::SegmentBuilder;
use allhands_common::wire::needs::SegmentNeeds;
use bytes::Bytes;

use super::needs::{ChunkNeeds, NeedsBuilder};
use crate::promise::referenced::ReferencedExecution;

/// The maximum encoded size of one dependency in a command of the log.
pub const DEPENDENCY_BYTES: usize = 26;

/// The maximum encoded size, in a command of the log, of one array that a task's call refers to.
pub const ARRAY_REF_BYTES: usize = 48;

/// Bytes of a segment reserved for its header, and for the length columns of runs whose lengths
/// differ.
const SEGMENT_OVERHEAD_BYTES: usize = 64 << 10;

/// This many bytes in a store count as one byte in flight. So a window of 16 MiB allows 1 GiB of
/// stored arguments or results.
pub const STORED_WEIGHT_DIVISOR: usize = 64;

/// The maximum size of one call's arguments and dependencies.
pub const CALL_BYTES_MAX: usize = SEGMENT_BYTES_MAX - SEGMENT_OVERHEAD_BYTES;

/// The calls of one batch, as they are written.
#[derive(Debug)]
pub struct Writer {
    open_segment: SegmentBuilder,
    dependencies: Vec<Dependency>,
    chunk_needs: NeedsBuilder,
    /// The chunks that every call maps.
    common_needs: ChunkNeeds,
    /// The extra weight of the open segment's stored arguments, in bytes.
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
    /// The chunks that the calls map.
    pub chunk_needs: Option<Box<SegmentNeeds>>,
    /// The extra weight of their stored arguments, in bytes.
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

    /// Calls in the open segment.
    #[inline]
    pub const fn open_segment_tasks(&self) -> u32 {
        self.open_segment.task_count()
    }

    /// Sets the chunks that every call maps.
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

    /// Sets the chunks that the next call maps.
    pub fn set_next_needs(&mut self, parts: ChunkNeeds) {
        self.chunk_needs.add(self.open_segment.task_count(), parts);
    }

    /// Adds a call, which must fit. `named` are its dependencies, and `stored` is the extra weight
    /// of its stored arguments.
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
            self.dependencies.extend(dependencies.iter().map(|named| named.dependency(self.tasks_written)));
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

    /// Cuts the open segment, unless it is empty.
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
