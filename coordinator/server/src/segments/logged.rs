//! Large segments that stay in the [log's files](crate::extent), and are in no segment file.
//!
//! This index is not persisted. After a restart, the snapshot provides the locations of its
//! segments, and replaying the log adds the later segments again.

use allhands_common::id::SegmentId;
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

use super::{ReadError, SegmentHead};
use crate::extent::Extent;

/// A file of the log has 4 to 8 MiB. If fewer bytes than this are live, they are copied out so that
/// the file can be deleted.
const LIVE_BYTES_MIN: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct LoggedSegments {
    segments: SortedMap<SegmentId, LoggedSegment>,
    /// The live bytes of each file, by its number.
    live_bytes: SortedMap<u64, u64>,
    /// The files up to this number have outlasted a snapshot. Newer ones are not compacted, as most
    /// of their segments will soon be discarded.
    last_compactable_file: Option<u64>,
}

#[derive(Debug, Clone)]
pub(super) struct LoggedSegment {
    pub(super) head: SegmentHead,
    pub(super) extent: Extent,
}

impl LoggedSegment {
    /// Reads the segment's bytes, and verifies their hash.
    pub(super) fn read(&self) -> Result<Bytes, ReadError> {
        let id = self.head.id;
        let path = self.extent.file.path.clone();
        match self.extent.read(self.head.length as usize) {
            Ok(bytes) if self.head.matches(&bytes) => Ok(bytes.into()),
            Ok(_) => Err(ReadError::Mismatch { id, path, offset: self.extent.offset }),
            Err(source) => Err(ReadError::Io { id, path, source }),
        }
    }
}

impl LoggedSegments {
    pub(super) fn get(&self, id: SegmentId) -> Option<&LoggedSegment> {
        self.segments.get(&id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = SegmentId> + '_ {
        self.segments.keys().copied()
    }

    pub(super) fn insert(&mut self, head: SegmentHead, extent: Extent) {
        self.remove(head.id);
        *self.live_bytes.entry(extent.file.number).or_default() += u64::from(head.length);
        self.segments.insert(head.id, LoggedSegment { head, extent });
    }

    pub(super) fn remove(&mut self, id: SegmentId) {
        if let Some(LoggedSegment { head, extent }) = self.segments.remove(&id)
            && let Some(live) = self.live_bytes.get_mut(&extent.file.number)
        {
            *live -= u64::from(head.length);
            if *live == 0 {
                self.live_bytes.remove(&extent.file.number);
            }
        }
    }

    pub(super) fn mark_files_compactable(&mut self) {
        self.last_compactable_file = self.live_bytes.keys().next_back().copied();
    }

    /// Segments in old files that are mostly dead, up to about `bytes_max` bytes.
    pub(super) fn compaction_candidates(&self, bytes_max: u64) -> Vec<LoggedSegment> {
        let all = self
            .segments
            .values()
            .filter(|segment| self.is_mostly_dead(segment.extent.file.number));
        let some = all.scan(0, |bytes, segment| {
            (*bytes < bytes_max).then(|| {
                *bytes += u64::from(segment.head.length);
                segment.clone()
            })
        });
        some.collect()
    }

    pub(super) fn has_compaction_candidates(&self) -> bool {
        self.live_bytes.keys().any(|number| self.is_mostly_dead(*number))
    }

    fn is_mostly_dead(&self, number: u64) -> bool {
        Some(number) <= self.last_compactable_file
            && self.live_bytes.get(&number) < Some(&LIVE_BYTES_MIN)
    }
}
