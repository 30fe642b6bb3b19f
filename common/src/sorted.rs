//! A sorted map and set that are quick to compile.
//!
//! The standard B-tree takes half a second to compile for each pair of key and value types, and a
//! program contains hundreds of pairs. These types have the same behaviour and order, with a
//! quarter of the code. The entries are in a list of sorted chunks. A lookup is two binary
//! searches. An update moves entries within one chunk, and only rarely changes the list.
//!
//! `BTreeMap` is 20% faster up to a thousand entries, and two to three times as fast at a million.
//! So it is used for the leader's largest maps, and for whatever is stored or sent. Where the order
//! does not matter, use a [`HashMap`](crate::hash_map::HashMap).

mod set;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::borrow::Borrow;
use core::ops::{Bound, Index, RangeBounds};
use core::{fmt, iter, mem};

pub use set::SortedSet;

/// A chunk is split at this size. Shifting half such a chunk takes about as long as a cache miss.
const CHUNK_BYTES_MAX: usize = if cfg!(test) { 0 } else { 4096 };

/// A chunk is never split below this many entries, however large the entries are.
const CHUNK_ENTRIES_MIN: usize = if cfg!(test) { 4 } else { 32 };

/// The index of a chunk, and an index within that chunk. The second may be one past the chunk's
/// end.
type Position = (usize, usize);

/// A sorted map with the subset of `BTreeMap`'s interface that allhands uses.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// The entries in key order. No chunk is empty, unless the whole map is.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { chunks: &self.chunks, front: (0, 0), back: (self.chunks.len(), 0) }
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (&K, &mut V)> {
        self.chunks.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> impl DoubleEndedIterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        (self.len > 0).then(|| self.remove_at((0, 0)))
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let chunk = self.chunks.len().checked_sub(1)?;
        let index = self.chunks[chunk].len().checked_sub(1)?;
        Some(self.remove_at((chunk, index)))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        for chunk in &mut self.chunks {
            self.len -= chunk.len();
            chunk.retain_mut(|(key, value)| keep(key, value));
            self.len += chunk.len();
        }
        let entries_max = self.chunk_entries_max();
        self.chunks.dedup_by(|next, chunk| try_merge_chunks(chunk, next, entries_max));
    }

    /// The number of entries at which a chunk is split. It grows with the number of chunks, so that
    /// inserting a chunk stays as cheap as inserting an entry.
    fn chunk_entries_max(&self) -> usize {
        let by_size = CHUNK_BYTES_MAX / size_of::<(K, V)>().max(1);
        by_size.max(CHUNK_ENTRIES_MIN).max(self.chunks.len() / 256)
    }

    fn value_at(&mut self, (chunk, index): Position) -> &mut V {
        &mut self.chunks[chunk][index].1
    }

    #[inline(never)]
    fn insert_at(&mut self, (mut chunk, mut index): Position, entry: (K, V)) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks.reserve_exact(1);
            self.chunks.push(Vec::new());
        }
        let len = self.chunks[chunk].len();
        if len >= self.chunk_entries_max() {
            let rest = self.chunks[chunk].split_off(len / 2);
            self.chunks.insert(chunk + 1, rest);
            if index > len / 2 {
                chunk += 1;
                index -= len / 2;
            }
        }
        self.chunks[chunk].insert(index, entry);
        self.len += 1;
        self.value_at((chunk, index))
    }

    #[inline(never)]
    fn remove_at(&mut self, (chunk, index): Position) -> (K, V) {
        let entry = self.chunks[chunk].remove(index);
        self.len -= 1;
        let entries_max = self.chunk_entries_max();
        for first in [chunk, chunk.saturating_sub(1)] {
            if let [chunk, next, ..] = &mut self.chunks[first..]
                && try_merge_chunks(chunk, next, entries_max)
            {
                self.chunks.remove(first + 1);
                break;
            }
        }
        entry
    }
}

