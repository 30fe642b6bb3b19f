//! The adapters of a loop. Each method sends its closure, and adds a type to the chain that applies
//! it in the tasks.

use std::marker::PhantomData;

use super::chain::{Chain, Indexed, Piece, Task};
use super::{ByValue, Closure, DistIter, IntoDistIterator, Item, Owned, Returnable};
use crate::function::checks::check;

check! {
    /// Holds if a `T` can start a loop.
    #[diagnostic::on_unimplemented(
        message = "`{T}` cannot be sent to tasks as the items of a loop",
        label = "not a range, a loop, or a collection of serde values",
        note = "derive `serde::Serialize` and `serde::Deserialize` for the items, or enable the \
            feature `serde` of their crate",
        note = "for an iterator, write `items.dist_bridge()`"
    )]
    SerdeSource<T>: IntoDistIterator
}

impl<C: Chain> DistIter<C> {
    /// Applies `f` to each item.
    pub fn map<F, R>(self, f: F) -> DistIter<Map<C, F, R>>
    where
        F: Fn(Item<'_, C>) -> R + Closure,
    {
        let () = F::CHECKED;
        self.with_closure(f).extended()
    }

    /// Like [`map`](Self::map), but `f` also gets a value that `init` makes for each piece, such as
    /// a buffer.
    ///
    /// A piece may have a single item. So seed a random generator from the item, not in `init`, and
    /// put what is slow to build into a [`PerProcess`](crate::PerProcess).
    pub fn map_init<I, T, F, R>(self, init: I, f: F) -> DistIter<MapInit<C, I, T, F, R>>
    where
        I: Fn() -> T + Closure,
        F: Fn(&mut T, Item<'_, C>) -> R + Closure,
    {
        let () = I::CHECKED;
        let () = F::CHECKED;
        self.with_closure(init).with_closure(f).extended()
    }

    /// Keeps the items for which `f` is true.
    pub fn filter<F>(self, f: F) -> DistIter<Filter<C, F>>
    where
        F: Fn(&Item<'_, C>) -> bool + Closure,
    {
        let () = F::CHECKED;
        self.with_closure(f).extended()
    }

    /// Applies `f` to each item, and keeps the `Some` values.
    pub fn filter_map<F, R>(self, f: F) -> DistIter<FlatMap<C, F, Option<R>>>
    where
        F: Fn(Item<'_, C>) -> Option<R> + Closure,
    {
        let () = F::CHECKED;
        self.with_closure(f).extended()
    }

    /// Applies `f` to each item, and yields the items of its results. As in rayon's
    /// `flat_map_iter`, each result is an ordinary iterator or collection, which one task reads.
    #[doc(alias = "flat_map_iter")]
    pub fn flat_map<F, R>(self, f: F) -> DistIter<FlatMap<C, F, R>>
    where
        F: Fn(Item<'_, C>) -> R + Closure,
        R: IntoIterator,
    {
        let () = F::CHECKED;
        self.with_closure(f).extended()
    }

    /// Yields the items of each item, which is an ordinary iterator or collection.
    pub fn flatten<R>(self) -> DistIter<impl Chain<Item = ByValue<R::Item>>>
    where
        C: Chain<Item = ByValue<R>>,
        R: IntoIterator,
    {
        self.flat_map(|items| items)
    }

    /// Replaces references by clones.
    pub fn cloned(self) -> DistIter<Cloned<C>>
    where
        C::Item: Returnable,
    {
        self.extended()
    }

    /// Replaces references by copies.
    pub fn copied(self) -> DistIter<Cloned<C>>
    where
        C::Item: Returnable<Owned: Copy>,
    {
        self.extended()
    }

    /// Pairs each item with its position, which comes first.
    pub fn enumerate(self) -> DistIter<Enumerate<C>>
    where
        C: Indexed,
    {
        self.extended()
    }

    /// Pairs the items with those of `other`, until one of the two ends. If both have options,
    /// those of `self` apply.
    pub fn zip<Z>(self, other: Z) -> DistIter<Zip<C, <Z::Then<Z> as IntoDistIterator>::Chain>>
    where
        C: Indexed,
        Z: SerdeSource<Z, Then<Z>: IntoDistIterator<Chain: Indexed>>,
    {
        let Self { source, mut plan } = self;
        let other = Z::then(other).into_dist_iter();
        plan.closures.extend(other.plan.closures);
        plan.parallel = plan.parallel.or(other.plan.parallel);
        let zipped = DistIter { source: (source, other.source), plan };
        zipped.with_min_len(other.plan.limits.min).with_max_len(other.plan.limits.max)
    }

    /// Folds each piece with `f`, starting from `identity()`, and yields one value for each piece.
    /// Combine those with [`reduce`](Self::reduce) or [`sum`](Self::sum).
    pub fn fold<I, T, F>(self, identity: I, f: F) -> DistIter<Fold<C, I, T, F>>
    where
        I: Fn() -> T + Closure,
        F: Fn(T, Item<'_, C>) -> T + Closure,
    {
        let () = I::CHECKED;
        let () = F::CHECKED;
        self.with_closure(identity).with_closure(f).extended()
    }

    pub(super) fn extended<D: Chain<Source = C::Source>>(self) -> DistIter<D> {
        DistIter { source: self.source, plan: self.plan }
    }
}

#[derive(Debug)]
pub struct Map<C, F, R>(PhantomData<(C, F, R)>);

impl<C, F, R> Chain for Map<C, F, R>
where
    C: Chain,
    F: Fn(Item<'_, C>) -> R + Closure,
{
    type Item = ByValue<R>;
    type Source = C::Source;
    const HAS_STATE: bool = C::HAS_STATE;
    const HAS_FOLD: bool = C::HAS_FOLD;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        C::items(piece, task).map(task.next_closure::<F>())
    }
}

impl<C: Indexed, F, R> Indexed for Map<C, F, R> where Self: Chain {}

#[derive(Debug)]
pub struct MapInit<C, I, T, F, R>(PhantomData<(C, I, T, F, R)>);

impl<C, I, T, F, R> Chain for MapInit<C, I, T, F, R>
where
    C: Chain,
    I: Fn() -> T + Closure,
    F: Fn(&mut T, Item<'_, C>) -> R + Closure,
{
    type Item = ByValue<R>;
    type Source = C::Source;
    const HAS_STATE: bool = true;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let items = C::items(piece, task);
        let mut state = task.next_closure::<I>()();
        let f: F = task.next_closure();
        items.map(move |item| f(&mut state, item))
    }
}

impl<C: Indexed, I, T, F, R> Indexed for MapInit<C, I, T, F, R> where Self: Chain {}

#[derive(Debug)]
pub struct Filter<C, F>(PhantomData<(C, F)>);

impl<C, F> Chain for Filter<C, F>
where
    C: Chain,
    F: Fn(&Item<'_, C>) -> bool + Closure,
{
    type Item = C::Item;
    type Source = C::Source;
    const HAS_STATE: bool = C::HAS_STATE;
    const HAS_FOLD: bool = C::HAS_FOLD;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        C::items(piece, task).filter(task.next_closure::<F>())
    }
}

#[derive(Debug)]
pub struct FlatMap<C, F, R>(PhantomData<(C, F, R)>);

impl<C, F, R> Chain for FlatMap<C, F, R>
where
    C: Chain,
    F: Fn(Item<'_, C>) -> R + Closure,
    R: IntoIterator,
{
    type Item = ByValue<R::Item>;
    type Source = C::Source;
    const HAS_STATE: bool = C::HAS_STATE;
    const HAS_FOLD: bool = C::HAS_FOLD;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        C::items(piece, task).flat_map(task.next_closure::<F>())
    }
}

#[derive(Debug)]
pub struct Cloned<C>(PhantomData<C>);

impl<C> Chain for Cloned<C>
where
    C: Chain<Item: Returnable>,
{
    type Item = ByValue<Owned<C>>;
    type Source = C::Source;
    const HAS_STATE: bool = C::HAS_STATE;
    const HAS_FOLD: bool = C::HAS_FOLD;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        C::items(piece, task).map(C::Item::own)
    }
}

impl<C: Indexed> Indexed for Cloned<C> where Self: Chain {}

#[derive(Debug)]
pub struct Enumerate<C>(PhantomData<C>);

impl<C> Chain for Enumerate<C>
where
    C: Indexed,
{
    type Item = (ByValue<usize>, C::Item);
    type Source = C::Source;
    const HAS_STATE: bool = C::HAS_STATE;
    const HAS_FOLD: bool = C::HAS_FOLD;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let start = task.start as usize;
        C::items(piece, task).enumerate().map(move |(at, item)| (start + at, item))
    }
}

impl<C: Indexed> Indexed for Enumerate<C> where Self: Chain {}

#[derive(Debug)]
pub struct Fold<C, I, T, F>(PhantomData<(C, I, T, F)>);

impl<C, I, T, F> Chain for Fold<C, I, T, F>
where
    C: Chain,
    I: Fn() -> T + Closure,
    F: Fn(T, Item<'_, C>) -> T + Closure,
{
    type Item = ByValue<T>;
    type Source = C::Source;
    const HAS_STATE: bool = true;
    const HAS_FOLD: bool = true;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let items = C::items(piece, task);
        std::iter::once(items.fold(task.next_closure::<I>()(), task.next_closure::<F>()))
    }
}

#[derive(Debug)]
pub struct Zip<A, B>(PhantomData<(A, B)>);

impl<A: Indexed, B: Indexed> Chain for Zip<A, B> {
    type Item = (A::Item, B::Item);
    type Source = (A::Source, B::Source);
    const HAS_STATE: bool = A::HAS_STATE || B::HAS_STATE;

    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let (len, left, right) = piece;
        // Without `take`, the left side's closures would run on an item that has no partner.
        A::items(left, task).take(*len).zip(B::items(right, task))
    }
}

impl<A: Indexed, B: Indexed> Indexed for Zip<A, B> {}
