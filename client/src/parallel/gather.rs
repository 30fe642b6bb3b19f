//! `run`: sends all calls, keeps all outcomes, and decodes them in order at the end.
//!
//! The caller is not woken for every segment: only when the window has room again, when a failure ends the call, and at
//! the end. `run_async` differs only in how it waits.

use allhands_session::session::inbox::{Arrived, Mail, Wanted};

use super::OnError;
use super::call::{Added, Call};
use crate::error::{Reason, RunError};
use crate::function::delayed::Delayed;
use crate::progress::Display;

/// The most argument bytes in flight for one call. It equals a session's limit on uncommitted bytes, so that one call
/// can use the whole link. It is enough for half a second of the smallest tasks.
pub(super) const WINDOW_BYTES: usize = 16 << 20;

/// After the window was full, the caller resumes when a quarter is free: one wake-up for many segments.
const ROOM_BYTES: usize = WINDOW_BYTES / 4;

/// Sends `calls` as the window allows. Returns when all are sent, or the call is over.
pub(super) fn give_all<R>(
    call: &mut Call<R>,
    calls: impl Iterator<Item = Delayed<R>>,
    window: Window,
    display: &mut Option<Display>,
) -> Result<(), Reason> {
    let mut calls = calls.fuse();
    while let Some(pause) = give_some(call, &mut calls, window)? {
        call.show(display);
        if let Pause::Full(wanted) = pause {
            wait(call, wanted, display);
        }
    }
    Ok(())
}

/// The async form of [`give_all`].
pub(super) async fn give_all_async<R>(
    call: &mut Call<R>,
    calls: impl Iterator<Item = Delayed<R>>,
    window: Window,
    display: &mut Option<Display>,
) -> Result<(), Reason> {
    let mut calls = calls.fuse();
    while let Some(pause) = give_some(call, &mut calls, window)? {
        call.show(display);
        match pause {
            Pause::Yield => tokio::task::yield_now().await,
            Pause::Full(wanted) => call.until(wanted).await,
        }
    }
    Ok(())
}

/// Why sending pauses.
enum Pause {
    /// A segment was sent. The caller may show progress, or let other futures run.
    Yield,
    /// The window is full until this condition is met.
    Full(Wanted),
}

/// Sends calls until the next pause. Returns `None` when all are sent, or the call is over.
fn give_some<R>(
    call: &mut Call<R>,
    calls: &mut impl Iterator<Item = Delayed<R>>,
    window: Window,
) -> Result<Option<Pause>, Reason> {
    if call.look() {
        call.seal();
        return Ok(None);
    }
    while let Some(next) = calls.next() {
        let last = call.given == 0 && calls.size_hint().1 == Some(0);
        if call.give(next, last)? == Added::Stopped {
            break;
        }
        let told = call.has_told();
        let full = match window.tasks {
            Some(tasks) => call.given as u64 >= call.seen + tasks as u64,
            None => told,
        };
        if full
            && let Some(wanted) = window.overrun(call)
            && !is_short_of_a_range(call)
        {
            call.flush();
            let wanted = call.complete_ranges().map_or(wanted, Wanted::Finished);
            return Ok(Some(Pause::Full(wanted)));
        }
        if told {
            return Ok(Some(Pause::Yield));
        }
    }
    call.seal();
    Ok(None)
}

/// Whether fewer tasks are in flight than [`Call::least_ahead`] requires.
#[cold]
fn is_short_of_a_range<R>(call: &Call<R>) -> bool {
    let least = call.least_ahead() as u64;
    least > 0 && call.given as u64 - call.inbox.mail().finished < least
}

/// The iterator's length, if its size hint is exact.
pub(super) fn total_of<T>(calls: &impl Iterator<Item = T>) -> Option<u64> {
    match calls.size_hint() {
        (low, Some(high)) if low == high => Some(low as u64),
        _ => None,
    }
}

/// How far the iterator is consumed ahead.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    /// The most tasks in flight.
    pub(super) tasks: Option<usize>,
    /// Count uncommitted bytes instead of unfinished ones. Used by `start`, which takes no outcomes while it sends.
    pub(super) until_committed: bool,
}

impl Window {
    /// The condition to wait for, if the window is full.
    #[cold]
    fn overrun<R>(self, call: &Call<R>) -> Option<Wanted> {
        let (enough, wanted) = match self.tasks {
            // A quarter of a large window at a time, as with bytes.
            Some(tasks) => {
                let ahead = tasks - (tasks / 4).max(1);
                // The tasks of an incomplete range would never end.
                let ahead = ahead.max(call.least_ahead().saturating_sub(1));
                let wanted = Wanted::Finished(call.given.saturating_sub(ahead) as u64);
                (wanted, wanted)
            }
            None if self.until_committed => (
                Wanted::UncommittedBelow(WINDOW_BYTES),
                Wanted::UncommittedBelow(WINDOW_BYTES - ROOM_BYTES),
            ),
            None => (
                Wanted::PendingBelow(WINDOW_BYTES),
                Wanted::PendingBelow(WINDOW_BYTES - ROOM_BYTES),
            ),
        };
        (!call.inbox.mail().is_met(enough)).then_some(wanted)
    }
}

