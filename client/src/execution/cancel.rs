//! An execution that is cancelled when nobody waits for it any more.

use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};

use serde::de::DeserializeOwned;

use super::{Execution, Outcome};
use crate::error::TaskError;

/// A guard that cancels an unfinished [`Execution`] when dropped. See
/// [`cancel_on_drop`](Execution::cancel_on_drop).
#[derive(Debug)]
#[must_use = "dropping this guard cancels the execution"]
pub struct CancelOnDrop<R> {
    execution: Execution<R>,
    outcome: Outcome<R>,
}

impl<R> Execution<R> {
    /// Returns a guard that cancels the execution when dropped. Use this for requests that may time
    /// out or be abandoned.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// # use allhands::delayed;
    /// # fn render(page: u32) -> String { page.to_string() }
    /// # async fn handler() -> Result<String, Box<dyn std::error::Error>> {
    /// let page = delayed(render)(7).submit()?.cancel_on_drop();
    /// // After two seconds `page` is dropped, and the slot is free for others.
    /// Ok(tokio::time::timeout(Duration::from_secs(2), page).await??)
    /// # }
    /// ```
    ///
    /// A call that is shared through [`memo`](crate::Delayed::memo) or
    /// [`defer`](crate::Delayed::defer) keeps running for its other callers.
    pub fn cancel_on_drop(self) -> CancelOnDrop<R> {
        CancelOnDrop { outcome: Outcome::new(self.clone()), execution: self }
    }
}

impl<R> Deref for CancelOnDrop<R> {
    type Target = Execution<R>;

    fn deref(&self) -> &Execution<R> {
        &self.execution
    }
}

impl<R: DeserializeOwned> Future for CancelOnDrop<R> {
    type Output = Result<R, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.outcome).poll(context)
    }
}

impl<R> Drop for CancelOnDrop<R> {
    fn drop(&mut self) {
        self.execution.cancel();
    }
}
