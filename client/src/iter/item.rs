//! The types of a loop's items: as its closures receive them, and as the program gets them back.

use std::borrow::{Borrow, BorrowMut};
use std::marker::PhantomData;

use super::Chain;
use crate::function::items::{ByReference, ByValue, Lend};

/// The type in which a closure receives an item of the chain `C`, such as `u64` or `(usize, &str)`.
pub type Item<'a, C> = <<C as Chain>::Item as Lend>::Lent<'a>;

/// The type in which the program gets an item of the chain `C` back, such as `(usize, String)`.
pub type Owned<C> = <<C as Chain>::Item as Returnable>::Owned;

/// Stands for `&mut T`.
#[derive(Debug)]
pub struct ByMutable<T: ?Sized>(PhantomData<T>);

impl<T: ?Sized + 'static> Lend for ByMutable<T> {
    type Lent<'a> = &'a mut T;
}

/// An item that can leave its task. A reference leaves as a clone.
#[diagnostic::on_unimplemented(
    message = "this loop's items are references to a type without `Clone`",
    note = "a task returns a clone in place of a reference: derive `Clone`, or `map` to an index"
)]
pub trait Returnable: Lend {
    /// The item without references.
    type Owned;

    /// Keeps an owned item while it is lent.
    #[doc(hidden)]
    type Slot: Default;

    #[doc(hidden)]
    fn own(item: Self::Lent<'_>) -> Self::Owned;

    #[doc(hidden)]
    fn lend(item: Self::Owned, slot: &mut Self::Slot) -> Self::Lent<'_>;
}

impl<T> Returnable for ByValue<T> {
    type Owned = T;
    type Slot = ();

    fn own(item: T) -> T {
        item
    }

    fn lend(item: T, (): &mut ()) -> T {
        item
    }
}

#[diagnostic::do_not_recommend]
impl<T: ToOwned + ?Sized + 'static> Returnable for ByReference<T> {
    type Owned = T::Owned;
    type Slot = Option<T::Owned>;

    fn own(item: &T) -> T::Owned {
        item.to_owned()
    }

    fn lend(item: T::Owned, slot: &mut Self::Slot) -> &T {
        T::Owned::borrow(slot.insert(item))
    }
}

#[diagnostic::do_not_recommend]
impl<T: ToOwned<Owned: BorrowMut<T>> + ?Sized + 'static> Returnable for ByMutable<T> {
    type Owned = T::Owned;
    type Slot = Option<T::Owned>;

    fn own(item: &mut T) -> T::Owned {
        T::to_owned(item)
    }

    fn lend(item: T::Owned, slot: &mut Self::Slot) -> &mut T {
        T::Owned::borrow_mut(slot.insert(item))
    }
}

impl<A: Returnable, B: Returnable> Returnable for (A, B) {
    type Owned = (A::Owned, B::Owned);
    type Slot = (A::Slot, B::Slot);

    fn own((a, b): Self::Lent<'_>) -> Self::Owned {
        (A::own(a), B::own(b))
    }

    fn lend((a, b): Self::Owned, slot: &mut Self::Slot) -> Self::Lent<'_> {
        (A::lend(a, &mut slot.0), B::lend(b, &mut slot.1))
    }
}
