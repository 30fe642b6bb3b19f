//! `run_iter` and `run_unordered`: an iterator or stream of results that sends calls as far ahead as the window allows.
//! Dropping it cancels the rest. The source may block, so it is asked for a call only while no result is ready.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use allhands_calls::inbox::Arrived;
use futures_util::Stream;

use super::fail;
use super::gate::Gate;
use super::inline::Inline;
use super::intake::Intake;
use super::run::{Added, Plan, Run};
use super::stream::{Read, Taken, call_failed};
use super::untyped::UntypedRun;
use super::window::ReadAhead;
use crate::error::{Reason, RunError, TaskError};
use crate::function::call::Source;
use crate::function::delayed::{Calls, Delayed};
use crate::payload::{Decode, result_of};
use crate::progress::Display;

/// How often a task checks its [`Gate`] while it waits for an outcome. It must poll, because only outcomes can wake a task.
const GATE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The outcomes of a call, one by one.
pub(super) struct Results<R, I: Iterator> {
    /// This is dropped before `source`, so that the calls are cancelled even if dropping the source is slow.
    reader: Box<Reader>,
    source: Calls<R, I>,
}

impl<R, I: Iterator<Item = Delayed<R>>> Results<R, I> {
    pub(super) fn new(plan: Plan<'_>, calls: I, ordered: bool) -> Self {
        let mut source = Calls::new(calls);
        Self { reader: Reader::open(plan, &mut source, ordered), source }
    }

    /// Asks for a call only when `gate` says that it is there.
    pub(super) fn behind(mut self, gate: Arc<Gate>) -> Self {
        self.reader.calls.gate = Some(gate);
        self
    }

    /// Ends the call with `error`. If it is a named run, this process may take it up again.
    pub(super) fn fail(self, error: TaskError) -> RunError {
        if let Engine::Cluster(cluster) = &self.reader.engine {
            cluster.run.outcomes.run.note_failed();
        }
        error.into()
    }

