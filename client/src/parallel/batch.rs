//! A running `Parallel` call that can be awaited, read as a stream, or waited for.

use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use allhands_calls::inbox::Wanted;
use futures_util::Stream;

use crate::error::{Finished, Reason, RunError, TaskError};
use crate::parallel::gather::conclude;
use crate::parallel::sink::{Collector, Sink};
use crate::parallel::stream::Outcomes;
use crate::parallel::{FailFast, OnError};
use crate::payload::{Decoder, result_of};
use crate::progress::Display;

/// Calls that run in the background, from [`Parallel::start`](crate::Parallel::start).
///
/// Awaiting a batch gives the same value as `run`. As a [`Stream`], a batch yields outcomes as they
/// finish, each with the index of its call. The stream ends early if failures end the call.
/// Dropping a batch cancels its unfinished tasks.
///
/// ```no_run
/// # use allhands::prelude::*;
/// # use futures_util::StreamExt;
/// # fn square(n: u64) -> u64 { n * n }
/// # async fn in_async_code() -> allhands::Result<()> {
/// let mut batch = Parallel::new().start((0..1000).map(delayed(square)))?;
/// while let Some((place, result)) = batch.next().await {
///     println!("{place}: {}", result?);
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping a batch cancels it: `.await` it, or `.wait()` for it"]
pub struct Batch<R, M = FailFast> {
    stage: Stage<R>,
    mode: PhantomData<M>,
    display: Option<Display>,
    /// How many more errors the stream may yield before it ends.
    errors_left: Option<u32>,
}

enum Stage<R> {
    /// On a cluster.
    Sent(Box<Outcomes>, Decoder<R>),
    /// The batch ran on the caller's thread. Holds the next outcome's index, and the remaining outcomes.
    Ran(usize, std::vec::IntoIter<Result<R, TaskError>>),
}

impl<R, M: OnError> Batch<R, M> {
    pub(super) fn sent(
        outcomes: Box<Outcomes>,
        decoder: Decoder<R>,
        mode: M,
        display: Option<Display>,
    ) -> Self {
        Self::new(Stage::Sent(outcomes, decoder), mode, display)
    }

    pub(crate) fn ran(outcomes: Vec<Result<R, TaskError>>, mode: M) -> Self {
        Self::new(Stage::Ran(0, outcomes.into_iter()), mode, None)
    }

    fn new(stage: Stage<R>, mode: M, display: Option<Display>) -> Self {
        Self { stage, mode: PhantomData, display, errors_left: mode.stop_after() }
    }

    /// Blocks until the batch has ended, and returns the same value as
    /// [`run`](crate::Parallel::run).
    ///
    /// # Errors
    /// As for [`run`](crate::Parallel::run), or outcomes were already taken from the stream.
    pub fn wait(mut self) -> Result<M::Out<R>, RunError> {
        let (mut outcomes, decoder) = match self.stage {
            Stage::Sent(outcomes, decoder) => (outcomes, decoder),
            Stage::Ran(at, outcomes) => return ended::<R, M>(at, outcomes),
        };
        outcomes.hold();
        while !outcomes.collect() {
            let timeout = self.display.as_ref().map(Display::until_next_update);
            drop(outcomes.run.wait(Wanted::Outcome, timeout));
            outcomes.run.show(&mut self.display);
        }
        concluded::<R, M>(*outcomes, decoder, self.display)
    }

    /// Whether the batch has ended, so that `wait` would return at once.
    pub fn is_finished(&self) -> bool {
        match &self.stage {
            Stage::Sent(outcomes, _) => outcomes.run.has_ended(),
            Stage::Ran(..) => true,
        }
    }
}

impl<R, M> std::fmt::Debug for Batch<R, M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match &self.stage {
            Stage::Sent(..) => "Batch(on a cluster)",
            Stage::Ran(..) => "Batch(ran in the caller's thread)",
        })
    }
}

