//! `reduce` and `fold`: a tree of tasks combines neighbouring results on the workers.

use std::sync::Arc;

use allhands_common::policy::Policy;

use super::{OnError, Options, Parallel};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::execution::Execution;
use crate::function::call::{Given, ParallelOptions};
use crate::function::delayed::{Delayed, call};
use crate::function::entry::{self, NotATask};
use crate::function::{Arg, Args, Function, NoCapture, Ret, Value};

/// The results that one task combines. Fewer would mean more tasks, more would make each task wait longer.
const TOGETHER: usize = 16;

/// Combines neighbours with `F`.
#[derive(Clone, Copy)]
struct Reduce<F>(F);

impl<R, F: Fn(R, R) -> R + NoCapture> Function<(Vec<R>,)> for Reduce<F> {
    type Ret = R;
    type Call<V> = fn(Vec<R>) -> Delayed<V>;

    fn invoke(&self, (results,): (Vec<R>,)) -> R {
        match results.into_iter().reduce(&self.0) {
            Some(one) => one,
            None => {
                panic!("a reduce step received no results to combine; this is a bug in allhands")
            }
        }
    }

    fn into_call<K>(self) -> fn(Vec<R>) -> Delayed<R::Value>
    where
        Self: NoCapture,
        (Vec<R>,): Args,
        R: Ret<K>,
    {
        |results| {
            let entry = entry::of_type::<Self, (Vec<R>,), K, NotATask>();
            Delayed::given(entry, (results,), Args::put, Args::give)
        }
    }
}

/// Folds neighbours with `F`.
#[derive(Clone, Copy)]
struct Fold<F>(F);

impl<A, R, F: Fn(A, R) -> A + NoCapture> Function<(A, Vec<R>)> for Fold<F> {
    type Ret = A;
    type Call<V> = fn(A, Vec<R>) -> Delayed<V>;

    fn invoke(&self, (first, results): (A, Vec<R>)) -> A {
        results.into_iter().fold(first, &self.0)
    }

    fn into_call<K>(self) -> fn(A, Vec<R>) -> Delayed<A::Value>
    where
        Self: NoCapture,
        (A, Vec<R>): Args,
        A: Ret<K>,
    {
        |first, results| {
            let entry = entry::of_type::<Self, (A, Vec<R>), K, NotATask>();
            Delayed::given(entry, (first, results), Args::put, Args::give)
        }
    }
}

