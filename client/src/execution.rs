//! Executions: handles on calls that were submitted one by one.
//!
//! * An outcome arrives in a [`Promise`]. `delivery` finds the session or task that delivers it.
//! * `submit` sends a call, and `cache_hit` serves a call from the local cache. `stale` repeats a
//!   call whose cached result does not fit its type.
//! * `handle` serialises an execution.
//! * `convert` and `type_probe` turn executions into arguments. `fill` builds those arguments from
//!   outcomes in the executor.
//! * `outcome` decodes an outcome. `future` delivers it without blocking.
//! * `many` and `watch` wait for several executions. `cancel` cancels one on drop.
//!
//! Nothing here survives the process: the cluster keeps submitted calls only as long as their
//! session lasts.

mod cache_hit;
mod cancel;
pub(crate) mod convert;
pub(crate) mod delivery;
pub(crate) mod fill;
mod future;
pub(crate) mod handle;
mod many;
mod outcome;
pub(crate) mod reading;
mod send;
pub(crate) mod stale;
mod submit;
pub(crate) mod type_probe;
pub(crate) mod watch;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::promise::{self, Promise, PromiseParams, Settled, referenced};
use allhands_common::execution::Awaited;
use allhands_common::id::TaskId;
use allhands_common::segment::{ERROR, FAILED};
use serde::de::DeserializeOwned;

use self::delivery::ClusterKeepAlive;
use self::stale::StaleCheck;
use crate::backend::task;
use crate::callbacks;
use crate::cluster::DefaultCluster;
use crate::error::TaskError;
#[expect(unused_imports, reason = "the documentation names it")]
use crate::error::TaskErrorKind;
use crate::function::delayed::call;
use crate::function::entry;
use crate::function::{Arg, Value};

pub use cancel::CancelOnDrop;
pub use future::Outcome;
pub use many::{AsCompleted, Buffered, Until, Waited, as_completed, select, wait, wait_timeout};

/// A handle on a submitted call and its result.
///
/// [`Delayed::submit`](crate::Delayed::submit), [`Cluster::submit`](crate::Cluster::submit) and the
/// `submit` of a `#[task]` function return one. `R` is the function's return type.
///
/// Get the value with [`result`](Self::result) or `.await`. You can also pass the execution as an
/// argument of another call. The cluster starts that call when the value is ready, and the value
/// never passes through this program.
///
/// ```no_run
/// use allhands::prelude::*;
///
/// #[allhands::task]
/// fn load(id: u64) -> Vec<f64> {
///     vec![id as f64; 1000]
/// }
///
/// #[allhands::task]
/// fn mean(values: &[f64]) -> f64 {
///     values.iter().sum::<f64>() / values.len() as f64
/// }
///
/// #[allhands::main]
/// fn main() -> allhands::Result<()> {
///     let loaded = load::submit(7)?;
///     let mean = mean::submit(&loaded)?; // starts when `load` has ended
///     println!("{}", mean.result()?);
///     Ok(())
/// }
/// ```
///
/// # Lifetime
///
/// Clones refer to the same task. The task runs even if nothing waits for it, and a program that
/// ends well waits for it. If it fails and nobody reads that, the program exits with status 1: see
/// [`ignore_failure`](Self::ignore_failure). The cluster keeps the outcome as long as a handle or
/// an unfinished task refers to it.
///
/// # Traits
///
/// An execution is a serde type, so it may be nested anywhere in an argument or a result. It is
/// sent as a handle. It implements [`IntoFuture`](std::future::IntoFuture), but is not itself a
/// future.
pub struct Execution<R> {
    untyped: UntypedExecution,
    result_type: PhantomData<fn() -> R>,
}

/// An execution without the type of its result. Its outcome is bytes.
#[derive(Debug, Clone)]
pub(crate) struct UntypedExecution {
    /// The promise of the original call. Use [`promise`](Self::promise) instead, since the call may
    /// have been repeated.
    original_promise: Arc<Promise>,
    stale_check: Option<Arc<StaleCheck>>,
    /// Keeps the session with the cluster open while this handle exists.
    keep_alive: ClusterKeepAlive,
}

impl UntypedExecution {
    pub(crate) fn new(promise: Arc<Promise>, keep_alive: ClusterKeepAlive) -> Self {
        referenced::enable();
        Self { original_promise: promise, stale_check: None, keep_alive }
    }

