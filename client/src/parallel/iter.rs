//! Implements `run_iter` and `run_unordered`: an iterator or stream of results that keeps a bounded
//! number of calls in flight. Dropping it cancels the unfinished calls. The source may block, so
//! the next call is read only while no result is ready.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use allhands_calls::inbox::ArrivedSegment;
use futures_util::Stream;

use super::gate::FeedGate;
use super::inline::InlineRunner;
use super::intake::CallReader;
use super::run::{AppendStatus, Run, RunConfig};
use super::run_error;
use super::stream::{IndexedOutcome, ReadOutcome, run_failed_error};
use super::untyped::UntypedRun;
use super::window::ReadAhead;
use crate::error::{RunError, RunFailure, TaskError};
use crate::function::call::CallSource;
use crate::function::delayed::{Delayed, TypedCallSource};
use crate::payload::{DecodeFn, decoded_result};
use crate::progress::ProgressDisplay;

/// How often a task checks its [`FeedGate`] for new calls while it waits for an outcome. The task
/// must poll, because only outcomes can wake it.
const GATE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Yields the results of a `Parallel` run one by one, as an iterator or a stream.
pub(crate) struct Results<R, I> {
    /// Declared before `source` so that it is dropped first. The calls are then cancelled promptly
    /// even if dropping the source is slow.
    reader: Box<dyn Outcomes>,
    source: TypedCallSource<R, I>,
}

impl<R, I: Iterator<Item = Delayed<R>>> Results<R, I> {
    pub(super) fn new(plan: RunConfig<'_>, calls: I, ordered: bool) -> Self {
        let mut source = TypedCallSource::new(calls);
        Self { reader: OutcomeReader::open(plan, &mut source, ordered), source }
    }

    /// Reads a call from the source only when `gate` reports that it is ready.
    pub(super) fn with_gate(mut self, gate: Arc<FeedGate>) -> Self {
        self.reader.set_gate(gate);
        self
    }

    pub(crate) const fn calls_mut(&mut self) -> &mut I {
        self.source.calls_mut()
    }

    /// Ends the run with `error`. An error of the whole run is returned as `run` would return it,
    /// and not as that of a task.
    pub(crate) fn fail_as_run(self, error: TaskError) -> RunError {
        self.mark_failed();
        drop(self);
        error.into_run_error()
    }

    /// Records that the run has failed. If it is a named run, this process may resume it later.
    pub(crate) fn mark_failed(&self) {
        self.reader.mark_failed();
    }

