//! Large segments of a temporary store that are only in RAM.

use allhands_common::hash_map::HashMap;
use allhands_common::id::SegmentId;
use bytes::Bytes;

/// Smaller segments are written to a file, because a small slice held in RAM could keep a whole
/// large message alive.
const RAM_SEGMENT_BYTES_MIN: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct UnwrittenSegments {
    budget_bytes: usize,
    held_bytes: usize,
    segments: HashMap<SegmentId, Bytes>,
}

impl UnwrittenSegments {
    pub(super) fn new(budget_bytes: usize) -> Self {
        Self { budget_bytes, held_bytes: 0, segments: HashMap::default() }
    }

    /// Keeps a new segment in RAM if it has at least [`RAM_SEGMENT_BYTES_MIN`] bytes and fits the
    /// budget. Returns the bytes that are now stored under `id`.
    pub(super) fn try_insert(&mut self, id: SegmentId, bytes: &Bytes) -> Option<&Bytes> {
        let lengths = RAM_SEGMENT_BYTES_MIN..=self.budget_bytes - self.held_bytes;
        if lengths.contains(&bytes.len()) && !self.segments.contains_key(&id) {
            self.held_bytes += bytes.len();
            self.segments.insert(id, bytes.clone());
        }
        self.segments.get(&id)
    }

    pub(super) fn get(&self, id: SegmentId) -> Option<Bytes> {
        self.segments.get(&id).cloned()
    }

    pub(super) fn remove(&mut self, id: SegmentId) {
        self.held_bytes -= self.segments.remove(&id).map_or(0, |bytes| bytes.len());
    }

    pub(super) const fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}
