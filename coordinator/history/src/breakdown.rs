//! Explains a job's duration by attributing each moment of each slot of the cluster to one cause.
//!
//! A slot that has a task counts for what that task does. An idle slot counts for the first reason that holds at that moment, in the
//! order of [`Cause`].

use std::collections::BTreeMap;
use std::ops::Range;

use allhands_common::id::WorkerId;
use allhands_common::wire::history::{Event, QueuedFor};

use crate::lanes::Lanes;
use crate::phase::{Bar, Phase};
use crate::run::Run;
use crate::words::duration;

/// What slots did, or why they were idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Work,
    Failures,
    Deaths,
    Cancelled,
    Data,
    LostWorker,
    Unread,
    Memory,
    Resource,
    Cap,
    Handover,
    Queue,
    Dependencies,
    Tail,
    Delay,
    Program,
}

/// The causes of a run with their shares of its time, the largest first. The shares add up to 1.
pub fn breakdown(run: &Run, lanes: &Lanes<'_>) -> Vec<(Cause, f64)> {
    let mut changes: Vec<(u64, Cause, i64)> = vec![(run.end, Cause::Program, 0)];
    for (cause, during) in intervals(run, lanes) {
        changes.extend([(during.start, cause, 1), (during.end, cause, -1)]);
    }
    changes.sort_unstable_by_key(|(at, ..)| *at);
    let worked: u32 = run.workers.values().map(|worker| worker.slots).sum();
    // A cluster that has lost a worker may never have been seen with all its slots.
    let slots = i64::from(run.slots.max(run.losses().next().map_or(1, |_| worked)));
    let (mut now, mut sums) = (BTreeMap::<Cause, i64>::new(), BTreeMap::<Cause, f64>::new());
    let mut since = 0;
    for (at, cause, change) in changes {
        if at > since {
            let mut add = |cause, slots: i64| {
                *sums.entry(cause).or_default() += slots as f64 * (at - since) as f64;
            };
            let (mut idle, mut reason) = (slots, Cause::Program);
            for (&cause, &count) in now.iter().filter(|(_, count)| **count > 0) {
                if cause <= Cause::LostWorker {
                    add(cause, count);
                    idle -= count;
                }
                reason = reason.min(match cause {
                    Cause::Work | Cause::Failures | Cause::Cancelled => Cause::Tail,
                    Cause::LostWorker => Cause::Program,
                    Cause::Data | Cause::Deaths if is_queued(&now) => Cause::Tail,
                    cause => cause,
                });
            }
            add(reason, idle.max(0));
            since = at;
        }
        *now.entry(cause).or_default() += change;
    }
    // If attempts are missing from the record, it is unknown whether a slot was idle.
    sums.retain(|cause, _| !run.is_cut || *cause < Cause::Tail);
    let all: f64 = sums.values().sum();
    let mut shares: Vec<_> = sums.into_iter().map(|(cause, sum)| (cause, sum / all)).collect();
    shares.retain(|(_, share)| *share > 0.0);
    shares.sort_by(|one, other| other.1.total_cmp(&one.1));
    shares
}

/// Whether any tasks are ready to start. If none are, idle slots wait for the slow tasks.
fn is_queued(now: &BTreeMap<Cause, i64>) -> bool {
    now.range(Cause::Unread..=Cause::Queue).any(|(_, count)| *count > 0)
}

