//! The window of a streaming `Parallel`: how many calls may be sent before their outcomes are
//! consumed.

use std::time::{Duration, Instant};

use allhands_common::limit::{RANGE_TARGET_MS, range_target_ms};
use allhands_common::policy::{Policy, Prefer};

use super::Options;
use super::gather::IN_FLIGHT_BYTES_MAX;
use super::stream::OutcomeStream;
use crate::backend::process;

/// The maximum number of tasks in flight. The byte limit alone is not enough, because a task may
/// have no argument bytes.
const WINDOW_TASKS_MAX: usize = 1 << 20;

/// If less disk space than this is available for results, the window starts small, because the size
/// of the results is not known yet.
const LOW_DISK_BYTES: u64 = 1 << 30;

/// The limit on the expected size of the results of the calls for spare slots.
const SPARE_RESULT_BYTES_MAX: u64 = 64 << 20;

/// Results that wait for an earlier one take no room in the window until they reach this size. So
/// one slow call leaves no slot idle.
const EARLY_RESULT_BYTES_MAX: u64 = 256 << 20;

/// A *lap* is the time that one full window of calls takes to finish. The window grows after a fast
/// lap: one that is shorter than this many times the scheduler's target duration for a range, plus
/// `FAST_LAP_ROUND_TRIPS` round trips.
const FAST_LAP_RANGES: u64 = 5;
const FAST_LAP_ROUND_TRIPS: u32 = 3;

/// The initial limit on calls in flight, and whether the limit may grow.
#[derive(Debug, Clone, Copy)]
pub struct ReadAhead {
    /// The number of calls for each usable slot.
    pub per_slot: usize,
    /// The minimum number of calls, however few slots there are.
    pub calls: usize,
    /// Whether the limit grows while calls finish quickly.
    pub grows: bool,
    /// Whether further calls are sent for workers that may yet join.
    pub fills_spare_slots: bool,
}

impl ReadAhead {
    /// Uses `pre_dispatch` if it is set. The default is large enough that no executor waits for its
    /// next task.
    pub(super) fn from_options(options: &Options) -> Self {
        let batch_size = options.call_options.batch_size.unwrap_or(1) as usize;
        let per_slot = (2 * batch_size).max(4);
        match options.pre_dispatch {
            Some(calls) => Self::fixed(calls),
            None => Self { per_slot, calls: 64, grows: true, fills_spare_slots: true },
        }
    }

    const fn fixed(calls: usize) -> Self {
        Self { per_slot: 0, calls, grows: false, fills_spare_slots: false }
    }
}

pub(super) struct ReadAheadWindow {
    initial_size: ReadAhead,
    policy: Policy,
    /// The current limit on tasks in flight for the slots that the cluster has.
    pub(super) max_tasks: usize,
    /// How many more tasks may be in flight for [spare slots](super::growth).
    pub(super) spare_tasks: usize,
    /// The results that the caller has taken, but holds back until an earlier one arrives.
    pub(super) held_results: usize,
    /// Whether the results that wait for an earlier one count as in flight.
    counts_early_results: bool,
    /// Whether the window has grown because calls finish quickly, rather than just because the
    /// cluster is large.
    pub(super) has_grown: bool,
    /// This many tasks are sent regardless of their size, so that every slot has work.
    min_tasks: usize,
    /// Whether the bytes in flight have reached their limit.
    pub(super) is_at_byte_limit: bool,
    /// How many bytes results may occupy in the temporary directory.
    disk_budget: u64,
    /// Whether the caller had to wait for an outcome in this lap.
    pub(super) has_caller_waited: bool,
    lap_started_at: Option<Instant>,
    /// The current lap ends when the caller has taken this many outcomes in total.
    lap_end_count: usize,
}

impl ReadAheadWindow {
    pub(super) fn new(initial_size: ReadAhead, policy: &Policy) -> Self {
        Self {
            initial_size,
            policy: policy.clone(),
            max_tasks: 0,
            spare_tasks: 0,
            held_results: 0,
            counts_early_results: true,
            has_grown: false,
            min_tasks: 0,
            is_at_byte_limit: false,
            disk_budget: process::room_for_results().unwrap_or(u64::MAX) / 2,
            has_caller_waited: false,
            lap_started_at: None,
            lap_end_count: 0,
        }
    }

    /// Reads no more at first than `calls`, or than the slots need. A source that may end early, as
    /// at a stop flag, is then obeyed soon.
    pub(super) fn start_with_at_most(&mut self, calls: usize) {
        if self.initial_size.grows {
            self.initial_size.calls = self.initial_size.calls.min(calls);
        }
    }

