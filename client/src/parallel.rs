//! `Parallel`: runs calls on every slot of a cluster.
//!
//! * `options` has the builder's options, `on_error` the modes for failures.
//! * `call` sends tasks, in one batch ("part") for each policy. `outcome` decodes their outcomes.
//! * `backend` is the way to the cluster: a session or, inside a task, the worker. `groups` cuts a task's calls.
//! * `gather` implements `run`. `iter` implements `run_iter` and `run_unordered`, on top of `stream`.
//! * `inline` implements `n_jobs(1)`, `map` implements `map_with`, and `reduce` combines results on the workers.
//!
//! The iterator of calls is always pulled on the caller's thread, so it need be neither `Send` nor
//! `'static`. No method enters a runtime, so all of them work inside of one.

mod backend;
pub(crate) mod batch;
pub(crate) mod call;
mod gather;
mod groups;
mod inline;
mod iter;
mod map;
mod on_error;
mod options;
pub(crate) mod outcome;
mod reduce;
pub(crate) mod stream;

pub use on_error::{Collect, FailAfter, FailFast, OnError};
pub use options::BatchSize;
pub(crate) use options::Options;

use allhands_common::failure::Cause;
use allhands_session::arrays::mention;
use allhands_session::session::inbox::Wanted;
use call::{Call, MapContext, TASK_BYTES_MAX};
use futures_util::{Stream, StreamExt};

pub(crate) use gather::conclude;
use gather::{Failure, Window, end, gathered, give_all, give_all_async, total_of, wait};
use inline::{DoneSegments, Inline};
use iter::Results;
use stream::Outcomes;

