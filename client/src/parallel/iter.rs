//! `run_iter` and `run_unordered`: an iterator or stream of results that sends calls as far ahead as the window allows.
//! Dropping it cancels the rest.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use allhands_calls::inbox::Wanted;
use allhands_store::scratch::room_bytes;
use futures_util::Stream;

use super::gather::WINDOW_BYTES;
use super::inline::Inline;
use super::run::{Added, Plan, Run};
use super::stream::{Outcomes, Taken, call_failed};
use super::{Options, fail};
use crate::error::{Reason, RunError, TaskError};
use crate::function::call::{Source, Validated};
use crate::function::delayed::{Calls, Delayed};
use crate::payload::{Decode, result_of};
use crate::progress::Display;

/// The initial window, in tasks per slot: enough that no executor waits for its next task.
const TASKS_PER_SLOT: usize = 4;
const TASKS_MIN: usize = 64;

/// The largest window, in tasks. A task may take no bytes but its index, so the byte limit is not enough.
const TASKS_MAX: usize = 1 << 20;

/// With fewer free bytes than this for temporary files, the window starts small: the size of results is not known yet.
const ROOM_SMALL: u64 = 1 << 30;

/// The window doubles if it is worked off faster than this. One such pass is a *lap*.
const LAP: Duration = Duration::from_millis(250);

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
    Cluster {
        outcomes: Box<Outcomes>,
        window: ReadAhead,
        /// Why a call could not be sent. This error is yielded last.
        refused: Option<Reason>,
    },
    Failed(Option<Box<RunError>>),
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
            let Engine::Cluster { outcomes, .. } = &self.engine else { continue };
            outcomes.run.show(&mut self.display);
            match waker {
                Some(waker) if outcomes.run.wake_at(Wanted::Outcome, waker) => {
                    return Poll::Pending;
                }
                Some(_) => {}
                None => drop(
                    outcomes
                        .run
                        .wait(Wanted::Outcome, self.display.as_ref().map(Display::patience)),
                ),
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
            Engine::Cluster { outcomes, .. } if self.over => {
                outcomes.run.show_end(self.display.take());
            }
            Engine::Cluster { outcomes, .. } => outcomes.run.show(&mut self.display),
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
            Engine::Cluster { outcomes, window, refused } => {
                if let Some(outcome) = outcomes.next(decode) {
                    return Poll::Ready(Some(outcome));
                }
                if let Err(reason) = window.fill(outcomes, &mut self.calls, source) {
                    // The earlier calls are in flight, and their outcomes come first.
                    *refused = Some(reason);
                    self.calls = None;
                    outcomes.run.seal();
                }
                if let Some(outcome) = outcomes.next(decode) {
                    return Poll::Ready(Some(outcome));
                }
                let has_ended = outcomes.run.inbox.mail().is_over();
                if !outcomes.is_done() || self.calls.is_some() && !has_ended {
                    window.starved = true;
                    outcomes.make_room();
                    outcomes.run.complete_ranges();
                    return Poll::Pending;
                }
                // The call ended early. Calls that were never sent still get an outcome.
                if window.has_ungiven(&mut self.calls, source) {
                    let index = outcomes.run.given + window.ungiven;
                    window.ungiven += 1;
                    return Poll::Ready(Some((index, Err(outcomes.run.never_given(index)))));
                }
                let index = outcomes.run.given;
                refused.take().map(|reason| {
                    self.over = true;
                    (index, Err(call_failed(index, fail(reason))))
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
        // The consumer sees every outcome and decides; the cluster goes on until the iterator ends.
        let run = Run::open(Plan { stop_after: None, ..plan }, false)?;
        let window = ReadAhead::new(options, run.slots());
        let outcomes = Box::new(Outcomes::new(run, ordered));
        Ok(Self::Cluster { outcomes, window, refused: None })
    }
}

/// How far the calls are consumed ahead of the outcomes that were taken.
struct ReadAhead {
    tasks: usize,
    fixed: bool,
    /// Bytes that results may take among the temporary files.
    room: u64,
    /// Whether the caller had to wait for an outcome in this lap.
    starved: bool,
    lap_begun: Option<Instant>,
    /// The count of taken outcomes at which this lap ends.
    lap_end: usize,
    /// A call was read from the iterator, but not sent because the `Parallel` call had ended.
    refused_one: bool,
    /// The number of unsent calls whose errors were yielded.
    ungiven: usize,
}

impl ReadAhead {
    fn new(options: &Options, slots: u32) -> Self {
        let room = room_bytes(&std::env::temp_dir()).unwrap_or(u64::MAX) / 2;
        let first = match slots as usize {
            slots if room < ROOM_SMALL => slots + 1,
            slots => (slots * TASKS_PER_SLOT).max(TASKS_MIN),
        };
        let tasks = options.pre_dispatch.unwrap_or(first);
        let fixed = options.pre_dispatch.is_some();
        Self {
            tasks,
            fixed,
            room,
            starved: false,
            lap_begun: None,
            lap_end: 0,
            refused_one: false,
            ungiven: 0,
        }
    }

    /// Consumes the next unsent call, and returns whether there was one.
    fn has_ungiven(&mut self, calls: &mut Option<Validated>, source: &mut dyn Source) -> bool {
        std::mem::take(&mut self.refused_one)
            || calls.as_mut().and_then(|calls| calls.next(source)).is_some()
    }

    /// Sends calls until the window is full.
    fn fill(
        &mut self,
        outcomes: &mut Outcomes,
        calls: &mut Option<Validated>,
        source: &mut dyn Source,
    ) -> Result<(), Reason> {
        let Some(unsent) = calls else { return Ok(()) };
        if outcomes.run.inbox.mail().is_over() {
            outcomes.run.seal();
            return Ok(());
        }
        self.grow(outcomes.taken);
        if !self.fixed {
            let roomy = usize::try_from(self.room / outcomes.longest.max(1)).unwrap_or(usize::MAX);
            self.tasks = self.tasks.min(roomy.max(1));
        }
        let bytes = outcomes.bytes + {
            let mail = outcomes.run.inbox.mail();
            mail.arrived_bytes + mail.pending_bytes()
        };
        let mut full = bytes >= WINDOW_BYTES;
        let run = &mut outcomes.run;
        if run.given == 0 {
            run.expect(unsent.left(source));
        }
        loop {
            let ahead = run.given - outcomes.taken;
            if ahead >= run.least_ahead() && (full || ahead >= self.tasks) {
                break;
            }
            let Some(next) = &mut unsent.next(source) else {
                *calls = None;
                run.seal();
                return Ok(());
            };
            let last = run.given == 0 && unsent.left(source) == Some(0);
            if run.give(next, last)? == Added::Stopped {
                self.refused_one = true;
                run.seal();
                return Ok(());
            }
            full = run.has_told() && run.inbox.mail().pending_bytes() >= WINDOW_BYTES;
        }
        run.flush();
        Ok(())
    }

    /// Doubles the window if the last lap was fast and the caller had to wait. Reads the clock once per lap.
    fn grow(&mut self, taken: usize) {
        if self.fixed || taken < self.lap_end {
            return;
        }
        let now = Instant::now();
        let fast = self.lap_begun.is_some_and(|begun| now - begun < LAP);
        if fast && self.starved {
            self.tasks = (2 * self.tasks).min(TASKS_MAX);
        }
        (self.lap_begun, self.starved, self.lap_end) = (Some(now), false, taken + self.tasks);
    }
}