/// The result of a batch that ran in the caller's thread.
fn ended<R, M: OnError>(
    at: usize,
    outcomes: std::vec::IntoIter<Result<R, TaskError>>,
) -> Result<M::Out<R>, RunError> {
    if at > 0 {
        return Err(taken_before());
    }
    let mut out = M::with_capacity(outcomes.len());
    for outcome in outcomes {
        M::push(&mut out, outcome)?;
    }
    Ok(out)
}

fn concluded<R, M: OnError>(
    outcomes: Outcomes,
    decoder: Decoder<R>,
    display: Option<Display>,
) -> Result<M::Out<R>, RunError> {
    let mut all = Collector::<R, M>::new(decoder);
    read_all(outcomes, display, &mut all).map(|()| all.out)
}

fn read_all(
    outcomes: Outcomes,
    display: Option<Display>,
    sink: &mut dyn Sink,
) -> Result<(), RunError> {
    outcomes.run.show_end(display);
    if outcomes.has_begun() {
        return Err(taken_before());
    }
    let (run, arrived) = outcomes.into_rest();
    conclude(&run, arrived, sink)
}

fn taken_before() -> RunError {
    let text = "cannot await the whole batch, because some results were already read from it as a \
         stream: read the rest from the stream too";
    RunError::new(Reason::Option(text), Finished::default())
}

fn awaited_before() -> RunError {
    let text = "the batch was already awaited, and its results were taken";
    RunError::new(Reason::Option(text), Finished::default())
}

impl<R, M: OnError> IntoFuture for Batch<R, M> {
    type Output = Result<M::Out<R>, RunError>;
    type IntoFuture = Collected<R, M>;

    fn into_future(mut self) -> Collected<R, M> {
        if let Stage::Sent(outcomes, _) = &mut self.stage {
            outcomes.hold();
        }
        Collected(Some(self))
    }
}

/// The future of all results of a [`Batch`].
#[derive(Debug)]
#[must_use = "a future does nothing until it is awaited"]
pub struct Collected<R, M = FailFast>(Option<Batch<R, M>>);

// Nothing in them is pinned.
impl<R, M> Unpin for Batch<R, M> {}
impl<R, M> Unpin for Collected<R, M> {}

impl<R, M: OnError> Future for Collected<R, M> {
    type Output = Result<M::Out<R>, RunError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(Batch { stage: Stage::Sent(outcomes, _), display, .. }) = &mut self.0 {
            while !outcomes.collect() {
                outcomes.run.show(display);
                if outcomes.run.wake_at(Wanted::Outcome, context.waker()) {
                    return Poll::Pending;
                }
            }
        }
        let Some(batch) = self.0.take() else {
            return Poll::Ready(Err(awaited_before()));
        };
        Poll::Ready(match batch.stage {
            Stage::Sent(outcomes, decoder) => concluded::<R, M>(*outcomes, decoder, batch.display),
            Stage::Ran(at, outcomes) => ended::<R, M>(at, outcomes),
        })
    }
}

impl<R, M: OnError> Stream for Batch<R, M> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.errors_left == Some(0) {
            return Poll::Ready(None);
        }
        let Self { stage, display, .. } = &mut *self;
        let next = match stage {
            Stage::Sent(outcomes, decoder) => loop {
                outcomes.run.show(display);
                if let (Some((index, read)), value) = decoder.lend(|decode| outcomes.next(decode)) {
                    break Some((index, result_of(read, value)));
                }
                if outcomes.is_done() {
                    outcomes.run.show_end(display.take());
                    break None;
                }
                if outcomes.run.wake_at(Wanted::Outcome, context.waker()) {
                    return Poll::Pending;
                }
            },
            Stage::Ran(at, outcomes) => outcomes.next().map(|outcome| {
                *at += 1;
                (*at - 1, outcome)
            }),
        };
        if let (Some((_, Err(_))), Some(left)) = (&next, &mut self.errors_left) {
            *left -= 1;
        }
        Poll::Ready(next)
    }
}