    /// An execution that holds its promise, but does not keep the cluster alive.
    pub(crate) fn from_promise(promise: &Arc<Promise>) -> Self {
        Self::new(Arc::clone(promise), ClusterKeepAlive::none())
    }

    /// Returns a handle on the final outcome of `promise`. If the task returns another execution,
    /// the handle resolves to that execution's outcome.
    pub(crate) fn for_final_outcome(promise: &Arc<Promise>) -> Self {
        Self::follow_returned(promise, false)
    }

    fn follow_returned(promise: &Arc<Promise>, flattens_parent_result: bool) -> Self {
        if promise.awaited().follow {
            return Self::from_promise(promise);
        }
        let awaited = Awaited { follow: true, ..promise.awaited() };
        Self::from_promise(&Promise::new(PromiseParams {
            awaited,
            cluster: promise.cluster(),
            source: promise.source().clone(),
            function: None,
            return_type: None,
            parent: Some(Arc::clone(promise)),
            flattens_parent_result,
            is_ref_counted: false,
            is_outcome_expected: false,
        }))
    }

    fn excuse_failure(&self) {
        // A cache hit has no task, and asking for its id would submit one.
        let promise = self.promise();
        if promise.unsent_call().is_none() {
            promise.source().excuse_failure(promise.awaited().task);
        }
    }

    fn abandon(&self) {
        let promise = self.promise();
        if promise.settled().is_none() {
            promise.source().abandon(promise.awaited().task);
        }
    }

    fn error(&self) -> Option<TaskError> {
        match self.wait_outcome_for(reading::Reading::Tentative, None)? {
            Ok((FAILED, codec, value)) => {
                let mut error = self.task_error(outcome::function_error(codec, value.bytes()));
                if let Some(Settled::Outcome(promise::Outcome { error_text: Some(text), .. })) =
                    self.promise().settled()
                {
                    error.set_error_text(text.to_string());
                }
                Some(error)
            }
            Ok((tag @ ERROR, _, value)) => Some(self.decode_failure(tag, value.bytes())),
            Ok(_) => None,
            Err(kind) => Some(self.task_error(kind)),
        }
    }
}

impl<R> Execution<R> {
    pub(crate) const fn from_untyped(untyped: UntypedExecution) -> Self {
        Self { untyped, result_type: PhantomData }
    }

    /// The task's id, as `allhands job` prints it.
    ///
    /// A cache hit that this process has read itself has no task yet. Asking for the id, or passing
    /// the handle on, submits a task that returns the cached value. If that value is large or holds
    /// arrays, the original call is submitted instead. That call is recomputed if the cache has
    /// lost its result meanwhile.
    pub fn id(&self) -> TaskId {
        self.untyped.promise().awaited().task
    }

    /// Whether the execution has ended, successfully or not.
    ///
    /// In a task, this asks the cluster, and returns as soon as a leader answers. The task keeps
    /// its slot. A task that polls repeatedly yields its slot now and then, because the awaited
    /// task may need it. On a thread that the task has started, this sees only outcomes that have
    /// already arrived.
    pub fn done(&self) -> bool {
        task::poll_cluster(self.untyped.promise());
        self.untyped.promise().request();
        self.untyped.promise().settled().is_some()
    }

    /// Waits for the execution, and returns its error, or `None` on success.
    ///
    /// An `Err` that the function returned is a [`TaskErrorKind::Failed`], which
    /// [`downcast`](TaskError::downcast) decodes.
    pub fn error(&self) -> Option<TaskError> {
        self.untyped.error()
    }