/// The intervals during which each cause holds. A cause that occupies slots has one interval per slot.
fn intervals(run: &Run, lanes: &Lanes<'_>) -> Vec<(Cause, Range<u64>)> {
    let mut all: Vec<(Cause, Range<u64>)> = Vec::new();
    for bar in lanes.waits.values().flatten() {
        match all.last_mut() {
            Some((cause, last)) if *cause == Cause::of(bar) && last.contains(&bar.during.start) => {
                last.end = last.end.max(bar.during.end);
            }
            _ => all.push((Cause::of(bar), bar.during.clone())),
        }
    }
    let slots = || lanes.slots.iter();
    let next_start = |worker: Option<WorkerId>, at: u64| {
        let theirs = slots().filter(|lane| worker.is_none_or(|worker| worker == lane.worker));
        let next = theirs.filter_map(|lane| {
            lane.bars.get(lane.bars.partition_point(|bar| bar.during.start <= at))
        });
        next.map(|bar| bar.during.start).min().unwrap_or(run.end).max(at)
    };
    let losses: Vec<_> = run.losses().collect();
    for lane in slots() {
        all.extend(lane.bars.iter().map(|bar| {
            let is_lost = losses.contains(&(bar.during.end, lane.worker));
            (if is_lost { Cause::LostWorker } else { Cause::of(bar) }, bar.during.clone())
        }));
        let own = losses.iter().filter(|(_, worker)| *worker == lane.worker);
        all.extend(
            own.map(|(at, worker)| (Cause::LostWorker, *at..next_start(Some(*worker), *at))),
        );
    }
    let unread = run.events.iter().filter(|(_, event)| *event == Event::Unread);
    all.extend(unread.map(|(at, _)| (Cause::Unread, at.0..next_start(None, at.0))));
    all
}

impl Cause {
    const fn of(bar: &Bar<'_>) -> Self {
        match (bar.phase, bar.span.queued_for) {
            (Phase::Runs, _) => Self::Work,
            (Phase::Fails, _) => Self::Failures,
            (Phase::Killed, _) => Self::Deaths,
            (Phase::GivenUp, _) => Self::Cancelled,
            (Phase::Fetches, _) => Self::Data,
            (Phase::Queued(_) | Phase::Assigned, QueuedFor::Memory) => Self::Memory,
            (Phase::Queued(_) | Phase::Assigned, QueuedFor::Resource) => Self::Resource,
            (Phase::Queued(_), QueuedFor::Cap) => Self::Cap,
            (Phase::Queued(_), QueuedFor::Slot | QueuedFor::Cache) => Self::Queue,
            (Phase::Assigned, _) => Self::Handover,
            (Phase::Waits | Phase::Blocked, _) => Self::Dependencies,
            (Phase::Delayed, _) => Self::Delay,
        }
    }

