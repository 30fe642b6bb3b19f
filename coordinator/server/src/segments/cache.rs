//! The segments last written or read, up to a budget of bytes. In RAM only.
//!
//! Short segments are not cached: an entry costs about 150 bytes, and the kernel caches their page.

use allhands_common::hash_map::HashMap;
use allhands_common::id::SegmentId;
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

/// The minimum size of a cached segment, which is one page.
const CACHED_BYTES_MIN: usize = 4096;

/// An LRU cache. It owns its buffers, so a small segment never keeps alive the whole message that
/// it arrived in, and the budget is the real RAM use.
#[derive(Debug)]
pub(super) struct Cache {
    budget_bytes: usize,
    held_bytes: usize,
    use_counter: u64,
    segments: HashMap<SegmentId, (u64, Bytes)>,
    lru_order: SortedMap<u64, SegmentId>,
}

impl Cache {
    pub(super) fn new(budget_bytes: usize) -> Self {
        Self {
            budget_bytes,
            held_bytes: 0,
            use_counter: 0,
            segments: HashMap::default(),
            lru_order: SortedMap::new(),
        }
    }

    /// Whether a segment of this length is worth an entry.
    pub(super) const fn is_worth_caching(length: usize) -> bool {
        length >= CACHED_BYTES_MIN
    }

    pub(super) fn get(&mut self, id: SegmentId) -> Option<Bytes> {
        let (used, bytes) = self.segments.get_mut(&id)?;
        self.lru_order.remove(used);
        self.use_counter += 1;
        *used = self.use_counter;
        self.lru_order.insert(self.use_counter, id);
        Some(bytes.clone())
    }

    /// Caches a segment. `bytes` must not be a slice of a larger buffer, which it would keep alive.
    pub(super) fn insert(&mut self, id: SegmentId, bytes: Bytes) {
        self.remove(id);
        if bytes.len() > self.budget_bytes {
            return;
        }
        self.use_counter += 1;
        self.held_bytes += bytes.len();
        self.segments.insert(id, (self.use_counter, bytes));
        self.lru_order.insert(self.use_counter, id);
        while self.held_bytes > self.budget_bytes
            && let Some((_, oldest)) = self.lru_order.first_key_value()
        {
            self.remove(*oldest);
        }
    }

    pub(super) fn remove(&mut self, id: SegmentId) {
        if let Some((used, bytes)) = self.segments.remove(&id) {
            self.lru_order.remove(&used);
            self.held_bytes -= bytes.len();
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_the_least_recently_used_segment() {
        let mut cache = Cache::new(10);
        for id in 1..=3 {
            cache.insert(SegmentId(id), Bytes::from(vec![0; 3]));
        }
        assert!(cache.get(SegmentId(1)).is_some());
        cache.insert(SegmentId(4), Bytes::from(vec![0; 4]));
        assert_eq!(cache.held_bytes(), 10);
        assert!(cache.get(SegmentId(2)).is_none());
        assert!(cache.get(SegmentId(1)).is_some());
        cache.insert(SegmentId(5), Bytes::from(vec![0; 11]));
        assert!(cache.get(SegmentId(5)).is_none());
        assert_eq!(cache.held_bytes(), 10);
    }
}
