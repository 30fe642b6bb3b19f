//! All that waits for a moment. One set, one `next`; what a timer was for is looked at when it fires,
//! so nothing needs to be taken out when it becomes moot.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{BatchId, JobId, SessionId, TaskId, WorkerId};
use allhands_common::time::Instant;

use super::Dispatcher;
use crate::dispatch::place::queue::ClassId;
use crate::{Action, State};

/// A leader that looks later than this after a moment was itself away, and has not read yet what was said meanwhile.
const PUNCTUAL: Duration = Duration::from_millis(20);

/// The same while it waits for the workers of the roster, which holds up all work.
const AWAY: Duration = Duration::from_millis(500);

/// What a moment was waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The roster had its time to register.
    Resume,
    /// A worker may have been silent too long.
    Worker(WorkerId),
    /// A client may have been silent too long.
    Session(SessionId),
    /// A job that goes on without its client may have been kept long enough.
    Job(JobId),
    /// A batch has a deadline, a queue timeout, or a task to be tried again.
    Batch(BatchId),
    /// Work may have waited long enough for a worker that can hold it.
    Class(ClassId),
    /// Somebody is idle while others may have too much.
    Balance,
    /// Those who have what others need may wait for them.
    Deadlock,
    /// Nobody may have heard of a task that others name.
    Unheard(TaskId),
    /// A worker's orders may have waited long enough for company.
    Orders(WorkerId),
    /// Something has waited long enough for company: the end of the step sends it.
    Send,
}

/// The moments that are waited for.
#[derive(Debug, Default)]
pub(super) struct Timers(BTreeSet<(Instant, Timer)>);

impl Timers {
    pub(super) fn set(&mut self, at: Instant, timer: Timer) {
        self.0.insert((at, timer));
    }

    /// Due in the step that is being taken.
    pub(super) fn set_due(&mut self, timer: Timer) {
        self.set(Instant(0), timer);
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.0.first().map(|(at, _)| *at)
    }

    fn due(&mut self, now: Instant) -> Option<(Instant, Timer)> {
        self.0.first().filter(|(at, _)| *at <= now)?;
        self.0.pop_first()
    }
}

/// Whether somebody was silent too long, who was to be heard until `ends`, at a look that was due `at`. Who seems to be
/// because the leader itself was away has another such time to be heard, and no more.
pub(super) enum Silence {
    /// There is time until then.
    Until(Instant),
    /// It was too long.
    TooLong,
}

impl Silence {
    pub(super) fn of(ends: Instant, at: Instant, now: Instant, allowed: Duration) -> Self {
        if ends > now {
            Self::Until(ends)
        } else if at <= ends && now > at + PUNCTUAL {
            Self::Until(now + allowed)
        } else {
            Self::TooLong
        }
    }
}

impl Dispatcher {
    pub(super) fn fire_timers(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        while let Some((at, timer)) = self.timers.due(now) {
            match timer {
                // It was away before they could register: they have their time once more.
                Timer::Resume
                    if now > at + AWAY && at <= self.epoch.local + self.config.resume_wait =>
                {
                    self.timers.set(now + self.config.resume_wait, Timer::Resume);
                }
                Timer::Resume => self.finish_resume(now, state, out),
                Timer::Worker(worker) => self.check_worker(at, now, state, worker, out),
                Timer::Session(session) => self.check_lease(at, now, state, session, out),
                Timer::Batch(batch) => self.check_batch(now, state, batch, out),
                Timer::Job(job) => self.check_job(now, state, job, out),
                Timer::Class(class) => self.check_class(now, state, class, out),
                Timer::Balance => self.balance(now, state),
                Timer::Deadlock => self.look_for_deadlock(now, state, out),
                Timer::Unheard(task) => self.check_unheard(state, task),
                // They may be on their way already: an empty message would be sent otherwise.
                Timer::Orders(id)
                    if self.workers.get(&id).is_some_and(|w| !w.orders.is_empty()) =>
                {
                    self.mark_for_flush(id);
                }
                Timer::Orders(_) => {}
                Timer::Send => {}
            }
        }
    }
}
