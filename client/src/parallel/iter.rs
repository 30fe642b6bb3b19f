//! `run_iter` and `run_unordered`: an iterator or stream of results that sends calls as far ahead as the window allows.
//! Dropping it cancels the rest.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use allhands_session::session::inbox::Wanted;
use allhands_store::scratch::room_bytes;
use futures_util::Stream;

use super::call::{Added, Call, MapContext};
use super::gather::{WINDOW_BYTES, total_of};
use super::inline::Inline;
use super::stream::{Outcomes, call_failed};
use super::{OnError, Options, Parallel};
use crate::error::{Reason, RunError, TaskError};
use crate::function::delayed::{Delayed, Validated};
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
pub(super) struct Results<R, I> {
    engine: Engine<R>,
    calls: Option<I>,
    display: Option<Display>,
    /// The number of errors yielded so far.
    failed: u64,
    /// How many more errors may be yielded before the iterator ends.
    failures_left: Option<u32>,
    over: bool,
}

enum Engine<R> {
    Inline(Box<Inline>),
    Cluster {
        outcomes: Box<Outcomes<R>>,
        window: ReadAhead,
        /// Why a call could not be sent. This error is yielded last.
        refused: Option<Reason>,
    },
    Failed(Option<Box<RunError>>),
}

/// The next outcome and its index, or `None` at the end.
type Outcome<R> = Option<(usize, Result<R, TaskError>)>;

enum Step<R> {
    Next(Outcome<R>),
    /// The next outcome is on its way.
    Wait,
}

impl<R, I: Iterator<Item = Delayed<R>>> Results<R, Validated<R, I>> {
    pub(super) fn new<M: OnError>(
        parallel: &Parallel<M>,
        calls: Validated<R, I>,
        ordered: bool,
    ) -> Self {
        let engine = match Engine::new(parallel, calls.inline(), ordered) {
            Ok(engine) => engine,
            Err(error) => Engine::Failed(Some(Box::new(error))),
        };
        Self {
            engine,
            display: parallel.options.display(total_of(&calls)),
            calls: Some(calls),
            failed: 0,
            failures_left: parallel.mode.stop_after(),
            over: false,
        }
    }
}

impl<R, I: Iterator<Item = Delayed<R>>> Results<R, I> {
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
                outcomes.call.show_end(self.display.take());
            }
            Engine::Cluster { outcomes, .. } => outcomes.call.show(&mut self.display),
        }
    }

    /// Advances as far as possible without waiting.
    fn step(&mut self) -> Step<R> {
        Step::Next(match &mut self.engine {
            Engine::Failed(error) => error.take().map(|error| (0, Err(call_failed(0, *error)))),
            Engine::Inline(inline) => self.calls.as_mut().and_then(Iterator::next).map(|call| {
                let index = inline.given;
                let ran = match inline.run(call) {
                    Ok(ran) => ran.map_err(|(error, _)| error),
                    Err(reason) => {
                        self.over = true;
                        Err(call_failed(index, RunError::new(reason, Default::default())))
                    }
                };
                (index, ran)
            }),
            Engine::Cluster { outcomes, window, refused } => {
                if let Some(outcome) = outcomes.next() {
                    return Step::Next(Some(outcome));
                }
                if let Err(reason) = window.fill(outcomes, &mut self.calls) {
                    // The earlier calls are in flight, and their outcomes come first.
                    *refused = Some(reason);
                    self.calls = None;
                    outcomes.call.seal();
                }
                if let Some(outcome) = outcomes.next() {
                    return Step::Next(Some(outcome));
                }
                let has_ended = outcomes.call.inbox.mail().is_over();
                if !outcomes.is_done() || self.calls.is_some() && !has_ended {
                    window.starved = true;
                    outcomes.make_room();
                    outcomes.call.complete_ranges();
                    return Step::Wait;
                }
                // The call ended early. Calls that were never sent still get an outcome.
                if window.has_ungiven(&mut self.calls) {
                    let index = outcomes.call.given + window.ungiven;
                    window.ungiven += 1;
                    return Step::Next(Some((index, Err(outcomes.call.never_given(index)))));
                }
                let index = outcomes.call.given;
                refused.take().map(|reason| {
                    self.over = true;
                    (index, Err(call_failed(index, RunError::new(reason, Default::default()))))
                })
            }
        })
    }

    /// Counts an outcome that is yielded.
    fn hand_out(&mut self, next: Outcome<R>) -> Outcome<R> {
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

impl<R, I: Iterator<Item = Delayed<R>>> Iterator for Results<R, I> {
    type Item = (usize, Result<R, TaskError>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        while !self.over {
            match self.step() {
                Step::Next(next) => return self.hand_out(next),
                Step::Wait => {
                    let patience = self.display.as_ref().map(Display::patience);
                    if let Engine::Cluster { outcomes, .. } = &self.engine {
                        drop(outcomes.call.wait(Wanted::Outcome, patience));
                        outcomes.call.show(&mut self.display);
                    }
                }
            }
        }
        None
    }
}

impl<R, I: Iterator<Item = Delayed<R>> + Unpin> Stream for Results<R, I> {
    type Item = (usize, Result<R, TaskError>);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.over {
            match self.step() {
                Step::Next(next) => return Poll::Ready(self.hand_out(next)),
                Step::Wait => {
                    let this = &mut *self;
                    if let Engine::Cluster { outcomes, .. } = &this.engine {
                        outcomes.call.show(&mut this.display);
                        if outcomes.call.wake_at(Wanted::Outcome, context.waker()) {
                            return Poll::Pending;
                        }
                    }
                }
            }
        }
        Poll::Ready(None)
    }
}

