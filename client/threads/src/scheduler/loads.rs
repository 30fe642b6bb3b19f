//! Starts and ends loads, and counts the slots that they hold. A load whose task waits for other
//! tasks holds none.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::promise::signal::Signal;
use allhands_calls::running::TaskCallError;
use allhands_common::id::BatchId;

use super::{OpenBatch, Scheduler};
use crate::action::Action;
use crate::batch::{Batch, CallerId, Work};
use crate::load::{Load, LoadId, Repeat};

/// How long a load of quick tasks should take. Taking one costs about a microsecond.
const LOAD_TIME: Duration = Duration::from_micros(300);

/// A load is at most this many times as long as the one before it.
const LOAD_GROWTH_MAX: u32 = 4;

/// How many threads the tasks of one call may have, as on a worker.
const THREADS_MAX: u32 = 4096;

#[derive(Debug)]
pub(super) struct Running {
    pub(super) load: Arc<Load>,
    slots: u32,
    awaited_by: Option<CallerId>,
    /// Whether the load holds its slots.
    pub(super) is_active: bool,
    /// How many threads of its task wait for other tasks.
    waits: u32,
    /// What is left of its `timeout`, while that does not run.
    pub(super) time_left: Option<Duration>,
}

impl Scheduler {
    pub(crate) fn has_loads(&self) -> bool {
        !self.loads.is_empty()
    }

    /// Whether a thread may become free although no further task starts.
    pub(crate) fn may_free_thread(&self) -> bool {
        self.loads.values().any(|running| running.is_active)
            || self.has_loads() && !self.timers.is_empty()
    }

    /// How many slots a load of this batch takes.
    fn slots_for(&self, batch: &Batch) -> u32 {
        if batch.needs_slots() { batch.policy().resources.cpus.clamp(1, self.slots) } else { 0 }
    }

    /// Whether `n_jobs` lets one more load of the batch run.
    pub(super) fn is_below_limit(&self, id: BatchId) -> bool {
        let batch = &self.batches[&id].batch;
        let Some(running) = batch.call_number.and_then(|number| self.loads_by_call.get(&number))
        else {
            return true;
        };

        // Where the slots are the limit, a task that waits makes room for the next.
        let limit = batch.policy().concurrency_limit(self.slots);
        *running < THREADS_MAX && (*running < limit || batch.needs_slots() && limit >= self.slots)
    }

    /// The batch whose tasks may start now.
    pub(crate) fn next_batch(&self) -> Option<BatchId> {
        let mut free = self.slots.saturating_sub(self.used_slots);
        if !self.resuming.is_empty() {
            free = 0;
        }

        // Nothing overtakes a task that needs several slots, or it might never get them.
        let first = self.queue.iter().find(|id| self.is_below_limit(*id));
        let fits = |id: &BatchId| self.slots_for(&self.batches[id].batch) <= free;
        first.filter(fits).or_else(|| self.has_spare_slot().then(|| self.starved_batch())?)
    }

    pub(crate) fn take_load(&mut self, now: Instant) -> Option<Arc<Load>> {
        let id = self.next_batch()?;
        let open = self.batches.get_mut(&id)?;
        let work = cut(open)?;
        self.queue.send_to_back(open);

        self.loads_started += 1;
        let load = Arc::new(Load::new(LoadId(self.loads_started), work, now));
        open.loads.push(load.id);
        let awaited_by = open.awaited_by;

        let batch = &load.work.calls.batch;
        let slots = self.slots_for(batch);
        let running = Running {
            load: Arc::clone(&load),
            slots,
            awaited_by,
            is_active: false,
            waits: 0,
            time_left: None,
        };
        self.loads.insert(load.id, running);
        if let Some(number) = batch.call_number {
            *self.loads_by_call.entry(number).or_default() += 1;
        }
        self.set_active(load.id, true);
        Some(load)
    }

    /// Takes a load back from its thread, unless it was abandoned.
    pub(crate) fn finish_load(&mut self, load: &Load, repeat: Option<Repeat>, now: Instant) {
        if !self.remove_load(load) {
            return;
        }
        let work = &load.work;
        let mut progress = load.progress.lock();
        let (mut left, finished) = (progress.left, progress.take_outcomes(&work.calls));
        if let Some(cancellation) = progress.cancellation.clone() {
            cancellation.set(TaskCallError::Ended);
            self.actions.push_back(Action::Signal(cancellation));
        }
        drop(progress);

        if let Some(Repeat { pause, failures }) = repeat {
            self.hold(load.next_try(left.start, failures), 1, now.checked_add(pause));
            left.start += 1;
        }
        self.make_ready(work.part(left.start, left.end), now);

        if let Some(open) = self.batches.get_mut(&work.calls.batch.id) {
            let tasks = left.start - work.range.start;
            let fitting =
                LOAD_TIME.as_nanos() * u128::from(tasks) / (now - load.taken_at).as_nanos().max(1);
            let most = open.load_tasks.saturating_mul(LOAD_GROWTH_MAX);
            open.load_tasks = u32::try_from(fitting).unwrap_or(u32::MAX).clamp(1, most);
        }
        finished.into_iter().for_each(|finished| self.finish(finished));
    }