/// Appends `next` to `chunk` if either is empty, or if together they fill at most half a chunk.
/// Returns whether they were merged.
fn try_merge_chunks<T>(chunk: &mut Vec<T>, next: &mut Vec<T>, entries_max: usize) -> bool {
    let merges = chunk.is_empty() || next.is_empty() || chunk.len() + next.len() <= entries_max / 2;
    if merges {
        chunk.append(next);
    }
    merges
}

impl<K: Ord, V> SortedMap<K, V> {
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.find(key).ok()?;
        let (key, value) = &self.chunks[chunk][index];
        Some((key, value))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        Some(self.value_at(self.find(key).ok()?))
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(at) => return Some(mem::replace(self.value_at(at), value)),
            Err(at) => self.insert_at(at, (key, value)),
        };
        None
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_at(self.find(key).ok()?))
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { map: self, key }
    }

    /// Removes the entries in `range` that `is_taken` picks, as the iterator reaches them.
    pub fn extract_if(
        &mut self,
        range: impl RangeBounds<K>,
        mut is_taken: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        let mut at = self.range((range.start_bound(), range.end_bound())).front;
        iter::from_fn(move || {
            loop {
                let Some((key, value)) = self.chunks.get_mut(at.0)?.get_mut(at.1) else {
                    at = (at.0 + 1, 0);
                    continue;
                };
                if !range.contains(key) {
                    return None;
                }
                if is_taken(key, value) {
                    let entry = self.remove_at(at);
                    // The removal may have merged chunks.
                    at = self.bound_position(&entry.0, true);
                    return Some(entry);
                }
                at.1 += 1;
            }
        })
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        let mut iter = self.iter();
        match range.start_bound() {
            Bound::Included(key) => iter.front = self.bound_position(key, false),
            Bound::Excluded(key) => iter.front = self.bound_position(key, true),
            Bound::Unbounded => {}
        }
        match range.end_bound() {
            Bound::Included(key) => iter.back = self.bound_position(key, true),
            Bound::Excluded(key) => iter.back = self.bound_position(key, false),
            Bound::Unbounded => {}
        }
        iter
    }

    /// The position just before `key`, or just after it if `after` is set.
    fn bound_position(&self, key: &K, after: bool) -> Position {
        match self.find(key) {
            Ok((chunk, index)) => (chunk, index + usize::from(after)),
            Err(at) => at,
        }
    }

    /// Returns `Ok` with the position of `key`, or `Err` with the position at which to insert it.
    #[inline(never)]
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let [_, later @ ..] = self.chunks.as_slice() else { return Err((0, 0)) };
        let chunk = later.partition_point(|chunk| chunk[0].0.borrow() <= key);
        match self.chunks[chunk].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(index) => Ok((chunk, index)),
            Err(index) => Err((chunk, index)),
        }
    }
}

/// A key that may not be in its map yet.
#[derive(Debug)]
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
}

impl<'a, K: Ord, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self.map.find(&self.key) {
            Ok(at) => self.map.value_at(at),
            Err(at) => self.map.insert_at(at, (self.key, value())),
        }
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// An iterator over the entries from `front` (inclusive) to `back` (exclusive).
#[derive(Debug)]
pub struct Iter<'a, K, V> {
    chunks: &'a [Vec<(K, V)>],
    front: Position,
    back: Position,
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        while self.front < self.back {
            let (chunk, index) = self.front;
            if let Some((key, value)) = self.chunks[chunk].get(index) {
                self.front.1 += 1;
                return Some((key, value));
            }
            self.front = (chunk + 1, 0);
        }
        None
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        while self.front < self.back {
            let (chunk, index) = self.back;
            if index > 0 {
                self.back.1 -= 1;
                let (key, value) = &self.chunks[chunk][index - 1];
                return Some((key, value));
            }
            self.back = (chunk - 1, self.chunks[chunk - 1].len());
        }
        None
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = iter::Flatten<alloc::vec::IntoIter<Vec<(K, V)>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.chunks.into_iter().flatten()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
