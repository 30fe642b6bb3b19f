//! `run`: sends all calls, keeps all outcomes, and decodes them in order at the end.
//!
//! The caller is not woken for every segment: only when the window has room again, when a failure
//! ends the call, and at the end. `run_async` differs only in how it waits, and `start` leaves the
//! outcomes to a [`Batch`](super::batch::Batch).

use allhands_calls::inbox::{ArrivedSegment, WaitCondition};

use super::inline::{DoneSegments, Inline};
use super::intake::Intake;
use super::run::{AppendStatus, Plan, Run};
use super::run_error;
use super::sink::Sink;
use super::stream::Outcomes;
use crate::error::{Reason, RunError, TaskError};
use crate::function::call::CallSource;
use crate::indices::IndexRun;
use crate::progress::ProgressDisplay;

/// The most argument bytes in flight for one call. It equals a session's limit on uncommitted
/// bytes, so that one call can use the whole link. It is enough for half a second of the smallest
/// tasks.
pub(super) const WINDOW_BYTES: usize = 16 << 20;

/// After the window was full, the caller resumes when a quarter is free: one wake-up for many
/// segments.
const RESUME_FREE_BYTES: usize = WINDOW_BYTES / 4;

/// Runs all calls, and gives their outcomes to `sink`.
pub(super) fn run(
    plan: Plan<'_>,
    source: &mut dyn CallSource,
    sink: &mut dyn Sink,
) -> Result<(), RunError> {
    let mut gather = Gather::open(plan, source, true)?;
    gather.send_all(source);
    gather.wait(WaitCondition::End);
    gather.finish(source, sink)
}

/// A `Parallel` that sends all its calls before any outcome is read.
pub(super) struct Gather {
    target: Target,
    calls: Intake,
    window: Window,
    display: Option<ProgressDisplay>,
    /// Why a call could not be sent.
    send_error: Option<Reason>,
}

/// Where the calls run.
enum Target {
    /// There are no calls.
    Empty,
    /// The calls run on this thread, when the outcomes are read. The second field is the number of
    /// failures that ends the run.
    Inline(Box<Inline>, Option<u32>),
    Cluster(Box<Run>),
}

/// Why sending pauses.
pub(super) enum Pause {
    /// A segment was sent. The caller may show progress, or let other futures run.
    Yield,
    /// The window is full until this condition is met.
    Full(WaitCondition),
}

impl Gather {
    /// With `hold`, the outcomes stay in the inbox until [`finish`](Self::finish).
    pub(super) fn open(
        plan: Plan<'_>,
        source: &mut dyn CallSource,
        hold: bool,
    ) -> Result<Self, RunError> {
        let Plan { options, stop_after, .. } = plan;
        options.check(stop_after).map_err(run_error)?;
        let calls = Intake::new(source, options.runs_inline());
        let total = calls.remaining(source);
        let target = match total {
            _ if calls.is_inline() => {
                Target::Inline(Box::new(Inline::new(plan)), stop_after.filter(|_| hold))
            }
            Some(0) => Target::Empty,
            _ => {
                let mut run = Run::open(plan, hold)?;
                run.set_total(total);
                Target::Cluster(Box::new(run))
            }
        };
        let window =
            Window { tasks: options.pre_dispatch.filter(|_| hold), until_committed: !hold };
        Ok(Self { target, calls, window, display: options.display(total), send_error: None })
    }

    /// Sends the calls as the window allows. Returns when all are sent, or the call is over.
    pub(super) fn send_all(&mut self, source: &mut dyn CallSource) {
        while let Some(pause) = self.send_some(source) {
            if let Pause::Full(wanted) = pause {
                self.wait(wanted);
            }
        }
    }

    /// Sends calls until the next pause. Returns `None` when all are sent, or the call is over.
    pub(super) fn send_some(&mut self, source: &mut dyn CallSource) -> Option<Pause> {
        let Target::Cluster(run) = &mut self.target else { return None };
        let sent = send_some(run, &mut self.calls, source, self.window);
        let pause = sent.map_err(|reason| self.send_error = Some(reason)).ok()??;
        run.show_progress(&mut self.display);
        Some(pause)
    }

    /// Waits until `wanted` is met, or the call is over.
    fn wait(&mut self, wanted: WaitCondition) {
        let (Target::Cluster(run), None) = (&self.target, &self.send_error) else { return };
        loop {
            let mail =
                run.wait(wanted, self.display.as_ref().map(ProgressDisplay::until_next_update));
            let is_met = mail.can_stop_waiting(wanted, run.inbox.rules());
            drop(mail);
            run.show_progress(&mut self.display);
            if is_met {
                return;
            }
        }
    }

    /// Completes when sending can go on.
    pub(super) async fn pause(&mut self, pause: Pause) {
        match (pause, &self.target) {
            (Pause::Full(wanted), Target::Cluster(run)) => run.wait_async(wanted).await,
            _ => tokio::task::yield_now().await,
        }
    }

