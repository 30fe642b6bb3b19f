//! Timers, in one sorted set. A timer's condition is checked when it fires, so timers never need to
//! be cancelled.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{BatchId, JobId, SessionId, WorkerId};
use allhands_common::time::{ClusterTime, Instant};
use allhands_common::wire::record::Moment;

use super::Dispatcher;
use super::workers::classes::ClassId;
use crate::{Action, State};

/// If a timer fires later than this, the leader itself was stalled and may have unread messages.
const STALL_THRESHOLD: Duration = Duration::from_millis(20);

/// Like [`STALL_THRESHOLD`], for a new leader's wait for workers to register. It is larger because
/// extending that wait holds up all work.
const RESUME_STALL_THRESHOLD: Duration = Duration::from_millis(500);

/// The purpose of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A new leader's wait for the known workers to register has ended.
    ResumeDeadline,
    /// A worker may have been silent too long.
    WorkerTimeout(WorkerId),
    /// A client may have been silent too long.
    SessionLease(SessionId),
    /// A detached job may have expired.
    JobExpiry(JobId),
    /// A batch has a deadline, a queue timeout, or a task to be tried again.
    BatchTimeLimit(BatchId),
    /// Tasks of this class, which no worker can run, may have waited long enough to be failed.
    UnplaceableClass(ClassId),
    /// A worker is idle, so queued tasks may need to move to it from other workers.
    Balance,
    /// Blocked tasks may be in a resource deadlock.
    Deadlock,
    /// The grace period of a wait for an unknown task may be over.
    UnknownTask,
    /// The caller that has reserved a cache key may have ended.
    Reservations,
    /// A large result in workers' memory may have lost one of its two replicas.
    ValueReplicas,
    /// Values on workers may be lost, or may need copies.
    Recovery,
    /// Jobs may have waited long for their first slot.
    UnstartedJobs,
    /// A worker's delayed orders are due.
    DelayedOrders(WorkerId),
    /// Only wakes the dispatcher, which then sends or assigns whatever is due.
    Wake,
}

/// The pending timers, and the conversion between the leader's clock and the cluster's.
#[derive(Debug)]
pub(super) struct Timers {
    /// The timers that have not fired yet, earliest first.
    pending: BTreeSet<(Instant, Timer)>,
    /// The moment at which the dispatcher was created, on both clocks.
    epoch: (Instant, ClusterTime),
}

impl Timers {
    pub(super) const fn new(now: Instant, at: ClusterTime) -> Self {
        Self { pending: BTreeSet::new(), epoch: (now, at) }
    }

    /// When the dispatcher was created.
    pub(super) const fn started_at(&self) -> Instant {
        self.epoch.0
    }

    pub(super) fn set(&mut self, at: Instant, timer: Timer) {
        self.pending.insert((at, timer));
    }

    pub(super) fn set_at_cluster_time(&mut self, at: ClusterTime, timer: Timer) {
        self.set(self.instant_of(at), timer);
    }

    /// Sets a timer that fires in the current step.
    pub(super) fn set_immediate(&mut self, timer: Timer) {
        self.set(Instant(0), timer);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pending.first().map(|(at, _)| *at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<(Instant, Timer)> {
        self.pending.first().filter(|(at, _)| *at <= now)?;
        self.pending.pop_first()
    }

    /// Converts local time to cluster time.
    pub(super) fn cluster_time(&self, now: Instant) -> ClusterTime {
        let (then, at) = self.epoch;
        at.plus_ms(u64::try_from(now.since(then).as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts local time to cluster time in microseconds, as job timelines use it.
    pub(super) fn cluster_time_us(&self, now: Instant) -> Moment {
        let (then, at) = self.epoch;
        let since = u64::try_from(now.since(then).as_micros()).unwrap_or(u64::MAX);
        Moment(at.0.saturating_mul(1000).saturating_add(since))
    }

    /// Converts cluster time to local time.
    pub(super) fn instant_of(&self, at: ClusterTime) -> Instant {
        let (then, epoch) = self.epoch;
        then + Duration::from_millis(at.0.saturating_sub(epoch.0))
    }
}

/// The result of checking whether a worker or client has been silent too long.
pub(super) enum SilenceCheck {
    /// Check again at this time.
    RecheckAt(Instant),
    TimedOut,
}

impl SilenceCheck {
    /// Decides whether a peer has timed out. `deadline` is when its `timeout` ends, and `due_at` is
    /// when this check should have run. If the check is late, the leader itself was stalled, so the
    /// peer gets another full `timeout`.
    pub(super) fn evaluate(
        deadline: Instant,
        due_at: Instant,
        now: Instant,
        timeout: Duration,
    ) -> Self {
        if deadline > now {
            Self::RecheckAt(deadline)
        } else if due_at <= deadline && now > due_at + STALL_THRESHOLD {
            Self::RecheckAt(now + timeout)
        } else {
            Self::TimedOut
        }
    }
}

impl Dispatcher {
    pub(super) fn fire_timers(&mut self, now: Instant, state: &State, out: &mut Vec<Action>) {
        while let Some((at, timer)) = self.timers.pop_due(now) {
            match timer {
                // The leader was stalled before the workers could register, so restart the wait
                // once.
                Timer::ResumeDeadline
                    if now > at + RESUME_STALL_THRESHOLD
                        && at <= self.timers.started_at() + self.config.resume_wait =>
                {
                    self.timers.set(now + self.config.resume_wait, Timer::ResumeDeadline);
                }
                Timer::ResumeDeadline => self.finish_resume(now, state, out),
                Timer::WorkerTimeout(worker) => {
                    self.check_worker_timeout(at, now, state, worker, out)
                }
                Timer::SessionLease(session) => {
                    self.clients.check_lease(&mut self.timers, at, now, state, session, out);
                }
                Timer::BatchTimeLimit(batch) => {
                    self.attempt_handler(now, state).enforce_time_limits(batch, out);
                }
                Timer::JobExpiry(job) => self.timers.check_job_expiry(now, state, job, out),
                Timer::UnplaceableClass(class) => {
                    self.task_handler(state).fail_if_unplaceable(now, class, out);
                }
                Timer::Balance => self.balance(now, state),
                Timer::Deadlock => self.check_for_deadlock(now, state, out),
                Timer::UnknownTask => self.task_handler(state).expire_unknown_task_waits(now),
                Timer::Reservations => {
                    self.single_flight.check_reservations(&mut self.timers, now, state);
                }
                Timer::ValueReplicas => self.values.timer_fired(),
                Timer::Recovery => self.on_recovery_timer(now, state, out),
                Timer::DelayedOrders(id) => self.workers.flush_delayed_orders(id),
                Timer::UnstartedJobs => self.check_unstarted_jobs(now, state, out),
                Timer::Wake => {}
            }
        }
    }
}
