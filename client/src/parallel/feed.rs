//! `feed` reads a source of calls on a separate thread, so that a blocking source never delays
//! results.

use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};

use futures_util::{Stream, StreamExt};

use super::gate::FeedGate;
use super::iter::Results;
use super::{FailFast, OnError, Parallel};
use crate::cluster::DefaultCluster;
use crate::error::TaskError;
use crate::function::delayed::Delayed;

/// The capacity of the channel from the reading thread. Each call may be large, and a larger
/// channel would save few wake-ups.
const CALL_CHANNEL_CAPACITY: usize = 16;

impl<M: OnError> Parallel<M> {
    /// Reads calls on a new thread, so that results never wait for a source that blocks: a channel,
    /// a socket, or standard input. Such a source may even wait for the result of its last call.
    ///
    /// `calls` runs on that thread, so the iterator that it returns need not be `Send`.
    ///
    /// ```no_run
    /// # use allhands::prelude::*;
    /// let requests = || std::io::stdin().lines().map_while(Result::ok);
    /// let calls = move || requests().map(delayed(|line: String| line.to_uppercase()));
    /// for answer in Parallel::new().feed(calls).run_iter() {
    ///     println!("{}", answer?);
    /// }
    /// # Ok::<(), allhands::Error>(())
    /// ```
    ///
    /// The thread reads up to two calls more than [`pre_dispatch`](Self::pre_dispatch) allows.
    /// After the results are dropped, the thread ends when the source yields its next call. A panic
    /// on the thread is propagated to the reader of the results.
    pub fn feed<R, I>(&self, calls: impl FnOnce() -> I + Send + 'static) -> Feed<R, M>
    where
        R: 'static,
        I: IntoIterator<Item = Delayed<R>>,
    {
        let waiting = self.options.pre_dispatch.map_or(CALL_CHANNEL_CAPACITY, |_| 1);
        let (send, receiver) = sync_channel(waiting);
        let gate = Arc::new(FeedGate::default());
        let open = OpenGateOnDrop(Arc::clone(&gate));
        let default = DefaultCluster::current();
        let thread = thread::spawn(move || {
            let _default = default.enter();

            // These two locals are dropped in reverse order, even on a panic. So the channel is
            // closed before the reader is woken.
            let open = &{ open };
            let send = send;
            for (index, call) in calls().into_iter().enumerate() {
                if send.send(call).is_err() {
                    return;
                }
                open.0.set_ready_calls(index + 1);
            }
        });
        Feed {
            parallel: self.clone(),
            gate,
            calls: ReceivedCalls { receiver, thread: Some(thread) },
        }
    }
}

/// Calls that another thread reads, from [`Parallel::feed`].
#[derive(Debug)]
#[must_use = "no call runs until `run_iter` or another method is called"]
pub struct Feed<R, M = FailFast> {
    parallel: Parallel<M>,
    gate: Arc<FeedGate>,
    calls: ReceivedCalls<R>,
}

impl<R, M: OnError> Feed<R, M> {
    /// As [`Parallel::run_iter`].
    pub fn run_iter(self) -> impl Iterator<Item = Result<R, TaskError>> {
        Iterator::map(self.results(true), |(_, result)| result)
    }

    /// As [`Parallel::run_unordered`].
    pub fn run_unordered(self) -> impl Iterator<Item = (usize, Result<R, TaskError>)> {
        self.results(false)
    }

    /// As [`Parallel::run_iter_async`]. The source never blocks the runtime.
    pub fn run_iter_async(self) -> impl Stream<Item = Result<R, TaskError>> + Unpin {
        StreamExt::map(self.results(true), |(_, result)| result)
    }

    /// As [`Parallel::run_unordered_async`]. The source never blocks the runtime.
    pub fn run_unordered_async(self) -> impl Stream<Item = (usize, Result<R, TaskError>)> + Unpin {
        self.results(false)
    }

    fn results(self, ordered: bool) -> FeedResults<R, M> {
        FeedResults { unopened_feed: Some(Box::new(self)), results: None, ordered }
    }
}

/// The outcomes of a [`Feed`]. The run is opened only when the first call arrives, because that
/// call determines where the tasks run and how results are decoded.
struct FeedResults<R, M> {
    unopened_feed: Option<Box<Feed<R, M>>>,
    results: Option<Results<R, ReceivedCalls<R>>>,
    ordered: bool,
}

impl<R, M: OnError> FeedResults<R, M> {
    fn poll(&mut self, waker: Option<&Waker>) -> Poll<Option<(usize, Result<R, TaskError>)>> {
        while let Some(feed) = self.unopened_feed.as_ref().filter(|feed| !feed.gate.is_ready(0)) {
            if feed.gate.wait(0, waker, None, &mut |_| true) {
                return Poll::Pending;
            }
        }
        if let Some(Feed { parallel, gate, calls }) = self.unopened_feed.take().map(|feed| *feed) {
            self.results =
                Some(Results::new(parallel.run_config(), calls, self.ordered).with_gate(gate));
        }
        self.results.as_mut().map_or(Poll::Ready(None), |results| results.poll(waker))
    }
}

impl<R, M: OnError> Iterator for FeedResults<R, M> {
    type Item = (usize, Result<R, TaskError>);

    fn next(&mut self) -> Option<Self::Item> {
        match self.poll(None) {
            Poll::Ready(next) => next,
            Poll::Pending => unreachable!("without a waker it blocks"),
        }
    }
}

impl<R, M: OnError> Stream for FeedResults<R, M> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(Some(context.waker()))
    }
}

/// An iterator over the calls that the feeding thread sends through the channel.
#[derive(Debug)]
struct ReceivedCalls<R> {
    receiver: Receiver<Delayed<R>>,
    thread: Option<JoinHandle<()>>,
}

impl<R> Iterator for ReceivedCalls<R> {
    type Item = Delayed<R>;

    fn next(&mut self) -> Option<Delayed<R>> {
        let next = self.receiver.recv().ok();
        // Propagate a panic of the source, so that it is not mistaken for the end of the calls.
        if let Some(Err(panic)) = self.thread.take_if(|_| next.is_none()).map(JoinHandle::join) {
            resume_unwind(panic);
        }
        next
    }
}

struct OpenGateOnDrop(Arc<FeedGate>);

impl Drop for OpenGateOnDrop {
    fn drop(&mut self) {
        self.0.set_ready_calls(usize::MAX);
    }
}