    /// Completes when the call is over.
    pub(super) async fn wait_for_end(&mut self) {
        let (Target::Cluster(run), None) = (&self.target, &self.send_error) else { return };
        while !run.is_over() {
            let wanted = match self.display {
                // Wake for each outcome, to update the display.
                Some(_) => WaitCondition::Finished(run.inbox.state().finished + 1),
                None => WaitCondition::End,
            };
            run.wait_async(wanted).await;
            run.show_progress(&mut self.display);
        }
    }

    /// Returns the outcome stream and the progress display, if all calls were sent to a cluster.
    /// Otherwise returns `self`, on which the caller must call `finish`.
    #[expect(clippy::result_large_err, reason = "it is no error")]
    pub(super) fn into_stream(self) -> Result<(Box<Outcomes>, Option<ProgressDisplay>), Self> {
        match self {
            Self { target: Target::Cluster(run), send_error: None, display, .. } => {
                Ok((Box::new(Outcomes::new(*run, false)), display))
            }
            other => Err(other),
        }
    }

    /// Gives all outcomes to `sink`. If a function's own `Err` ends the call, that is the last
    /// value.
    pub(super) fn finish(
        mut self,
        source: &mut dyn CallSource,
        sink: &mut dyn Sink,
    ) -> Result<(), RunError> {
        let (mut inline, stop_after) = match self.target {
            Target::Empty => return Ok(()),
            Target::Inline(inline, stop_after) => (inline, stop_after),
            Target::Cluster(run) => {
                let arrived = std::mem::take(&mut run.inbox.state().arrived);
                if let Some(reason) = self.send_error {
                    run.mark_failed();
                    return Err(RunError::new(reason, run.partial_results(arrived)));
                }
                run.finish_progress(self.display);
                return deliver_outcomes(&run, arrived.into(), sink);
            }
        };
        let mut done = DoneSegments::new();
        let mut failures = 0;
        let mut first = None;
        while let Some(call) = self.calls.next(source) {
            let codec = call.codec();
            match inline.run(call, &mut |codec, bytes| sink.push_value(codec, bytes)) {
                Err(reason) => return Err(RunError::new(reason, done.finish())),
                Ok(Ok(())) => {
                    let (bytes, named) = inline.encoded_result();
                    done.push(codec, bytes, named);
                }
                Ok(Err(error)) => {
                    done.skip();
                    failures += 1;
                    let first = first.get_or_insert_with(|| error.clone());
                    if stop_after.is_some_and(|most| failures >= u64::from(most)) {
                        return Err(RunError::new(
                            stop_reason(failures == 1, failures, first.clone()),
                            done.finish(),
                        ));
                    }
                    sink.push_error(error)?;
                }
            }
            if let Some(display) = &mut self.display {
                display.show(inline.started as u64, failures);
            }
        }
        if let Some(display) = self.display {
            display.finish(inline.started as u64, failures);
        }
        Ok(())
    }
}

/// Sends calls until the next pause. Returns `None` when all are sent, or the call is over.
fn send_some(
    run: &mut Run,
    calls: &mut Intake,
    source: &mut dyn CallSource,
    window: Window,
) -> Result<Option<Pause>, Reason> {
    if run.poll_finished() {
        run.seal();
        return Ok(None);
    }
    while let Some(mut next) = calls.next(source) {
        let is_stopped = if run.needs_lookup(&next) {
            let ahead = run.appended - run.finished_at_last_check as usize;
            let room = window.tasks.map_or(usize::MAX, |tasks| tasks.saturating_sub(ahead));
            run.append_after_lookup(next, room, WaitCondition::End, &mut || calls.next(source))? > 0
        } else {
            let last = run.appended == 0 && calls.remaining(source) == Some(0);
            run.append(&mut next, last)? == AppendStatus::Stopped
        };
        if is_stopped {
            break;
        }
        let has_notified = run.take_sent_flag();
        let full = match window.tasks {
            Some(tasks) => run.appended as u64 >= run.finished_at_last_check + tasks as u64,
            None => has_notified,
        };
        if full
            && let Some(wanted) = window.wait_condition(run)
            && !has_too_few_in_flight(run)
        {
            run.flush();
            let wanted = run.complete_ranges().map_or(wanted, WaitCondition::Finished);
            return Ok(Some(Pause::Full(wanted)));
        }
        if has_notified {
            return Ok(Some(Pause::Yield));
        }
    }
    run.seal();
    Ok(None)
}

/// Whether fewer tasks are in flight than [`Run::min_in_flight`] requires.
#[cold]
fn has_too_few_in_flight(run: &Run) -> bool {
    let least = run.min_in_flight() as u64;
    least > 0 && run.appended as u64 - run.inbox.state().finished < least
}