    /// Takes all from a load but the task that runs.
    pub(super) fn unload(&mut self, load: &Load, now: Instant) {
        let mut progress = load.progress.lock();
        let finished = progress.take_outcomes(&load.work.calls);
        let end = progress.left.end;
        progress.left.end = end.min(progress.left.start + 1);
        let unstarted = load.work.part(progress.left.end, end);
        drop(progress);

        if let Some(open) = self.batches.get_mut(&load.work.calls.batch.id)
            && !unstarted.range.is_empty()
        {
            open.load_tasks = 1;
        }
        self.make_ready(unstarted, now);
        finished.into_iter().for_each(|finished| self.finish(finished));
    }

    /// Unloads the loads that have taken far longer than they should.
    pub(crate) fn unload_slow(&mut self, now: Instant) {
        let is_slow = |running: &&Running| {
            let Load { work, taken_at, .. } = &*running.load;
            running.is_active && work.range.len() > 1 && now - *taken_at > 4 * LOAD_TIME
        };
        let slow: Vec<_> = self.loads.values().filter(is_slow).map(|it| it.load.clone()).collect();
        slow.iter().for_each(|load| self.unload(load, now));
    }

    /// Frees what a load holds. Returns `false` if that was done before.
    pub(super) fn remove_load(&mut self, load: &Load) -> bool {
        self.set_active(load.id, false);
        if self.loads.remove(&load.id).is_none() {
            return false;
        }

        let batch = &load.work.calls.batch;
        batch.call_number.inspect(|number| count_down(&mut self.loads_by_call, *number));
        if let Some(open) = self.batches.get_mut(&batch.id) {
            open.loads.retain(|other| *other != load.id);
        }

        // Its threads must not wait for a slot that they will never get.
        let (own, others) = self.resuming.drain(..).partition(|(other, _)| *other == load.id);
        self.resuming = others;
        own.iter().for_each(|(_, signal)| signal.notify());

        if self.loads.is_empty() {
            self.spare_slots = 0;
        }
        self.resume_loads();
        true
    }

    /// Lets a load take its slots, or give them back.
    fn set_active(&mut self, id: LoadId, is_active: bool) {
        let Some(running) = self.loads.get_mut(&id).filter(|it| it.is_active != is_active) else {
            return;
        };
        running.is_active = is_active;
        self.stall.note_change();

        if is_active {
            self.used_slots += running.slots;
            if let Some(caller) = running.awaited_by {
                *self.active_by_caller.entry(caller).or_default() += 1;
            }
            self.resume_timeout(id);
        } else {
            self.used_slots -= running.slots;
            running.awaited_by.inspect(|caller| count_down(&mut self.active_by_caller, *caller));
            self.pause_timeout(id);
        }
    }

    /// Frees the slots of a load while a thread of its task waits for other tasks.
    pub(crate) fn begin_wait(&mut self, id: LoadId, now: Instant) {
        let Some(running) = self.loads.get_mut(&id) else { return };
        running.waits += 1;
        let load = Arc::clone(&running.load);

        self.set_active(id, false);
        self.unload(&load, now);
        self.resume_loads();
    }

    /// Ends such a wait. Returns what tells the thread that it may go on, unless it may at once.
    pub(crate) fn end_wait(&mut self, id: LoadId) -> Option<Arc<Signal>> {
        let running = self.loads.get_mut(&id)?;
        running.waits -= 1;
        if running.waits > 0 {
            return None;
        }

        let signal = Arc::<Signal>::default();
        self.resuming.push_back((id, Arc::clone(&signal)));
        self.resume_loads();
        Some(signal)
    }

    /// Gives free slots to the loads whose wait is over.
    pub(super) fn resume_loads(&mut self) {
        while let Some((id, signal)) = self.resuming.front().cloned() {
            let running = &self.loads[&id];

            // Another thread of the task may have begun to wait meanwhile.
            if running.waits == 0 {
                let needed = if running.is_active { 0 } else { running.slots };
                if needed > 0 && self.used_slots + needed > self.slots && !self.has_spare_slot() {
                    return;
                }
                self.set_active(id, true);
            }
            self.resuming.pop_front();
            signal.notify();
        }
    }
}

/// Takes the tasks of the next load from the front of a batch's queue.
fn cut(open: &mut OpenBatch) -> Option<Work> {
    // The scheduler does not hear when a later task of a load starts.
    let policy = open.batch.policy();
    let is_timed = policy.timeout_ms.or(policy.queue_timeout_ms).is_some();
    let most = if is_timed { 1 } else { open.load_tasks };

    let first = &mut open.ready.front_mut()?.work;
    if first.range.len() <= most {
        return open.ready.pop_front().map(|ready| ready.work);
    }
    let work = first.part(first.range.start, first.range.start + most);
    first.range.start += most;
    Some(work)
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}
