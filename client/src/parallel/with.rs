//! Variants of `map` and similar methods whose function receives a shared context. The context
//! replaces the variables that a closure would capture with rayon.

use std::cell::RefCell;
use std::iter;

use super::filter::result_writer;
use super::map::{prepare_context, with_task_context};
use super::pieces::{PieceRun, exact_len};
use super::reduce::combiner_entry;
use super::reduce::subtrees::{self, Subtrees};
use super::run::MapContext;
use super::{FailFast, OnError, Parallel};
use crate::error::{Result, RunError, TryError};
use crate::function::delayed::Delayed;
use crate::function::entry::Entry;
use crate::function::items::{
    Capturable, DecodedItem, Form, ItemParameter, Items, Referent, WrapperOf, call_for_item,
    calls_for_items, wrapper_entry,
};
use crate::function::{Arg, CapturesNothing, Ret, Value};

/// Each `fold` task gets the number of items read so far, divided by this constant. A small input
/// thus still makes many tasks, and a large input makes relatively few.
const FOLD_SIZE_DIVISOR: usize = 64;

/// The maximum number of items in one `fold` task. Larger tasks would save little overhead, and
/// would delay the end of the run.
const FOLD_TASK_ITEMS_MAX: usize = 1024;

impl<M: OnError> Parallel<M> {
    /// Shares `context` with all tasks. Each function that you pass to a method of [`With`]
    /// receives the context as its first argument. It must own its data: to borrow several
    /// variables, use the [iterator](crate::iter) with [`capture!`](crate::capture).
    ///
    /// The context is sent once for each method that you call. It may have any size: a context
    /// above [`max_nbytes`](Self::max_nbytes) is stored, and each machine fetches it once.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let table: Vec<u64> = (0..1_000).map(|n| n * n).collect();
    /// let looked_up = Parallel::new().with(&table).map(0..10usize, |table, place| table[place])?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    #[doc(hidden)]
    pub fn with<'c, C: Capturable<C> + ?Sized>(&self, context: &'c C) -> C::Then<With<'c, C, M>> {
        C::then(With { parallel: self.clone(), context })
    }
}

/// A [`Parallel`] with a context, from [`Parallel::with`]. Each method also fails if the context
/// cannot be encoded.
#[derive(Debug)]
#[must_use = "nothing runs until `map` or another method is called"]
pub struct With<'c, C: ?Sized, M = FailFast> {
    parallel: Parallel<M>,
    context: &'c C,
}

/// Builds one call of `f` for each item. `f` receives the context and the item.
#[track_caller]
fn calls_with_context<C, I, F, R, K>(items: I, f: F) -> impl Iterator<Item = Delayed<R::Value>>
where
    C: Referent + ?Sized,
    I: Items,
    F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
    R: Ret<K>,
{
    calls_for_items::<I, WrapperOf<F>, _, R, K>(items, move |item| {
        with_task_context(|context| f(context, item))
    })
}