    /// The next outcome. With a `waker` it does not block.
    #[inline]
    pub(super) fn poll(
        &mut self,
        waker: Option<&Waker>,
    ) -> Poll<Option<(usize, Result<R, TaskError>)>> {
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
    calls: Intake,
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

/// Sends calls through a window, and reads their outcomes.
pub(super) struct OnCluster {
    pub(super) run: UntypedRun,
    /// Why a call could not be sent. This error is yielded last.
    refused: Option<Reason>,
    /// Calls that were read from the iterator, but not sent because the `Parallel` call had ended.
    unsent: usize,
    /// The number of unsent calls whose errors were yielded.
    ungiven: usize,
}

impl Reader {
    fn open(plan: Plan<'_>, source: &mut dyn Source, ordered: bool) -> Box<Self> {
        let Plan { options, stop_after, .. } = plan;
        let calls = Intake::new(source, options.inline());
        let engine = Engine::new(plan, calls.inline(), ordered);
        Box::new(Self {
            engine: engine.unwrap_or_else(|error| Engine::Failed(Some(Box::new(error)))),
            display: options.display(calls.left(source)),
            calls,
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
            if self.wait(waker) {
                return Poll::Pending;
            }
        }
        Poll::Ready(None)
    }

    /// Waits until there may be something to do. Returns `true` if `waker` will be woken for that instead.
    fn wait(&mut self, waker: Option<&Waker>) -> bool {
        let mut run = match &mut self.engine {
            Engine::Cluster(cluster) => Some(&mut cluster.run),
            Engine::Inline(_) | Engine::Failed(_) => None,
        };
        run.iter().for_each(|run| run.outcomes.run.show(&mut self.display));
        let timeout = self.display.as_ref().map(Display::until_next_update);
        let gate = self.calls.gate.as_ref().filter(|_| run.as_ref().is_none_or(|it| it.has_room()));
        let Some(gate) = gate else {
            return run.is_some_and(|run| match waker {
                Some(waker) => run.wake_at_outcome(waker),
                None => {
                    run.wait(timeout);
                    false
                }
            });
        };
        run.take_if(|run| run.unread() == 0);
        if let Some(run) = run.as_mut().filter(|_| waker.is_none())
            && run.outcomes.run.backend.is_task()
        {
            run.wait(Some(GATE_POLL_INTERVAL));
            return false;
        }
        gate.wait(self.calls.taken, waker, timeout, &mut |waker| {
            run.as_mut().is_none_or(|run| run.wake_at_outcome(waker))
        })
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
            Engine::Inline(_) if !self.calls.is_ready() => return Poll::Pending,
            Engine::Inline(inline) => self.calls.next(source).map(|call| {
                let index = inline.given;
                let ran = match inline.run(call, decode) {
                    Ok(ran) => ran,
                    Err(reason) => {
                        self.over = true;
                        Err(call_failed(index, fail(reason)))
                    }
                };
                (index, ran)
            }),
            Engine::Cluster(cluster) => {
                let read = &mut |run: &Run, arrived: &Arrived, row, index| {
                    run.read(arrived, row, index, decode)
                };
                return cluster.step(&mut self.calls, source, read);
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
        Ok(Self::Cluster(Box::new(OnCluster::open(plan, ordered)?)))
    }
}

impl OnCluster {
    pub(super) fn open(plan: Plan<'_>, ordered: bool) -> Result<Self, RunError> {
        let ahead = ReadAhead::of(plan.options);
        let run = UntypedRun::of_plan(plan, ahead, ordered)?;
        Ok(Self { run, refused: None, unsent: 0, ungiven: 0 })
    }

    /// Reads the next outcome, and sends calls while there is none. Does not wait.
    #[inline]
    pub(super) fn step(
        &mut self,
        calls: &mut Intake,
        source: &mut dyn Source,
        read: &mut impl Read,
    ) -> Poll<Option<Taken>> {
        let mut may_send = true;
        loop {
            if let Some(outcome) = self.run.outcomes.next_with(read) {
                return Poll::Ready(Some(outcome));
            }
            if !may_send {
                return self.after_outcomes(calls, source);
            }
            may_send = self.fill(calls, source);
        }
    }

    /// If the call has ended early, gives the calls that were never sent an outcome too.
    fn after_outcomes(
        &mut self,
        calls: &mut Intake,
        source: &mut dyn Source,
    ) -> Poll<Option<Taken>> {
        if !self.run.is_done() {
            return Poll::Pending;
        }
        let run = &self.run.outcomes.run;
        if self.unsent > 0 || !calls.is_ready() || calls.next(source).is_some() {
            // A source that has no call ready is not waited for: one error tells that the run is over.
            if self.unsent == 0 && !calls.is_ready() {
                calls.close();
            }
            self.unsent = self.unsent.saturating_sub(1);
            let index = run.given + self.ungiven;
            self.ungiven += 1;
            return Poll::Ready(Some((index, Err(run.never_given(index)))));
        }
        let refused = self.refused.take();
        Poll::Ready(refused.map(|reason| (run.given, Err(call_failed(run.given, fail(reason))))))
    }

    /// Sends calls until the window is full. Returns `true` if it has stopped before that, because outcomes have arrived.
    pub(super) fn fill(&mut self, calls: &mut Intake, source: &mut dyn Source) -> bool {
        if calls.is_closed() {
            return false;
        }
        if self.run.appended() == 0 {
            self.run.expect(calls.left(source));
        }
        self.run.measure_window();
        while self.run.has_room() && calls.is_ready() {
            if self.run.outcomes.run.inbox.take_news() {
                return true;
            }
            let Some(mut next) = calls.next(source) else {
                calls.close();
                self.run.seal();
                return false;
            };
            let unsent = if self.run.outcomes.run.needs_lookup(&next) {
                self.run
                    .append_after_lookup(next, &mut || calls.is_ready().then(|| calls.next(source))?)
            } else {
                let last = self.run.appended() == 0 && calls.left(source) == Some(0);
                self.run.give(&mut next, last).map(|added| usize::from(added == Added::Stopped))
            };
            match unsent {
                Ok(unsent) => self.unsent += unsent,
                // The earlier calls are in flight, and their outcomes come first.
                Err(reason) => {
                    self.refused = Some(reason);
                    calls.close();
                    self.run.seal();
                    return false;
                }
            }
        }
        match calls.gate {
            Some(_) => self.run.outcomes.run.send(),
            None => self.run.flush(),
        }
        false
    }
}
