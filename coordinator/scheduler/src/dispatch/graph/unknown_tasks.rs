//! Waiters that name an unknown task. The entry that opens its batch may be on its way, so each waiter has a grace of its own.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::TaskId;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{Watcher, expired};
use crate::dispatch::handlers::TaskHandler;
use crate::dispatch::timers::{Timer, Timers};
use crate::state::TaskStatus;

/// How long a waiter may name an unknown task.
const GRACE: Duration = Duration::from_secs(5);

/// A waiter, with the task that it waits at.
type Wait = (TaskId, Watcher);

/// The graces that run.
#[derive(Debug, Default)]
pub(super) struct Unheard {
    /// Waits of this step.
    noted: Vec<Wait>,
    ends: SortedMap<Wait, Instant>,
    /// Earliest first. An entry counts only if `ends` has the same time.
    queue: VecDeque<(Instant, Wait)>,
}

impl Unheard {
    pub(super) fn note(&mut self, task: TaskId, watcher: Watcher) {
        self.noted.push((task, watcher));
    }

    pub(super) const fn is_settled(&self) -> bool {
        self.noted.is_empty()
    }

    pub(super) fn end_grace(&mut self, task: TaskId, watcher: Watcher) {
        self.ends.remove(&(task, watcher));
    }

    /// Gives a grace to the waits of this step that have none.
    pub(super) fn begin_graces(&mut self, timers: &mut Timers, now: Instant) {
        for wait in core::mem::take(&mut self.noted) {
            if !self.ends.contains_key(&wait) {
                self.ends.insert(wait, now + GRACE);
                self.queue.push_back((now + GRACE, wait));
                timers.set(now + GRACE, Timer::Unheard);
            }
        }
    }

    fn next_over(&mut self, now: Instant) -> Option<Wait> {
        loop {
            self.queue.front().filter(|(end, _)| *end <= now)?;
            let (end, wait) = self.queue.pop_front()?;
            if self.ends.get(&wait) == Some(&end) {
                self.ends.remove(&wait);
                return Some(wait);
            }
        }
    }
}

impl TaskHandler<'_> {
    /// Responds to the waiters whose task is still unknown after their grace period. The task was forgotten or never existed.
    pub(in crate::dispatch) fn check_unheard(&mut self, now: Instant) {
        while let Some((task, watcher)) = self.graph.unheard.next_over(now) {
            let Some(watchers) = self.graph.watchers.get_mut(&task) else { continue };
            if self.state.task_status(task) != TaskStatus::Unknown || !watchers.remove(&watcher) {
                continue;
            }
            if watchers.is_empty() {
                self.graph.watchers.remove(&task);
            }
            match watcher {
                Watcher::Dependant { task, named, .. } => self.fail_dependant(task, expired(named)),
                // The shell finds nothing, and says so.
                Watcher::Worker(worker, awaited) => self.workers.give(self.state, worker, awaited),
                Watcher::Session(session, awaited) => {
                    self.graph.count_awaited(session, false);
                    self.graph.given.entry(session).or_default().push(awaited);
                }
            }
        }
    }
}
