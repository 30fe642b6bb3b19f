//! A *chain* is a source and its adapters, as a type. A task turns it into an ordinary iterator
//! over its piece, which the compiler fuses into one loop.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use crate::backend::task::{ItemTracker, Position};

use super::closure::{Closure, ReceivedClosure};
use super::item::Item;
use super::source::Source;
use crate::function::items::Lend;
use crate::parallel::batch_context::lend;
use crate::payload::encoder;
use crate::payload::locks::Contents;

/// A longer piece does not say at which item it is. Its items may take only nanoseconds, and noting
/// each would keep the compiler from vectorising the loop.
const TRACKED_ITEMS_MAX: usize = 1024;

/// The source and the adapters of a [`DistIter`](super::DistIter).
///
/// A function that takes or returns a loop over numbers names it
/// `DistIter<impl Chain<Item = ByValue<u64>>>`.
pub trait Chain {
    /// Stands for the type of the items.
    type Item: Lend;

    #[doc(hidden)]
    type Source: Source;

    /// Whether each piece makes an accumulator or another state.
    #[doc(hidden)]
    const HAS_STATE: bool = false;

    /// Whether each piece yields an accumulator.
    #[doc(hidden)]
    const HAS_FOLD: bool = false;

    #[doc(hidden)]
    fn items<'a>(piece: &'a mut Piece<Self>, task: &Task) -> impl Iterator<Item = Item<'a, Self>>;
}

/// A chain that yields one item for each item of its source.
#[diagnostic::on_unimplemented(
    message = "the items of this loop have no fixed positions",
    note = "call `enumerate` and `zip` before `filter`, `filter_map`, `flat_map` and `fold`"
)]
pub trait Indexed: Chain {}

/// A task's copy of a piece.
pub(super) type Piece<C> = <<C as Chain>::Source as Source>::Piece;

/// What a running task knows of its loop.
#[derive(Debug)]
pub struct Task {
    /// The position of the piece's first item.
    pub(super) start: u64,
    closures: Rc<Vec<ReceivedClosure>>,
    unpacked_count: Cell<usize>,
    /// Started by the first source that tracks its items.
    tracker: OnceCell<Option<ItemTracker>>,
}

impl Task {
    /// Unpacks the closures in the order in which the program has added them.
    pub(super) fn next_closure<F: Closure>(&self) -> F {
        let index = self.unpacked_count.replace(self.unpacked_count.get() + 1);
        self.closures[index].unpack()
    }

    /// Notes the position of each of a piece's `items`, for the history to name a slow or failed one.
    #[expect(clippy::manual_inspect, reason = "`collect` and `zip` are quicker after `map`")]
    pub(super) fn track<I: Iterator>(&self, items: I) -> impl Iterator<Item = I::Item> {
        let position = self.position_among(items.size_hint().0);
        let mut next = self.start;
        items.map(move |item| {
            if let Some(position) = position {
                position.set(next);
                next += 1;
            }
            item
        })
    }

    fn position_among(&self, item_count: usize) -> Option<&Position> {
        // The task's own arguments name a single item.
        if !(2..=TRACKED_ITEMS_MAX).contains(&item_count) {
            return None;
        }
        self.tracker.get_or_init(ItemTracker::start).as_ref().map(ItemTracker::position)
    }

    /// Runs `work` on a piece, and compares the locks in all that it has borrowed.
    #[inline]
    pub(super) fn run<S: Source, R>(
        start: u64,
        piece: &mut S::Piece,
        work: impl FnOnce(&mut S::Piece, &Self) -> R,
    ) -> R {
        let task = Self {
            start,
            closures: lend(),
            unpacked_count: Cell::new(0),
            tracker: OnceCell::new(),
        };
        let contents = Contents::of(&encoder(&S::lent(piece)));

        let result = work(piece, &task);

        if let Some(contents) = contents {
            contents.compare(&encoder(&S::lent(piece)), &"an item of the loop");
        }
        task.closures.iter().for_each(ReceivedClosure::compare_locks);
        result
    }

    /// Lends the last closure of the running task's loop to `work`.
    pub(super) fn with_last_closure<F: Closure, R>(work: impl FnOnce(&F) -> R) -> R {
        let closures = lend::<Vec<ReceivedClosure>>();
        let last = closures.last().expect("the loop has added a closure");

        let result = work(&last.unpack());
        last.compare_locks();
        result
    }
}