    /// Returns the next outcome. Blocks, unless a `waker` is given.
    #[inline]
    pub(crate) fn poll(
        &mut self,
        waker: Option<&Waker>,
    ) -> Poll<Option<(usize, Result<R, TaskError>)>> {
        let decoder = self.source.decoder();
        let (next, value) = decoder
            .with_decode_callback(|decode| self.reader.poll(&mut self.source, decode, waker));
        next.map(|next| next.map(|(index, read)| (index, decoded_result(read, value))))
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

/// The non-generic part of [`Results`], which works on encoded values. It is a trait object so that
/// the code that drops it is not compiled again in each program.
trait Outcomes: Send + Sync {
    /// Passes the next value to `decode`. Blocks until a value arrives, unless a `waker` is given.
    fn poll(
        &mut self,
        source: &mut dyn CallSource,
        decode: DecodeFn<'_>,
        waker: Option<&Waker>,
    ) -> Poll<Option<IndexedOutcome>>;

    fn set_gate(&mut self, gate: Arc<FeedGate>);

    fn mark_failed(&self);
}

struct OutcomeReader {
    engine: RunEngine,
    calls: CallReader,
    display: Option<ProgressDisplay>,
    /// The number of errors yielded so far.
    failure_count: u64,
    /// How many more errors may be yielded before the iterator ends.
    failures_left: Option<u32>,
    is_finished: bool,
}

enum RunEngine {
    Inline(Box<InlineRunner>),
    Cluster(Box<ClusterEngine>),
    FailedToOpen(Option<Box<RunError>>),
}

/// Sends calls to a cluster, with a bounded number in flight, and reads their outcomes.
pub(super) struct ClusterEngine {
    pub(super) run: UntypedRun,
    /// Why a call could not be sent. This error is yielded last.
    send_error: Option<RunFailure>,
    /// The number of calls that were read from the iterator, but not sent because the run had
    /// ended.
    unsent_count: usize,
    /// The number of unsent calls whose errors were yielded.
    unsent_errors_yielded: usize,
}

impl Outcomes for OutcomeReader {
    fn poll(
        &mut self,
        source: &mut dyn CallSource,
        decode: DecodeFn<'_>,
        waker: Option<&Waker>,
    ) -> Poll<Option<IndexedOutcome>> {
        while !self.is_finished {
            if let Poll::Ready(next) = self.try_advance(source, decode) {
                return Poll::Ready(self.record_yielded(next));
            }
            if self.wait(waker) {
                return Poll::Pending;
            }
        }
        Poll::Ready(None)
    }

    fn set_gate(&mut self, gate: Arc<FeedGate>) {
        self.calls.gate = Some(gate);
    }

    fn mark_failed(&self) {
        if let RunEngine::Cluster(cluster) = &self.engine {
            cluster.run.outcomes.run.mark_failed();
        }
    }
}

impl OutcomeReader {
    fn open(plan: RunConfig<'_>, source: &mut dyn CallSource, ordered: bool) -> Box<dyn Outcomes> {
        let RunConfig { options, failure_limit, .. } = plan;
        let calls = CallReader::new(source, options.runs_inline());
        let engine = RunEngine::new(plan, calls.is_inline(), ordered);
        Box::new(Self {
            engine: engine.unwrap_or_else(|error| RunEngine::FailedToOpen(Some(Box::new(error)))),
            display: options.progress_display(calls.remaining(source)),
            calls,
            failure_count: 0,
            failures_left: failure_limit,
            is_finished: false,
        })
    }

    /// Blocks until an outcome or a new call may be ready. Given a `waker`, registers it instead,
    /// and returns `true` if the caller should wait to be woken.
    fn wait(&mut self, waker: Option<&Waker>) -> bool {
        let mut run = match &mut self.engine {
            RunEngine::Cluster(cluster) => Some(&mut cluster.run),
            RunEngine::Inline(_) | RunEngine::FailedToOpen(_) => None,
        };
        if let Some(run) = &run {
            run.outcomes.run.show_progress(&mut self.display);
        }
        let timeout = self.display.as_ref().map(ProgressDisplay::until_next_update);
        let gate = self.calls.gate.as_ref().filter(|_| run.as_ref().is_none_or(|it| it.has_room()));
        let Some(gate) = gate else {
            return run.is_some_and(|run| match waker {
                Some(waker) => {
                    run.outcomes.run.wake_at_growth_check(waker);
                    run.wake_at_outcome(waker)
                }
                None => {
                    run.wait(run.until_growth_check(timeout));
                    false
                }
            });
        };
        run.take_if(|run| run.unread() == 0);
        if let Some(run) = run.as_mut().filter(|_| waker.is_none())
            && run.outcomes.run.backend.is_inside_task()
        {
            run.wait(Some(GATE_POLL_INTERVAL));
            return false;
        }
        gate.wait(self.calls.read_count, waker, timeout, &mut |waker| {
            run.as_mut().is_none_or(|run| run.wake_at_outcome(waker))
        })
    }

    /// Updates the progress display, and finishes it at the end.
    fn show_progress(&mut self) {
        match &self.engine {
            RunEngine::FailedToOpen(_) => {}
            RunEngine::Inline(inline) => {
                let done = inline.started_count as u64;
                if self.is_finished
                    && let Some(display) = self.display.take()
                {
                    display.finish(done, self.failure_count);
                } else if let Some(display) = &mut self.display {
                    display.show(done, self.failure_count);
                }
            }
            RunEngine::Cluster(cluster) if self.is_finished => {
                cluster.run.outcomes.run.finish_progress(self.display.take());
            }
            RunEngine::Cluster(cluster) => {
                cluster.run.outcomes.run.show_progress(&mut self.display)
            }
        }
    }

    /// Advances as far as possible without waiting.
    fn try_advance(
        &mut self,
        source: &mut dyn CallSource,
        decode: DecodeFn<'_>,
    ) -> Poll<Option<IndexedOutcome>> {
        Poll::Ready(match &mut self.engine {
            RunEngine::FailedToOpen(error) => {
                error.take().map(|error| (0, Err(run_failed_error(0, *error))))
            }
            RunEngine::Inline(_) if !self.calls.is_ready() => return Poll::Pending,
            RunEngine::Inline(inline) => self.calls.next(source).map(|call| {
                let index = inline.started_count;
                let ran = match inline.run(call, decode) {
                    Ok(ran) => ran,
                    Err(reason) => {
                        self.is_finished = true;
                        Err(run_failed_error(index, run_error(reason)))
                    }
                };
                (index, ran)
            }),
            RunEngine::Cluster(cluster) => {
                let read = &mut |run: &Run, arrived: &ArrivedSegment, row, index| {
                    run.read_value(arrived, row, index, decode)
                };
                return cluster.try_advance(&mut self.calls, source, read);
            }
        })
    }

    /// Counts an outcome that is yielded.
    fn record_yielded(&mut self, next: Option<IndexedOutcome>) -> Option<IndexedOutcome> {
        match &next {
            Some((_, Ok(_))) => {}
            Some((_, Err(_))) => {
                self.failure_count += 1;
                if let Some(left) = &mut self.failures_left {
                    *left = left.saturating_sub(1);
                    self.is_finished |= *left == 0;
                }
            }
            None => self.is_finished = true,
        }
        if let Some(display) = &self.display {
            if let Some((index, _)) = &next {
                display.note_outcome(*index);
            }
            self.show_progress();
        }
        next
    }
}

impl RunEngine {
    fn new(plan: RunConfig<'_>, inline: bool, ordered: bool) -> Result<Self, RunError> {
        let options = plan.options;
        options.validate(plan.failure_limit).map_err(run_error)?;
        if inline {
            return Ok(Self::Inline(Box::new(InlineRunner::new(plan))));
        }
        Ok(Self::Cluster(Box::new(ClusterEngine::open(plan, ordered)?)))
    }
}

impl ClusterEngine {
    pub(super) fn open(plan: RunConfig<'_>, ordered: bool) -> Result<Self, RunError> {
        let ahead = ReadAhead::from_options(plan.options);
        let run = UntypedRun::from_config(plan, ahead, ordered)?;
        Ok(Self { run, send_error: None, unsent_count: 0, unsent_errors_yielded: 0 })
    }

    /// Returns the next outcome if one has arrived, and otherwise sends more calls. Does not wait.
    #[inline]
    pub(super) fn try_advance(
        &mut self,
        calls: &mut CallReader,
        source: &mut dyn CallSource,
        read: &mut impl ReadOutcome,
    ) -> Poll<Option<IndexedOutcome>> {
        let mut may_send = true;
        loop {
            if let Some(outcome) = self.run.outcomes.next_with(read) {
                return Poll::Ready(Some(outcome));
            }
            if !may_send {
                return self.report_unsent(calls, source);
            }
            may_send = self.fill_window(calls, source);
        }
    }

    /// If the run has ended early, yields an error for the next call that was never sent.
    fn report_unsent(
        &mut self,
        calls: &mut CallReader,
        source: &mut dyn CallSource,
    ) -> Poll<Option<IndexedOutcome>> {
        if !self.run.is_done() {
            return Poll::Pending;
        }
        let run = &self.run.outcomes.run;
        if self.unsent_count > 0 || !calls.is_ready() || calls.next(source).is_some() {
            // Do not wait for a source that has no call ready. A single error reports that the run
            // is over.
            if self.unsent_count == 0 && !calls.is_ready() {
                calls.close();
            }
            self.unsent_count = self.unsent_count.saturating_sub(1);
            let index = run.appended_count + self.unsent_errors_yielded;
            self.unsent_errors_yielded += 1;
            return Poll::Ready(Some((index, Err(run.unsent_error(index)))));
        }
        let refused = self.send_error.take();
        Poll::Ready(refused.map(|reason| {
            (run.appended_count, Err(run_failed_error(run.appended_count, run_error(reason))))
        }))
    }

    /// Sends calls until the limit on calls in flight is reached. Returns `true` if it stopped
    /// early because outcomes have arrived.
    pub(super) fn fill_window(
        &mut self,
        calls: &mut CallReader,
        source: &mut dyn CallSource,
    ) -> bool {
        if calls.is_closed() {
            return false;
        }
        if self.run.appended() == 0 {
            self.run.set_total(calls.remaining(source));
            self.run.expect_at_least(source.size_hint().0);
        }
        self.run.update_window();
        while self.run.has_room() && calls.is_ready() {
            if self.run.outcomes.run.inbox.take_arrival_flag() {
                return true;
            }
            let Some(mut next) = calls.next(source) else {
                calls.close();
                self.run.seal();
                return false;
            };
            let unsent = if self.run.outcomes.run.needs_lookup(&next) {
                self.run.append_after_lookup(next, &mut || {
                    calls.is_ready().then(|| calls.next(source))?
                })
            } else {
                let last = self.run.appended() == 0 && calls.remaining(source) == Some(0);
                self.run
                    .append_call(&mut next, last)
                    .map(|added| usize::from(added == AppendStatus::Stopped))
            };
            match unsent {
                Ok(unsent) => self.unsent_count += unsent,
                // Report this error last, after the outcomes of the calls that are already in
                // flight.
                Err(reason) => {
                    self.send_error = Some(reason);
                    calls.close();
                    self.run.seal();
                    return false;
                }
            }
        }
        match calls.gate {
            Some(_) => self.run.outcomes.run.send_open_segments(),
            None => self.run.flush(),
        }
        false
    }
}