use crate::error::{Finished, Reason, RunError, TaskError, TaskErrorKind, TryError};
use crate::function::delayed::{Delayed, Validated};
use crate::function::{Arg, NoCapture, Ret};
use crate::parallel::batch::Batch;
use crate::progress::Display;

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
/// while it waits for them. Options work as in the program, with two exceptions:
///
/// * [`replicas`](Self::replicas) is an error.
/// * Arguments are limited to 4 MiB, whatever [`max_nbytes`](Self::max_nbytes) says.
///
/// The calls are sent in groups of at least sixteen, or fewer with
/// [`pre_dispatch`](Self::pre_dispatch). A task that runs again makes the same groups, and so
/// reuses their results.
#[derive(Debug, Clone)]
#[must_use = "it does nothing until `run` or another method is called"]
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
        self.gather(calls.into_iter(), false, MapContext::default()).map_err(|(error, _)| error)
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
        let fast = self.clone().on_error(FailFast);
        match fast.gather(calls.into_iter(), true, MapContext::default()) {
            Ok(results) => {
                let mut values = Vec::with_capacity(results.len());
                for (index, result) in results.into_iter().enumerate() {
                    match result {
                        Ok(value) => values.push(value),
                        // An `Err` that the executor did not detect, because the type has a custom `Serialize`.
                        Err(error) => {
                            return Err(TryError::Failed { error, run: unnoticed(index) });
                        }
                    }
                }
                Ok(values)
            }
            Err((run, Some(Err(error)))) => Err(TryError::Failed { error, run }),
            Err((run, _)) => Err(TryError::Run(run)),
        }
    }

    /// Runs all calls even if some fail, and returns each task's outcome in order.
    ///
    /// # Errors
    /// The cluster is unavailable, or a call cannot be sent.
    pub fn run_collect<R>(
        &self,
        calls: impl IntoIterator<Item = Delayed<R>>,
    ) -> Result<Vec<Result<R, TaskError>>, RunError> {
        self.collecting().run(calls)
    }

    /// Returns an iterator of the results, in order.
    ///
    /// Calls are read as results are taken, so `calls` may be endless. Dropping the iterator
    /// cancels the remaining tasks. With [`FailFast`], the iterator ends after the first error.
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
        Results::new(self, self.validated(calls), true).map(|(_, result)| result)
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
        Results::new(self, self.validated(calls), false)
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
        StreamExt::map(Results::new(self, self.validated(calls), true), |(_, result)| result)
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
        Results::new(self, self.validated(calls), false)
    }

    /// Runs `f` on each item, and returns the results in order.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let words = vec!["all".to_string(), "hands".to_string()];
    /// let lengths = Parallel::new().map(words, |word| word.len())?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// As for [`run`](Self::run).
    #[track_caller]
    pub fn map<I, F, R, K>(&self, items: I, f: F) -> Result<M::Out<R::Value>, RunError>
    where
        I: IntoIterator<Item: Arg>,
        F: Fn(I::Item) -> R + NoCapture,
        R: Ret<K>,
    {
        self.run(items.into_iter().map(crate::function::delayed::delayed::<F, (I::Item,), K>(f)))
    }

    /// Runs `f` on each item with a shared context, and returns the results in order.
    ///
    /// The context is sent once, not with each item. It may have any size: a context above
    /// [`max_nbytes`](Self::max_nbytes) is stored, and each machine fetches it once.
    ///
    /// Unlike in rayon's `map_with`, `f` gets `&C` and not `&mut C`. Each process has its own copy,
    /// so changes would never reach the caller.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let table: Vec<u64> = (0..1_000).map(|n| n * n).collect();
    /// let looked_up = Parallel::new().map_with(table, 0..10usize, |table, place| table[place])?;
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// # Errors
    /// As for [`run`](Self::run), or the context cannot be encoded.
    pub fn map_with<C, I, F, R, K>(
        &self,
        context: C,
        items: I,
        f: F,
    ) -> Result<M::Out<R::Value>, RunError>
    where
        C: Arg + 'static,
        I: IntoIterator<Item: Arg>,
        F: Fn(&C, I::Item) -> R + NoCapture,
        R: Ret<K>,
    {
        let mut bytes =
            map::encode_context(&context).map_err(|source| fail(Reason::Context { source }))?;
        let Options { max_nbytes, cluster, .. } = &self.options;
        if bytes.len() > max_nbytes.unwrap_or(TASK_BYTES_MAX) && !self.options.inline() {
            bytes = map::store_context(&bytes, cluster.as_ref())?;
        }
        let label = Some(std::any::type_name::<F>());
        let shared = MapContext { context: bytes, named: mention::take(), label };
        let calls = map::calls::<C, I, F, R, K>(items, f);
        self.gather(calls, false, shared).map_err(|(error, _)| error)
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
        self.check().map_err(fail)?;
        let calls = self.validated(calls);
        let mut display = self.options.display(total_of(&calls));
        if calls.inline() {
            return Ok(Batch::ran(self.start_inline(calls, display).map_err(fail)?, self.mode));
        }
        let mut call = Call::new(self, false, false, MapContext::default())?;
        let window = Window { tasks: None, until_committed: true };
        match give_all(&mut call, calls, window, &mut display) {
            Ok(()) => Ok(Batch::sent(Outcomes::new(call, false), self.mode, display)),
            Err(reason) => {
                let arrived = std::mem::take(&mut call.inbox.mail().arrived);
                Err(RunError::new(reason, call.finished(arrived)))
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
        self.check().map_err(fail)?;
        let calls = self.validated(calls);
        let mut display = self.options.display(total_of(&calls));
        if calls.inline() {
            let ran = self.gather_inline(calls, false, MapContext::default(), display);
            return ran.map_err(|(error, _)| error);
        }
        let mut call = Call::new(self, true, false, MapContext::default())?;
        let given = give_all_async(&mut call, calls, self.window(), &mut display).await;
        if given.is_ok() {
            end(&call, &mut display).await;
        }
        gathered::<M, R>(&call, given, display).map_err(|(error, _)| error)
    }

    /// The common body of `run`, `try_run` and `map_with`.
    fn gather<R>(
        &self,
        calls: impl Iterator<Item = Delayed<R>>,
        errors_count: bool,
        shared: MapContext,
    ) -> Result<M::Out<R>, Failure<R>> {
        self.check().map_err(|reason| (fail(reason), None))?;
        let calls = self.validated(calls);
        let mut display = self.options.display(total_of(&calls));
        if calls.inline() {
            return self.gather_inline(calls, errors_count, shared, display);
        }
        let mut calls = calls.peekable();
        if calls.peek().is_none() {
            return M::collect(std::iter::empty(), 0).map_err(|error| (error.into(), None));
        }
        let mut call =
            Call::new(self, true, errors_count, shared).map_err(|error| (error, None))?;
        let given = give_all(&mut call, calls, self.window(), &mut display);
        if given.is_ok() {
            wait(&call, Wanted::End, &mut display);
        }
        gathered::<M, R>(&call, given, display)
    }

    /// Wraps the calls so that their cached results are validated before they are sent.
    fn validated<R, I>(&self, calls: I) -> Validated<R, I::IntoIter>
    where
        I: IntoIterator<Item = Delayed<R>>,
    {
        Validated::new(calls.into_iter(), self.options.cluster.clone(), self.options.inline())
    }

    const fn window(&self) -> Window {
        Window { tasks: self.options.pre_dispatch, until_committed: false }
    }

    /// `start` in the caller's thread.
    fn start_inline<R>(
        &self,
        calls: impl Iterator<Item = Delayed<R>>,
        mut display: Option<Display>,
    ) -> Result<Vec<Result<R, TaskError>>, Reason> {
        let mut inline = Inline::new(self, false, MapContext::default());
        let (mut outcomes, mut failures) = (Vec::new(), 0);
        for call in calls {
            let outcome = inline.run(call)?.map_err(|(error, _)| error);
            failures += u64::from(outcome.is_err());
            outcomes.push(outcome);
            if let Some(display) = &mut display {
                display.show(outcomes.len() as u64, failures);
            }
        }
        if let Some(display) = display {
            display.finish(outcomes.len() as u64, failures);
        }
        Ok(outcomes)
    }

    fn gather_inline<R>(
        &self,
        calls: impl Iterator<Item = Delayed<R>>,
        errors_count: bool,
        shared: MapContext,
        mut display: Option<Display>,
    ) -> Result<M::Out<R>, Failure<R>> {
        let mut inline = Inline::new(self, errors_count, shared);
        let (mut done, mut outcomes, mut failures) = (DoneSegments::new(), Vec::new(), 0u32);
        for call in calls {
            let codec = call.codec();
            let ran = match inline.run(call) {
                Ok(ran) => ran,
                Err(reason) => return Err((RunError::new(reason, done.finish()), None)),
            };
            match ran {
                Ok(value) => {
                    let (bytes, named) = inline.encoded();
                    done.push(codec, bytes, named);
                    outcomes.push(Ok(value));
                }
                Err((error, value)) => {
                    done.skip();
                    failures += 1;
                    if self.mode.stop_after().is_some_and(|most| failures >= most) {
                        let reason = match failures {
                            1 => Reason::Task(error),
                            _ => {
                                let first = first_of(outcomes, error);
                                Reason::TooMany { failures: failures.into(), first }
                            }
                        };
                        return Err((RunError::new(reason, done.finish()), value));
                    }
                    outcomes.push(Err(error));
                }
            }
            if let Some(display) = &mut display {
                display.show(outcomes.len() as u64, failures.into());
            }
        }
        if let Some(display) = display {
            display.finish(outcomes.len() as u64, failures.into());
        }
        let tasks = outcomes.len();
        M::collect(outcomes.into_iter(), tasks).map_err(|error| (error.into(), None))
    }
}

/// A call that failed before anything ran.
fn fail(reason: Reason) -> RunError {
    RunError::new(reason, Finished::default())
}

/// The error for an `Err` that the executor did not detect. Only its index is known.
fn unnoticed(index: usize) -> RunError {
    let cause = Cause::BadResult { message: "it is an `Err` that was not written as one".into() };
    TaskError::new(index, "the function".into(), String::new(), TaskErrorKind::Ended(cause)).into()
}

fn first_of<R>(outcomes: Vec<Result<R, TaskError>>, last: TaskError) -> TaskError {
    outcomes.into_iter().find_map(Result::err).unwrap_or(last)
}

#[cfg(test)]
pub(crate) mod tests;