/// Waits until `wanted` is met, or the call is over.
pub(super) fn wait<R>(call: &Call<R>, wanted: Wanted, display: &mut Option<Display>) {
    loop {
        let mail = call.wait(wanted, display.as_ref().map(Display::patience));
        let come = mail.has(wanted, call.inbox.rules());
        drop(mail);
        call.show(display);
        if come {
            return;
        }
    }
}

/// Waits for the end of a call, without blocking the thread.
pub(super) async fn end<R>(call: &Call<R>, display: &mut Option<Display>) {
    while !call.is_over() {
        let wanted = match display {
            // Wake for each outcome, to update the display.
            Some(_) => Wanted::Finished(call.inbox.mail().finished + 1),
            None => Wanted::End,
        };
        call.until(wanted).await;
        call.show(display);
    }
}

/// A call's error, and for `try_run` the `Err` value that caused it.
pub(crate) type Failure<R> = (RunError, Option<R>);

/// The result of a call that holds its outcomes. Either the call is over, or `given` says why a task could not be sent.
pub(super) fn gathered<M: OnError, R>(
    call: &Call<R>,
    given: Result<(), Reason>,
    display: Option<Display>,
) -> Result<M::Out<R>, Failure<R>> {
    let arrived = std::mem::take(&mut call.inbox.mail().arrived);
    if let Err(reason) = given {
        return Err((RunError::new(reason, call.finished(arrived)), None));
    }
    call.show_end(display);
    conclude::<M, R>(call, arrived.into())
}

/// Decodes the result of a call that is over. `M` decides how failures are handled.
pub(crate) fn conclude<M: OnError, R>(
    call: &Call<R>,
    mut arrived: Vec<Arrived>,
) -> Result<M::Out<R>, Failure<R>> {
    if let Some(error) = call.cluster_error() {
        return Err((RunError::new(Reason::Cluster(error), call.finished(arrived)), None));
    }
    let (stopped, failures) = {
        let mail: &Mail = &call.inbox.mail();
        (mail.is_stopped(call.inbox.rules()), mail.failures)
    };
    if stopped && let Some((error, at, row)) = call.first_failure(&arrived) {
        let value = call.outcome(at, row, error.index()).ok();
        let reason = match call.inbox.rules().stop_after {
            Some(1) => Reason::Task(error),
            _ => Reason::TooMany { failures, first: error },
        };
        return Err((RunError::new(reason, call.finished(arrived)), value));
    }
    arrived.sort_unstable_by_key(|arrived| (arrived.part, arrived.range.start));
    let collected = if let [part] = call.parts.as_slice() {
        M::collect(in_order(call, part.indices.tasks(), &arrived), call.given)
    } else {
        M::collect(from_parts(call, &arrived), call.given)
    };
    collected.map_err(|error| (RunError::new(Reason::Task(error), call.finished(arrived)), None))
}

/// The outcomes of a call of one part, from segments in order.
fn in_order<'a, R>(
    call: &'a Call<R>,
    tasks: u32,
    arrived: &'a [Arrived],
) -> impl Iterator<Item = Result<R, crate::error::TaskError>> + 'a {
    let starts = arrived.iter().map(|arrived| arrived.range.start).skip(1);
    let gap = move |from: u32, to: u32| (from..to).map(move |task| Err(call.missing(0, task)));
    let first = arrived.first().map_or(tasks, |arrived| arrived.range.start);
    gap(0, first).chain(arrived.iter().zip(starts.chain([tasks])).flat_map(
        move |(segment, next)| {
            let range = segment.range;
            let rows = (0..range.len())
                .map(move |row| call.outcome(segment, row, (range.start + row) as usize));
            rows.chain(gap(range.end, next))
        },
    ))
}

/// The outcomes of a call of several parts, put in the order of the call.
fn from_parts<'a, R>(
    call: &'a Call<R>,
    arrived: &[Arrived],
) -> impl Iterator<Item = Result<R, crate::error::TaskError>> + 'a {
    let mut all = Vec::new();
    all.resize_with(call.given, || None);
    for segment in arrived {
        let indices = &call.parts[segment.part as usize].indices;
        for (row, index) in indices
            .rows(segment.range.start..segment.range.end)
            .into_iter()
            .flat_map(|run| run.rows())
        {
            all[index] = Some(call.outcome(segment, row, index));
        }
    }
    for (number, part) in (0u32..).zip(&call.parts) {
        for task in 0..part.indices.tasks() {
            all[part.indices.index(task)].get_or_insert_with(|| Err(call.missing(number, task)));
        }
    }
    all.into_iter().flatten()
}
