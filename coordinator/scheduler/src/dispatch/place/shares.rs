//! Fair sharing between identities (users): the next free slot goes to the identity that has the
//! fewest assigned ranges.
//!
//! A worker usually has a range queued behind each running one, and that range would take the free
//! slot. So while identities compete, ranges go only to idle slots, and unstarted tasks are
//! retracted from identities that hold more ranges than a waiting identity does.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::id::{AttemptId, JobId};
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::affinity::affinity;
use crate::State;
use crate::dispatch::backlog::queue::Queues;
use crate::dispatch::workers::Workers;
use crate::dispatch::{Dispatcher, Timer};

/// The interval between searches for tasks to retract. Attempts younger than this are left alone,
/// because most finish soon anyway.
const RETRACT_INTERVAL: Duration = Duration::from_millis(100);

/// Caps how much past slot time counts against an identity, so that a newcomer does not win all
/// ties for hours.
const EXCESS_USE_MAX: Duration = Duration::from_secs(60);

/// The fair-share state that persists between placements.
#[derive(Debug, Default)]
pub(in crate::dispatch) struct FairShare {
    /// How much longer each identity has recently held slots than the others. It breaks ties, for
    /// example in a cluster with a single slot.
    excess_use: SortedMap<String, Duration>,
    next_retract_at: Option<Instant>,
}

/// A snapshot of how many ranges each identity holds, and which identities wait for slots.
pub(super) struct Shares<'a> {
    state: &'a State,
    ranges_by_owner: SortedMap<&'a str, u32>,
    /// Identities with queued batches that some worker could run.
    waiting_owners: Vec<&'a str>,
}

fn owner(state: &State, job: JobId) -> &str {
    state.jobs.get(&job).map_or("", |job| &job.owner)
}

/// Whether the jobs belong to more than one identity.
pub(in crate::dispatch) fn has_several_owners(state: &State) -> bool {
    let mut owners = state.jobs.values().map(|job| &job.owner);
    owners.next().is_some_and(|first| owners.any(|other| other != first))
}

impl FairShare {
    /// Notes that a range of `job` has held its slot for `time`.
    pub(in crate::dispatch) fn record_slot_time(
        &mut self,
        state: &State,
        job: JobId,
        time: Duration,
    ) {
        let owner = owner(state, job);
        let own = self.excess_use.remove_entry(owner);
        self.excess_use.retain(|_, lead| {
            *lead = lead.saturating_sub(time);
            !lead.is_zero()
        });
        let (owner, lead) = own.unwrap_or_else(|| (owner.into(), Duration::ZERO));
        self.excess_use.insert(owner, (lead + time).min(EXCESS_USE_MAX));
    }
}

impl<'a> Shares<'a> {
    pub(super) fn new(state: &'a State, queues: &Queues, workers: &Workers) -> Self {
        let mut ranges_by_owner = SortedMap::new();
        for (job, held) in queues.running_ranges() {
            *ranges_by_owner.entry(owner(state, *job)).or_default() += held;
        }
        let can_run =
            |class| workers.class(class).is_some_and(|it| it.eligible_workers().next().is_some());
        let jobs = queues.jobs().filter(|(class, _)| can_run(*class));
        Self {
            state,
            ranges_by_owner,
            waiting_owners: jobs.map(|(_, job)| owner(state, job)).collect(),
        }
    }

    /// The number of ranges that are assigned for all jobs of `job`'s owner.
    fn ranges_held(&self, job: JobId) -> u32 {
        self.ranges_by_owner.get(owner(self.state, job)).copied().unwrap_or(0)
    }

    /// The sort key of a job's identity. The lowest is served first.
    pub(super) fn rank(&self, sharing: &FairShare, job: JobId) -> (u32, Duration) {
        let lead = sharing.excess_use.get(owner(self.state, job));
        (self.ranges_held(job), lead.copied().unwrap_or_default())
    }

    /// Whether a range of `job` may only go to an idle slot. Queued at a worker, it would either
    /// take a slot that other identities wait for, or wait behind their ranges.
    pub(super) fn needs_idle_slot(&self, job: JobId) -> bool {
        let own = owner(self.state, job);
        self.ranges_held(job) == 0 || self.waiting_owners.iter().any(|other| *other != own)
    }
}

impl Dispatcher {
    /// Retracts unstarted tasks from the identities that hold more ranges than the owner of `job`,
    /// which waits for a slot.
    pub(super) fn retract_for_fairness(&mut self, now: Instant, shares: &Shares<'_>, job: JobId) {
        let held = shares.ranges_held(job);
        if shares.ranges_by_owner.values().all(|ranges| *ranges <= held) {
            return;
        }
        let next = &mut self.backlog.fair_share.next_retract_at;
        let is_due = next.is_none_or(|next| next <= now);
        let next = *next.insert(next.filter(|_| !is_due).unwrap_or(now + RETRACT_INTERVAL));
        self.timers.set(next, Timer::Wake);
        if !is_due {
            return;
        }
        let asked = self.attempts.all().iter().filter_map(|(id, attempt)| {
            let is_old =
                now.since(attempt.assigned_at) >= RETRACT_INTERVAL && attempt.may_retract(now);
            let worker = self.workers.get(&attempt.worker).filter(|_| is_old)?;
            // If the worker has no queue, one of the attempt's tasks is already running and cannot
            // be retracted.
            let has_slot = worker.slots_held(Some(attempt.job)) <= worker.capacity.cpus;
            let tasks =
                (attempt.open.len() - attempt.blocked.len()).saturating_sub(has_slot.into());
            let may_move = affinity(shares.state, attempt.batch).is_none();
            (tasks > 0 && may_move && shares.ranges_held(attempt.job) > held)
                .then_some((*id, tasks))
        });
        for (id, tasks) in asked.collect::<Vec<(AttemptId, u32)>>() {
            self.attempts.retract(&mut self.workers, now, id, tasks);
        }
    }
}
