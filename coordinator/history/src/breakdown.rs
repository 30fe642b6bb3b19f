//! Explains a job's duration by attributing each moment of each slot of the cluster to one cause.
//!
//! A busy slot's time is attributed to what its task is doing. An idle slot's time is attributed to
//! the first reason, in the order of [`Cause`], that applies at that moment.

mod texts;

use std::collections::BTreeMap;
use std::ops::Range;

use allhands_common::id::WorkerId;
use allhands_common::wire::history::{Event, QueueReason};
use allhands_common::wire::record::EndReason;

use crate::concurrent_job::ConcurrentJob;
use crate::phase::{Bar, Phase};
use crate::run::Run;
use crate::tracks::Tracks;

/// Attempts count as short if their mean run time is below this, since handing them to a worker
/// then takes a significant share.
const SHORT_ATTEMPT_US: u64 = 10_000;

/// What slots did, or why they were idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Work,
    Failures,
    Killed,
    Cancelled,
    FetchingData,
    LostWorker,
    UnreadResults,
    MemoryShortage,
    ResourceShortage,
    ConcurrencyLimit,
    OtherJobs,
    ProgramStartup,
    ShortTasks,
    QueuedOnWorker,
    NoSuitableWorker,
    Dependencies,
    TooFewTasksLeft,
    ScheduledDelay,
    NothingSubmitted,
}

/// Returns each cause with its share of the job's total slot time, the largest first. The shares
/// add up to 1.
pub fn breakdown(
    run: &Run,
    tracks: &Tracks<'_>,
    neighbours: &[ConcurrentJob],
) -> Vec<(Cause, f64)> {
    let mut changes: Vec<(u64, Cause, i64)> = vec![(run.end_us, Cause::NothingSubmitted, 0)];
    for (cause, during) in cause_intervals(run, tracks) {
        changes.extend([(during.start, cause, 1), (during.end, cause, -1)]);
    }
    for (during, slots) in neighbours.iter().flat_map(|other| &other.busy_intervals) {
        let cause = Cause::OtherJobs;
        let slots = i64::from(*slots);
        changes.extend([(during.start, cause, slots), (during.end, cause, -slots)]);
    }
    let is_short = mean_attempt_us(run).is_some_and(|us| us < SHORT_ATTEMPT_US);
    changes.sort_unstable_by_key(|(at, ..)| *at);
    let worked: u32 = run.workers.values().map(|worker| worker.slots).sum();
    // If a worker was lost, the recorded cluster size may be too low, so also consider the total
    // slots of the workers that ran tasks.
    let slots = i64::from(run.peak_slots.max(run.worker_losses().next().map_or(1, |_| worked)));
    let mut now = BTreeMap::<Cause, i64>::new();
    let mut sums = BTreeMap::<Cause, f64>::new();
    let mut since = 0;
    for (at, cause, change) in changes {
        if at > since {
            let mut add = |cause, slots: i64| {
                *sums.entry(cause).or_default() += slots as f64 * (at - since) as f64;
            };
            let mut idle = slots;
            let mut reason = Cause::NothingSubmitted;
            for (&cause, &count) in now.iter().filter(|(_, count)| **count > 0) {
                if cause <= Cause::LostWorker {
                    add(cause, count);
                    idle -= count;
                }
                reason = reason.min(match cause {
                    Cause::Work | Cause::Failures | Cause::Cancelled => Cause::TooFewTasksLeft,
                    Cause::LostWorker | Cause::OtherJobs | Cause::ProgramStartup => {
                        Cause::NothingSubmitted
                    }
                    Cause::FetchingData | Cause::Killed if has_ready_tasks(&now) => {
                        Cause::TooFewTasksLeft
                    }
                    cause => cause,
                });
            }
            // Tasks were ready to run, so first attribute the idle slots to other jobs and to
            // program startup, which kept this job from using them.
            if let Cause::QueuedOnWorker | Cause::NoSuitableWorker = reason {
                for cause in [Cause::OtherJobs, Cause::ProgramStartup] {
                    let kept = now.get(&cause).map_or(0, |count| idle.min(*count).max(0));
                    add(cause, kept);
                    idle -= kept;
                }
                reason = if is_short { Cause::ShortTasks } else { reason };
            }
            add(reason, idle.max(0));
            since = at;
        }
        *now.entry(cause).or_default() += change;
    }
    // If attempts are missing from the record, it is unknown whether a slot was idle.
    sums.retain(|cause, _| !run.is_truncated || *cause < Cause::TooFewTasksLeft);
    let all: f64 = sums.values().sum();
    let mut shares: Vec<_> = sums.into_iter().map(|(cause, sum)| (cause, sum / all)).collect();
    shares.retain(|(_, share)| *share > 0.0);
    shares.sort_by(|one, other| other.1.total_cmp(&one.1));
    shares
}

