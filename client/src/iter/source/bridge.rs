//! Ordinary iterators. The program reads and sends each item.

use std::iter::Fuse;
use std::marker::PhantomData;
use std::str::{Lines, SplitWhitespace};
use std::{array, vec};

use serde::Serialize;

use super::{IntoDistIterator, Source};
use crate::function::Arg;
use crate::function::items::{Borrowed, Form, Items};
use crate::iter::chain::{Chain, Indexed, Piece, Task};
use crate::iter::{ByReference, ByValue, DistIter, Item};
use crate::parallel::pieces::exact_len;

/// Starts a loop over any iterator or collection. If its items are references, wrap it in
/// [`borrowed`](crate::borrowed).
pub trait DistBridge: Sized {
    /// Like rayon's `par_bridge`, but keeps the order. Items are read as tasks end, so they may be
    /// endless.
    fn dist_bridge(self) -> DistIter<impl Indexed<Item = Self::Form>>
    where
        Self: Items,
    {
        Bridge::<_, Self::Form>::start(self.into_items())
    }
}

// The bound `Items` is on the method, because the compiler explains it better there.
impl<I: IntoIterator> DistBridge for I {}

impl<I> DistBridge for Borrowed<I> {}

/// Starts a loop over a text.
pub trait DistString {
    /// Like rayon's `par_lines`.
    fn dist_lines(&self) -> DistIter<Bridge<Lines<'_>, ByReference<str>>>;

    /// Like rayon's `par_split_whitespace`.
    fn dist_split_whitespace(&self) -> DistIter<Bridge<SplitWhitespace<'_>, ByReference<str>>>;
}

impl DistString for str {
    fn dist_lines(&self) -> DistIter<Bridge<Lines<'_>, ByReference<Self>>> {
        Bridge::start(self.lines())
    }

    fn dist_split_whitespace(&self) -> DistIter<Bridge<SplitWhitespace<'_>, ByReference<Self>>> {
        Bridge::start(self.split_whitespace())
    }
}

#[derive(Debug)]
pub struct Bridge<I, F>(Fuse<I>, PhantomData<F>);

impl<I: Iterator<Item: Serialize>, F: Form> Bridge<I, F> {
    fn start(items: I) -> DistIter<Self> {
        DistIter::new(Self(items.fuse(), PhantomData))
    }
}

impl<I: Iterator<Item: Serialize>, F: Form> Source for Bridge<I, F> {
    type Piece = Vec<F::Decoded>;
    type Changes = ();

    fn remaining(&self) -> Option<u64> {
        exact_len(&self.0)
    }

    fn take(&mut self, len: usize) -> (impl Serialize, usize) {
        let piece: Vec<I::Item> = self.0.by_ref().take(len).collect();
        let len = piece.len();
        (piece, len)
    }
}

impl<I: Iterator<Item: Serialize>, F: Form> Chain for Bridge<I, F> {
    type Item = F;
    type Source = Self;

    fn items<'a>(piece: &'a mut Piece<Self>, _: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        F::lend_all(piece)
    }
}

impl<I: Iterator<Item: Serialize>, F: Form> Indexed for Bridge<I, F> {}

impl<T: Arg> IntoDistIterator for Vec<T> {
    type Chain = Bridge<vec::IntoIter<T>, ByValue<T>>;

    fn into_dist_iter(self) -> DistIter<Self::Chain> {
        Bridge::start(self.into_iter())
    }
}

impl<T: Arg, const N: usize> IntoDistIterator for [T; N] {
    type Chain = Bridge<array::IntoIter<T, N>, ByValue<T>>;

    fn into_dist_iter(self) -> DistIter<Self::Chain> {
        Bridge::start(self.into_iter())
    }
}
