//! Finds the workers on which a function fails although it succeeds elsewhere.
//!
//! A worker has a *streak* for a function if every task in its last report of that function failed.
//! Bad inputs cause streaks too, so a streak only throttles the worker: it gets single calls,
//! *probes*, with growing pauses. Its first success ends the streak.
//!
//! A *strike* is a failure that the inputs do not explain: the same call later succeeded on another
//! worker, or the calls just before it did. A block of consecutive bad inputs causes at most one
//! strike. The worker is *excluded* when it has more strikes in a row than the function's overall
//! failure rate would cause by chance.
//!
//! Nothing is recorded about a function before its first failure. A new leader starts without
//! records.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::id::{AttemptId, JobId, TaskId, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;

use super::attempts::report::ReportOrigin;
use super::handlers::AttemptHandler;
use super::timers::Timer;
use crate::state::Batch;

/// The pause before a worker's next probe after its calls have failed in two successive waves. Each
/// further failed wave quadruples the pause.
const PROBE_PAUSE_INITIAL: Duration = Duration::from_millis(25);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The shortest pause between the probes of an excluded worker.
const EXCLUDED_PAUSE_MIN: Duration = Duration::from_secs(10);

/// A healthy worker is excluded by chance in at most one of this many jobs.
const JOBS_PER_FALSE_EXCLUSION: f64 = 1000.0;

/// Between two strikes, the function must succeed on other workers, up to this many times. The
/// required number varies, so that evenly spaced bad inputs cannot fall into step with it.
const SUCCESSES_BETWEEN_STRIKES_MAX: usize = 4;

/// Maximum number of tracked functions per job.
const FUNCTIONS_MAX: usize = 256;

/// The successes and failures of each job's functions on each worker.
#[derive(Debug, Default)]
pub(super) struct Health {
    jobs: SortedMap<JobId, JobHealth>,
    /// The sequence number most recently issued for a streak.
    last_streak_number: u64,
}

#[derive(Debug, Default)]
struct JobHealth {
    /// The job's functions that have failed, by label.
    functions: SortedMap<String, FunctionHealth>,
    /// The workers whose exclusion has been announced to the job's program.
    announced_exclusions: SortedSet<WorkerId>,
}

/// The record of one function of a job, kept since its first failure.
#[derive(Debug, Default)]
pub(super) struct FunctionHealth {
    /// The workers whose last report of this function included a success.
    proven_workers: HashSet<WorkerId>,
    streaks: HashMap<WorkerId, Streak>,
    /// How many of the workers with a streak are excluded.
    excluded_count: u32,
    /// The number of successful calls.
    success_count: u64,
    /// The number of failed calls. It omits the failures in streaks that are still going on or that
    /// led to an exclusion.
    failure_count: u64,
    /// The latest attempts in which a task succeeded, newest first.
    recent_successes: [AttemptId; SUCCESSES_BETWEEN_STRIKES_MAX],
}

/// The failures of a function on one worker since it last succeeded there.
#[derive(Debug, Default)]
struct Streak {
    id: u64,
    failed_tasks: u64,
    /// The number of failed waves. Calls that were assigned before a failure was known count as one
    /// wave.
    failed_waves: u32,
    /// Attempts from this id on belong to the next wave.
    next_wave_start: AttemptId,
    next_probe_at: Instant,
    strikes: u32,
    /// The latest control probes (see [`Probe::Control`]), oldest first. If one of them fails, that
    /// is a strike.
    control_probes: VecDeque<AttemptId>,
    /// The next control probe is due only once attempts newer than this one have succeeded on other
    /// workers.
    count_successes_after: AttemptId,
    is_excluded: bool,
    /// The message of the last failure, and the task that failed.
    last_error: (String, Option<TaskId>),
}

/// The kind of single test call that a worker with a streak of failures gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// The batch's next pending call.
    Next,
    /// The next pending call, sent after its neighbours have succeeded on other workers. So a
    /// failure points at this worker.
    Control,
    /// A call from later in the batch, in case the next calls all have bad inputs.
    SkipAhead,
}

impl Streak {
    fn probe_pause(&self) -> Duration {
        let pause = match self.failed_waves.checked_sub(2) {
            None => Duration::ZERO,
            Some(more) => {
                PROBE_PAUSE_INITIAL.saturating_mul(4u32.saturating_pow(more)).min(PROBE_PAUSE_MAX)
            }
        };
        if self.is_excluded { pause.max(EXCLUDED_PAUSE_MIN) } else { pause }
    }
}

impl FunctionHealth {
    pub(super) fn last_succeeded_on(&self, worker: WorkerId) -> bool {
        self.proven_workers.contains(&worker)
    }

