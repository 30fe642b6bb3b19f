//! Cached calls whose result the caller computes in its own process ([`CacheStep`]). The first
//! caller that misses the cache reserves the key. The other callers wait until the first stores its
//! result, releases the key, or ends.
//!
//! Reservations are lost when the leader changes. At worst a result is then computed twice.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::caching::CacheKey;
use allhands_common::id::{JobId, TaskId};
use allhands_common::options::CacheStep;
use allhands_common::teams::Members;
use allhands_common::time::Instant;

use super::{Computation, SingleFlight, parent_of};
use crate::dispatch::Timer;
use crate::dispatch::handlers::TaskHandler;
use crate::dispatch::timers::Timers;
use crate::state::Job;
use crate::{Action, State};

/// How often reservations are checked for callers that have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The reserved keys.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    by_key: BTreeMap<CacheKey, Reservation>,
    /// Whether [`Timer::Reservations`] is set.
    is_check_scheduled: bool,
}

#[derive(Debug)]
struct Reservation {
    caller: Caller,
    /// The `Reserve` steps of other callers, in order of arrival.
    waiting_steps: Vec<TaskId>,
}

/// Who makes a cached call: a task of the job, or the job's program if `task` is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Caller {
    job: JobId,
    task: Option<TaskId>,
}

impl Caller {
    fn from_step(state: &State, step: TaskId) -> Option<Self> {
        Some(Self { job: state.batches.get(&step.batch)?.job, task: parent_of(state, step) })
    }

    fn has_ended(self, state: &State) -> bool {
        let Some(task) = self.task else { return !state.jobs.contains_key(&self.job) };
        let batch = state.batches.get(&task.batch);
        batch.is_none_or(|batch| batch.stop_reason().is_some() || batch.has_ended(task.index))
    }
}

impl Reservations {
    /// Ends the reservations that one of `identities` holds or waits for. Returns the steps that
    /// have waited.
    pub(super) fn end_those_of(&mut self, state: &State, identities: &Members) -> Vec<TaskId> {
        let is_theirs = |job: Option<&Job>| job.is_some_and(|job| identities.contains(&job.owner));
        let ended = self.by_key.extract_if(.., |_, one| {
            is_theirs(state.jobs.get(&one.caller.job))
                || one.waiting_steps.iter().any(|step| is_theirs(state.job_by_batch(&step.batch)))
        });
        ended.flat_map(|(_, one)| one.waiting_steps).collect()
    }
}

impl SingleFlight {
    /// Ends the reservations of callers that have ended.
    pub(in crate::dispatch) fn check_reservations(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        state: &State,
    ) {
        let reservations = &mut self.reservations;
        reservations.is_check_scheduled = false;
        let ended = reservations.by_key.extract_if(.., |_, one| one.caller.has_ended(state));
        let waiting: Vec<TaskId> = ended.flat_map(|(_, one)| one.waiting_steps).collect();
        self.look_up_again(&waiting);
        self.schedule_reservation_check(timers, now);
    }

    fn schedule_reservation_check(&mut self, timers: &mut Timers, now: Instant) {
        let reservations = &mut self.reservations;
        if !reservations.by_key.is_empty()
            && !core::mem::replace(&mut reservations.is_check_scheduled, true)
        {
            timers.set(now + CHECK_INTERVAL, Timer::Reservations);
        }
    }
}

impl TaskHandler<'_> {
    /// Performs a [`CacheStep`] after the lookup of its key has missed.
    pub(super) fn run_cache_step(
        &mut self,
        now: Instant,
        (task, step): (TaskId, CacheStep),
        key: CacheKey,
        out: &mut Vec<Action>,
    ) {
        let Some(caller) = Caller::from_step(self.state, task) else { return };
        let flights = &mut self.single_flight;
        let reserved = &mut flights.reservations.by_key;
        match step {
            CacheStep::Find => {}
            CacheStep::Reserve => {
                if let Some(upload) = flights.in_progress.get_mut(&key) {
                    if flights.waiter_keys.insert(task, key).is_none() {
                        upload.waiting.push(task);
                    }
                    return;
                }
                let new = Reservation { caller, waiting_steps: Vec::new() };
                let reservation = reserved.entry(key).or_insert(new);
                // A task that runs again gets its own reservation back.
                if reservation.caller != caller {
                    return reservation.waiting_steps.push(task);
                }
                self.single_flight.schedule_reservation_check(self.timers, now);
            }
            CacheStep::Release => {
                let own = reserved.extract_if(key..=key, |_, one| one.caller == caller).next();
                if let Some((_, own)) = own {
                    self.single_flight.look_up_again(&own.waiting_steps);
                }
            }
            CacheStep::Store { .. } | CacheStep::Upload { .. } => {
                // Register this step as the key's computation. When the waiters are looked up
                // again, they either wait for it or find its result in the cache.
                let waiting =
                    reserved.remove(&key).map(|one| one.waiting_steps).unwrap_or_default();
                if let Entry::Vacant(vacant) = flights.in_progress.entry(key) {
                    vacant.insert(Computation { computing_task: task, waiting: Vec::new() });
                    flights.computing_keys.insert(task, key);
                }
                self.single_flight.look_up_again(&waiting);
            }
        }
        match step {
            CacheStep::Upload { .. } => self.stop_awaiting_cache(task),
            _ => out.push(Action::FinishWithArgument { task, is_cached: step.task_us().is_some() }),
        }
    }
}