    pub const fn title(self) -> &'static str {
        match self {
            Self::Work => "Tasks ran",
            Self::Failures => "Tasks ran and failed",
            Self::Deaths => "Tasks were killed",
            Self::Cancelled => "Tasks ran and were cancelled",
            Self::Data => "Tasks waited for data",
            Self::LostWorker => "A worker was lost",
            Self::Unread => "Idle: results were not read",
            Self::Memory => "Idle: too little memory",
            Self::Resource => "Idle: a resource was taken",
            Self::Cap => "Idle: limited by n_jobs",
            Self::Handover => "Idle: tasks were on their way",
            Self::Queue => "Tasks were queued",
            Self::Dependencies => "Idle: tasks waited for each other",
            Self::Tail => "Idle: only the last tasks were left",
            Self::Delay => "Idle: tasks were delayed",
            Self::Program => "Idle: no tasks",
        }
    }

    /// A text that names the tasks or workers concerned, and what would help.
    pub fn detail(self, run: &Run, lanes: &Lanes<'_>) -> String {
        let bars = || lanes.slots.iter().flat_map(|lane| &lane.bars);
        let us = |bar: &Bar<'_>| bar.during.end - bar.during.start;
        let text = match self {
            Self::Work => "This is the work itself.",
            Self::Failures => "The errors say why.",
            Self::Cancelled => "Nobody wanted their results any more.",
            Self::Unread => "The program has to take results before more tasks start.",
            Self::Memory => {
                "The workers' memory holds fewer of these tasks than their slots do. Ask for less, or add memory."
            }
            Self::Resource => {
                "The workers have fewer of what these tasks ask for than they have slots."
            }
            Self::Cap => "The call allows fewer tasks at once than there are slots.",
            Self::Handover => {
                "A worker fetched or started the program, or was busy, or the tasks are very short."
            }
            Self::Queue => "Other jobs had the slots, or no worker could take these tasks yet.",
            Self::Dependencies => "Too few tasks could run at once. More workers would not help.",
            Self::Delay => "They waited for their delay, or to be tried again.",
            Self::Program => "The program did something else, or its tasks are not recorded.",
            Self::Deaths => {
                let killed = bars().find(|bar| bar.phase == Phase::Killed).map(|bar| bar.span);
                let error = run.errors().find(|(error, _)| {
                    killed.is_some_and(|span| span.stretch.first() == error.task)
                });
                error.map_or("The errors say why.", |(error, _)| &error.cause)
            }
            Self::Data => {
                let mut waited = BTreeMap::<WorkerId, u64>::new();
                for lane in &lanes.slots {
                    let fetches = lane.bars.iter().filter(|bar| bar.phase == Phase::Fetches);
                    let longest = waited.entry(lane.worker).or_default();
                    *longest = fetches.map(us).sum::<u64>().max(*longest);
                }
                waited.retain(|_, us| *us > 0);
                let others = if waited.len() > 1 { " Other workers fetched too." } else { "" };
                let (worker, us) = waited.into_iter().max_by_key(|(_, us)| *us).unwrap_or_default();
                let (worker, time) = (run.worker_name(worker), duration(us));
                return format!(
                    "{worker} did not have the arrays of its tasks, and fetched for {time}.{others} Give a task only the slice that it reads."
                );
            }
            Self::LostWorker => {
                let (at, worker) = run.losses().next().unwrap_or_default();
                let (worker, at) = (run.worker_name(worker), duration(at));
                return format!(
                    "{worker} was given up {at} into the job. Its tasks ran again, and its slots were missing. Its log may say why."
                );
            }
            Self::Tail => {
                let Some(longest) = bars().max_by_key(|bar| us(bar)) else { return String::new() };
                let (title, time) = (run.title(longest.span), duration(us(longest)));
                return format!(
                    "The longest is {title}, with {time}. Split long tasks, or start them first."
                );
            }
        };
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::execution::{Mention, Need};
    use allhands_common::wire::history::{Details, Observation, Span};
    use allhands_common::wire::record::{End, Moment};

    use super::*;
    use crate::sample::{at, details, ran, run};

    fn percent(spans: Vec<Span>, events: Vec<(Moment, Event)>) -> Vec<(Cause, u32)> {
        let run = run(Details { events, ..details(spans) });
        let shares = breakdown(&run, &Lanes::of(&run)).into_iter();
        shares.map(|(cause, share)| (cause, (share * 100.0).round() as u32)).collect()
    }

    #[test]
    fn a_long_task_at_the_end() {
        let found = percent(vec![ran(0, 1, 0..2), ran(1, 2, 0..9)], vec![]);
        assert_eq!(found, [(Cause::Work, 55), (Cause::Tail, 35), (Cause::Program, 10)]);
    }

    #[test]
    fn tasks_that_wait_for_each_other() {
        let (first, mut next) = (ran(0, 1, 0..9), ran(1, 2, 9..10));
        next.stretch.edges.push(Mention { index: 1, on: first.stretch.first(), need: Need::Value });
        next.stretch.ready = Some(at(9));
        assert_eq!(percent(vec![first, next], vec![])[1], (Cause::Dependencies, 45));
    }

    #[test]
    fn too_little_memory() {
        let queued = Span { queued_for: QueuedFor::Memory, ..ran(1, 1, 8..10) };
        assert_eq!(percent(vec![ran(0, 1, 0..8), queued], vec![])[1], (Cause::Memory, 40));
    }

    #[test]
    fn a_lost_worker() {
        let mut lost = ran(1, 2, 0..3);
        lost.stretch.end = Some(End::GivenUp);
        let loss = (at(3), Event::WorkerLost { worker: WorkerId(2) });
        let found = percent(vec![ran(0, 1, 0..10), lost], vec![loss]);
        assert_eq!(found, [(Cause::Work, 50), (Cause::LostWorker, 50)]);
    }

    #[test]
    fn a_worker_without_the_data() {
        let late = ran(1, 2, 0..10);
        let (attempt, what) = (late.stretch.attempt.unwrap().0, Observation::Fetch { us: at(8).0 });
        let fetch = (at(8), Event::Observed { attempt, what });
        assert_eq!(percent(vec![ran(0, 1, 0..2), late], vec![fetch])[0], (Cause::Data, 70));
    }
}
