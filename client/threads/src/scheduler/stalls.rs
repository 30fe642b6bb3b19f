//! Opens a spare slot if all slots may be held by tasks that wait without saying so.
//!
//! A task may wait for a thread that it has started, or for a lock of a task that waits, and so for
//! calls that need a slot. Nothing tells that from a task that sleeps. So a spare slot is opened
//! only in an idle process, and serves only a caller none of whose calls runs. That bounds the
//! tasks beyond the slots by the callers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use allhands_common::id::{BatchId, TaskId};

use super::Scheduler;
use crate::batch::CallerId;

/// How long nothing must have started or ended. Each further spare slot takes that much longer,
/// since tasks that only wait for a subprocess look the same.
const STALL_TIME: Duration = Duration::from_millis(100);

/// The same while the process computes, as it may for reasons of its own.
const BUSY_STALL_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The first look after the last change, and the processor time then.
    since: Option<(Instant, Duration)>,
    /// How many spare slots were opened since a new thread has last made a call.
    openings: u32,
    newest_thread: Option<u64>,
}

impl Stall {
    pub(super) const fn note_change(&mut self) {
        self.since = None;
    }

    /// A thread that was not seen before suggests that a task has started it.
    pub(super) fn note_caller(&mut self, caller: Option<CallerId>) {
        if let Some(CallerId::Thread(number)) = caller
            && self.newest_thread < Some(number)
        {
            self.newest_thread = Some(number);
            self.openings = 0;
        }
    }
}

impl Scheduler {
    pub(super) const fn has_spare_slot(&self) -> bool {
        self.spare_slots > 0 && self.used_slots < self.slots + self.spare_slots
    }

    /// A batch with ready tasks, whose caller has no task that runs.
    pub(super) fn starved_batch(&self) -> Option<BatchId> {
        let mut firsts = self.queue.first_of_each_caller();
        let is_starved = |(caller, batch): &(CallerId, BatchId)| {
            !self.active_by_caller.contains_key(caller) && self.is_below_limit(*batch)
        };
        firsts.find(is_starved).map(|(_, batch)| batch)
    }

    fn is_starving(&self) -> bool {
        !self.resuming.is_empty() || self.next_batch().is_none() && self.starved_batch().is_some()
    }

    pub(crate) fn check_for_stall(&mut self, now: Instant, processor_time: fn() -> Duration) {
        if !self.is_starving() {
            return self.stall.note_change();
        }

        let (since, time_before) = *self.stall.since.get_or_insert_with(|| (now, processor_time()));
        let stalled = now - since;
        if stalled >= STALL_TIME * (self.stall.openings.min(self.spare_slots) + 1)
            && (processor_time().saturating_sub(time_before) < stalled / 2
                || stalled >= BUSY_STALL_TIME)
        {
            self.open_spare_slot();
        }
    }

    /// Lets one more task run, if a caller is starving.
    pub(crate) fn open_spare_slot(&mut self) {
        if self.is_starving() {
            // Any one of many resuming tasks may hold the lock that the others will block on.
            let beyond = self.used_slots.saturating_sub(self.slots);
            self.spare_slots = beyond + if self.resuming.is_empty() { 1 } else { beyond + 1 };
            self.stall.openings += 1;
            self.stall.note_change();
            self.resume_loads();
        }
    }

    /// Notes that `caller` waits for `tasks`, and so for all that those wait for.
    pub(crate) fn note_awaited(&mut self, caller: CallerId, tasks: impl Iterator<Item = TaskId>) {
        let mut left: BTreeSet<BatchId> = tasks.map(|task| task.batch).collect();

        while let Some(id) = left.pop_first() {
            let open = self.batches.get_mut(&id);
            let Some(open) = open.filter(|open| open.last_waiter != Some(caller)) else { continue };
            open.last_waiter = Some(caller);

            // Whoever has made the call may have another task running, such as the waiter.
            if open.awaited_by.replace(caller) != Some(caller) {
                self.queue.send_to_back(open);
            }
            left.extend(open.dependencies());
        }
    }
}