/// Whether any tasks are ready to start, given the number of intervals of each cause that are open
/// `now`.
fn has_ready_tasks(now: &BTreeMap<Cause, i64>) -> bool {
    let limited = now.range(Cause::UnreadResults..=Cause::ConcurrencyLimit);
    limited
        .chain(now.range(Cause::QueuedOnWorker..=Cause::NoSuitableWorker))
        .any(|(_, count)| *count > 0)
}

/// The mean run time of the attempts that have run to their end.
fn mean_attempt_us(run: &Run) -> Option<u64> {
    let ran = run.task_spans().filter(|span| span.stretch.end_reason == Some(EndReason::Ran));
    let (us, attempts) = ran.fold((0, 0), |(us, all), span| (us + span.stretch.run_us, all + 1));
    u64::checked_div(us, attempts)
}

/// For each slot, the interval from its worker's first assignment until the slot started a task.
/// For a slot that never ran a task, it ends when the last other slot of that worker started.
fn startup_intervals(run: &Run, tracks: &Tracks<'_>) -> Vec<(WorkerId, Range<u64>)> {
    let mut given = BTreeMap::<WorkerId, u64>::new();
    for stretch in run.task_spans().map(|span| &span.stretch) {
        if let Some(((_, worker), at)) = stretch.attempt.zip(stretch.assigned_at) {
            given.entry(worker).and_modify(|first| *first = at.0.min(*first)).or_insert(at.0);
        }
    }
    let mut begun = BTreeMap::<WorkerId, Vec<u64>>::new();
    for track in &tracks.slots {
        begun
            .entry(track.worker)
            .or_default()
            .extend(track.bars.first().map(|bar| bar.interval.start));
    }
    let each = given.into_iter().flat_map(|(worker, since)| {
        let mut begun = begun.remove(&worker).unwrap_or_default();
        let slots = run.workers.get(&worker).map_or(1, |info| info.slots as usize);
        begun.resize(slots, begun.iter().copied().max().unwrap_or(run.end_us));
        begun.into_iter().map(move |until| (worker, since..until.max(since)))
    });
    each.collect()
}

