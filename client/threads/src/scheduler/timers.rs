//! Delays, pauses between tries, and limits on time. A batch's timers end with it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::running::attempt::{self, Verdict};
use allhands_calls::running::program::Codec;
use allhands_common::failure::Cause;
use allhands_common::id::{BatchId, TaskId};

use super::Scheduler;
use crate::batch::Work;
use crate::load::LoadId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    BatchDeadline,
    /// Some tasks may be past their `deadline` or their `queue_timeout`.
    Limits,
    Timeout(LoadId),
    /// The pause is over for the waiting tasks that begin with this one.
    Wake(u32),
}

impl Scheduler {
    pub(super) fn set_timer(&mut self, id: BatchId, at: Option<Instant>, timer: Timer) {
        if let Some((at, open)) = at.zip(self.batches.get_mut(&id)) {
            open.timers.insert((at, timer));
            self.timers.insert((at, id, timer));
        }
    }

    fn clear_timer(&mut self, id: BatchId, at: Instant, timer: Timer) {
        self.timers.remove(&(at, id, timer));
        if let Some(open) = self.batches.get_mut(&id) {
            open.timers.remove(&(at, timer));
        }
    }

    /// Starts the `timeout` of a load's only task.
    pub(crate) fn start_timeout(&mut self, id: LoadId) {
        if let Some(running) = self.loads.get_mut(&id) {
            let limit_ms = running.load.work.calls.batch.policy().timeout_ms;
            running.time_left = limit_ms.map(Duration::from_millis);
            self.resume_timeout(id);
        }
    }

    pub(super) fn resume_timeout(&mut self, id: LoadId) {
        let Some(running) = self.loads.get_mut(&id) else { return };
        let Some(left) = running.time_left.take() else { return };

        let at = Instant::now().checked_add(left);
        running.load.progress.lock().times_out_at = at;
        let batch = running.load.work.calls.batch.id;
        self.set_timer(batch, at, Timer::Timeout(id));
    }

    /// The time that a task waits for others does not count.
    pub(super) fn pause_timeout(&mut self, id: LoadId) {
        let Some(running) = self.loads.get_mut(&id) else { return };
        let Some(at) = running.load.progress.lock().times_out_at.take() else { return };

        running.time_left = Some(at.saturating_duration_since(Instant::now()));
        let batch = running.load.work.calls.batch.id;
        self.clear_timer(batch, at, Timer::Timeout(id));
    }

    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, ..)| *at)
    }

    pub(crate) fn fire_timers(&mut self, now: Instant) {
        let mut checked = BTreeSet::new();

        while let Some(&(at, id, timer)) = self.timers.first().filter(|(at, ..)| *at <= now) {
            self.clear_timer(id, at, timer);
            let settings = Arc::clone(&self.batches[&id].batch.settings);
            let policy = &settings.policy;

            match timer {
                Timer::BatchDeadline => {
                    let limit_ms = policy.deadline_ms.unwrap_or_default();
                    self.stop(id, Cause::DeadlinePassed { limit_ms });
                }
                // One look finds all tasks that are late by now.
                Timer::Limits if !checked.insert(id) => {}
                Timer::Limits => {
                    let limit_ms = policy.queue_timeout_ms.unwrap_or_default();
                    let select = |work: &Work, times_out_at: Option<Instant>| {
                        let is_late = times_out_at.is_some_and(|at| at <= now);
                        let late = is_late.then_some(Cause::QueueTimedOut { limit_ms });
                        Some((work.range.start, work.calls.overdue(now).or(late)?))
                    };
                    self.fail_selected(id, select, now);
                }
                Timer::Timeout(load) => self.time_out(load, now),
                Timer::Wake(index) => self.satisfy(TaskId { batch: id, index }, now),
            }
        }
    }

    fn time_out(&mut self, id: LoadId, now: Instant) {
        let Some(load) = self.loads.get(&id).map(|running| Arc::clone(&running.load)) else {
            return;
        };
        let mut orphans = Vec::new();
        let Some(mut work) = self.abandon(&load, &mut orphans, now) else { return };
        self.cancel_orphans(orphans);

        // No predicate is asked about a timeout, so this runs none of the user's code.
        let settings = &load.work.calls.batch.settings;
        let cause = Cause::TimedOut { limit_ms: settings.policy.timeout_ms.unwrap_or_default() };
        let rules = (&settings.policy, settings.predicates);
        match attempt::judge(rules, Err(cause.clone()), (Codec::Described, &[]), &mut work.failures)
        {
            Verdict::Repeat(pause) => {
                self.hold(
                    load.next_try(work.range.start, work.failures),
                    1,
                    now.checked_add(pause),
                );
            }
            Verdict::Value { .. } | Verdict::Failed(_) => self.fail(&work, cause),
        }
    }
}
