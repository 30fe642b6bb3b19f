//! `Parallel`: runs calls on every slot of a cluster.
//!
//! * `options` has the builder's options, `on_error` the modes for failures.
//! * `run` sends tasks, in one batch ("part") for each policy. `outcome` reads their outcomes.
//! * `backend` connects to the cluster through a session or, inside a task, through the worker.
//!   `groups` splits a task's calls into batches.
//! * `gather` implements `run`. `iter` implements `run_iter` and `run_unordered`, on top of
//!   `stream`.
//! * `inline` implements `n_jobs(1)`.
//! * `pieces` runs the tasks of a [loop](crate::iter), and `reduce` combines their results on the
//!   workers. `batch_context` sends what all tasks of a batch share.
//! * `intake` reads the calls, and `lookup` sends those that need a cache lookup first. `feed`
//!   reads calls on another thread, and `gate` signals when one is ready.
//! * `resume` gives the calls of a named run their cache keys, and `previous_results` finds the
//!   run's cached results. `cached` handles the calls of cached functions.
//! * `initializer` prepares the processes of a call.
//!
//! The generic methods in this file only encode calls and decode results. All other code works on
//! bytes, so it is not compiled again for each user type.
//!
//! The iterator of calls is read on the caller's thread, except by `feed`, so it need be neither
//! `Send` nor `'static`. No method starts an async runtime, so every method can be called from
//! within a runtime.

mod backend;
pub(crate) mod batch;
pub(crate) mod batch_context;
mod cached;
mod feed;
mod gate;
mod gather;
mod groups;
pub(crate) mod growth;
mod initializer;
mod inline;
mod intake;
pub(crate) mod iter;
mod lookup;
mod on_error;
mod options;
mod outcome;
pub(crate) mod pieces;
mod previous_results;
pub(crate) mod reduce;
mod resume;
mod run;
mod sink;
mod stream;
pub(crate) mod untyped;
mod window;

pub use feed::Feed;
pub use on_error::{Collect, FailAfter, FailFast, OnError};
pub use options::BatchSize;
pub(crate) use options::Options;

use allhands_common::failure::Cause;
use futures_util::{Stream, StreamExt};

use self::gather::CollectingRun;
use self::iter::Results;
use self::run::{BatchContext, RunConfig};
use self::sink::Collector;
use crate::error::{PartialOutcomes, RunError, RunFailure, TaskError, TaskErrorKind, TryError};
use crate::function::delayed::{Delayed, TypedCallSource};
use crate::parallel::batch::Batch;

/// Runs calls on every slot of a cluster.
///
/// A `Parallel` holds only options. You can reuse it for many calls, also from several threads.
///
/// ```no_run
/// use allhands::prelude::*;
///
/// fn heavy(n: u64) -> u64 {
///     (1..=n).product()
/// }
///
/// #[allhands::main]
/// fn main() -> allhands::Result<()> {
///     let results = Parallel::new().n_jobs(-1).verbose(10).run((0..20).map(delayed(heavy)))?;
///     println!("{results:?}");
///     Ok(())
/// }
/// ```
///
/// If no cluster is configured (see [`Cluster::from_env`](crate::Cluster::from_env)), the first
/// call starts one inside the process.
///
/// # Inside a task
///
/// The calls become children of the task, and run on the same cluster. The task frees its slot
/// while it waits for them. Options work as in the program, except that arguments are limited to
/// 4 MiB, whatever [`max_nbytes`](Self::max_nbytes) says.
///
/// The calls are sent in groups of at least sixteen, or fewer with
/// [`pre_dispatch`](Self::pre_dispatch). A task that runs again makes the same groups, and so
/// reuses their results.
#[derive(Debug, Clone)]
#[must_use = "a `Parallel` does nothing until `run` or another method is called"]
pub struct Parallel<M = FailFast> {
    pub(crate) options: Options,
    pub(crate) mode: M,
}

impl Default for Parallel {
    fn default() -> Self {
        Self::new()
    }
}

impl Parallel {
    /// Creates a `Parallel` that uses all slots of the cluster and stops at the first failure.
    pub fn new() -> Self {
        Self { options: Options::new(), mode: FailFast }
    }
}

