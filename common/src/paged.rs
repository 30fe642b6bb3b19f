//! A compact map from sequential ids to small values. It suits ids that are inserted in order, and
//! mostly removed in order.
//!
//! A B-tree that only grows at its end is half empty, and stores a key for each entry. Here sixteen
//! consecutive ids share one key and one allocation.

use alloc::boxed::Box;

use crate::sorted::SortedMap;

const PAGE_SLOTS: u64 = 16;

/// A map that stores the values of consecutive keys together in pages. A full page has an overhead
/// of two bytes per value.
#[derive(Debug, Clone, Default)]
pub struct PagedMap<T> {
    pages: SortedMap<u64, Box<Page<T>>>,
}

/// The values of `PAGE_SLOTS` consecutive keys.
#[derive(Debug, Clone, Default)]
struct Page<T> {
    /// Bit `n` is set if `values[n]` is in use.
    occupied_mask: u16,
    values: [T; PAGE_SLOTS as usize],
}

impl<T: Copy + Default> PagedMap<T> {
    /// An empty map.
    pub const fn new() -> Self {
        Self { pages: SortedMap::new() }
    }

    pub fn get(&self, key: u64) -> Option<&T> {
        let (slot, bit) = slot_and_bit(key);
        let page = self.pages.get(&(key / PAGE_SLOTS))?;
        (page.occupied_mask & bit != 0).then(|| &page.values[slot])
    }

    pub fn get_mut(&mut self, key: u64) -> Option<&mut T> {
        let (slot, bit) = slot_and_bit(key);
        let page = self.pages.get_mut(&(key / PAGE_SLOTS))?;
        (page.occupied_mask & bit != 0).then(|| &mut page.values[slot])
    }

    /// Sets the value of `key`, and returns the previous one.
    pub fn insert(&mut self, key: u64, value: T) -> Option<T> {
        let (slot, bit) = slot_and_bit(key);
        let page = self.pages.entry(key / PAGE_SLOTS).or_default();
        let before = (page.occupied_mask & bit != 0).then_some(page.values[slot]);
        page.occupied_mask |= bit;
        page.values[slot] = value;
        before
    }

    /// Removes the value of `key`. A page is freed with its last value.
    pub fn remove(&mut self, key: u64) -> Option<T> {
        let (slot, bit) = slot_and_bit(key);
        let page = self.pages.get_mut(&(key / PAGE_SLOTS))?;
        if page.occupied_mask & bit == 0 {
            return None;
        }
        page.occupied_mask &= !bit;
        let value = page.values[slot];
        if page.occupied_mask == 0 {
            self.pages.remove(&(key / PAGE_SLOTS));
        }
        Some(value)
    }

    /// All entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> + '_ {
        self.pages.iter().flat_map(|(number, page)| {
            let there = (0..PAGE_SLOTS).filter(|slot| page.occupied_mask >> slot & 1 != 0);
            there.map(move |slot| (number * PAGE_SLOTS + slot, &page.values[slot as usize]))
        })
    }
}

/// The slot of `key` within its page, and the slot's bit in `occupied_mask`.
const fn slot_and_bit(key: u64) -> (usize, u16) {
    let slot = key % PAGE_SLOTS;
    (slot as usize, 1 << slot)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn paged_map_behaves_like_a_map(steps in prop::collection::vec((0u64..70, any::<Option<u32>>()), 0..200)) {
            let mut paged = PagedMap::new();
            let mut map = SortedMap::new();
            for (key, value) in steps {
                match value {
                    Some(value) => prop_assert_eq!(paged.insert(key, value), map.insert(key, value)),
                    None => prop_assert_eq!(paged.remove(key), map.remove(&key)),
                }
                prop_assert_eq!(paged.get(key), map.get(&key));
                prop_assert_eq!(paged.get_mut(key), map.get_mut(&key));
            }
            prop_assert!(paged.iter().eq(map.iter().map(|(key, value)| (*key, value))));
            prop_assert!(paged.pages.values().all(|page| page.occupied_mask != 0));
        }
    }
}
