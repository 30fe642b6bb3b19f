//! `run_iter` and `run_unordered`: an iterator or stream of results that sends calls as far ahead as the window allows.
//! Dropping it cancels the rest.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures_util::Stream;

use super::fail;
use super::inline::Inline;
use super::run::{Added, Plan};
use super::stream::{Taken, call_failed};
use super::untyped::UntypedRun;
use super::window::ReadAhead;
use crate::error::{Reason, RunError, TaskError};
use crate::function::call::{Source, Validated};
use crate::function::delayed::{Calls, Delayed};
use crate::payload::{Decode, result_of};
use crate::progress::Display;

/// The outcomes of a call, one by one.
pub(super) struct Results<R, I: Iterator> {
    /// Dropped first, so that the calls are cancelled however long the iterator takes to end.
    reader: Box<Reader>,
    source: Calls<R, I>,
}

impl<R, I: Iterator<Item = Delayed<R>>> Results<R, I> {
    pub(super) fn new(plan: Plan<'_>, calls: I, ordered: bool) -> Self {
        let mut source = Calls::new(calls);
        Self { reader: Reader::open(plan, &mut source, ordered), source }
    }

    /// The next outcome. With a `waker` it does not block.
    #[inline]
    fn poll(&mut self, waker: Option<&Waker>) -> Poll<Option<(usize, Result<R, TaskError>)>> {
        let decoder = self.source.decoder();
        let (next, value) =
            decoder.lend(|decode| self.reader.poll(&mut self.source, decode, waker));
        next.map(|next| next.map(|(index, read)| (index, result_of(read, value))))
    }
}

impl<R, I: Iterator<Item = Delayed<R>>> Iterator for Results<R, I> {
    type Item = (usize, Result<R, TaskError>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self.poll(None) {
            Poll::Ready(next) => next,
            Poll::Pending => unreachable!("without a waker it blocks"),
        }
    }
}

impl<R, I: Iterator<Item = Delayed<R>> + Unpin> Stream for Results<R, I> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(Some(context.waker()))
    }
}

/// [`Results`] in bytes.
struct Reader {
    engine: Engine,
    /// `None` when no more calls are to be sent.
    calls: Option<Validated>,
    display: Option<Display>,
    /// The number of errors yielded so far.
    failed: u64,
    /// How many more errors may be yielded before the iterator ends.
    failures_left: Option<u32>,
    over: bool,
}

enum Engine {
    Inline(Box<Inline>),
    Cluster(Box<OnCluster>),
    Failed(Option<Box<RunError>>),
}

struct OnCluster {
    run: UntypedRun,
    /// Why a call could not be sent. This error is yielded last.
    refused: Option<Reason>,
    /// A call was read from the iterator, but not sent because the `Parallel` call had ended.
    has_unsent: bool,
    /// The number of unsent calls whose errors were yielded.
    ungiven: usize,
}

impl Reader {
    fn open(plan: Plan<'_>, source: &mut dyn Source, ordered: bool) -> Box<Self> {
        let Plan { options, stop_after, .. } = plan;
        let calls = Validated::new(source, options.cluster.clone(), options.inline());
        let engine = Engine::new(plan, calls.inline(), ordered);
        Box::new(Self {
            engine: engine.unwrap_or_else(|error| Engine::Failed(Some(Box::new(error)))),
            display: options.display(calls.left(source)),
            calls: Some(calls),
            failed: 0,
            failures_left: stop_after,
            over: false,
        })
    }

    /// Gives the next value to `decode`. Without a `waker` it blocks until there is one.
    fn poll(
        &mut self,
        source: &mut dyn Source,
        decode: Decode<'_>,
        waker: Option<&Waker>,
    ) -> Poll<Option<Taken>> {
        while !self.over {
            if let Poll::Ready(next) = self.step(source, decode) {
                return Poll::Ready(self.hand_out(next));
            }
            let Engine::Cluster(cluster) = &mut self.engine else { continue };
            cluster.run.outcomes.run.show(&mut self.display);
            match waker {
                Some(waker) if cluster.run.wake_at_outcome(waker) => return Poll::Pending,
                Some(_) => {}
                None => _ = cluster.run.wait(self.display.as_ref().map(Display::patience)),
            }
        }
        Poll::Ready(None)
    }