    /// Calls `f` with the execution when it has ended, or right away if it already has.
    ///
    /// All callbacks run one after the other on one thread, so keep `f` short.
    ///
    /// If a task registers the callback on its own thread, `f` is called at the latest when that
    /// task ends. [`done`](Self::done) may then still be `false`. `f` is not called if the task's
    /// process dies.
    pub fn on_done(&self, f: impl FnOnce(Self) + Send + 'static)
    where
        R: 'static,
    {
        self.ignore_failure();

        // The callback holds the promise but not the cluster, so that it does not keep the session
        // open.
        let execution = Self::from_untyped(UntypedExecution {
            keep_alive: ClusterKeepAlive::none(),
            ..self.untyped.clone()
        });
        let default = DefaultCluster::current();
        let callback = move || {
            let _default = default.enter();
            f(execution);
        };
        task::when_done(
            self.untyped.promise(),
            Box::new(move || callbacks::schedule(Box::new(callback))),
        );
    }

    /// Cancels the execution, without waiting. Returns `false` if it is already known to have
    /// ended.
    ///
    /// The execution ends as [`Cancelled`](crate::Cause::Cancelled), and never runs if it has not
    /// started. If the task has submitted another call and returned that execution, the inner call
    /// is cancelled, unless other callers share it.
    pub fn cancel(&self) -> bool {
        self.ignore_failure();
        self.untyped.promise().settled().is_none()
            && self.untyped.promise().source().cancel(self.untyped.promise())
    }

    /// Says that the program does not care whether this call fails. Otherwise a failure that nobody
    /// has read is printed when the program ends, and gives it the exit status 1.
    ///
    /// ```no_run
    /// # use allhands::delayed;
    /// # fn notify(whom: String) {}
    /// delayed(notify)("Ann".into()).submit()?.ignore_failure();
    /// # Ok::<(), allhands::Error>(())
    /// ```
    pub fn ignore_failure(&self) {
        self.untyped.excuse_failure();
    }
}

/// Notes that a wait for `execution` has timed out, so that the program's end does not wait for it.
pub fn abandon<R>(execution: &Execution<R>) {
    execution.untyped.abandon();
}

impl<R: DeserializeOwned> Execution<R> {
    /// Waits for the execution, and returns the function's result.
    ///
    /// If the function returns a `Result`, there are two layers: write `execution.result()??`, or
    /// use [`ok`](Self::ok).
    ///
    /// # Errors
    /// The task failed, for example by a panic, a timeout, a cancellation or a failed dependency.
    /// Or the cluster is unavailable.
    pub fn result(&self) -> Result<R, TaskError> {
        match self.untyped.wait_outcome(None) {
            Some(read) => self.decode_outcome(read),
            // Unreachable: there is no deadline.
            None => Err(self.untyped.timeout_error(Duration::MAX)),
        }
    }

    /// Like [`result`](Self::result), but waits at most `timeout`.
    ///
    /// # Errors
    /// As for [`result`](Self::result), or [`TaskErrorKind::Overdue`] if the time has passed. The
    /// execution then keeps running, and you can wait for it again. The end of the program no
    /// longer does.
    pub fn result_timeout(&self, timeout: Duration) -> Result<R, TaskError> {
        match self.untyped.wait_outcome(Instant::now().checked_add(timeout)) {
            Some(read) => self.decode_outcome(read),
            None => {
                self.untyped.abandon();
                Err(self.untyped.timeout_error(timeout))
            }
        }
    }

    /// Returns the [`result`](Self::result) if it has arrived, without waiting for the task.
    ///
    /// The first poll starts to fetch a large result. In a task, this behaves like
    /// [`done`](Self::done).
    pub fn poll(&self) -> Option<Result<R, TaskError>> {
        task::poll_cluster(self.untyped.promise());
        let resident = || {
            self.untyped
                .wait_resident_value(reading::Reading::Final)
                .map(|read| self.decode_outcome(read))
        };
        self.poll_result(std::task::Waker::noop()).or_else(resident)
    }
}

impl<T: DeserializeOwned, E: DeserializeOwned + fmt::Debug> Execution<Result<T, E>> {
    /// Waits for the execution, and returns the `Ok` value of the function's result.
    ///
    /// # Errors
    /// As for [`result`](Self::result). An `Err` becomes a [`TaskErrorKind::Failed`], which shows
    /// the error in its message. [`downcast`](TaskError::downcast) decodes it.
    pub fn ok(&self) -> Result<T, TaskError> {
        let (tag, codec, value) = match self.untyped.wait_outcome(None) {
            Some(read) => read.map_err(|kind| self.untyped.task_error(kind))?,
            None => return Err(self.untyped.timeout_error(Duration::MAX)),
        };
        if tag == FAILED {
            return Err(self.function_error(codec, value.bytes()));
        }
        let bytes = bytes::Bytes::copy_from_slice(value.bytes());
        match self.decode_outcome(Ok((tag, codec, value)))? {
            Ok(ok) => Ok(ok),
            // The function returned an `Err` that the executor did not detect, because the type has
            // a custom `Serialize`.
            Err(_) => Err(self.function_error(codec, &bytes)),
        }
    }