    pub(super) fn has_streak(&self, worker: WorkerId) -> bool {
        self.streaks.contains_key(&worker)
    }

    pub(super) fn is_excluded(&self, worker: WorkerId) -> bool {
        self.streaks.get(&worker).is_some_and(|streak| streak.is_excluded)
    }

    pub(super) fn has_exclusions(&self) -> bool {
        self.excluded_count > 0
    }

    /// The number that identifies a worker's current streak, if it has one.
    pub(super) fn streak_number(&self, worker: WorkerId) -> Option<u64> {
        self.streaks.get(&worker).map(|streak| streak.id)
    }

    /// The kind of probe that a worker with a streak should get now. `None` during its pause.
    pub(super) fn due_probe(&self, now: Instant, worker: WorkerId) -> Option<Probe> {
        let streak = self.streaks.get(&worker)?;
        let between = streak.strikes as usize % SUCCESSES_BETWEEN_STRIKES_MAX;
        if !streak.is_excluded && self.recent_successes[between] > streak.count_successes_after {
            return Some(Probe::Control);
        }
        let probe = if streak.failed_waves < 2 { Probe::Next } else { Probe::SkipAhead };
        (streak.next_probe_at <= now).then_some(probe)
    }

    /// Why a worker with a streak gets few calls, or none.
    pub(super) fn describe_streak(&self, label: &str, worker: WorkerId) -> Option<String> {
        let Streak { failed_tasks, is_excluded, last_error: (error, _), .. } =
            self.streaks.get(&worker)?;
        let elsewhere = if *is_excluded { ", while they succeed on other workers" } else { "" };
        Some(format!(
            "its last {failed_tasks} call(s) of {label} have failed{elsewhere}; the last: {error}"
        ))
    }

    fn record_successes(
        &mut self,
        ReportOrigin { attempt, worker, .. }: ReportOrigin,
        values: u32,
        errors: u32,
    ) {
        self.excluded_count -= u32::from(self.is_excluded(worker));
        let ended = self.streaks.remove(&worker).filter(|streak| !streak.is_excluded);
        self.failure_count += u64::from(errors) + ended.map_or(0, |streak| streak.failed_tasks);
        self.success_count += u64::from(values);
        self.proven_workers.insert(worker);
        if !self.recent_successes.contains(&attempt)
            && attempt > self.recent_successes[SUCCESSES_BETWEEN_STRIKES_MAX - 1]
        {
            self.recent_successes[SUCCESSES_BETWEEN_STRIKES_MAX - 1] = attempt;
            self.recent_successes.sort_unstable_by(|one, other| other.cmp(one));
        }
    }

    /// Counts a strike. Returns whether it excludes the worker.
    fn add_strike(&mut self, worker: WorkerId) -> bool {
        let Some(streak) = self.streaks.get_mut(&worker) else { return false };
        streak.strikes += 1;
        // Estimate the failure rate with Laplace's rule, which is cautious for few outcomes. A
        // chance streak could start at any outcome, so multiply its probability by their number.
        let outcomes = (self.success_count + self.failure_count + 2) as f64;
        let rate = (self.failure_count + 1) as f64 / outcomes;
        let mistakes = (0..streak.strikes.min(1 << 10)).fold(outcomes, |all, _| all * rate);
        // A single failed wave may be an outage that would have hit any worker.
        let excludes = !streak.is_excluded
            && streak.failed_waves > 1
            && mistakes * JOBS_PER_FALSE_EXCLUSION < 1.0;
        streak.is_excluded |= excludes;
        self.excluded_count += u32::from(excludes);
        excludes
    }
}

impl Health {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// The record of a batch's function, if the function has failed in that job.
    pub(super) fn get(&self, batch: &Batch) -> Option<&FunctionHealth> {
        self.jobs.get(&batch.job)?.functions.get(batch.spec.label())
    }

    fn get_mut(&mut self, batch: &Batch) -> Option<&mut FunctionHealth> {
        self.jobs.get_mut(&batch.job)?.functions.get_mut(batch.spec.label())
    }

    /// Starts tracking the function of a batch, unless its job already has [`FUNCTIONS_MAX`]
    /// tracked functions.
    pub(super) fn track(&mut self, batch: &Batch) -> Option<&mut FunctionHealth> {
        let functions = &mut self.jobs.entry(batch.job).or_default().functions;
        let label = batch.spec.label();
        if functions.len() < FUNCTIONS_MAX && !functions.contains_key(label) {
            functions.insert(label.into(), FunctionHealth::default());
        }
        functions.get_mut(label)
    }

