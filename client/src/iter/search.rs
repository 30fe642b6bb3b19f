//! The methods that stop a loop as soon as their answer is known.

use super::chain::{Chain, Piece, Task};
use super::run::{Flow, InOrder};
use super::{Closure, DistIter, Item, Owned, Returnable};
use crate::error::Result;
use crate::function::{Arg, Ret};

/// Which of several matches a search returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Any,
    First,
}

impl<C: Chain> DistIter<C> {
    /// Returns an item for which `f` is true, not always the first.
    #[track_caller]
    pub fn find_any<F>(self, f: F) -> Result<Option<Owned<C>>>
    where
        C::Item: Returnable<Owned: Arg>,
        F: Fn(&Item<'_, C>) -> bool + Closure,
    {
        let () = F::CHECKED;
        self.filter(f).find("find_any", Wanted::Any)
    }

    /// Returns a `Some` value of `f`, not always the first.
    #[track_caller]
    pub fn find_map_any<F, R: Arg>(self, f: F) -> Result<Option<R>>
    where
        F: Fn(Item<'_, C>) -> Option<R> + Closure,
    {
        let () = F::CHECKED;
        self.filter_map(f).find("find_map_any", Wanted::Any)
    }

    /// Returns the first item for which `f` is true.
    ///
    /// It waits for the pieces before its match, and fails if a later item panics meanwhile.
    #[track_caller]
    pub fn find_first<F>(self, f: F) -> Result<Option<Owned<C>>>
    where
        C::Item: Returnable<Owned: Arg>,
        F: Fn(&Item<'_, C>) -> bool + Closure,
    {
        let () = F::CHECKED;
        self.filter(f).find("find_first", Wanted::First)
    }

    /// Returns the first `Some` value of `f`.
    #[track_caller]
    pub fn find_map_first<F, R: Arg>(self, f: F) -> Result<Option<R>>
    where
        F: Fn(Item<'_, C>) -> Option<R> + Closure,
    {
        let () = F::CHECKED;
        self.filter_map(f).find("find_map_first", Wanted::First)
    }

    /// Returns whether `f` is true for any item.
    #[track_caller]
    pub fn any<F>(self, f: F) -> Result<bool>
    where
        F: Fn(Item<'_, C>) -> bool + Closure,
    {
        let () = F::CHECKED;
        Ok(self.map(f).filter(|holds| *holds).find("any", Wanted::Any)?.is_some())
    }

    /// Returns whether `f` is true for all items.
    #[track_caller]
    pub fn all<F>(self, f: F) -> Result<bool>
    where
        F: Fn(Item<'_, C>) -> bool + Closure,
    {
        let () = F::CHECKED;
        Ok(self.map(f).filter(|holds| !holds).find("all", Wanted::Any)?.is_none())
    }

    /// Calls `f` on each item, until one returns an `Err`. That is the inner error, and has the
    /// type that it has in [`try_collect`](Self::try_collect).
    #[track_caller]
    pub fn try_for_each<F, R, K, E: Arg>(self, f: F) -> Result<Result<(), E>>
    where
        F: Fn(Item<'_, C>) -> R + Closure,
        R: Ret<K, Value = Result<(), E>>,
    {
        let () = F::CHECKED;
        self.map(f).map(R::into_value).filter(Result::is_err).gather("try_for_each")
    }

    #[track_caller]
    fn find(self, method: &str, wanted: Wanted) -> Result<Option<Owned<C>>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        let work =
            |piece: &mut Piece<C>, task: &Task| Ok(C::items(piece, task).next().map(C::Item::own));
        let mut in_order = InOrder::new();
        let mut found = None;
        self.try_run(method, work, |number, item| {
            let meanwhile = if item.is_some() { Flow::StopSending } else { Flow::Continue };
            found = match wanted {
                Wanted::Any => item,
                Wanted::First => in_order.add(number, item).flatten().next(),
            };
            if found.is_some() { Flow::Finish } else { meanwhile }
        })?;
        Ok(found)
    }
}
