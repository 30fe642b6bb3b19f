//! A running `Parallel` call that can be awaited, read as a stream, or waited for.

use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use allhands_calls::inbox::WaitCondition;
use futures_util::Stream;

use crate::error::{PartialOutcomes, RunError, RunFailure, TaskError};
use crate::parallel::gather::deliver_outcomes;
use crate::parallel::sink::{Collector, OutcomeSink};
use crate::parallel::stream::OutcomeStream;
use crate::parallel::{FailFast, OnError};
use crate::payload::{Decoder, decoded_result};
use crate::progress::ProgressDisplay;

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
    state: BatchState<R>,
    mode: PhantomData<M>,
    display: Option<ProgressDisplay>,
    /// How many more errors the stream may yield before it ends.
    errors_left: Option<u32>,
}

enum BatchState<R> {
    /// The batch was sent to a cluster.
    Sent(Box<OutcomeStream>, Decoder<R>),
    /// The batch ran on the caller's thread. Holds the next outcome's index, and the remaining
    /// outcomes.
    RanInline(usize, std::vec::IntoIter<Result<R, TaskError>>),
}

impl<R, M: OnError> Batch<R, M> {
    pub(super) fn on_cluster(
        outcomes: Box<OutcomeStream>,
        decoder: Decoder<R>,
        mode: M,
        display: Option<ProgressDisplay>,
    ) -> Self {
        Self::new(BatchState::Sent(outcomes, decoder), mode, display)
    }

    pub(crate) fn ran_inline(outcomes: Vec<Result<R, TaskError>>, mode: M) -> Self {
        Self::new(BatchState::RanInline(0, outcomes.into_iter()), mode, None)
    }

    fn new(state: BatchState<R>, mode: M, display: Option<ProgressDisplay>) -> Self {
        Self { state, mode: PhantomData, display, errors_left: mode.stop_after() }
    }

    /// Blocks until the batch has ended, and returns the same value as
    /// [`run`](crate::Parallel::run).
    ///
    /// # Errors
    /// As for [`run`](crate::Parallel::run), or outcomes were already taken from the stream.
    pub fn wait(mut self) -> Result<M::Out<R>, RunError> {
        let (mut outcomes, decoder) = match self.state {
            BatchState::Sent(outcomes, decoder) => (outcomes, decoder),
            BatchState::RanInline(at, outcomes) => return collect_inline::<R, M>(at, outcomes),
        };
        outcomes.buffer_until_end();
        while !outcomes.receive_outcomes() {
            let timeout = self.display.as_ref().map(ProgressDisplay::until_next_update);
            drop(outcomes.run.wait(WaitCondition::Outcome, timeout));
            outcomes.run.show_progress(&mut self.display);
        }
        collect_from_cluster::<R, M>(*outcomes, decoder, self.display)
    }

    /// Whether the batch has ended, so that `wait` would return at once.
    pub fn is_finished(&self) -> bool {
        match &self.state {
            BatchState::Sent(outcomes, _) => outcomes.run.has_ended(),
            BatchState::RanInline(..) => true,
        }
    }
}

impl<R, M> std::fmt::Debug for Batch<R, M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match &self.state {
            BatchState::Sent(..) => "Batch(on a cluster)",
            BatchState::RanInline(..) => "Batch(ran in the caller's thread)",
        })
    }
}

/// The result of a batch that ran in the caller's thread.
fn collect_inline<R, M: OnError>(
    at: usize,
    outcomes: std::vec::IntoIter<Result<R, TaskError>>,
) -> Result<M::Out<R>, RunError> {
    if at > 0 {
        return Err(already_streamed_error());
    }
    let mut out = M::with_capacity(outcomes.len());
    for outcome in outcomes {
        M::push(&mut out, outcome)?;
    }
    Ok(out)
}

fn collect_from_cluster<R, M: OnError>(
    outcomes: OutcomeStream,
    decoder: Decoder<R>,
    display: Option<ProgressDisplay>,
) -> Result<M::Out<R>, RunError> {
    let mut all = Collector::<R, M>::new(decoder);
    deliver_all_outcomes(outcomes, display, &mut all).map(|()| all.results)
}

fn deliver_all_outcomes(
    outcomes: OutcomeStream,
    display: Option<ProgressDisplay>,
    sink: &mut dyn OutcomeSink,
) -> Result<(), RunError> {
    outcomes.run.finish_progress(display);
    if outcomes.has_taken_any() {
        return Err(already_streamed_error());
    }
    let (run, arrived) = outcomes.into_remaining();
    deliver_outcomes(&run, arrived, sink)
}

fn already_streamed_error() -> RunError {
    let text = "cannot await the whole batch, because some results were already read from it as a \
         stream: read the rest from the stream too";
    RunError::new(RunFailure::InvalidOption(text), PartialOutcomes::default())
}

fn already_awaited_error() -> RunError {
    let text = "the batch was already awaited, and its results were taken";
    RunError::new(RunFailure::InvalidOption(text), PartialOutcomes::default())
}

impl<R, M: OnError> IntoFuture for Batch<R, M> {
    type Output = Result<M::Out<R>, RunError>;
    type IntoFuture = Collected<R, M>;

    fn into_future(mut self) -> Collected<R, M> {
        if let BatchState::Sent(outcomes, _) = &mut self.state {
            outcomes.buffer_until_end();
        }
        Collected(Some(self))
    }
}

/// The future of all results of a [`Batch`].
#[derive(Debug)]
#[must_use = "a future does nothing until it is awaited"]
pub struct Collected<R, M = FailFast>(Option<Batch<R, M>>);

// Neither type pins any of its fields.
impl<R, M> Unpin for Batch<R, M> {}
impl<R, M> Unpin for Collected<R, M> {}

impl<R, M: OnError> Future for Collected<R, M> {
    type Output = Result<M::Out<R>, RunError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(Batch { state: BatchState::Sent(outcomes, _), display, .. }) = &mut self.0 {
            while !outcomes.receive_outcomes() {
                outcomes.run.show_progress(display);
                if outcomes.run.wake_when(WaitCondition::Outcome, context.waker()) {
                    return Poll::Pending;
                }
            }
        }
        let Some(batch) = self.0.take() else {
            return Poll::Ready(Err(already_awaited_error()));
        };
        Poll::Ready(match batch.state {
            BatchState::Sent(outcomes, decoder) => {
                collect_from_cluster::<R, M>(*outcomes, decoder, batch.display)
            }
            BatchState::RanInline(at, outcomes) => collect_inline::<R, M>(at, outcomes),
        })
    }
}

impl<R, M: OnError> Stream for Batch<R, M> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.errors_left == Some(0) {
            return Poll::Ready(None);
        }
        let Self { state, display, .. } = &mut *self;
        let next = match state {
            BatchState::Sent(outcomes, decoder) => loop {
                outcomes.run.show_progress(display);
                if let (Some((index, read)), value) =
                    decoder.with_decode_callback(|decode| outcomes.next(decode))
                {
                    break Some((index, decoded_result(read, value)));
                }
                if outcomes.is_done() {
                    outcomes.run.finish_progress(display.take());
                    break None;
                }
                if outcomes.run.wake_when(WaitCondition::Outcome, context.waker()) {
                    return Poll::Pending;
                }
            },
            BatchState::RanInline(at, outcomes) => outcomes.next().map(|outcome| {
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