impl<M: OnError> Parallel<M> {
    /// Runs all calls, and combines their results with `f` on the workers. Only the final value is
    /// sent to this program. Returns `None` if there are no calls.
    ///
    /// `f` must be associative. It gets neighbouring results, the earlier one first. The shape of
    /// the tree depends only on the number of calls, so floating-point sums are reproducible.
    ///
    /// ```no_run
    /// use allhands::prelude::*;
    ///
    /// fn histogram(file: u64) -> Vec<u64> {
    ///     vec![file; 256]
    /// }
    ///
    /// fn add(mut a: Vec<u64>, b: Vec<u64>) -> Vec<u64> {
    ///     a.iter_mut().zip(b).for_each(|(a, b)| *a += b);
    ///     a
    /// }
    ///
    /// let all = Parallel::new().reduce((0..1000).map(delayed(histogram)), add)?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// The calls are submitted one by one. The options of this `Parallel` apply to them, and to the calls of `f`. A
    /// [`deadline`](Self::deadline) counts for each call, and `n_jobs(1)` runs one call at a time on the cluster. `batch_size`,
    /// `pre_dispatch`, `max_nbytes`, `replicas`, `name`, `verbose` and `progress` have no effect.
    ///
    /// # Errors
    /// A call failed, or the cluster is unavailable. A failure does not cancel the other calls.
    pub fn reduce<R: Arg, F: Fn(R, R) -> R + NoCapture>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
        f: F,
    ) -> Result<Option<R>> {
        let tree = self.tree()?;
        let level = calls.into_iter().map(|call| tree.submit(call)).collect::<Result<_>>()?;
        tree.combine(level, f)
    }

    /// Runs all calls, and folds their results on the workers. Returns `first` if there are no
    /// calls.
    ///
    /// Each run of neighbouring results is folded with `f`, starting from a clone of `first`. The
    /// partial values are then merged with `combine`.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn words(page: u64) -> Vec<String> { vec![page.to_string()] }
    /// let longest = Parallel::new().fold(
    ///     (0..1000).map(delayed(words)),
    ///     0usize,
    ///     |longest, words| words.iter().map(String::len).fold(longest, usize::max),
    ///     usize::max,
    /// )?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// Otherwise this works like [`reduce`](Self::reduce).
    ///
    /// # Errors
    /// As for [`reduce`](Self::reduce).
    pub fn fold<R: Arg, A, F, C>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
        first: A,
        f: F,
        combine: C,
    ) -> Result<A>
    where
        A: Arg + Clone,
        F: Fn(A, R) -> A + NoCapture,
        C: Fn(A, A) -> A + NoCapture,
    {
        let tree = self.tree()?;
        let calls = calls.into_iter().map(|call| tree.submit(call));
        let results = calls.collect::<Result<Vec<Execution<R>>>>()?;
        let folded = results.chunks(TOGETHER).map(|some| {
            let neighbours = (first.clone(), some);
            tree.submit(call::<_, (A, Vec<R>), Value, _>(Fold(f), neighbours))
        });
        let folded = folded.collect::<Result<_>>()?;
        Ok(tree.combine(folded, combine)?.unwrap_or(first))
    }

    fn tree(&self) -> Result<Tree<'_>> {
        self.options.check(self.mode.stop_after()).map_err(super::fail)?;
        let Options { policy, files, cluster, .. } = &self.options;
        let needs_default = cluster.is_none()
            && (!files.is_empty() || self.options.initializer.is_some())
            && !allhands_executor::is_executor();
        let default = needs_default.then(Cluster::from_env).transpose()?;
        let mut _named = Vec::new();
        let mut env = self.options.variables(cluster.as_ref().or(default.as_ref()), &mut _named)?;
        let given = Given::of(&self.options.env, files)?;
        env.extend(given.as_ref().map(Given::variable));
        let base =
            ParallelOptions { given, ..ParallelOptions::new(policy, &env, Some(Arc::default())) };
        let is_plain = base.policy == Policy::default() && env.is_empty();
        Ok(Tree { cluster: cluster.as_ref(), base: (!is_plain).then(|| Arc::new(base)), _named })
    }
}

/// Submits the calls of one `reduce` or `fold`.
struct Tree<'a> {
    cluster: Option<&'a Cluster>,
    base: Option<Arc<ParallelOptions>>,
    _named: Vec<allhands_calls::arrays::handles::NamedArray>,
}

impl Tree<'_> {
    fn combine<R: Arg, F: Fn(R, R) -> R + NoCapture>(
        &self,
        mut level: Vec<Execution<R>>,
        f: F,
    ) -> Result<Option<R>> {
        while level.len() > 1 {
            let next = level
                .chunks(TOGETHER)
                .map(|some| self.submit(call::<_, (Vec<R>,), Value, _>(Reduce(f), (some,))));
            level = next.collect::<Result<_>>()?;
        }
        let last = level.pop().map(|last| last.cancel_on_drop().result()).transpose()?;
        Ok(last)
    }

    fn submit<R: Arg>(&self, call: Delayed<R>) -> Result<Execution<R>> {
        let call = match &self.base {
            Some(base) => call.patched(|patch| patch.base = Some(Arc::clone(base))),
            None => call,
        };
        match self.cluster {
            Some(cluster) => cluster.submit(call),
            None => call.submit(),
        }
    }
}
