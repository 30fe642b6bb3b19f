//! Runs a loop: cuts its source into pieces, sends a call for each, and hands on the results.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::panic::Location;

use allhands_common::hash_map::HashMap;

use super::chain::{Chain, Piece, Task};
use super::lengths::LengthLimits;
use super::source::Source;
use super::{Closure, DistIter, Plan, closure};
use crate::error::{PartialOutcomes, Result, RunError, RunFailure};
use crate::function::delayed::Delayed;
use crate::function::entry::{self, Entry, Marker, NotATask, WrappedFunction};
use crate::function::{Arg, CapturesNothing, Value, registry};
use crate::parallel::Parallel;
use crate::parallel::pieces::{Flow, PieceRun};
use crate::parallel::reduce::{LocalTree, combiner_entry};

type Changes<C> = <<C as Chain>::Source as Source>::Changes;

/// The result of a task: the start of its piece, the changed items, and its value.
type Output<C, T> = (u64, Changes<C>, T);

impl<C: Chain> DistIter<C> {
    /// Runs `work` on each piece, and passes the values to `consume` as they arrive, with the
    /// number of the piece. `method` names the tasks.
    ///
    /// `work` returns its value as an `Err` if an item has failed. The cluster then applies
    /// `retries`, and a named run does not keep the value.
    #[track_caller]
    pub(super) fn try_run<T: Arg>(
        self,
        method: &str,
        work: impl Fn(&mut Piece<C>, &Task) -> Result<T, T> + CapturesNothing,
        mut consume: impl FnMut(usize, T) -> Flow,
    ) -> Result<()> {
        let entry = entry_of(move |start, mut piece| {
            let result = work(&mut piece, &Task::new(start));
            let changes = C::Source::changes(piece);
            match result {
                Ok(value) => Ok((start, changes, value)),
                Err(value) => Err((start, changes, value)),
            }
        });
        let run = self.plan.open(method, self.source.remaining())?;
        let source = RefCell::new(self.source);
        let mut calls =
            calls::<C, Result<Output<C, T>, Output<C, T>>>(&source, self.plan.limits, &run, entry);
        Ok(run.stream(&mut calls, &mut |number, (Ok(output) | Err(output))| {
            let (start, changes, value) = output;
            source.borrow_mut().write_back(start as usize, changes);
            consume(number, value)
        })?)
    }

    /// Runs `work` on each piece, and combines the values in the program, in order.
    #[track_caller]
    pub(super) fn combine_here<T: Arg>(
        self,
        method: &str,
        work: impl Fn(&mut Piece<C>, &Task) -> Option<T> + CapturesNothing,
        combine: impl Fn(T, T) -> T,
    ) -> Result<Option<T>> {
        let mut in_order = InOrder::new();
        let mut tree = LocalTree::new(|a: Option<T>, b| a.into_iter().chain(b).reduce(&combine));
        let consume = |number, value| {
            in_order.add(number, value).for_each(|value| tree.add(value));
            Flow::Continue
        };
        self.try_run(method, move |piece, task| Ok(work(piece, task)), consume)?;
        Ok(tree.finish().flatten())
    }

    /// Like [`combine_here`](Self::combine_here), for values that may be large or slow to combine.
    /// `work` may unpack `combine` as the last closure.
    #[track_caller]
    pub(super) fn combine_on_workers<T: Arg, F>(
        self,
        method: &str,
        work: impl Fn(&mut Piece<C>, &Task) -> Option<T> + CapturesNothing,
        combine: F,
    ) -> Result<Option<T>>
    where
        F: Fn(T, T) -> T + Closure,
    {
        let mut this = self.with_closure(combine.clone());
        // Changed items must reach the program, and bring their piece's value along.
        let has_changes = size_of::<Changes<C>>() > 0;
        if has_changes || this.plan.parallel.get_or_insert_with(Parallel::new).options.runs_inline()
        {
            return this.combine_here(method, work, combine);
        }
        let entry = entry_of(move |start, mut piece| work(&mut piece, &Task::new(start)));
        let join = combiner_entry::<NotATask, Option<T>, _>(|a, b| {
            a.into_iter().chain(b).reduce(Task::last_closure::<F>())
        });
        let run = this.plan.open(method, this.source.remaining())?;
        let source = RefCell::new(this.source);
        let calls = calls::<C, Option<T>>(&source, this.plan.limits, &run, entry);
        Ok(run.tree()?.reduce(calls, join)?.flatten())
    }
}

impl Plan {
    #[track_caller]
    fn open(&self, method: &str, total: Option<u64>) -> Result<PieceRun, RunError> {
        let parallel = self.parallel.clone().unwrap_or_default();
        let context = closure::to_context(&self.closures, parallel.options.run_name().is_some())
            .map_err(|why| RunError::new(RunFailure::Capture(why), PartialOutcomes::default()))?;
        let place = Location::caller();
        let label = format!("{method} ({}:{})", place.file(), place.line());
        // A range such as `0..` is meant to be endless.
        let total = total.filter(|total| *total < 1 << 62);
        PieceRun::of_loop(parallel, label, context, total)
    }
}

/// Names the task `F` and its arguments in messages.
struct PieceTask<F>(PhantomData<F>);

impl<F> Marker for PieceTask<F> {
    const TASK: Option<&'static registry::Task> = None;
    const PARAMETERS: &'static [&'static str] = &["position", "piece"];
    const WRAPS: Option<WrappedFunction> = Some((typeid::of::<F>, || "a loop"));
}

fn entry_of<P: Arg, R: Arg, F: Fn(u64, P) -> R + CapturesNothing>(task: F) -> &'static Entry {
    entry::of::<F, (u64, P), Value, PieceTask<F>>(&task)
}

/// A call of `entry` for each piece.
fn calls<C: Chain, R: Arg>(
    source: &RefCell<C::Source>,
    limits: LengthLimits,
    run: &PieceRun,
    entry: &'static Entry,
) -> impl Iterator<Item = Delayed<R>> {
    let total = source.borrow().remaining();
    let mut next_start = Some(0);
    std::iter::from_fn(move || {
        let start = next_start?;
        let mut source = source.borrow_mut();
        let (piece, len) = source.take(limits.piece_len(start, total, C::HAS_STATE));
        run.add_piece(len);
        next_start = (len > 0).then_some(start + len as u64);
        // As in rayon, a fold of no items yields its identity.
        let is_needed = len > 0 || start == 0 && C::HAS_STATE;
        is_needed.then(|| {
            Delayed::new(entry, |writer| {
                writer.put_owned(&start)?;
                writer.put(&piece)
            })
        })
    })
}

/// Puts the values of the pieces back in order.
pub(super) struct InOrder<T> {
    next: usize,
    early: HashMap<usize, T>,
}

impl<T> InOrder<T> {
    pub(super) fn new() -> Self {
        Self { next: 0, early: HashMap::default() }
    }

    /// Adds the value of a piece, and yields those that are due.
    pub(super) fn add(&mut self, number: usize, value: T) -> impl Iterator<Item = T> {
        self.early.insert(number, value);
        std::iter::from_fn(|| self.early.remove(&self.next).inspect(|_| self.next += 1))
    }
}