    /// Turns this into an execution of the `Ok` value, for example to put it into a
    /// `Vec<Execution<T>>`.
    ///
    /// This submits another task, which takes the value and returns it. After an `Err`, that task
    /// ends with a failed [dependency](crate::Cause::DependencyFailed).
    ///
    /// You do not need this to pass an argument: a parameter `T` accepts the execution as it is.
    ///
    /// ```no_run
    /// use allhands::prelude::*;
    ///
    /// #[allhands::task]
    /// fn load(disk: u64) -> Result<f64, std::io::Error> {
    ///     Ok(disk as f64)
    /// }
    ///
    /// #[allhands::task]
    /// fn add(a: f64, b: f64) -> f64 {
    ///     a + b
    /// }
    ///
    /// # fn in_a_function() -> allhands::Result<()> {
    /// let mut level: Vec<Execution<f64>> =
    ///     (0..8).map(|disk| load::submit(disk)?.into_ok()).collect::<Result<_, _>>()?;
    /// while level.len() > 1 {
    ///     let sums = level.chunks(2).map(|two| add::submit(&two[0], &two[1]));
    ///     level = sums.collect::<Result<_, _>>()?;
    /// }
    /// println!("{}", level[0].result()?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`submit`](crate::Delayed::submit).
    pub fn into_ok(self) -> crate::Result<Execution<T>>
    where
        T: Arg,
        E: Arg,
    {
        fn ok<T>(value: T) -> T {
            value
        }
        let cluster = self.untyped.keep_alive.cluster().cloned();
        submit::submit(call::<_, _, Value, _>(ok::<T>, (self,)).call, cluster.as_ref())
            .map(Execution::from_untyped)
    }

    fn function_error(&self, codec: u8, bytes: &[u8]) -> TaskError {
        let mut error = self.untyped.task_error(outcome::function_error(codec, bytes));
        if let Some(own) = error.downcast::<E>() {
            error.set_error_text(format!("{own:?}"));
        }
        error
    }
}

/// A `Result` type. Lets `call` of a `#[task]` merge the function's error and the task's error into
/// one.
pub trait Fallible: Sized {
    /// The `Ok` type.
    type Ok;

    /// Waits for the `Ok` value.
    ///
    /// # Errors
    /// As [`Execution::ok`].
    fn wait(execution: &Execution<Self>) -> Result<Self::Ok, TaskError>;
}

impl<T: DeserializeOwned, E: DeserializeOwned + fmt::Debug> Fallible for Result<T, E> {
    type Ok = T;

    fn wait(execution: &Execution<Self>) -> Result<T, TaskError> {
        execution.ok()
    }
}

impl<T> Execution<Execution<T>> {
    /// Returns a handle on the execution that this task returns, without waiting.
    pub fn flatten(self) -> Execution<T> {
        let flattened = UntypedExecution::for_final_outcome(self.untyped.dependency_promise());
        Execution::from_untyped(UntypedExecution {
            keep_alive: self.untyped.keep_alive,
            ..flattened
        })
    }
}

impl<T, E> Execution<Result<Execution<T>, E>> {
    /// Returns a handle on the execution that this task returns in an `Ok`, without waiting.
    ///
    /// If the task returns an `Err`, that is the new handle's [`error`](Self::error), and its
    /// `result` fails.
    pub fn flatten(self) -> Execution<T> {
        let flattened = UntypedExecution::follow_returned(self.untyped.dependency_promise(), true);
        Execution::from_untyped(UntypedExecution {
            keep_alive: self.untyped.keep_alive,
            ..flattened
        })
    }
}

impl<R> Clone for Execution<R> {
    fn clone(&self) -> Self {
        Self::from_untyped(self.untyped.clone())
    }
}

impl<R> fmt::Debug for Execution<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.untyped.promise().unsent_call() {
            None => write!(f, "Execution({}", self.id())?,
            // Do not print the id of a cache hit, because asking for the id would submit a task.
            Some(_) => f.write_str("Execution(cached")?,
        }
        if let Some(function) = entry::for_promise(self.untyped.promise()) {
            write!(f, ", {}", function.label())?;
        }
        f.write_str(")")
    }
}

#[cfg(test)]
pub(crate) mod tests;