impl<C: Referent + ?Sized, M: OnError> With<'_, C, M> {
    /// Like [`Parallel::map`], but `f` also receives the context.
    #[track_caller]
    pub fn map<I, F, R, K>(&self, items: I, f: F) -> Result<M::Out<R::Value>, RunError>
    where
        I: Items,
        F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
        R: Ret<K>,
    {
        let () = F::CHECKED;
        self.parallel.run_with_context(
            calls_with_context::<C, I, F, R, K>(items, f),
            self.prepare_context()?,
        )
    }

    /// Like [`Parallel::try_map`], but `f` also receives the context.
    #[track_caller]
    pub fn try_map<I, F, R, K, T, E>(&self, items: I, f: F) -> Result<Vec<T>, TryError<E>>
    where
        I: Items,
        F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
        R: Ret<K, Value = Result<T, E>>,
    {
        let () = F::CHECKED;
        self.parallel.try_run_with_context(
            calls_with_context::<C, I, F, R, K>(items, f),
            self.prepare_context()?,
        )
    }

    /// Runs `f` on each item, and combines the results as [`Parallel::reduce`] does.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let modulus = 1_000_003u64;
    /// let product = Parallel::new()
    ///     .with(&modulus)
    ///     .reduce(1..500u64, |m, n| n * n % m, |m, a, b| a * b % m)?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    #[track_caller]
    pub fn reduce<I, F, R, G>(&self, items: I, f: F, combine: G) -> Result<Option<R>>
    where
        I: Items,
        F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
        R: Arg,
        G: Fn(&C, R, R) -> R + CapturesNothing,
    {
        let () = F::CHECKED;
        let () = G::CHECKED;
        let apply = move |context: &C, item| I::Form::lend(item, |item| f(context, item));
        let single = wrapper_entry::<WrapperOf<F>, DecodedItem<I>, _, R, Value>(move |item| {
            with_task_context(|context| apply(context, item))
        });
        let subtree = wrapper_entry::<WrapperOf<F>, _, _, R, Value>(move |(first, items)| {
            with_task_context(|context| {
                let combine = |a, b| combine(context, a, b);
                subtrees::compute(first, items, |item| apply(context, item), combine)
            })
        });
        let mut items = items.into_items().fuse();
        if exact_len(&items) == Some(0) {
            return Ok(None);
        }
        let run = self.piece_run(&items)?;
        let plan = RefCell::new(Subtrees::new(&self.parallel, exact_len(&items)));
        let calls = iter::from_fn(|| {
            let (first, len) = plan.borrow_mut().next_piece();
            if plan.borrow().is_one_to_one() {
                let call = items.next().map(|item| call_for_item::<I, R>(single, item));
                run.add_piece(call.iter().len());
                return call.inspect(|it| plan.borrow_mut().note_call(&it.call));
            }
            let piece = (first, items.by_ref().take(len).collect::<Vec<_>>());
            run.add_piece(piece.1.len());
            (!piece.1.is_empty()).then(|| Delayed::new(subtree, |writer| writer.put(&piece)))
        });
        let place = |_: &mut _, task| plan.borrow_mut().end_task(task);
        let reduced =
            run.tree()?.reduce_subtrees(calls, Self::combiner(combine), &place, |_| false);
        reduced.map_err(|error| plan.borrow().name_item(error, &subtree.label()))
    }

    /// Folds groups of consecutive items with `f`, each starting from a clone of `identity`, and
    /// combines the values as [`Parallel::reduce`] does. Returns `identity` if there are no items.
    ///
    /// Each group is one task. The first groups have one item, and later groups grow to 1,024. The
    /// grouping depends only on the number of items, so floating-point sums are reproducible.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # let text = String::new();
    /// let found = Parallel::new().with("hands").fold(
    ///     borrowed(text.lines()),
    ///     0,
    ///     |word, found, line| found + line.matches(word).count(),
    ///     |_, a, b| a + b,
    /// )?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    #[track_caller]
    pub fn fold<I, A, F, G>(&self, items: I, identity: A, f: F, combine: G) -> Result<A>
    where
        I: Items,
        A: Arg + Clone,
        F: for<'a> Fn(&C, A, ItemParameter<'a, I>) -> A + CapturesNothing,
        G: Fn(&C, A, A) -> A + CapturesNothing,
    {
        let () = F::CHECKED;
        let () = G::CHECKED;
        let entry =
            wrapper_entry::<WrapperOf<F>, _, _, A, Value>(move |run: (A, Vec<DecodedItem<I>>)| {
                let step =
                    |context: &C, all, item| I::Form::lend(item, |item| f(context, all, item));
                with_task_context(|context| {
                    run.1.into_iter().fold(run.0, |all, item| step(context, all, item))
                })
            });
        let mut items = items.into_items().fuse();
        let run = self.piece_run(&items)?;
        let mut taken = 0;
        let calls = iter::from_fn(|| {
            let size = (taken / FOLD_SIZE_DIVISOR).clamp(1, FOLD_TASK_ITEMS_MAX);
            let piece = (&identity, items.by_ref().take(size).collect::<Vec<_>>());
            taken += size;
            run.add_piece(piece.1.len());
            (!piece.1.is_empty()).then(|| Delayed::new(entry, |writer| writer.put(&piece)))
        });
        Ok(run.tree()?.reduce(calls, Self::combiner(combine))?.unwrap_or(identity))
    }

    #[track_caller]
    fn combiner<R: Arg, G>(g: G) -> &'static Entry
    where
        G: Fn(&C, R, R) -> R + CapturesNothing,
    {
        combiner_entry::<WrapperOf<G>, R, _>(move |a, b| {
            with_task_context(|context| g(context, a, b))
        })
    }

    fn piece_run(&self, items: &impl Iterator) -> Result<PieceRun<M>, RunError> {
        Ok(PieceRun::new(self.parallel.clone(), self.prepare_context()?, exact_len(items)))
    }

    fn prepare_context(&self) -> Result<MapContext, RunError> {
        prepare_context(&self.parallel.options, self.context)
    }
}

impl<C: Referent + ?Sized> With<'_, C> {
    /// Like [`Parallel::for_each`], but `f` also receives the context.
    #[track_caller]
    pub fn for_each<I, F, R, K>(&self, items: I, f: F) -> Result<(), RunError>
    where
        I: Items,
        F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
        R: Ret<K, Value = ()>,
    {
        let () = F::CHECKED;
        self.parallel.run_discarding_results(
            calls_with_context::<C, I, F, R, K>(items, f),
            self.prepare_context()?,
        )
    }

    /// Like [`Parallel::filter_map`], but `f` also receives the context.
    #[track_caller]
    pub fn filter_map<I, F, R, K, T>(&self, items: I, f: F) -> Result<Vec<T>, RunError>
    where
        I: Items,
        F: for<'a> Fn(&C, ItemParameter<'a, I>) -> R + CapturesNothing,
        R: Ret<K, Value = Option<T>>,
    {
        let () = F::CHECKED;
        self.parallel.run_keeping_some(
            calls_with_context::<C, I, F, R, K>(items, f),
            self.prepare_context()?,
            result_writer::<R, K>(),
        )
    }

    /// Like [`Parallel::find_any`], but `f` also receives the context.
    #[track_caller]
    pub fn find_any<I, F>(&self, items: I, f: F) -> Result<Option<I::Item>, RunError>
    where
        I: Items,
        F: for<'a> Fn(&C, &ItemParameter<'a, I>) -> bool + CapturesNothing,
    {
        let () = F::CHECKED;
        let shared = self.prepare_context()?;
        self.parallel.find_any_with_context::<I, WrapperOf<F>, _>(
            items,
            move |it| with_task_context(|c| f(c, it)),
            shared,
        )
    }
}
