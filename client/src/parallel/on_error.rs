//! How a call handles failed tasks. The mode is a type, because it decides what `run` returns.

use crate::error::TaskError;

mod sealed {
    pub trait Sealed {}
}

/// How [`Parallel`](crate::Parallel) handles a failed task: [`FailFast`], [`Collect`] or
/// [`FailAfter`]. To decide at run time, use [`Collect`] and inspect the outcomes.
pub trait OnError: sealed::Sealed + Copy + Send + Sync + 'static {
    /// The return type of `run`, for tasks that return `R`.
    type Out<R>;

    /// The number of failed tasks that ends the run, or `None` for no limit.
    #[doc(hidden)]
    fn stop_after(self) -> Option<u32>;

    /// Creates an empty output with capacity for `tasks` outcomes.
    #[doc(hidden)]
    fn with_capacity<R>(tasks: usize) -> Self::Out<R>;

    /// Appends the next outcome.
    ///
    /// # Errors
    /// The outcome's error, if the mode fails fast.
    #[doc(hidden)]
    fn push<R>(out: &mut Self::Out<R>, outcome: Result<R, TaskError>) -> Result<(), TaskError>;
}

/// The first failure ends the call; `run` returns `Vec<R>`. The default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FailFast;

/// Every task runs, even if others fail; `run` returns `Vec<Result<R, TaskError>>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Collect;

/// Like [`Collect`], but the call ends when this many tasks have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailAfter(pub u32);

impl sealed::Sealed for FailFast {}
impl sealed::Sealed for Collect {}
impl sealed::Sealed for FailAfter {}

impl OnError for FailFast {
    type Out<R> = Vec<R>;

    fn stop_after(self) -> Option<u32> {
        Some(1)
    }

    fn with_capacity<R>(tasks: usize) -> Vec<R> {
        Vec::with_capacity(tasks)
    }

    #[inline]
    fn push<R>(out: &mut Vec<R>, outcome: Result<R, TaskError>) -> Result<(), TaskError> {
        outcome.map(|value| out.push(value))
    }
}

impl OnError for Collect {
    type Out<R> = Vec<Result<R, TaskError>>;

    fn stop_after(self) -> Option<u32> {
        None
    }

    fn with_capacity<R>(tasks: usize) -> Self::Out<R> {
        Vec::with_capacity(tasks)
    }

    #[inline]
    fn push<R>(out: &mut Self::Out<R>, outcome: Result<R, TaskError>) -> Result<(), TaskError> {
        out.push(outcome);
        Ok(())
    }
}

impl OnError for FailAfter {
    type Out<R> = Vec<Result<R, TaskError>>;

    fn stop_after(self) -> Option<u32> {
        Some(self.0)
    }

    fn with_capacity<R>(tasks: usize) -> Self::Out<R> {
        Vec::with_capacity(tasks)
    }

    #[inline]
    fn push<R>(out: &mut Self::Out<R>, outcome: Result<R, TaskError>) -> Result<(), TaskError> {
        Collect::push(out, outcome)
    }
}
