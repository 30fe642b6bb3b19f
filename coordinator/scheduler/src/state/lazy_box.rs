//! A small representation for collections that are empty in nearly all batches.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A collection that takes only 8 bytes while it is empty, where a map takes 24. That matters
/// because a task may create a million batches. Mutable access allocates. Remove items through
/// `LazyBox::update`, which frees the memory again.
#[derive(Debug, Clone)]
pub struct LazyBox<T>(Option<Box<T>>);

/// A collection that a [`LazyBox`] can hold.
pub trait Collection: Default + 'static {
    const EMPTY: &'static Self;

    /// Whether the collection is empty.
    fn has_no_items(&self) -> bool;
}

impl<T: Collection> LazyBox<T> {
    /// Applies `change` if the collection is allocated, and frees it if it is then empty.
    pub(super) fn update<R: Default>(&mut self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = self.0.as_deref_mut().map(change).unwrap_or_default();
        self.0 = self.0.take().filter(|rest| !rest.has_no_items());
        result
    }
}

impl<T> Default for LazyBox<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Collection> Deref for LazyBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Collection> DerefMut for LazyBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<'a, T: Collection> IntoIterator for &'a LazyBox<T>
where
    &'a T: IntoIterator,
{
    type Item = <&'a T as IntoIterator>::Item;
    type IntoIter = <&'a T as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        (**self).into_iter()
    }
}

/// An allocated empty collection equals an unallocated one, because a snapshot does not preserve
/// the difference.
impl<T: Collection + PartialEq> PartialEq for LazyBox<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Collection + Serialize> Serialize for LazyBox<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}

impl<'de, T: Collection + Deserialize<'de>> Deserialize<'de> for LazyBox<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let all = T::deserialize(deserializer)?;
        Ok(Self((!all.has_no_items()).then(|| Box::new(all))))
    }
}

impl<K: 'static, V: 'static> Collection for BTreeMap<K, V> {
    const EMPTY: &'static Self = &Self::new();

    fn has_no_items(&self) -> bool {
        self.is_empty()
    }
}

impl<K: 'static> Collection for BTreeSet<K> {
    const EMPTY: &'static Self = &Self::new();

    fn has_no_items(&self) -> bool {
        self.is_empty()
    }
}

impl<T: 'static> Collection for Vec<T> {
    const EMPTY: &'static Self = &Self::new();

    fn has_no_items(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazily_allocated_collection_frees_its_memory_when_emptied() {
        let mut rare = LazyBox::<BTreeMap<u32, u32>>::default();
        assert_eq!(rare.update(|map| map.remove(&1)), None);
        rare.insert(1, 2);
        rare.insert(3, 4);
        assert_eq!(rare.update(|map| map.remove(&1)), Some(2));
        assert_eq!(rare.len(), 1);
        assert_eq!(rare.update(|map| map.remove(&3)), Some(4));
        assert!(rare.0.is_none() && rare.is_empty());
        assert_eq!(size_of_val(&rare), size_of::<usize>());
    }

    #[test]
    fn empty_lazy_collection_compares_equal_whether_or_not_it_has_allocated_memory() {
        let mut room = LazyBox::<Vec<u32>>::default();
        room.reserve(3);
        assert!(room.0.is_some());
        assert_eq!(room, LazyBox::default());
        let mut bytes = Vec::new();
        allhands_common::codec::encode(&room, &mut bytes).unwrap();
        assert!(allhands_common::codec::decode::<LazyBox<Vec<u32>>>(&bytes).unwrap().0.is_none());
    }
}
