//! Calls on their way out: their arguments in one open segment, and what counts for them besides. All ways to call write
//! with it; when a segment goes out is up to them.

use allhands_common::execution::Mention;
use allhands_common::limit::{
    MENTIONS_MAX, SEGMENT_BYTES_MAX, SEGMENT_BYTES_TARGET, SEGMENT_TASKS_MAX,
};
use allhands_common::segment::SegmentBuilder;
use allhands_common::wire::needs::Needs;
use bytes::Bytes;

use super::needs::{ChunkNeeds, Gathering};
use crate::promise::named::Named;

/// What one mention takes in a command of the log, at most.
pub const MENTION_BYTES: usize = 26;

/// What an array takes there on which a call of a task holds a handle, at most.
pub const ARRAY_BYTES: usize = 48;

/// Of a segment, besides payload: its header, and columns of a run whose lengths differ.
const ROOM_BYTES: usize = 64 << 10;

/// What one call may have of arguments, and of executions that it names.
pub const CALL_BYTES_MAX: usize = SEGMENT_BYTES_MAX - ROOM_BYTES;

/// The calls of one batch, as they are written.
#[derive(Debug)]
pub(super) struct Writer {
    open: SegmentBuilder,
    mentions: Vec<Mention>,
    maps: Gathering,
    /// What each of them maps.
    all_map: ChunkNeeds,
    /// What was stored for those of the open segment counts as so many bytes.
    stored: usize,
    /// Calls so far.
    tasks: u32,
}

/// Calls that go out together.
#[derive(Debug)]
pub struct Cut {
    pub tasks: u32,
    pub segment: Bytes,
    /// Whom they name.
    pub mentions: Vec<Mention>,
    /// What they map.
    pub needs: Option<Box<Needs>>,
    /// What was stored for them counts as so many bytes.
    pub stored: usize,
}

impl Default for Writer {
    fn default() -> Self {
        Self {
            open: SegmentBuilder::new(0),
            mentions: Vec::new(),
            maps: Gathering::default(),
            all_map: ChunkNeeds::default(),
            stored: 0,
            tasks: 0,
        }
    }
}

impl Writer {
    /// Calls so far.
    #[inline]
    pub(super) const fn tasks(&self) -> u32 {
        self.tasks
    }

    /// Those of them that have not gone out.
    #[inline]
    pub(super) const fn open_tasks(&self) -> u32 {
        self.open.tasks()
    }

    /// From now on each of them maps these.
    pub(super) fn all_map(&mut self, parts: ChunkNeeds) {
        self.all_map = parts;
    }

    /// Whether a call of so many bytes, mentions included, fits what is open.
    #[inline]
    pub(super) fn fits(&self, codec: u8, bytes: usize, mentions: usize) -> bool {
        self.open.tasks() == 0
            || (self.open.codec() == codec
                && self.open_bytes() + bytes <= CALL_BYTES_MAX
                && self.mentions.len() + mentions <= MENTIONS_MAX)
    }

    #[inline]
    fn open_bytes(&self) -> usize {
        self.open.bytes() + self.mentions.len() * MENTION_BYTES
    }

    /// The next call maps these.
    pub(super) fn maps(&mut self, parts: ChunkNeeds) {
        self.maps.add(self.open.tasks(), parts);
    }

    /// Adds a call that fits, which names these executions, and for which so many bytes count that were stored.
    #[inline]
    pub(super) fn push<'a>(
        &mut self,
        (codec, tag): (u8, u16),
        strings: impl ExactSizeIterator<Item = &'a [u8]>,
        named: &[Named],
        stored: usize,
    ) {
        if self.open.codec() != codec {
            self.open = SegmentBuilder::new(codec);
        }
        self.open.push(tag, strings);
        if !named.is_empty() {
            self.mentions.extend(named.iter().map(|named| named.mention(self.tasks)));
        }
        self.stored += stored;
        self.tasks += 1;
    }

    /// Whether what is open is as much as should go out at once.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.open_bytes() + self.stored >= SEGMENT_BYTES_TARGET
            || self.open.tasks() >= SEGMENT_TASKS_MAX
    }

    /// What is open, if anything is.
    pub(super) fn cut(&mut self) -> Option<Cut> {
        (self.open.tasks() > 0).then(|| self.take())
    }

    fn take(&mut self) -> Cut {
        let tasks = self.open.tasks();
        Cut {
            tasks,
            segment: self.open.finish(),
            mentions: std::mem::take(&mut self.mentions),
            needs: self.maps.take(tasks, &self.all_map),
            stored: std::mem::take(&mut self.stored),
        }
    }
}

impl Cut {
    /// A call that goes out alone, and names these executions.
    pub fn of_one<'a>(
        call: (u8, u16),
        strings: impl ExactSizeIterator<Item = &'a [u8]>,
        named: &[Named],
    ) -> Self {
        let mut writer = Writer::default();
        writer.push(call, strings, named, 0);
        writer.take()
    }
}
