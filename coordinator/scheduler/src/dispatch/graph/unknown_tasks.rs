//! Waits for tasks that the replicated state does not contain. The log entry that creates such a
//! task may still be in flight, so each wait gets a grace period before it fails.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::TaskId;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{Watcher, expired_cause};
use crate::dispatch::handlers::TaskHandler;
use crate::dispatch::timers::{Timer, Timers};
use crate::state::TaskStatus;

/// How long a waiter may wait for an unknown task.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// An awaited task and its waiter.
type Wait = (TaskId, Watcher);

/// The waits for unknown tasks, with the ends of their grace periods.
#[derive(Debug, Default)]
pub(super) struct UnknownTaskWaits {
    /// The waits that were added in this step.
    new_waits: Vec<Wait>,
    deadlines: SortedMap<Wait, Instant>,
    /// The deadlines, earliest first. An entry is valid only if `deadlines` has the same time.
    expiry_queue: VecDeque<(Instant, Wait)>,
}

impl UnknownTaskWaits {
    pub(super) fn add(&mut self, task: TaskId, watcher: Watcher) {
        self.new_waits.push((task, watcher));
    }

    pub(super) const fn has_no_new_waits(&self) -> bool {
        self.new_waits.is_empty()
    }

    pub(super) fn end_grace_period(&mut self, task: TaskId, watcher: Watcher) {
        self.deadlines.remove(&(task, watcher));
    }

    /// Starts a grace period for each wait of this step that has none yet.
    pub(super) fn start_grace_periods(&mut self, timers: &mut Timers, now: Instant) {
        for wait in core::mem::take(&mut self.new_waits) {
            if !self.deadlines.contains_key(&wait) {
                self.deadlines.insert(wait, now + GRACE_PERIOD);
                self.expiry_queue.push_back((now + GRACE_PERIOD, wait));
                timers.set(now + GRACE_PERIOD, Timer::UnknownTask);
            }
        }
    }

    fn pop_expired(&mut self, now: Instant) -> Option<Wait> {
        loop {
            self.expiry_queue.front().filter(|(end, _)| *end <= now)?;
            let (end, wait) = self.expiry_queue.pop_front()?;
            if self.deadlines.get(&wait) == Some(&end) {
                self.deadlines.remove(&wait);
                return Some(wait);
            }
        }
    }
}

impl TaskHandler<'_> {
    /// Responds to the waiters whose task is still unknown after their grace period. The task was
    /// forgotten or never existed.
    pub(in crate::dispatch) fn expire_unknown_task_waits(&mut self, now: Instant) {
        while let Some((task, watcher)) = self.graph.unknown_task_waits.pop_expired(now) {
            let Some(watchers) = self.graph.watchers.get_mut(&task) else { continue };
            if self.state.task_status(task) != TaskStatus::Unknown || !watchers.remove(&watcher) {
                continue;
            }
            if watchers.is_empty() {
                self.graph.watchers.remove(&task);
            }
            match watcher {
                Watcher::Dependant { task, dependency, .. } => {
                    self.fail_dependant(task, expired_cause(dependency));
                }
                // The shell will find no outcome, and send an error instead.
                Watcher::Worker(worker, awaited) => {
                    self.workers.send_outcome(self.state, worker, awaited);
                }
                Watcher::Session(session, awaited) => {
                    self.graph.adjust_awaited_count(session, false);
                    self.graph.outcomes_to_send.entry(session).or_default().push(awaited);
                }
            }
        }
    }
}
