//! `try_fold` and `try_reduce`, which stop at an `Err` or a `None`.

use std::marker::PhantomData;

use super::chain::{Chain, Piece, Task};
use super::{ByValue, Closure, DistIter, Item};
use crate::error::Result;
use crate::function::{Arg, Ret};

/// A `Result` or an `Option`.
#[diagnostic::on_unimplemented(message = "`{Self}` is neither a `Result` nor an `Option`")]
pub trait Try: Sized {
    /// What an `Ok` or a `Some` holds.
    type Output;

    #[doc(hidden)]
    fn from_output(output: Self::Output) -> Self;

    /// Returns a failure as it is.
    #[doc(hidden)]
    fn into_output(self) -> Result<Self::Output, Self>;
}

impl<T, E> Try for Result<T, E> {
    type Output = T;

    fn from_output(output: T) -> Self {
        Ok(output)
    }

    fn into_output(self) -> Result<T, Self> {
        self.map_err(Err)
    }
}

impl<T> Try for Option<T> {
    type Output = T;

    fn from_output(output: T) -> Self {
        Some(output)
    }

    fn into_output(self) -> Result<T, Self> {
        self.ok_or(None)
    }
}

impl<C: Chain> DistIter<C> {
    /// Like [`fold`](Self::fold), but `f` returns a `Result` or an `Option`. A piece ends at its
    /// first failure, and yields that. Follow it with [`try_reduce`](Self::try_reduce).
    pub fn try_fold<I, T, F, R>(self, identity: I, f: F) -> DistIter<TryFold<C, I, F, R>>
    where
        I: Fn() -> T + Closure,
        F: Fn(T, Item<'_, C>) -> R + Closure,
        R: Try<Output = T>,
    {
        let () = I::CHECKED;
        let () = F::CHECKED;
        self.with_closure(identity).with_closure(f).extended()
    }

    /// Like [`reduce`](Self::reduce), for items that are each a `Result` or an `Option`. A failure
    /// ends the loop, and need not be the first. `op` combines thousands of pieces at a time, so its
    /// own failure is noticed later. An error has the type that it has in
    /// [`try_collect`](Self::try_collect).
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let sums = "1\n2".dist_lines().try_fold(|| 0, |sum, line| anyhow::Ok(sum + line.parse::<u64>()?));
    /// let total = sums.try_reduce(|| 0, |a, b| Ok(a + b))??;
    /// # Ok::<(), anyhow::Error>(())
    /// ```
    #[track_caller]
    pub fn try_reduce<I, T, F, R, K>(self, identity: I, op: F) -> Result<R::Value>
    where
        C: Chain<Item = ByValue<R>>,
        I: Fn() -> T + Closure,
        F: Fn(T, T) -> R + Closure,
        R: Try<Output = T> + Ret<K, Value: Try<Output = T, Output: Arg> + Arg>,
    {
        let () = I::CHECKED;
        let () = F::CHECKED;
        let output = |tried: R| tried.into_output().map_err(R::into_value);
        let apply = move |op: &F, a, b| output(op(a, b));
        let work = move |piece: &mut Piece<C>, task: &Task| {
            let mut items = C::items(piece, task);
            let first = task.next_closure::<I>()();
            let op: F = task.next_closure();
            items.try_fold(first, |total, item| apply(&op, total, output(item)?))
        };
        let total =
            self.with_closure(identity.clone()).try_combine("try_reduce", work, op, apply)?;
        Ok(total.unwrap_or_else(|| Ok(identity())).map_or_else(|failure| failure, Try::from_output))
    }
}

#[derive(Debug)]
pub struct TryFold<C, I, F, R>(PhantomData<(C, I, F, R)>);

impl<C, I, F, R> Chain for TryFold<C, I, F, R>
where
    C: Chain,
    I: Fn() -> R::Output + Closure,
    F: Fn(R::Output, Item<'_, C>) -> R + Closure,
    R: Try,
{
    type Item = ByValue<R>;
    type Source = C::Source;
    const HAS_STATE: bool = true;
    const HAS_FOLD: bool = true;

    fn items<'a>(piece: &'a mut Piece<C>, task: &Task) -> impl Iterator<Item = Item<'a, Self>> {
        let mut items = C::items(piece, task);
        let first = task.next_closure::<I>()();
        let f: F = task.next_closure();
        let folded = items.try_fold(first, |total, item| f(total, item).into_output());
        std::iter::once(folded.map_or_else(|failure| failure, R::from_output))
    }
}