    /// The number of tasks that take room in the window.
    #[inline]
    pub(super) fn in_flight(&self, outcomes: &OutcomeStream) -> usize {
        match self.counts_early_results {
            true => outcomes.run.appended_count - outcomes.taken_count + self.held_results,
            false => outcomes.run.appended_count - outcomes.ended_count(),
        }
    }

    /// The limit on tasks in flight, including those for spare slots.
    #[inline]
    pub(super) const fn limit(&self) -> usize {
        self.max_tasks.saturating_add(self.spare_tasks)
    }

    /// Whether another call may be sent.
    #[inline]
    pub(super) fn has_room(&self, outcomes: &OutcomeStream) -> bool {
        let ahead = self.in_flight(outcomes);
        ahead < self.limit() && (!self.is_at_byte_limit || ahead < self.min_tasks)
            || ahead < outcomes.run.min_in_flight()
    }

    /// Adapts the window to the slots, the pace of the tasks, and the bytes in flight.
    pub(super) fn update(&mut self, outcomes: &OutcomeStream, spare_slots: u32) {
        let run = &outcomes.run;
        let ReadAhead { per_slot, calls, grows, fills_spare_slots } = self.initial_size;
        // Read the number of slots again, because workers may have joined.
        let slots = run.slots().max(1);
        let usable = match self.policy.prefer {
            Prefer::Processes => self.policy.concurrency_limit(slots).min(slots),
            Prefer::Threads => self.policy.concurrency_limit(slots),
        } as usize;
        let is_disk_low = grows && self.disk_budget < LOW_DISK_BYTES;
        let initial = if is_disk_low { usable + 1 } else { (usable * per_slot).max(calls) };
        self.max_tasks = self.max_tasks.max(initial);
        if grows {
            self.grow(outcomes.taken_count, usable as u32, run.backend.round_trip());
            let fitting_results =
                usize::try_from(self.disk_budget / outcomes.largest_result_bytes.max(1))
                    .unwrap_or(usize::MAX);
            self.max_tasks = self.max_tasks.min(fitting_results.max(1));
            let room = fitting_results.saturating_sub(self.max_tasks).min(WINDOW_TASKS_MAX);
            let early = outcomes.ended_count() - outcomes.taken_count + self.held_results;
            self.counts_early_results =
                early > room.min(outcomes.results_fitting(EARLY_RESULT_BYTES_MAX));
            if fills_spare_slots && (!is_disk_low || outcomes.ended_count() > 0) {
                self.spare_tasks = (spare_slots as usize)
                    .saturating_mul(self.policy.batch_size.unwrap_or(1) as usize)
                    .min(outcomes.results_fitting(SPARE_RESULT_BYTES_MAX))
                    .min(room.saturating_sub(early));
            }
        }
        self.min_tasks = if run.backend.is_inside_task() { 1 } else { usable + 1 };
        let inbox_state = run.inbox.lock_state();
        self.is_at_byte_limit =
            outcomes.buffered_bytes + inbox_state.unread_bytes + inbox_state.pending_bytes()
                >= IN_FLIGHT_BYTES_MAX;
    }

    /// Widens the window if the last lap was fast and the caller had to wait. Reads the clock once
    /// per lap.
    fn grow(&mut self, taken: usize, slots: u32, round_trip: Duration) {
        if taken < self.lap_end_count {
            return;
        }
        let lap_of = |range| {
            Duration::from_millis(FAST_LAP_RANGES * range) + FAST_LAP_ROUND_TRIPS * round_trip
        };
        let now = Instant::now();
        let fast = lap_of(range_target_ms(slots));
        if let Some(lap) =
            self.lap_started_at.map(|begun| now - begun).filter(|_| self.has_caller_waited)
        {
            let factor = match lap {
                lap if lap < fast / 16 => 8,
                // A lap this short means that the calls hardly waited for a slot, so the cluster
                // can take many more.
                lap if lap < fast / 3 => 4,
                lap if lap < fast => 2,
                _ => 1,
            };
            // On a large cluster, even slow calls make the window grow. Attribute the growth to
            // quick calls only if a lap with two calls per slot would also meet a small cluster's
            // stricter threshold.
            self.has_grown |=
                factor > 1 && lap * 2 * slots < lap_of(RANGE_TARGET_MS) * self.max_tasks as u32;
            self.max_tasks = (factor * self.max_tasks).min(WINDOW_TASKS_MAX);
        }
        self.lap_started_at = Some(now);
        self.has_caller_waited = false;
        self.lap_end_count = taken + self.max_tasks;
    }
}