/// The intervals during which each cause holds. A cause that occupies slots has one interval per
/// slot.
fn cause_intervals(run: &Run, tracks: &Tracks<'_>) -> Vec<(Cause, Range<u64>)> {
    let mut all: Vec<(Cause, Range<u64>)> = Vec::new();
    for bar in tracks.waits.values().flatten() {
        match all.last_mut() {
            Some((cause, last))
                if *cause == Cause::from_bar(bar) && last.contains(&bar.interval.start) =>
            {
                last.end = last.end.max(bar.interval.end);
            }
            _ => all.push((Cause::from_bar(bar), bar.interval.clone())),
        }
    }
    let slots = || tracks.slots.iter();
    let next_start = |worker: Option<WorkerId>, at: u64| {
        let theirs = slots().filter(|track| worker.is_none_or(|worker| worker == track.worker));
        let next = theirs.filter_map(|track| {
            track.bars.get(track.bars.partition_point(|bar| bar.interval.start <= at))
        });
        next.map(|bar| bar.interval.start).min().unwrap_or(run.end_us).max(at)
    };
    let losses: Vec<_> = run.worker_losses().collect();
    for track in slots() {
        all.extend(track.bars.iter().map(|bar| {
            let is_lost = losses.contains(&(bar.interval.end, track.worker));
            (if is_lost { Cause::LostWorker } else { Cause::from_bar(bar) }, bar.interval.clone())
        }));
        let own = losses.iter().filter(|(_, worker)| *worker == track.worker);
        all.extend(
            own.map(|(at, worker)| (Cause::LostWorker, *at..next_start(Some(*worker), *at))),
        );
    }
    all.extend(
        startup_intervals(run, tracks)
            .into_iter()
            .map(|(_, during)| (Cause::ProgramStartup, during)),
    );
    let unread = run.events.iter().filter(|(_, event)| *event == Event::ResultsUnread);
    all.extend(unread.map(|(at, _)| (Cause::UnreadResults, at.0..next_start(None, at.0))));
    all
}