impl<M: OnError> Parallel<M> {
    /// Runs all calls, and returns their results in order.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn square(n: u64) -> u64 { n * n }
    /// let squares = Parallel::new().run((0..1000).map(delayed(square)))?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// An `Err` that the function returns is an ordinary result, after any
    /// [`retries`](Self::retries). Use [`try_run`](Self::try_run) to stop at the first `Err`.
    ///
    /// # Errors
    /// A task failed (by a panic, a crash or a timeout, for example), or the cluster is
    /// unavailable. [`RunError::partial`] has the results that had finished.
    pub fn run<R>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
    ) -> Result<M::Out<R>, RunError> {
        let (ran, results) = run_and_collect::<R, M>(self.run_config(), calls.into_iter());
        ran.map(|()| results)
    }

    /// Runs calls that return a `Result`, and returns the `Ok` values in order.
    ///
    /// The first `Err` ends the call, whatever [`on_error`](Self::on_error) says.
    ///
    /// # Errors
    /// The function's own error, or any error of [`run`](Self::run).
    pub fn try_run<T, E>(
        &self,
        calls: impl IntoIterator<Item = Delayed<Result<T, E>>>,
    ) -> Result<Vec<T>, TryError<E>> {
        let plan = RunConfig { failure_limit: Some(1), err_is_failure: true, ..self.run_config() };
        let (ran, mut results) = run_and_collect::<_, FailFast>(plan, calls.into_iter());
        if let Err(run) = ran {
            return Err(match results.pop() {
                Some(Err(error))
                    if run.task().is_some_and(|task| {
                        matches!(task.kind(), TaskErrorKind::Failed { .. })
                    }) =>
                {
                    TryError::Failed { error, run }
                }
                _ => TryError::Run(run),
            });
        }
        let mut values = Vec::with_capacity(results.len());
        for (index, result) in results.into_iter().enumerate() {
            // An `Err` here is one that the executor did not detect, because the type has a custom
            // `Serialize`.
            values.push(
                result.map_err(|error| TryError::Failed { error, run: undetected_err(index) })?,
            );
        }
        Ok(values)
    }

    /// Runs all calls even if some fail, and returns each task's outcome in order.
    ///
    /// # Errors
    /// The cluster is unavailable, or a call cannot be sent.
    pub fn run_collect<R>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
    ) -> Result<Vec<Result<R, TaskError>>, RunError> {
        self.with_collect_mode().run(calls)
    }

    /// Returns an iterator of the results, in order.
    ///
    /// Calls are read as results are taken, so `calls` may be endless. Dropping the iterator
    /// cancels the remaining tasks. With [`FailFast`], the iterator ends after the first error.
    ///
    /// Finished results are returned before the next call is read, but no result is returned while
    /// `calls` blocks. If `calls` itself waits for a result, use [`feed`](Self::feed).
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn square(n: u64) -> u64 { n * n }
    /// for result in Parallel::new().run_iter((0..).map(delayed(square))) {
    ///     if result? > 1_000_000 {
    ///         break;
    ///     }
    /// }
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn run_iter<'a, R, I>(
        &self,
        calls: I,
    ) -> impl Iterator<Item = Result<R, TaskError>> + use<'a, R, I, M>
    where
        R: 'a,
        I: IntoIterator<Item = Delayed<R>> + 'a,
    {
        Results::new(self.run_config(), calls.into_iter(), true).map(|(_, result)| result)
    }

    /// Returns an iterator of the results as they finish, each with the index of its call.
    ///
    /// Otherwise this works like [`run_iter`](Self::run_iter).
    pub fn run_unordered<'a, R, I>(
        &self,
        calls: I,
    ) -> impl Iterator<Item = (usize, Result<R, TaskError>)> + use<'a, R, I, M>
    where
        R: 'a,
        I: IntoIterator<Item = Delayed<R>> + 'a,
    {
        Results::new(self.run_config(), calls.into_iter(), false)
    }

    /// The async form of [`run_iter`](Self::run_iter).
    ///
    /// The stream reads calls as it is polled, and waits for results without blocking the thread.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # use futures_util::StreamExt as _;
    /// # fn square(n: u64) -> u64 { n * n }
    /// # async fn in_async_code() -> allhands::Result<()> {
    /// let mut squares = Parallel::new().run_iter_async((0..).map(delayed(square)));
    /// while let Some(square) = squares.next().await {
    ///     println!("{}", square?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn run_iter_async<'a, R, I>(
        &self,
        calls: I,
    ) -> impl Stream<Item = Result<R, TaskError>> + Unpin + use<'a, R, I, M>
    where
        R: 'a,
        I: IntoIterator<Item = Delayed<R>, IntoIter: Unpin> + 'a,
    {
        StreamExt::map(Results::new(self.run_config(), calls.into_iter(), true), |(_, result)| {
            result
        })
    }

    /// The async form of [`run_unordered`](Self::run_unordered). See
    /// [`run_iter_async`](Self::run_iter_async).
    pub fn run_unordered_async<'a, R, I>(
        &self,
        calls: I,
    ) -> impl Stream<Item = (usize, Result<R, TaskError>)> + Unpin + use<'a, R, I, M>
    where
        R: 'a,
        I: IntoIterator<Item = Delayed<R>, IntoIter: Unpin> + 'a,
    {
        Results::new(self.run_config(), calls.into_iter(), false)
    }

    /// Sends all calls, and returns a [`Batch`] without waiting for the results.
    ///
    /// You can `.await` the batch, read it as a stream, or call [`wait`](Batch::wait). Dropping it
    /// cancels the unfinished tasks.
    ///
    /// This method reads all of `calls` on the current thread. It blocks while more than 16 MiB of
    /// arguments are waiting for the cluster to accept them. In async code, prefer
    /// [`run_async`](Self::run_async) for many or large calls. With `n_jobs(1)`, all calls run
    /// before this method returns.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// # fn square(n: u64) -> u64 { n * n }
    /// # async fn in_async_code() -> allhands::Result<()> {
    /// let squares = Parallel::new().start((0..1000).map(delayed(square)))?.await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The cluster is unavailable, or a call cannot be sent.
    pub fn start<R>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
    ) -> Result<Batch<R, M>, RunError> {
        let mut calls = TypedCallSource::new(calls.into_iter());
        let decoder = calls.decoder();
        let mut gather = CollectingRun::open(self.run_config(), &mut calls, false)?;
        gather.send_all(&mut calls);
        match gather.into_stream() {
            Ok((outcomes, display)) => Ok(Batch::on_cluster(outcomes, decoder, self.mode, display)),
            Err(gather) => {
                let mut all = Collector::<R, Collect>::new(decoder);
                gather.finish(&mut calls, &mut all)?;
                Ok(Batch::ran_inline(all.results, self.mode))
            }
        }
    }

    /// The async form of [`run`](Self::run). Dropping the future cancels the unfinished tasks.
    ///
    /// The thread is blocked in only two cases:
    ///
    /// * The program's first call starts the embedded cluster, which takes milliseconds, or joins a
    ///   real one. Joining takes some seconds if no coordinator answers.
    /// * `n_jobs(1)` runs the tasks on the current thread.
    ///
    /// # Errors
    /// As for [`run`](Self::run).
    pub async fn run_async<R>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
    ) -> Result<M::Out<R>, RunError> {
        let mut calls = TypedCallSource::new(calls.into_iter());
        let decoder = calls.decoder();
        let mut gather = CollectingRun::open(self.run_config(), &mut calls, true)?;
        while let Some(pause) = gather.send_until_pause(&mut calls) {
            gather.wait_to_resume(pause).await;
        }
        gather.wait_for_end().await;
        let mut all = Collector::<R, M>::new(decoder);
        gather.finish(&mut calls, &mut all).map(|()| all.results)
    }

    fn run_config(&self) -> RunConfig<'_> {
        let failure_limit = self.mode.stop_after();
        RunConfig {
            options: &self.options,
            failure_limit,
            err_is_failure: false,
            batch_context: BatchContext::default(),
        }
    }
}

/// Runs all calls. Returns whether the run succeeded, and the outcomes that were read.
fn run_and_collect<R, M: OnError>(
    plan: RunConfig<'_>,
    calls: impl Iterator<Item = Delayed<R>>,
) -> (Result<(), RunError>, M::Out<R>) {
    let mut calls = TypedCallSource::new(calls);
    let mut all = Collector::<R, M>::new(calls.decoder());
    (gather::run(plan, &mut calls, &mut all), all.results)
}

fn run_error(reason: RunFailure) -> RunError {
    RunError::new(reason, PartialOutcomes::default())
}

/// Builds the error for a task that returned an `Err` that the executor did not detect. Only the
/// task's index is known.
fn undetected_err(index: usize) -> RunError {
    let cause = Cause::BadResult {
        message: "the task returned an `Err`, which was detected only at the end of the call, \
                  because the return type has a custom `Serialize`"
            .into(),
    };
    TaskError::new(index, "the function".into(), String::new(), TaskErrorKind::Ended(cause)).into()
}

#[cfg(test)]
pub(crate) mod tests;
