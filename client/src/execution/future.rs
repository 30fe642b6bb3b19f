//! Implements `.await` on an execution.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use serde::de::DeserializeOwned;

use super::Execution;
use super::outcome::{pending_outcome, wait_error_kind};
use crate::backend::task;
use crate::backend::task::AwaitGuard;
use crate::error::TaskError;

/// The future of an [`Execution`]'s result. Dropping it does not cancel the execution.
#[derive(Debug)]
#[must_use = "a future does nothing until it is awaited"]
pub struct Outcome<R> {
    of: Execution<R>,
    /// Inside a task, this guard marks the task as waiting until the outcome arrives.
    awaiting: Option<AwaitGuard>,
    was_polled: bool,
}

impl<R> Outcome<R> {
    pub(super) const fn new(of: Execution<R>) -> Self {
        Self { of, awaiting: None, was_polled: false }
    }
}

impl<R> Drop for Outcome<R> {
    /// A future that is dropped in the middle of its wait has lost a race, as against a timeout.
    fn drop(&mut self) {
        if self.was_polled {
            self.of.untyped.abandon();
        }
    }
}

// No field is structurally pinned.
impl<R> Unpin for Outcome<R> {}

impl<R: DeserializeOwned> Future for Outcome<R> {
    type Output = Result<R, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.was_polled = true;
        let Self { of, awaiting, .. } = &mut *self;
        if pending_outcome(of.untyped.promise()).is_some() {
            match task::will_poll_again() {
                Ok(true) => {}
                Ok(false) => return Poll::Ready(of.result()),
                Err(error) => {
                    return Poll::Ready(Err(of.untyped.task_error(wait_error_kind(error))));
                }
            }
        }
        let before = Arc::as_ptr(of.untyped.promise());
        let result = of.poll_result(context.waker());
        if result.is_some() {
            *awaiting = None;
        } else if before != Arc::as_ptr(of.untyped.promise()) {
            // The cached result was stale and the call was submitted again, so await the new
            // outcome.
            *awaiting = None;
            return self.poll(context);
        } else if awaiting.is_none() {
            *awaiting = task::register_await([of.untyped.promise()].into_iter());
        }
        result.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<R: DeserializeOwned> IntoFuture for Execution<R> {
    type Output = Result<R, TaskError>;
    type IntoFuture = Outcome<R>;

    fn into_future(self) -> Outcome<R> {
        Outcome::new(self)
    }
}

impl<R: DeserializeOwned> IntoFuture for &Execution<R> {
    type Output = Result<R, TaskError>;
    type IntoFuture = Outcome<R>;

    fn into_future(self) -> Outcome<R> {
        Outcome::new(self.clone())
    }
}