impl Cause {
    const fn from_bar(bar: &Bar<'_>) -> Self {
        match (bar.phase, bar.span.queue_reason) {
            (Phase::Running, _) => Self::Work,
            (Phase::Failing, _) => Self::Failures,
            (Phase::Killed, _) => Self::Killed,
            (Phase::GivenUp, _) => Self::Cancelled,
            (Phase::Fetching, _) => Self::FetchingData,
            (Phase::Queued(_) | Phase::Assigned, QueueReason::Memory) => Self::MemoryShortage,
            (Phase::Queued(_) | Phase::Assigned, QueueReason::Resource) => Self::ResourceShortage,
            (Phase::Queued(_), QueueReason::ConcurrencyLimit) => Self::ConcurrencyLimit,
            (Phase::Queued(_), QueueReason::Slot | QueueReason::Cache) => Self::NoSuitableWorker,
            (Phase::Assigned, _) => Self::QueuedOnWorker,
            (Phase::Waiting | Phase::Blocked, _) => Self::Dependencies,
            (Phase::Delayed, _) => Self::ScheduledDelay,
        }
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::execution::{Dependency, DependencyKind};
    use allhands_common::wire::history::{Details, Observation, Span};
    use allhands_common::wire::record::Moment;

    use super::*;
    use crate::tests::{at, details, ran, run};

    fn percent(spans: Vec<Span>, events: Vec<(Moment, Event)>) -> Vec<(Cause, u32)> {
        percent_of(&run(Details { events, ..details(spans) }), &[])
    }

    fn percent_of(run: &Run, neighbours: &[ConcurrentJob]) -> Vec<(Cause, u32)> {
        let shares = breakdown(run, &Tracks::from_run(run), neighbours).into_iter();
        shares.map(|(cause, share)| (cause, (share * 100.0).round() as u32)).collect()
    }

    /// A run whose two tasks were assigned at the start, but ran only during the last two seconds.
    fn late() -> Run {
        let mut spans = vec![ran(0, 1, 8..10), ran(1, 2, 8..10)];
        for span in &mut spans {
            span.stretch.assigned_at = Some(at(0));
        }
        run(details(spans))
    }

    #[test]
    fn time_breakdown_identifies_a_slow_program_start() {
        assert_eq!(percent_of(&late(), &[]), [(Cause::ProgramStartup, 80), (Cause::Work, 20)]);
    }

    #[test]
    fn time_breakdown_identifies_cores_used_by_another_job() {
        let (mut run, mut other) = (late(), run(details(vec![ran(0, 1, 0..9), ran(1, 2, 0..9)])));
        run.summary.started_ms = 2000;
        other.summary.name = "sweep".into();
        let neighbours = [ConcurrentJob::from_run(&other, &run)];
        let found = percent_of(&run, &neighbours);
        assert_eq!(found, [(Cause::OtherJobs, 70), (Cause::Work, 20), (Cause::ProgramStartup, 10)]);
        let detail = Cause::OtherJobs.detail(&run, &Tracks::from_run(&run), &neighbours);
        assert!(detail.ends_with("job 0 (sweep)."), "{detail}");
    }

    #[test]
    fn time_breakdown_does_not_blame_another_job_for_cores_this_job_did_not_need() {
        let run = run(details(vec![ran(0, 1, 0..10)]));
        let neighbours = [ConcurrentJob::estimated(&run.summary, &run)];
        assert_eq!(
            percent_of(&run, &neighbours),
            [(Cause::Work, 50), (Cause::TooFewTasksLeft, 50)]
        );
    }

    #[test]
    fn time_breakdown_identifies_very_short_tasks() {
        let mut spans: Vec<_> = (0..10).map(|n| ran(n, 1, n.into()..n.into())).collect();
        for span in &mut spans {
            span.stretch.finished_at = span.stretch.started_at.map(|at| Moment(at.0 + 50));
        }
        assert_eq!(percent(spans, vec![])[0], (Cause::ShortTasks, 90));
    }

    #[test]
    fn time_breakdown_identifies_a_straggler() {
        let found = percent(vec![ran(0, 1, 0..2), ran(1, 2, 0..9)], vec![]);
        assert_eq!(
            found,
            [(Cause::Work, 55), (Cause::TooFewTasksLeft, 35), (Cause::NothingSubmitted, 10)]
        );
    }

    #[test]
    fn program_takes_no_slot_and_is_not_the_longest_task() {
        let program = Span { slots: 0, ..ran(0, 2, 0..10) };
        let run = run(details(vec![program, ran(1, 1, 4..10)]));
        let tracks = Tracks::from_run(&run);
        assert_eq!((tracks.program.len(), tracks.slots.len()), (1, 1));
        assert!(percent_of(&run, &[]).contains(&(Cause::Work, 30)));
        assert!(Cause::TooFewTasksLeft.detail(&run, &tracks, &[]).contains("with 6 s"));
    }

    #[test]
    fn time_breakdown_identifies_waits_for_dependencies() {
        let first = ran(0, 1, 0..9);
        let mut next = ran(1, 2, 9..10);
        next.stretch.edges.push(Dependency {
            dependent_index: 1,
            target: first.stretch.first_task(),
            kind: DependencyKind::Value,
        });
        next.stretch.ready_at = Some(at(9));
        assert_eq!(percent(vec![first, next], vec![])[1], (Cause::Dependencies, 45));
    }

    #[test]
    fn time_breakdown_identifies_a_memory_shortage() {
        let queued = Span { queue_reason: QueueReason::Memory, ..ran(1, 1, 8..10) };
        assert_eq!(percent(vec![ran(0, 1, 0..8), queued], vec![])[1], (Cause::MemoryShortage, 40));
    }

    #[test]
    fn time_breakdown_identifies_a_lost_worker() {
        let mut lost = ran(1, 2, 0..3);
        lost.stretch.end_reason = Some(EndReason::GivenUp);
        let loss = (at(3), Event::WorkerLost { worker: WorkerId(2) });
        let found = percent(vec![ran(0, 1, 0..10), lost], vec![loss]);
        assert_eq!(found, [(Cause::Work, 50), (Cause::LostWorker, 50)]);
    }

    #[test]
    fn time_breakdown_identifies_waits_for_data_transfer() {
        let late = ran(1, 2, 0..10);
        let attempt = late.stretch.attempt.unwrap().0;
        let observation = Observation::Fetch { wait_us: at(8).0 };
        let fetch = (at(8), Event::Observed { attempt, observation });
        assert_eq!(percent(vec![ran(0, 1, 0..2), late], vec![fetch])[0], (Cause::FetchingData, 70));
    }
}