    /// Why a job has excluded a worker, if one has.
    pub(super) fn exclusion_reason(&self, worker: WorkerId) -> Option<String> {
        self.jobs.iter().find_map(|(job, job_health)| {
            let (label, function) =
                job_health.functions.iter().find(|(_, it)| it.is_excluded(worker))?;
            let (error, _) = &function.streaks.get(&worker)?.last_error;
            // The status output truncates this text, so the error comes before the label.
            Some(format!("job {job} has excluded it: {error} (in {label})"))
        })
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }
}

impl AttemptHandler<'_> {
    /// Records a report in which the tasks `succeeded` returned values, and `errors` other tasks
    /// failed.
    pub(super) fn note_success(
        &mut self,
        batch: &Batch,
        origin: ReportOrigin,
        succeeded: impl Iterator<Item = TaskRange>,
        errors: u32,
    ) {
        let Some(function) = self.health.get_mut(batch) else { return };
        let mut values = 0;
        let mut struck = Vec::new();
        for range in succeeded {
            values += range.len();
            let tried = self
                .backlog
                .get(&origin.batch)
                .into_iter()
                .flat_map(|it| it.tried_tasks.in_range(range));
            let failures = tried.flat_map(|(_, tried)| tried.failure_streaks());
            struck.extend(
                failures
                    .filter(|(worker, streak)| function.streak_number(*worker) == Some(*streak)),
            );
        }
        function.record_successes(origin, values, errors);
        struck.retain(|(worker, _)| function.add_strike(*worker));
        for (worker, _) in struck {
            self.announce_exclusion(batch, origin.attempt, worker);
        }
    }

    /// Records a report in which every task failed. `tasks` is their number, and `task` with its
    /// `error` is an example.
    pub(super) fn note_failures(
        &mut self,
        batch: &Batch,
        origin: ReportOrigin,
        (task, error): (TaskId, String),
        tasks: u32,
    ) {
        let ReportOrigin { attempt, worker, .. } = origin;
        let id = self.health.last_streak_number + 1;
        self.health.last_streak_number = id;
        let Some(function) = self.health.track(batch) else { return };
        function.proven_workers.remove(&worker);
        let count_successes_after = attempt;
        let new = || Streak { id, count_successes_after, ..Streak::default() };
        let streak = function.streaks.entry(worker).or_insert_with(new);
        streak.failed_tasks += u64::from(tasks);
        streak.last_error = (error, Some(task));
        if attempt >= streak.next_wave_start {
            streak.failed_waves += 1;
            streak.next_wave_start = self.attempts.next_id();
            streak.next_probe_at = self.now + streak.probe_pause();
            self.timers.set(streak.next_probe_at, Timer::Wake);
        }
        let control = streak.control_probes.iter().position(|control| *control == attempt);
        if control.and_then(|at| streak.control_probes.remove(at)).is_some()
            && function.add_strike(worker)
        {
            self.announce_exclusion(batch, attempt, worker);
        }
    }

    /// Notes that the next attempt is a probe.
    pub(super) fn note_probe(&mut self, batch: &Batch, worker: WorkerId, probe: Probe) {
        let streak = self.health.get_mut(batch).and_then(|it| it.streaks.get_mut(&worker));
        let Some(streak) = streak else { return };
        if probe == Probe::Control {
            streak.count_successes_after = self.attempts.next_id();
            if streak.control_probes.len() == 2 * SUCCESSES_BETWEEN_STRIKES_MAX {
                streak.control_probes.pop_front();
            }
            streak.control_probes.push_back(streak.count_successes_after);
        }
        streak.next_probe_at = self.now + streak.probe_pause();
        self.timers.set(streak.next_probe_at, Timer::Wake);
    }

    /// Pauses a newly excluded worker until its next probe, and warns the job's program. Each
    /// worker causes only one warning per job.
    fn announce_exclusion(&mut self, batch: &Batch, attempt: AttemptId, worker: WorkerId) {
        self.note_probe(batch, worker, Probe::Next);
        let label = batch.spec.label();
        let name = self.state.worker_name(worker);
        let Some(JobHealth { functions, announced_exclusions }) =
            self.health.jobs.get_mut(&batch.job)
        else {
            return;
        };
        let Some(function) = functions.get(label) else { return };
        let task = function.streaks.get(&worker).and_then(|streak| streak.last_error.1);
        if let Some((why, task)) = function.describe_streak(label, worker).zip(task)
            && announced_exclusions.insert(worker)
        {
            let text = format!(
                "worker {name} gets no more calls of {label} in this job, but for one now and \
                 then, which runs again elsewhere if it fails: {why}"
            );
            self.task_messages.queue_notice(batch.job, task, attempt, &text);
        }
    }
}