    /// Updates the progress display, and finishes it at the end.
    fn show(&mut self) {
        match &self.engine {
            Engine::Failed(_) => {}
            Engine::Inline(inline) => {
                let done = inline.given as u64;
                if self.over
                    && let Some(display) = self.display.take()
                {
                    display.finish(done, self.failed);
                } else if let Some(display) = &mut self.display {
                    display.show(done, self.failed);
                }
            }
            Engine::Cluster(cluster) if self.over => {
                cluster.run.outcomes.run.show_end(self.display.take());
            }
            Engine::Cluster(cluster) => cluster.run.outcomes.run.show(&mut self.display),
        }
    }

    /// Advances as far as possible without waiting.
    fn step(&mut self, source: &mut dyn Source, decode: Decode<'_>) -> Poll<Option<Taken>> {
        Poll::Ready(match &mut self.engine {
            Engine::Failed(error) => error.take().map(|error| (0, Err(call_failed(0, *error)))),
            Engine::Inline(inline) => {
                self.calls.as_mut().and_then(|calls| calls.next(source)).map(|call| {
                    let index = inline.given;
                    let ran = match inline.run(call, decode) {
                        Ok(ran) => ran,
                        Err(reason) => {
                            self.over = true;
                            Err(call_failed(index, fail(reason)))
                        }
                    };
                    (index, ran)
                })
            }
            Engine::Cluster(cluster) => {
                if let Some(outcome) = cluster.run.outcomes.next(decode) {
                    return Poll::Ready(Some(outcome));
                }
                cluster.fill(&mut self.calls, source);
                if let Some(outcome) = cluster.run.outcomes.next(decode) {
                    return Poll::Ready(Some(outcome));
                }
                if !cluster.run.is_done() {
                    return Poll::Pending;
                }
                // The call ended early. Calls that were never sent still get an outcome.
                let run = &cluster.run.outcomes.run;
                if std::mem::take(&mut cluster.has_unsent)
                    || self.calls.as_mut().and_then(|calls| calls.next(source)).is_some()
                {
                    let index = run.given + cluster.ungiven;
                    cluster.ungiven += 1;
                    return Poll::Ready(Some((index, Err(run.never_given(index)))));
                }
                cluster.refused.take().map(|reason| {
                    self.over = true;
                    (run.given, Err(call_failed(run.given, fail(reason))))
                })
            }
        })
    }

    /// Counts an outcome that is yielded.
    fn hand_out(&mut self, next: Option<Taken>) -> Option<Taken> {
        match &next {
            Some((_, Ok(_))) => {}
            Some((_, Err(_))) => {
                self.failed += 1;
                if let Some(left) = &mut self.failures_left {
                    *left = left.saturating_sub(1);
                    self.over |= *left == 0;
                }
            }
            None => self.over = true,
        }
        if self.display.is_some() {
            self.show();
        }
        next
    }
}

impl Engine {
    fn new(plan: Plan<'_>, inline: bool, ordered: bool) -> Result<Self, RunError> {
        let options = plan.options;
        options.check(plan.stop_after).map_err(fail)?;
        if inline {
            return Ok(Self::Inline(Box::new(Inline::new(plan))));
        }
        let run = UntypedRun::of_plan(plan, ReadAhead::of(options), ordered)?;
        Ok(Self::Cluster(Box::new(OnCluster { run, refused: None, has_unsent: false, ungiven: 0 })))
    }
}

impl OnCluster {
    /// Sends calls until the window is full.
    fn fill(&mut self, calls: &mut Option<Validated>, source: &mut dyn Source) {
        let Some(unsent) = calls else { return };
        if self.run.appended() == 0 {
            self.run.expect(unsent.left(source));
        }
        self.run.measure_window();
        while self.run.has_room() {
            let Some(next) = &mut unsent.next(source) else {
                *calls = None;
                return self.run.seal();
            };
            let last = self.run.appended() == 0 && unsent.left(source) == Some(0);
            match self.run.give(next, last) {
                Ok(Added::Yes) => {}
                Ok(Added::Stopped) => self.has_unsent = true,
                // The earlier calls are in flight, and their outcomes come first.
                Err(reason) => {
                    (self.refused, *calls) = (Some(reason), None);
                    return self.run.seal();
                }
            }
        }
        self.run.flush();
    }
}
