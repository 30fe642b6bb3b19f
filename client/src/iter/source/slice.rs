//! Slices. A task gets a copy of its elements, and sends it back if they are mutable.

use serde::Serialize;

use super::chunks::Chunks;
use super::{IntoDistIterator, LoopOver, SerdeItems, Source};
use crate::function::Arg;
use crate::iter::chain::{Chain, Indexed, Piece, Task};
use crate::iter::{ByMutable, ByReference, DistIter, Item};
use crate::payload::locks::ToLend;
use crate::payload::skipped;

/// Starts a loop over a slice, a vector or an array that stays with the program.
///
/// Each loop sends the elements again. For many loops over the same numbers, [`put`](crate::put)
/// them once, and use [`Shared::dist_iter`](crate::Shared::dist_iter).
pub trait DistSlice<T> {
    /// This is `Self`, but the compiler learns it together with `T`.
    #[doc(hidden)]
    type Slice: ?Sized;

    /// Like rayon's `par_iter`.
    fn dist_iter(&self) -> LoopOver<Self::Slice, T, Slice<'_, T>>
    where
        Self::Slice: SerdeItems<T>;

    /// Like rayon's `par_iter_mut`. Each element is replaced by its task's copy. If the loop stops
    /// early, only some have been replaced. A field that serde skips keeps its value.
    fn dist_iter_mut(&mut self) -> LoopOver<Self::Slice, T, SliceMut<'_, T>>
    where
        Self::Slice: SerdeItems<T>;

    /// Like rayon's `par_chunks`. Panics if `size` is 0.
    #[track_caller]
    fn dist_chunks(&self, size: usize) -> LoopOver<Self::Slice, T, Chunks<Slice<'_, T>>>
    where
        Self::Slice: SerdeItems<T>;

    /// Like rayon's `par_chunks_mut`. The elements are replaced as in
    /// [`dist_iter_mut`](Self::dist_iter_mut). Panics if `size` is 0.
    #[track_caller]
    fn dist_chunks_mut(&mut self, size: usize) -> LoopOver<Self::Slice, T, Chunks<SliceMut<'_, T>>>
    where
        Self::Slice: SerdeItems<T>;
}

impl<T> DistSlice<T> for [T] {
    type Slice = Self;

    fn dist_iter(&self) -> LoopOver<Self, T, Slice<'_, T>>
    where
        Self: SerdeItems<T>,
    {
        Self::then(DistIter::new(Slice(self)))
    }

    fn dist_iter_mut(&mut self) -> LoopOver<Self, T, SliceMut<'_, T>>
    where
        Self: SerdeItems<T>,
    {
        Self::then(DistIter::new(SliceMut { elements: self, taken: 0 }))
    }

    fn dist_chunks(&self, size: usize) -> LoopOver<Self, T, Chunks<Slice<'_, T>>>
    where
        Self: SerdeItems<T>,
    {
        Self::then(DistIter::new(Chunks::new(Slice(self), size)))
    }

    fn dist_chunks_mut(&mut self, size: usize) -> LoopOver<Self, T, Chunks<SliceMut<'_, T>>>
    where
        Self: SerdeItems<T>,
    {
        Self::then(DistIter::new(Chunks::new(SliceMut { elements: self, taken: 0 }, size)))
    }
}

#[derive(Debug)]
pub struct Slice<'s, T>(&'s [T]);

impl<T: Arg> Source for Slice<'_, T> {
    type Piece = Vec<T>;
    type Changes = ();

    fn remaining(&self) -> Option<u64> {
        Some(self.0.len() as u64)
    }

    fn take(&mut self, len: usize) -> (impl Serialize, usize) {
        let (piece, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        (ToLend { value: piece, is_lent: true }, piece.len())
    }

    fn lent(piece: &Vec<T>) -> impl Serialize {
        piece
    }
}

impl<T: Arg> Chain for Slice<'_, T> {
    type Item = ByReference<T>;
    type Source = Self;

    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        task.track(piece.iter())
    }
}

impl<T: Arg> Indexed for Slice<'_, T> {}

impl<T: Arg> Chain for Chunks<Slice<'_, T>> {
    type Item = ByReference<[T]>;
    type Source = Self;

    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let (elements, size) = piece;
        task.track(elements.chunks(*size))
    }
}

impl<T: Arg> Indexed for Chunks<Slice<'_, T>> {}

#[derive(Debug)]
pub struct SliceMut<'s, T> {
    elements: &'s mut [T],
    taken: usize,
}

impl<T: Arg> Source for SliceMut<'_, T> {
    type Piece = Vec<T>;
    type Changes = Vec<T>;

    fn remaining(&self) -> Option<u64> {
        Some((self.elements.len() - self.taken) as u64)
    }

    fn take(&mut self, len: usize) -> (impl Serialize, usize) {
        let rest = &self.elements[self.taken..];
        let len = len.min(rest.len());
        self.taken += len;
        (&rest[..len], len)
    }

    fn changes(piece: Vec<T>) -> Vec<T> {
        piece
    }

    fn write_back(&mut self, start: usize, mut changes: Vec<T>) {
        skipped::write_back(&mut self.elements[start..][..changes.len()], &mut changes);
    }
}

impl<T: Arg> Chain for SliceMut<'_, T> {
    type Item = ByMutable<T>;
    type Source = Self;

    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        task.track(piece.iter_mut())
    }
}

impl<T: Arg> Indexed for SliceMut<'_, T> {}

impl<T: Arg> Chain for Chunks<SliceMut<'_, T>> {
    type Item = ByMutable<[T]>;
    type Source = Self;

    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let (elements, size) = piece;
        task.track(elements.chunks_mut(*size))
    }
}

impl<T: Arg> Indexed for Chunks<SliceMut<'_, T>> {}

macro_rules! references_to {
    ($type:ty $(, $len:ident)?) => {
        impl<'s, T $(, const $len: usize)?> IntoDistIterator for &'s $type
        where
            Self: super::derive_serde_or_use_borrowed_or_dist_chunks_mut<T>,
        {
            type Chain = Slice<'s, T>;

            fn into_dist_iter(self) -> DistIter<Self::Chain> {
                DistIter::new(Slice(self))
            }
        }

        impl<'s, T $(, const $len: usize)?> IntoDistIterator for &'s mut $type
        where
            Self: super::derive_serde_or_use_borrowed_or_dist_chunks_mut<T>,
        {
            type Chain = SliceMut<'s, T>;

            fn into_dist_iter(self) -> DistIter<Self::Chain> {
                DistIter::new(SliceMut { elements: self, taken: 0 })
            }
        }
    };
}

references_to!([T]);
references_to!([T; N], N);
references_to!(Vec<T>);
