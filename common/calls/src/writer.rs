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
pub const ARRAY_BYTES: usize = 48;

/// Bytes of a segment reserved for its header, and for the length columns of runs whose lengths
/// differ.
const RESERVED_BYTES: usize = 64 << 10;

/// This many bytes in a store count as one byte in flight. So a window of 16 MiB allows 1 GiB of
/// stored arguments or results.
pub const STORED_WEIGHT_DIVISOR: usize = 64;

/// The maximum size of one call's arguments and dependencies.
pub const CALL_BYTES_MAX: usize = SEGMENT_BYTES_MAX - RESERVED_BYTES;

/// The calls of one batch, as they are written.
#[derive(Debug)]
pub struct Writer {
    open: SegmentBuilder,
    dependencies: Vec<Dependency>,
    chunk_needs: NeedsBuilder,
    /// The chunks that every call maps.
    common_needs: ChunkNeeds,
    /// The extra weight of the open segment's stored arguments, in bytes.
    stored: usize,
    /// The number of calls written so far.
    tasks: u32,
}

/// A finished segment of calls, with its metadata.
#[derive(Debug)]
pub struct CallSegment {
    pub tasks: u32,
    pub segment: Bytes,
    /// The executions that the calls depend on.
    pub dependencies: Vec<Dependency>,
    /// The chunks that the calls map.
    pub needs: Option<Box<SegmentNeeds>>,
    /// The extra weight of their stored arguments, in bytes.
    pub stored: usize,
}

impl Default for Writer {
    fn default() -> Self {
        Self {
            open: SegmentBuilder::new(0),
            dependencies: Vec::new(),
            chunk_needs: NeedsBuilder::default(),
            common_needs: ChunkNeeds::default(),
            stored: 0,
            tasks: 0,
        }
    }
}

impl Writer {
    /// The number of calls written so far.
    #[inline]
    pub const fn tasks(&self) -> u32 {
        self.tasks
    }

    /// Calls in the open segment.
    #[inline]
    pub const fn open_tasks(&self) -> u32 {
        self.open.task_count()
    }

    /// Sets the chunks that every call maps.
    pub(crate) fn set_common_needs(&mut self, parts: ChunkNeeds) {
        self.common_needs = parts;
    }

    /// Whether a call of `bytes` bytes, dependencies included, fits into the open segment.
    #[inline]
    pub fn fits(&self, codec: u8, bytes: usize, dependencies: usize) -> bool {
        self.open.task_count() == 0
            || (self.open.codec() == codec
                && self.open_bytes() + bytes <= CALL_BYTES_MAX
                && self.dependencies.len() + dependencies <= DEPENDENCIES_MAX)
    }

    #[inline]
    fn open_bytes(&self) -> usize {
        self.open.estimated_bytes() + self.dependencies.len() * DEPENDENCY_BYTES
    }

    /// Sets the chunks that the next call maps.
    pub fn set_next_needs(&mut self, parts: ChunkNeeds) {
        self.chunk_needs.add(self.open.task_count(), parts);
    }

    /// Adds a call, which must fit. `named` are its dependencies, and `stored` is the extra weight
    /// of its stored arguments.
    #[inline]
    pub fn push<'a>(
        &mut self,
        codec: u8,
        tag: u16,
        strings: impl ExactSizeIterator<Item = &'a [u8]>,
        named: &[ReferencedExecution],
        stored: usize,
    ) {
        if self.open.codec() != codec {
            self.open = SegmentBuilder::new(codec);
        }
        self.open.push(tag, strings);
        if !named.is_empty() {
            self.dependencies.extend(named.iter().map(|named| named.dependency(self.tasks)));
        }
        self.stored += stored;
        self.tasks += 1;
    }

    /// Whether the open segment has reached its target size.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.open_bytes() + self.stored >= SEGMENT_BYTES_TARGET
            || self.open.task_count() >= SEGMENT_TASKS_MAX
    }

    /// Cuts the open segment, unless it is empty.
    pub fn cut(&mut self) -> Option<CallSegment> {
        (self.open.task_count() > 0).then(|| self.take())
    }

    pub(crate) fn take(&mut self) -> CallSegment {
        let tasks = self.open.task_count();
        CallSegment {
            tasks,
            segment: self.open.finish(),
            dependencies: std::mem::take(&mut self.dependencies),
            needs: self.chunk_needs.take(tasks, &self.common_needs),
            stored: std::mem::take(&mut self.stored),
        }
    }
}