impl<R> Engine<R> {
    fn new<M: OnError>(
        parallel: &Parallel<M>,
        inline: bool,
        ordered: bool,
    ) -> Result<Self, RunError> {
        let options = &parallel.options;
        parallel.check().map_err(|reason| RunError::new(reason, Default::default()))?;
        if inline {
            let inline = Inline::new(parallel, false, MapContext::default());
            return Ok(Self::Inline(Box::new(inline)));
        }
        // The consumer sees every outcome and decides; the cluster goes on until the iterator ends.
        let call = Call::new(&parallel.collecting(), false, false, MapContext::default())?;
        let window = ReadAhead::new(options, call.slots());
        let outcomes = Box::new(Outcomes::new(call, ordered));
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
    fn has_ungiven(&mut self, calls: &mut Option<impl Iterator>) -> bool {
        std::mem::take(&mut self.refused_one) || calls.as_mut().and_then(Iterator::next).is_some()
    }

    /// Sends calls until the window is full.
    fn fill<R, I: Iterator<Item = Delayed<R>>>(
        &mut self,
        outcomes: &mut Outcomes<R>,
        calls: &mut Option<I>,
    ) -> Result<(), Reason> {
        let Some(source) = calls else { return Ok(()) };
        if outcomes.call.inbox.mail().is_over() {
            outcomes.call.seal();
            return Ok(());
        }
        self.grow(outcomes.taken);
        if !self.fixed {
            let roomy = usize::try_from(self.room / outcomes.longest.max(1)).unwrap_or(usize::MAX);
            self.tasks = self.tasks.min(roomy.max(1));
        }
        let bytes = outcomes.bytes + {
            let mail = outcomes.call.inbox.mail();
            mail.arrived_bytes + mail.pending_bytes()
        };
        let mut full = bytes >= WINDOW_BYTES;
        let call = &mut outcomes.call;
        loop {
            let ahead = call.given - outcomes.taken;
            if ahead >= call.least_ahead() && (full || ahead >= self.tasks) {
                break;
            }
            let next = source.next();
            let Some(next) = next else {
                *calls = None;
                call.seal();
                return Ok(());
            };
            let last = call.given == 0 && source.size_hint().1 == Some(0);
            if call.give(next, last)? == Added::Stopped {
                self.refused_one = true;
                call.seal();
                return Ok(());
            }
            full = call.has_told() && call.inbox.mail().pending_bytes() >= WINDOW_BYTES;
        }
        call.flush();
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