/// How far the iterator is consumed ahead.
#[derive(Debug, Clone, Copy)]
struct Window {
    /// The most tasks in flight.
    tasks: Option<usize>,
    /// Count uncommitted bytes instead of unfinished ones. Used by `start`, which takes no outcomes
    /// while it sends.
    until_committed: bool,
}

impl Window {
    /// The condition to wait for, if the window is full.
    #[cold]
    fn wait_condition(self, run: &Run) -> Option<WaitCondition> {
        let (enough, wanted) = match self.tasks {
            // Sending resumes when a quarter of the window is free, as it does for a window of
            // bytes.
            Some(tasks) => {
                let ahead = tasks - (tasks / 4).max(1);
                // The tasks of an incomplete range would never end.
                let ahead = ahead.max(run.min_in_flight().saturating_sub(1));
                let wanted = WaitCondition::Finished(run.appended.saturating_sub(ahead) as u64);
                (wanted, wanted)
            }
            None if self.until_committed => (
                WaitCondition::UncommittedBelow(WINDOW_BYTES),
                WaitCondition::UncommittedBelow(WINDOW_BYTES - RESUME_FREE_BYTES),
            ),
            None => (
                WaitCondition::PendingBelow(WINDOW_BYTES),
                WaitCondition::PendingBelow(WINDOW_BYTES - RESUME_FREE_BYTES),
            ),
        };
        (!run.inbox.state().is_met(enough)).then_some(wanted)
    }
}

/// Why failures have ended a call.
fn stop_reason(at_first: bool, failures: u64, first: TaskError) -> Reason {
    if at_first { Reason::Task(first) } else { Reason::TooManyFailures { failures, first } }
}

/// Gives the outcomes of a finished run to `sink`. If a function's own `Err` has ended the run,
/// `sink` gets only that value.
pub(super) fn deliver_outcomes(
    run: &Run,
    mut arrived: Vec<ArrivedSegment>,
    sink: &mut dyn Sink,
) -> Result<(), RunError> {
    let (is_stopped, failures) = {
        let mail = run.inbox.state();
        (mail.is_stopped(run.inbox.rules()), mail.failures)
    };
    let reason = if let Some(error) = run.cluster_error() {
        Reason::Cluster(error)
    } else if is_stopped && let Some((error, at, row)) = run.first_failure(&arrived) {
        _ = run.read(at, row, error.index(), &mut |codec, bytes| sink.push_value(codec, bytes));
        stop_reason(run.inbox.rules().stop_after == Some(1), failures, error)
    } else {
        for it in &arrived {
            run.recompute_stale(it.part, it.range, &it.outcomes);
        }
        arrived.sort_unstable_by_key(|arrived| (arrived.part, arrived.range.start));
        match read_in_order(run, &arrived, sink) {
            Ok(()) => return Ok(()),
            Err(error) => Reason::Task(error),
        }
    };
    run.mark_failed();
    Err(RunError::new(reason, run.partial_results(arrived)))
}

/// Where the outcomes of neighbouring tasks are.
enum RowSource<'a> {
    Segment(&'a ArrivedSegment),
    /// The outcomes have not arrived. Row 0 stands for task `task` of part `part`.
    Missing {
        part: u32,
        task: u32,
    },
}

/// Reads all outcomes in the order of the call. `arrived` is sorted by part and range.
fn read_in_order(
    run: &Run,
    arrived: &[ArrivedSegment],
    sink: &mut dyn Sink,
) -> Result<(), TaskError> {
    let mut pieces = Vec::<(IndexRun, RowSource<'_>)>::new();
    let mut arrived = arrived.iter().peekable();
    for (part, batch) in (0..).zip(&run.parts) {
        let mut task = 0;
        loop {
            let next = arrived.next_if(|arrived| arrived.part == part);
            let gap = task..next.map_or_else(|| batch.indices.tasks(), |next| next.range.start);
            if !gap.is_empty() {
                pieces.extend(
                    batch
                        .indices
                        .rows(gap)
                        .into_iter()
                        .map(|rows| (rows, RowSource::Missing { part, task })),
                );
            }
            let Some(next) = next else { break };
            task = next.range.end;
            pieces.extend(
                batch
                    .indices
                    .rows(next.range.start..task)
                    .into_iter()
                    .map(|rows| (rows, RowSource::Segment(next))),
            );
        }
    }
    pieces.sort_by_key(|(rows, _)| rows.index);
    sink.reserve(run.appended);
    for (rows, place) in pieces {
        for (row, index) in rows.rows() {
            let read = match place {
                RowSource::Segment(arrived) => {
                    run.read(arrived, row, index, &mut |codec, bytes| sink.push_value(codec, bytes))
                }
                RowSource::Missing { part, task } => {
                    Err(run.missing_outcome_error(part, task + row))
                }
            };
            read.or_else(|error| sink.push_error(error))?;
        }
    }
    Ok(())
}
